//! Converted policies decide as the documentation of Istio and Linkerd says.

use serde_json::{Value, json};
use starling_policy::convert::{Conversion, Effect, convert};
use starling_policy::{AuthorizationPolicy, Caller, Policies, Request};
use starling_proto::path::comparable;

fn policies(conversion: &Conversion) -> Policies {
    conversion.documents.iter().fold(Policies::default(), |all, document| {
        let body = serde_json::to_value(&document.spec).unwrap();
        let policy = AuthorizationPolicy::new(&document.namespace, &document.name, "", &body);
        assert_eq!(policy.problems(), []);
        all.with(policy)
    })
}

/// Decides on `web.shop > orders.shop:8080 GET /path`; without method and path it is a TCP connection.
fn is_allowed(policies: &Policies, flow: &str) -> bool {
    let words: Vec<&str> = flow.split(' ').collect();
    let (to, port) = words[2].split_once(':').unwrap_or((words[2], "8080"));
    let caller = words[0].parse().unwrap();
    let to = to.parse().unwrap();
    let http = words.get(3).map(|method| (*method, comparable(words[4].as_bytes())));
    let request = Request { caller: Caller::Service(&caller), http, port: port.parse().unwrap() };
    policies.for_service(&to).is_none_or(|policy| policy.decide(&request).allowed)
}

fn check(name: &str, manifests: &[Value], allowed: &[&str], denied: &[&str]) {
    let conversion = convert(manifests);
    assert!(!conversion.is_incomplete(), "{name}: {:?}", conversion.notes);
    let policies = policies(&conversion);
    for (flows, expected) in [(allowed, true), (denied, false)] {
        for flow in flows {
            assert_eq!(is_allowed(&policies, flow), expected, "{name}: {flow}\n{:#?}", conversion.documents);
        }
    }
}

fn istio(name: &str, spec: &Value) -> Value {
    let metadata = json!({ "name": name, "namespace": "shop" });
    json!({ "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy", "metadata": metadata, "spec": spec })
}

fn linkerd(kind: &str, name: &str, spec: &Value) -> Value {
    let metadata = json!({ "name": name, "namespace": "shop" });
    json!({ "apiVersion": "policy.linkerd.io/v1beta1", "kind": kind, "metadata": metadata, "spec": spec })
}

/// An Istio policy for `orders`.
fn orders(name: &str, action: &str, rules: &Value) -> Value {
    istio(name, &json!({ "selector": { "matchLabels": { "app": "orders" } }, "action": action, "rules": rules }))
}

const WEB: &str = "cluster.local/ns/shop/sa/web";

#[test]
fn istio_actions_and_empty_policies() {
    let from_web = json!([{ "from": [{ "source": { "principals": [WEB] } }] }]);
    let get = json!([{ "to": [{ "operation": { "methods": ["GET"] } }] }]);
    let web = "web.shop > orders.shop GET /";
    let api = "api.shop > orders.shop GET /";
    let stock = "api.shop > stock.shop GET /";
    check(
        "a missing spec denies all of the namespace",
        &[istio("a", &Value::Null)],
        &["web > orders GET /"],
        &[web, stock],
    );
    check(
        "an empty spec denies all of the namespace",
        &[istio("a", &json!({}))],
        &["web > orders GET /"],
        &[web, stock],
    );
    check("an empty rule allows all", &[istio("a", &json!({ "rules": [{}] }))], &[web, stock, "a > orders.shop"], &[]);
    check("an Allow policy denies the rest", &[orders("a", "ALLOW", &from_web)], &[web, stock], &[api]);
    check("a Deny policy allows the rest", &[orders("a", "DENY", &from_web)], &[api, stock], &[web]);
    check("a Deny policy without rules denies nothing", &[orders("a", "DENY", &json!([]))], &[web, api], &[]);
    check("an empty Deny rule denies all", &[orders("a", "DENY", &json!([{}]))], &[stock], &[web, api]);
    let both = [orders("a", "ALLOW", &json!([{}])), orders("b", "DENY", &from_web)];
    check("Deny comes before Allow", &both, &[api], &[web]);
    let several = [orders("a", "ALLOW", &from_web), orders("b", "ALLOW", &get), istio("none", &json!({}))];
    check(
        "one of several Allow policies must match",
        &several,
        &[web, api, "web.shop > orders.shop POST /"],
        &[stock, "api.shop > orders.shop POST /"],
    );
    check("an audited policy marks requests only", &[orders("a", "AUDIT", &json!([{}]))], &[web, api], &[]);
    let mut dry_run = orders("a", "DENY", &json!([{}]));
    dry_run["metadata"]["annotations"] = json!({ "istio.io/dry-run": "true" });
    check("a dry run changes nothing", &[dry_run], &[web, api], &[]);
}

