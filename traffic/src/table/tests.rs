//! Matching and rewriting of unusual requests. `chaos/tests/suite/route_cases.yaml` has the ordinary ones.

use serde_json::{Value, json};

use super::*;
use crate::Filter;
use crate::testing::{body, document_name, get, headers, read, service};

fn table(rules: &Value) -> RouteTable {
    RouteTable::default().with([Arc::new(read(&body(rules, &[("affinity", "release")])).unwrap())])
}

fn select<'t>(table: &'t RouteTable, request: &Request<'_>) -> Selection<'t> {
    table.service(&service("orders")).unwrap().select(request, |_| true)
}

fn rule(table: &RouteTable, target: &str, fields: &[(&'static str, &str)]) -> Option<usize> {
    match select(table, &get(target, &headers(fields))) {
        Selection::Rule(_, index) => Some(index),
        Selection::NoMatch | Selection::Service => None,
    }
}

#[test]
fn encoded_path_matches_and_ambiguous_path_is_compared_as_received() {
    let table = table(&json!([{ "matches": [{ "path": { "value": "/caf%c3%a9/a" } }] }]));
    for (target, expected) in
        [("/caf%C3%A9/%61?x", Some(0)), ("/café/a/b", Some(0)), ("/x/../café/a", None), ("*", None)]
    {
        assert_eq!(rule(&table, target, &[]), expected, "{target}");
    }
}

#[test]
fn repeated_fields_are_joined_and_baggage_is_matched_by_member() {
    let header = |name: &str, value: &str| json!({ "matches": [{ "headers": [{ "name": name, "value": value }] }] });
    let table = table(&json!([
        header("cookie", "a=1; b=2"),
        header("x-a", "1,2"),
        header("baggage", "release=v2"),
        header("host", "x")
    ]));
    assert_eq!(rule(&table, "/", &[("cookie", "a=1"), ("cookie", "b=2")]), Some(0));
    assert_eq!(rule(&table, "/", &[("x-a", "1"), ("x-a", "2")]), Some(1));
    assert_eq!(rule(&table, "/", &[("baggage", "a=1, release=v2;p")]), Some(2));
    assert_eq!(rule(&table, "/", &[("baggage", "release=v22"), ("host", "x")]), None, "the authority counts");
}

#[test]
fn replaced_prefix_leaves_one_slash() {
    for prefix in ["/old", "/old/"] {
        for (replacement, target, expected) in [
            ("/new", "/old/a?b=//", "/new/a?b=//"),
            ("/new/", "/old/a", "/new/a"),
            ("/new", "/old//a", "/new/a"),
            ("/new", "/old", "/new"),
            ("/new", "/old/", "/new/"),
            ("/", "/old?x", "/?x"),
            ("", "/old", "/"),
            ("/", "/old//evil.example", "/evil.example"),
            ("/new", "/%6Fld/%2e%2e/a%20b", "/new/%2e%2e/a%20b"),
        ] {
            let rewrite = json!({ "path": { "type": "ReplacePrefixMatch", "replacePrefixMatch": replacement } });
            let rules = json!([{ "matches": [{ "path": { "value": prefix } }], "filters": [{ "type": "URLRewrite", "urlRewrite": rewrite }] }]);
            let route = read(&body(&rules, &[])).unwrap();
            let Filter::Rewrite(rewrite) = &route.rules[0].filters[0] else { panic!() };
            assert_eq!(
                rewrite.target(target.as_bytes()).unwrap(),
                expected.as_bytes(),
                "{prefix} {replacement} {target}"
            );
        }
    }
}

#[test]
fn redirect_to_https_does_not_apply_to_a_client_that_uses_it() {
    let redirect = json!({ "filters": [{ "type": "RequestRedirect", "requestRedirect": { "scheme": "https" } }] });
    let (secure, both) = (headers(&[("x-forwarded-proto", "https")]), table(&json!([redirect, {}])));
    assert_eq!((rule(&both, "/a", &[]), rule(&both, "/a", &[("x-forwarded-proto", "https")])), (Some(0), Some(1)));
    assert!(matches!(select(&table(&json!([redirect])), &get("/a", &secure)), Selection::Service));
}

#[test]
fn client_cannot_remove_a_header_of_a_filter_by_connection() {
    let set = json!({ "type": "RequestHeaderModifier", "requestHeaderModifier": { "set": [{ "name": "x-role", "value": "guest" }] } });
    let route = read(&body(&json!([{ "filters": [set] }]), &[])).unwrap();
    let Filter::RequestHeaders(modifier) = &route.rules[0].filters[0] else { panic!() };
    let mut fields = headers(&[("connection", "close, X-Role, x-hop"), ("x-hop", "1"), ("x-role", "admin")]);
    modifier.apply(&mut fields);
    assert_eq!(fields, headers(&[("x-role", "guest")]));
}

#[test]
fn only_short_members_of_known_affinities_are_remembered() {
    let long = format!("release={}", "v".repeat(64));
    let fields = [long.as_bytes(), b"user=alice, release = v2;p", b"release=v3"];
    let remembered = |called| table(&json!([])).versions_in(fields.into_iter(), &service(called));
    assert_eq!(remembered("cart"), b"release=v2");
    assert_eq!(remembered("pay.bank"), b"", "the signer has no rights there");
}

#[test]
fn grpc_route_of_a_consumer_leaves_other_requests_to_the_routes_of_the_service() {
    let mut consumer = body(&json!([{}]), &[]);
    consumer.spec["parentRefs"][0]["namespace"] = json!("default");
    let consumer = Route::read(&document_name(GRPC_ROUTE, "shop/orders"), &consumer, Rights::Owner, None).unwrap();
    let (table, caller, headers) = (table(&json!([{}])).with([Arc::new(consumer)]), service("web.shop"), headers(&[]));
    for (is_grpc, kind) in [(true, GRPC_ROUTE), (false, HTTP_ROUTE)] {
        let request = Request { caller: Some(&caller), is_grpc, ..get("/a/b", &headers) };
        assert!(matches!(select(&table, &request), Selection::Rule(route, _) if route.name.kind == kind));
    }
}
