#!/usr/bin/env bash
# net.sh up: creates the network namespaces peers-a (10.77.0.1) and peers-b (10.77.0.2), joined by a veth pair.
# net.sh down: removes them and the namespace of serf_bench.py, with any processes that are left in them.
set -euo pipefail

# configure NODE ADDRESS
configure() {
  local namespace=peers-$1 device=peersv-$1 address=$2
  ip -n "$namespace" addr add "$address/24" dev "$device"
  ip -n "$namespace" link set lo up
  ip -n "$namespace" link set "$device" mtu 1500 up
  ip netns exec "$namespace" sysctl -qew net.ipv4.ip_local_port_range="10000 65000" net.ipv4.tcp_tw_reuse=1 \
    net.core.somaxconn=8192 net.ipv6.conf.all.disable_ipv6=1

  # Set congestion control per route, so that results do not depend on the host's default.
  local loopback=(table local proto kernel scope host congctl cubic)
  ip -n "$namespace" route replace 10.77.0.0/24 dev "$device" proto kernel scope link src "$address" congctl cubic
  ip -n "$namespace" route replace local 127.0.0.0/8 dev lo src 127.0.0.1 "${loopback[@]}"
  ip -n "$namespace" route replace local 127.0.0.1 dev lo src 127.0.0.1 "${loopback[@]}"
  ip -n "$namespace" route replace local "$address" dev "$device" src "$address" "${loopback[@]}"
}

case ${1:-} in
  up)
    ip netns add peers-a
    ip netns add peers-b
    ip link add peersv-a netns peers-a type veth peer name peersv-b netns peers-b
    configure a 10.77.0.1
    configure b 10.77.0.2
    ;;
  down)
    for namespace in peers-a peers-b peers-serf; do
      [ -e "/run/netns/$namespace" ] || continue
      ip netns pids "$namespace" | xargs -r kill -KILL 2>/dev/null || true
      ip netns del "$namespace"
    done
    ;;
  *)
    echo "usage: net.sh up|down" >&2
    exit 2
    ;;
esac