#[test]
fn istio_sources() {
    let callers = |name: &str, source: Value, allowed: &[&str], denied: &[&str]| {
        let flows =
            |callers: &[&str]| callers.iter().map(|caller| format!("{caller} > orders.shop GET /")).collect::<Vec<_>>();
        let yes = flows(allowed);
        let no = flows(denied);
        let yes: Vec<&str> = yes.iter().map(|f| &**f).collect();
        let no: Vec<&str> = no.iter().map(|f| &**f).collect();
        let rules = json!([{ "from": [{ "source": source }] }]);
        check(name, &[orders("a", "ALLOW", &rules)], &yes, &no);
        check(name, &[orders("a", "DENY", &rules)], &no, &yes);
    };
    callers("exact", json!({ "principals": [WEB] }), &["web.shop"], &["web", "web2.shop", "api.shop"]);
    callers("any", json!({ "principals": ["*"] }), &["web.shop", "a"], &[]);
    callers("prefix", json!({ "principals": ["cluster.local/ns/shop/sa/web*"] }), &["web.shop", "web2.shop"], &["web"]);
    callers("namespace by prefix", json!({ "principals": ["cluster.local/ns/shop/*"] }), &["api.shop"], &["api.shop2"]);
    callers("suffix", json!({ "principals": ["*/sa/web"] }), &["web.shop", "web"], &["my-web", "web2"]);
    callers("short suffix", json!({ "principals": ["*web"] }), &["web.shop", "my-web"], &["web2"]);
    callers("other domains too", json!({ "principals": ["*/ns/shop/sa/web"] }), &["web.shop"], &["web"]);
    callers("namespaces", json!({ "namespaces": ["shop", "ba*"] }), &["a.shop", "a.batch"], &["a", "a.shop2"]);
    callers(
        "accounts",
        json!({ "serviceAccounts": ["web", "batch/api"] }),
        &["web.shop", "api.batch"],
        &["web", "api.shop"],
    );
    callers(
        "both fields",
        json!({ "principals": ["*/sa/web"], "namespaces": ["shop"] }),
        &["web.shop"],
        &["web", "api.shop"],
    );
}

