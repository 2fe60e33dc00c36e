use serde_json::json;

use super::*;
use crate::testing::{body, document_name, read};

fn with_filter(filter: &Value) -> Value {
    json!({ "filters": [filter], "backendRefs": [{ "name": "orders-v1", "port": 80 }] })
}

fn set_header(name: &str, value: &str) -> Value {
    with_filter(
        &json!({ "type": "RequestHeaderModifier", "requestHeaderModifier": { "set": [{ "name": name, "value": value }] } }),
    )
}

fn path(kind: &str, value: &str) -> Value {
    json!({ "matches": [{ "path": { "type": kind, "value": value } }] })
}

#[test]
fn invalid_rule_is_refused_with_key_and_cause() {
    let prefix = json!({ "type": "URLRewrite", "urlRewrite": { "path": { "type": "ReplacePrefixMatch", "replacePrefixMatch": "/" } } });
    let same = json!([{ "name": "X-A", "value": "1" }, { "name": "x-a", "value": "2" }]);
    let redirect = |fields: Value| json!({ "filters": [{ "type": "RequestRedirect", "requestRedirect": fields }] });
    let mirror = json!({ "type": "RequestMirror", "requestMirror": { "backendRef": { "name": "a", "port": 1 }, "percent": 101 } });
    let cases = [
        (json!({ "backendRef": [] }), "backendRef: unknown key 'backendRef'"),
        (json!({ "backendRefs": [{ "name": "orders-v1" }] }), "backendRefs[0]: a Service as backend needs a port"),
        (json!({ "backendRefs": [{ "name": "a", "port": 70_000 }] }), "backendRefs[0].port: a port is 1 to 65535"),
        (json!({ "backendRefs": [{ "name": "a.shop", "port": 1 }] }), "backendRefs[0].name: the namespace has a key"),
        (
            json!({ "backendRefs": [{ "name": "a", "port": 1, "weight": 4_000_000_000_u32 }] }),
            "backendRefs[0].weight: a weight is",
        ),
        (json!({ "backendRefs": [{ "name": "a", "port": 1, "kind": "*" }] }), "backendRefs[0].kind: '*' is no kind"),
        (
            json!({ "backendRefs": vec![json!({ "name": "a", "port": 1 }); 17] }),
            "backendRefs: it has 17 entries, the limit is 16",
        ),
        (json!({ "matches": [{ "method": "get" }] }), "matches[0].method: 'get' is no HTTP method"),
        (json!({ "matches": [{ "headers": same }] }), "matches[0].headers: 'x-a' occurs twice"),
        (
            json!({ "matches": [{ "headers": [{ "name": "a", "value": 1 }] }] }),
            "matches[0].headers[0].value: this is no text",
        ),
        (path("Prefix", "/"), "matches[0].path.type: unknown value 'Prefix'"),
        (path("Exact", "items"), "matches[0].path.value: a path begins with '/'"),
        (path("Exact", "/a/../b"), "matches[0].path.value: '//', '%2F', and the segments"),
        (path("PathPrefix", "/{id}"), "matches[0].path.value: '{' is not allowed"),
        (path("RegularExpression", "a)|(b"), "matches[0].path.value: 'a)|(b' is no regular expression"),
        (path("RegularExpression", &"a".repeat(1_025)), "matches[0].path.value: a regular expression has at most 1024"),
        (
            path("RegularExpression", "((a{100}){100}){100}"),
            "matches[0].path.value: this regular expression is too large",
        ),
        (set_header("x-a", "1\r\nx-b: 2"), "filters[0].requestHeaderModifier.set[0].value: a header value has"),
        (
            set_header("Transfer-Encoding", "chunked"),
            "filters[0].requestHeaderModifier.set[0].name: a filter cannot change",
        ),
        (set_header("starling_source", "x"), "filters[0].requestHeaderModifier.set[0].name: a filter cannot change"),
        (with_filter(&json!({ "type": "URLRewrite" })), "filters[0]: a filter of type URLRewrite needs urlRewrite"),
        (with_filter(&json!({ "type": "CORS", "cors": {} })), "filters[0].type: the filter CORS is not supported"),
        (with_filter(&mirror), "filters[0].requestMirror.percent: the share is 0 to 100"),
        (
            with_filter(&json!({ "type": "RequestRedirect", "requestRedirect": {} })),
            "backendRefs: a rule with a redirect",
        ),
        (redirect(json!({ "statusCode": 200 })), "filters[0].requestRedirect.statusCode: a redirect has 301"),
        (redirect(json!({ "hostname": "*.example" })), "filters[0].requestRedirect.hostname: a wildcard"),
        (
            json!({ "matches": [{}, {}], "filters": [prefix] }),
            "filters[0].urlRewrite.path.type: ReplacePrefixMatch needs",
        ),
        (json!({ "timeouts": { "request": "1s", "backendRequest": "2s" } }), "timeouts.backendRequest: it is longer"),
        (json!({ "timeouts": { "request": "1.5s" } }), "timeouts.request: '1.5s' is no duration"),
        (json!({ "retry": { "codes": [200] } }), "retry.codes: a code is 400 to 599"),
        (json!({ "sessionPersistence": {} }), "sessionPersistence: it is not supported"),
    ];
    for (rule, expected) in cases {
        let error = read(&body(&json!([rule]), &[])).unwrap_err()[0].to_string();
        assert!(error.starts_with(&format!("spec.rules[0].{expected}")), "{error}");
    }
}

