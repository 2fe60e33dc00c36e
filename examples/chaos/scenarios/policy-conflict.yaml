# Both sides of a partition change the policies. Each side applies its own change, and after the healing all hosts apply both.
# Look for: calls that one side allows and the other denies while they are apart.
name: policy changes on both sides
probes:
  - { name: offers, host: a-1, http: { url: http://front.shop.mesh/offers } }
  - { name: b has the policy of a, host: b-1, http: { url: "http://catalog.shop.mesh:8081/products/apple", status: [403] }, when: never }
  - name: same policies
    run: test "$(for host in a-1 b-1 c-1; do starling chaos exec --host $host starling get AuthorizationPolicy -o name; done | sort | uniq -c | grep -c ' 3 ')" = 2
    when: never
steps:
  - { name: split, background: true, fault: { between: [{ zone: b }], partition: true, for: 20s } }
  - { name: detection, wait: 8s }
  - name: both change
    hosts: [a-1, b-1]
    run: |
      case $CHAOS_ZONE in a) product=apple ;; b) product=cheese ;; esac
      starling apply --dir "$CHAOS_CA" -f - <<END
      { apiVersion: starling/v1, kind: AuthorizationPolicy, metadata: { name: no-$product, namespace: shop },
        spec: { services: [catalog], action: Deny, rules: [{ to: [{ paths: [/products/$product] }] }] } }
      END
  - { name: apart, waitFor: split }
  - { name: merge, waitFor: same policies, timeout: 30s }
  - { name: effect, waitFor: b has the policy of a, timeout: 10s }
  - name: clean up
    run: for name in no-apple no-cheese; do starling delete AuthorizationPolicy shop/$name --dir "$CHAOS_CA"; done
expect:
  - { probe: offers, success: 98% }