#[test]
fn istio_operations() {
    let rule = |operation: Value| json!([{ "to": [{ "operation": operation }] }]);
    for (name, operation, matching, others) in [
        ("methods", json!({ "methods": ["GET", "HEAD"] }), vec!["GET /a", "HEAD /"], vec!["POST /a"]),
        ("any method", json!({ "methods": ["*"] }), vec!["GET /a", "PURGE /"], vec![]),
        ("path", json!({ "paths": ["/a"] }), vec!["GET /a", "GET /a?b=/c"], vec!["GET /a/", "GET /ab"]),
        ("prefix", json!({ "paths": ["/a*", "/b/*"] }), vec!["GET /a", "GET /ab", "GET /b/c"], vec!["GET /b", "GET /"]),
        ("suffix", json!({ "paths": ["*.js"] }), vec!["GET /a/b.js"], vec!["GET /js", "GET /a.js/b"]),
        ("any path", json!({ "paths": ["*"] }), vec!["GET /", "POST /a/b"], vec![]),
        ("all fields", json!({ "paths": ["/a"], "methods": ["PUT"] }), vec!["PUT /a"], vec!["GET /a", "PUT /b"]),
        ("normalized", json!({ "paths": ["/a~b"] }), vec!["GET /a%7Eb"], vec!["GET /a%2Fb"]),
    ] {
        let flow = |requests: &[&str]| {
            requests.iter().map(|request| format!("web.shop > orders.shop {request}")).collect::<Vec<_>>()
        };
        let yes = flow(&matching);
        let no = flow(&others);
        let yes: Vec<&str> = yes.iter().map(|f| &**f).collect();
        let mut no: Vec<&str> = no.iter().map(|f| &**f).collect();
        no.push("web.shop > orders.shop");
        check(name, &[orders("a", "ALLOW", &rule(operation.clone()))], &yes, &no);
        // A condition on HTTP counts as met by a TCP connection in a Deny rule, and an encoded slash is ambiguous.
        let denied: Vec<_> = yes.iter().copied().chain(["web.shop > orders.shop"]).collect();
        // The rule also matches requests that programs treat alike.
        let is_alike = |flow: &str| ["/a%2Fb", " /a/", " /b", ".js/b"].iter().any(|end| flow.ends_with(end));
        let allowed: Vec<_> = no.iter().copied().filter(|flow| flow.contains(" /") && !is_alike(flow)).collect();
        check(name, &[orders("a", "DENY", &rule(operation))], &allowed, &denied);
    }
}

#[test]
fn part_without_counterpart_never_allows_more() {
    let web = "web.shop > orders.shop GET /a";
    for (rule, allowed) in [
        (json!({ "when": [{ "key": "request.headers[x]", "values": ["a"] }] }), false),
        (json!({ "from": [{ "source": { "ipBlocks": ["10.0.0.0/8"] } }] }), false),
        (json!({ "from": [{ "source": { "principals": [WEB], "requestPrincipals": ["*"] } }] }), false),
        (json!({ "from": [{ "source": { "notPrincipals": ["cluster.local/ns/shop/sa/api"] } }] }), false),
        (json!({ "from": [{ "source": { "principals": ["other.example/ns/shop/sa/web"] } }] }), false),
        (json!({ "from": [{ "source": { "principals": ["cluster.local/ns/shop/sa/w*b"] } }] }), false),
        (json!({ "from": [{ "source": { "principals": ["cluster.local/ns/shop/sa/default"] } }] }), false),
        (json!({ "from": [{ "source": { "serviceAccounts": ["web.shop"] } }] }), false),
        (json!({ "from": [{ "source": {} }] }), false),
        (json!({ "from": [{}] }), false),
        (json!({ "from": {} }), false),
        (json!({ "from": "web" }), false),
        (json!({ "form": [{ "source": { "principals": ["cluster.local/ns/shop/sa/api"] } }] }), false),
        (json!({ "to": [{ "operation": { "hosts": ["a.example"] } }] }), false),
        (json!({ "to": [{ "operation": { "notPaths": ["/b"] } }] }), false),
        (json!({ "to": [{ "operation": { "paths": ["/{*}"] } }] }), false),
        (json!({ "to": [{ "operation": { "methods": ["G*"] } }] }), false),
        (json!({ "to": [{ "operation": { "ports": ["8080"] } }] }), false),
        (json!({ "to": [{ "operation": { "methods": ["GET"], "ports": ["8080"] } }] }), false),
        (json!({ "to": [{ "operation": { "methods": ["GET"], "paths": [] } }] }), false),
        (json!({ "to": [] }), false),
        (json!({ "from": [] }), false),
        (json!({ "from": null }), false),
        (json!({ "from": [{ "source": { "namespaces": ["shop"], "principals": [] } }] }), false),
        (Value::Null, false),
        (json!({ "from": [{ "source": { "principals": ["cluster.local/ns/shop/sa/default", WEB] } }] }), true),
        (json!({ "to": [{ "operation": { "hosts": ["a"] } }, { "operation": { "paths": ["/a", "/{*}"] } }] }), true),
    ] {
        let conversion = convert(&[orders("a", "ALLOW", &json!([rule]))]);
        assert!(
            conversion.notes.iter().all(|note| note.effect == Effect::AllowsLess),
            "{rule}: {:?}",
            conversion.notes
        );
        assert!(!conversion.notes.is_empty(), "{rule}");
        assert_eq!(is_allowed(&policies(&conversion), web), allowed, "{rule}");
        let conversion = convert(&[orders("a", "DENY", &json!([rule]))]);
        assert!(conversion.is_incomplete() && conversion.documents.is_empty(), "{rule}: {conversion:?}");
    }
}