#[test]
fn misspelled_annotation_is_refused_with_the_right_one() {
    let errors = read(&body(&json!([]), &[("splitby", "caller")])).unwrap_err();
    assert_eq!(errors[0].hint, "did you mean starling.mesh/split-by?");
}

#[test]
fn parts_without_their_expected_effect_get_a_warning() {
    let https = json!({ "type": "RequestRedirect", "requestRedirect": { "scheme": "https" } });
    let retry = json!({ "backendRefs": [{ "name": "a", "port": 1 }], "retry": { "attempts": 5, "codes": [503] } });
    let mut body = body(&json!([{ "filters": [https] }, retry]), &[]);
    body.spec["hostnames"] = json!(["*.example.com"]);
    body.spec["parentRefs"] = json!([{ "name": "edge" }]);
    let route = read(&body).unwrap();
    let keys: Vec<&str> = route.warnings.iter().map(|warning| &*warning.key).collect();
    let expected = [
        "spec.parentRefs[0]",
        "spec.hostnames",
        "spec.rules[0].filters[0].requestRedirect.scheme",
        "spec.rules[1].retry.attempts",
        "spec.rules[1].retry.codes",
    ];
    assert_eq!((&keys[..], route.parents.len(), route.rules[1].settings.retries), (&expected[..], 0, Some(2)));
}

#[test]
fn overlapping_rules_are_named() {
    let regex = |value| path("RegularExpression", value);
    let rules = json!([regex("/x/y.*/.*"), regex("/x/y./z"), regex("/other/.*"), path("PathPrefix", "/x/yy"), {}, {}]);
    let route = read(&body(&rules, &[])).unwrap();
    let keys: Vec<_> = route.overlaps(&route).into_iter().map(|problem| problem.key).collect();
    assert_eq!(keys, ["spec.rules[1]", "spec.rules[3]", "spec.rules[5]"]);
}

#[test]
fn totals_continue_after_a_change() {
    let body = body(&json!([{ "backendRefs": [{ "name": "orders-v1", "port": 80 }] }]), &[]);
    let first = read(&body).unwrap();
    let second = Route::read(&document_name(HTTP_ROUTE, "default/orders"), &body, Rights::Owner, Some(&first)).unwrap();
    for route in [&first, &second] {
        route.rules[0].backends[0].counts.add(RouteResult::Success);
    }
    assert_eq!(
        second.totals().filter(|one| one.3 > 0).collect::<Vec<_>>(),
        [("orders-v1", false, RouteResult::Success, 2)]
    );
    assert_eq!(second.rules[0].backends[0].counts.get(RouteResult::Success), 1);
}