#[test]
fn policy_for_other_services_than_the_original_is_not_converted() {
    let selector = |labels: Value| json!({ "selector": { "matchLabels": labels } });
    let gateway = json!([{ "kind": "Gateway", "group": "gateway.networking.k8s.io", "name": "edge" }]);
    for (spec, reason) in [
        (selector(json!({ "version": "v1" })), "selected by name"),
        (selector(json!({ "app": "orders", "version": "v1" })), "selected by name"),
        (selector(json!({ "app": "or*" })), "not a DNS label"),
        (selector(json!({ "app": 5 })), "a string is expected"),
        (selector(json!({ "app": null })), "a string is expected"),
        (json!({ "targetRefs": gateway }), "only a Service"),
        (json!({ "action": "CUSTOM", "provider": { "name": "x" } }), "\"CUSTOM\" has no counterpart"),
        (json!({ "action": "allow" }), "has no counterpart"),
        (json!({ "rules": {} }), "a list is expected"),
        (json!({ "rule": [{}] }), "no counterpart"),
        (json!({ "action": "DENY", "rule": [{}] }), "no counterpart"),
        (json!([]), "an object is expected"),
    ] {
        let conversion = convert(&[istio("a", &spec)]);
        assert!(conversion.is_incomplete() && conversion.documents.is_empty(), "{spec}");
        assert!(conversion.notes[0].to_string().contains(reason), "{spec}: {}", conversion.notes[0]);
    }
    let mut root = istio("a", &json!({}));
    root["metadata"]["namespace"] = json!("istio-system");
    assert!(convert(&[root]).notes[0].reason.contains("root namespace"));
    let twice = convert(&[istio("a", &json!({ "rules": [{}] })), istio("a", &json!({}))]);
    assert!(twice.is_incomplete() && twice.documents.len() == 1);
    let target = json!({ "targetRefs": [{ "kind": "Service", "group": "", "name": "orders" }] });
    assert_eq!(convert(&[istio("a", &target)]).documents[0].spec.services, ["orders"]);
}

fn server() -> Value {
    let selector = json!({ "matchLabels": { "app.kubernetes.io/name": "orders" } });
    linkerd("Server", "orders", &json!({ "podSelector": selector, "port": 8080, "proxyProtocol": "HTTP/1" }))
}

fn authorization(name: &str, target: &Value, required: &Value) -> Value {
    linkerd("AuthorizationPolicy", name, &json!({ "targetRef": target, "requiredAuthenticationRefs": required }))
}

fn target(kind: &str, name: &str) -> Value {
    json!({ "group": "policy.linkerd.io", "kind": kind, "name": name })
}

fn account(name: &str) -> Value {
    json!([{ "kind": "ServiceAccount", "name": name }])
}

#[test]
fn linkerd_server_denies_what_no_authorization_allows() {
    let web = "web.shop > orders.shop GET /";
    let api = "api.shop > orders.shop GET /";
    let orders = target("Server", "orders");
    check(
        "without authorization",
        &[server()],
        &["web.shop > stock.shop GET /"],
        &[web, api, "web.shop > orders.shop"],
    );
    let manifests = [server(), authorization("web", &orders, &account("web"))];
    check("one service account", &manifests, &[web, "web.shop > orders.shop"], &[api, "web > orders.shop GET /"]);
    let two =
        [authorization("api", &orders, &account("api")), authorization("web", &orders, &account("web")), server()];
    check("several authorizations", &two, &[web, api], &["b.shop > orders.shop GET /"]);
    let namespace = json!({ "kind": "Namespace", "name": "shop" });
    check("of the namespace", &[server(), authorization("web", &namespace, &account("web"))], &[web], &[api]);
    let identities = json!([
        "web.shop.serviceaccount.identity.linkerd.cluster.local",
        "*.batch.serviceaccount.identity.linkerd.cluster.local"
    ]);
    let mesh_tls =
        |identities: &Value| linkerd("MeshTLSAuthentication", "callers", &json!({ "identities": identities }));
    let by_identity = authorization("a", &orders, &json!([target("MeshTLSAuthentication", "callers")]));
    let all = [server(), by_identity.clone(), mesh_tls(&identities)];
    check("identities", &all, &[web, "x.batch > orders.shop GET /"], &[api, "web > orders.shop GET /"]);
    check("any identity", &[server(), by_identity, mesh_tls(&json!(["*"]))], &[web, api], &[]);
    let old =
        json!({ "server": { "name": "orders" }, "client": { "meshTLS": { "serviceAccounts": [{ "name": "web" }] } } });
    check("ServerAuthorization", &[server(), linkerd("ServerAuthorization", "a", &old)], &[web], &[api]);
    let named = |name: &str, app: &str| {
        linkerd("Server", name, &json!({ "podSelector": { "matchLabels": { "app": app } }, "port": "http" }))
    };
    let web_only = authorization("web", &orders, &account("web"));
    check("named ports", &[named("orders", "orders"), named("stock", "stock"), web_only], &[web], &[api]);
    let mut admin = named("admin", "orders");
    for port in [json!("admin"), json!(9090)] {
        admin["spec"]["port"] = port;
        let overlapping = convert(&[server(), admin.clone()]);
        assert!(overlapping.is_incomplete() && overlapping.documents.is_empty(), "{overlapping:?}");
    }
    let mut open = server();
    open["spec"]["accessPolicy"] = json!("all-unauthenticated");
    check("open by default", &[open.clone()], &[web, api], &[]);
    open["spec"]["accessPolicy"] = json!("audit");
    check("audited", &[open], &[web, api], &[]);
}

#[test]
fn linkerd_routes_limit_what_is_allowed() {
    let route = |name: &str, matches: Value| {
        linkerd(
            "HTTPRoute",
            name,
            &json!({ "parentRefs": [target("Server", "orders")], "rules": [{ "matches": matches }] }),
        )
    };
    let items = route("items", json!([{ "path": { "value": "/items" }, "method": "GET" }]));
    let admin = route("admin", json!([{ "path": { "type": "Exact", "value": "/admin" } }]));
    let web = authorization("web", &target("HTTPRoute", "items"), &account("web"));
    let ops = authorization("ops", &target("Server", "orders"), &account("ops"));
    let all = [server(), items, admin.clone(), web, ops];
    let allowed = [
        "web.shop > orders.shop GET /items",
        "web.shop > orders.shop GET /items/1",
        "ops.shop > orders.shop PUT /admin",
    ];
    let denied = [
        "web.shop > orders.shop GET /items2",
        "web.shop > orders.shop PUT /items",
        "web.shop > orders.shop GET /admin",
        "ops.shop > orders.shop GET /",
    ];
    check("routes", &all, &allowed, &denied);

    let star = route("items", json!([{ "path": { "type": "Exact", "value": "/items/*" } }]));
    let web = authorization("web", &target("HTTPRoute", "items"), &account("web"));
    let conversion = convert(&[server(), star, web]);
    assert!(!is_allowed(&policies(&conversion), "web.shop > orders.shop GET /items/1"), "a star is a character");

    let everything = route("all", json!([{ "path": { "value": "/" } }]));
    let web = authorization("web", &target("HTTPRoute", "all"), &account("web"));
    let ops = authorization("ops", &target("HTTPRoute", "admin"), &account("ops"));
    let conversion = convert(&[server(), everything, admin, web, ops]);
    let policies = policies(&conversion);
    assert!(!is_allowed(&policies, "web.shop > orders.shop GET /admin"), "the more specific route is for others");
    assert!(is_allowed(&policies, "ops.shop > orders.shop GET /admin"));
    assert!(conversion.notes[0].reason.contains("may match the same requests"), "{:?}", conversion.notes);
}

#[test]
fn linkerd_condition_without_counterpart_allows_less() {
    let orders = target("Server", "orders");
    let networks = |cidrs: &[&str]| {
        let networks: Vec<_> = cidrs.iter().map(|cidr| json!({ "cidr": cidr })).collect();
        linkerd("NetworkAuthentication", "net", &json!({ "networks": networks }))
    };
    let required = json!([target("NetworkAuthentication", "net")]);
    for (name, others, allowed) in [
        ("a network", vec![authorization("a", &orders, &required), networks(&["10.0.0.0/8"])], false),
        ("all networks", vec![authorization("a", &orders, &required), networks(&["0.0.0.0/0", "::/0"])], true),
        ("a missing reference", vec![authorization("a", &orders, &required)], false),
        ("no reference", vec![authorization("a", &orders, &json!([]))], false),
        ("a shared account", vec![authorization("a", &orders, &account("default"))], false),
    ] {
        let conversion = convert(&[vec![server()], others].concat());
        assert!(!conversion.is_incomplete(), "{name}: {:?}", conversion.notes);
        assert_eq!(is_allowed(&policies(&conversion), "web.shop > orders.shop GET /"), allowed, "{name}");
        assert_eq!(conversion.notes.is_empty(), allowed, "{name}: {:?}", conversion.notes);
    }
    let without_server = convert(&[authorization("a", &orders, &account("web"))]);
    assert!(without_server.is_incomplete() && without_server.documents.is_empty());
}

#[test]
fn lists_and_other_resources_are_read_as_kubectl_prints_them() {
    let mut policy = istio("a", &json!({}));
    policy["metadata"]["managedFields"] = json!([{ "manager": "kubectl" }]);
    policy["status"] = json!({ "conditions": [] });
    let deployment = json!({ "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "orders" } });
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": [policy, deployment], "metadata": {} });
    let conversion = convert(&[Value::Null, list]);
    assert_eq!((conversion.documents.len(), conversion.is_incomplete()), (1, false));
    assert_eq!(conversion.notes[0].to_string(), "Deployment default/orders: kind: no policy; ignored");

    let item = json!({ "metadata": { "name": "a" }, "spec": {} });
    let typed = json!({ "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicyList", "items": [item] });
    assert_eq!(convert(&[typed]).documents.len(), 1);

    for (manifest, reason) in [
        (
            json!({ "apiVersion": "security.istio.io/v2", "kind": "AuthorizationPolicy", "metadata": { "name": "a" } }),
            "v2",
        ),
        (
            json!({ "apiVersion": "security.istio.io/v1", "kind": "PeerAuthentication", "metadata": { "name": "a" } }),
            "Peer",
        ),
        (json!({ "apiVersion": "starling/v1", "kind": "AuthorizationPolicy", "metadata": { "name": "a" } }), "already"),
        (json!({ "kind": "AuthorizationPolicy" }), "document 1: apiVersion: a string is expected"),
        (
            json!({ "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "a" } }),
            "NetworkPolicy has no counterpart",
        ),
        (
            json!({ "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy", "metadata": { "name": "a" }, "spec": {}, "action": "DENY" }),
            "action: this field has no place beside spec",
        ),
        (json!({ "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy" }), "metadata.name"),
        (json!("text"), "apiVersion"),
        (json!({ "apiVersion": "v1", "kind": "List", "items": 1 }), "a list is expected"),
    ] {
        let conversion = convert(&[manifest]);
        assert!(conversion.is_incomplete() && conversion.documents.is_empty(), "{reason}");
        assert!(conversion.notes[0].to_string().contains(reason), "{}", conversion.notes[0]);
    }
}
