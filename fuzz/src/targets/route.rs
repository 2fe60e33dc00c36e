//! Route and fault documents, the requests that they decide, and `baggage`.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue};
use serde_json::{Value, json};
use starling_documents::DocumentName;
use starling_traffic::{
    FAULT_KIND, Fault, FaultBody, Filter, GRPC_ROUTE, HTTP_ROUTE, Request, Rights, Route, RouteBody, RouteTable,
    Selection, baggage,
};

use super::{Run, Target, letter, of_answer};

pub(super) const TARGET: Target = Target {
    name: "route",
    about: "routes and faults, requests for them, and baggage",
    memory: 16 << 20,
    least_answers: 12,
    seeds,
    start,
};

/// Three lines: a spec, the target of a request, and its `baggage`.
fn seeds() -> Vec<Vec<u8>> {
    let backends = json!([{ "name": "a-v1", "port": 80, "weight": 3 }, { "name": "b", "namespace": "c", "port": 1 }]);
    let prefix = json!({ "type": "ReplacePrefixMatch", "replacePrefixMatch": "/n/" });
    let headers = json!({ "set": [{ "name": "baggage", "value": "x=1" }], "add": [{ "name": "cookie", "value": "a" }], "remove": ["b"] });
    let mirror = json!({ "backendRef": { "name": "m", "port": 80 }, "fraction": { "numerator": 1, "denominator": 3 } });
    let rules = [
        json!({ "matches": [{ "path": { "value": "/o" } }], "filters": [{ "type": "URLRewrite", "urlRewrite": { "path": prefix } }], "backendRefs": backends }),
        json!({ "filters": [{ "type": "RequestRedirect", "requestRedirect": { "scheme": "https", "port": 8443, "path": prefix } }] }),
        json!({ "matches": [{ "path": { "type": "RegularExpression", "value": "/(o|[a-z]{2,9})+/.*" }, "queryParams": [{ "name": "q", "value": "1" }] }] }),
        json!({ "matches": [{ "headers": [{ "name": "baggage", "value": "release=v2" }] }], "timeouts": { "request": "1m30s" }, "retry": { "codes": [503] } }),
        json!({ "filters": [{ "type": "RequestHeaderModifier", "requestHeaderModifier": headers }, { "type": "RequestMirror", "requestMirror": mirror }] }),
        json!({ "matches": [{ "method": { "service": "o", "method": "b" } }], "backendRefs": backends }),
    ];
    let routes = rules.map(|rule| json!({ "parentRefs": [{ "kind": "Service", "name": "a" }], "rules": [rule] }));
    let fault = json!({ "services": ["a"], "from": [{ "service": "b.c" }], "delay": { "by": "1s", "jitter": "2s" }, "percent": 0.5, "for": "1h" });
    routes
        .into_iter()
        .chain([fault])
        .map(|spec| format!("{spec}\n/o/b?q=%31\na=1, release = v2;p").into_bytes())
        .collect()
}

fn name(kind: &str) -> DocumentName {
    DocumentName { kind: kind.to_owned(), namespace: "default".to_owned(), name: "a".to_owned() }
}

fn start() -> Run {
    Box::new(|input| {
        let mut lines = input.splitn(3, |byte| *byte == b'\n');
        let [spec, target, field] = [(); 3].map(|()| lines.next().unwrap_or_default());
        let headers: HeaderMap =
            HeaderValue::from_bytes(field).map(|value| (baggage::BAGGAGE, value)).into_iter().collect();
        check_baggage(&headers);
        let Ok(spec) = serde_json::from_slice::<Value>(spec) else { return 0 };
        let fault =
            Fault::read(&name(FAULT_KIND), &FaultBody { api_version: String::new(), until: None, spec: spec.clone() });
        let hit = fault.map(|fault| fault.hit(None, &mut rand::rng()).is_some() || !fault.to_string().is_empty());
        let routes = [HTTP_ROUTE, GRPC_ROUTE].map(|kind| {
            let request = Request {
                caller: None,
                method: "GET",
                target,
                authority: Some(field),
                headers: &headers,
                is_grpc: kind == GRPC_ROUTE,
            };
            decide(kind, &spec, &request)
        });
        of_answer(&format!("{routes:?} {}", hit.is_ok()))
    })
}

fn decide(kind: &str, spec: &Value, request: &Request<'_>) -> String {
    let body = json!({ "apiVersion": "gateway.networking.k8s.io/v1", "created": "2026-01-01T00:00:00Z", "spec": spec });
    let body: RouteBody = serde_json::from_value(body).expect("a valid body");
    let route = match Route::read(&name(kind), &body, Rights::Editor([].into()), None) {
        Ok(route) => Arc::new(route),
        Err(problems) => return problems[0].cause.chars().filter(char::is_ascii_lowercase).take(6).collect(),
    };
    let overlaps = letter(route.overlaps(&route).len());
    let table = RouteTable::default().with([route]);
    let Some(Selection::Rule(route, index)) =
        table.services().next().map(|(_, routes)| routes.select(request, |_| true))
    else {
        return "no rule".to_owned();
    };
    for filter in route.rules[index].all_filters() {
        match filter {
            Filter::RequestHeaders(modifier) | Filter::ResponseHeaders(modifier) => {
                modifier.apply(&mut request.headers.clone());
            }
            Filter::Rewrite(rewrite) => {
                let target = rewrite.target(request.target).unwrap_or_else(|| b"/".to_vec());
                assert!(
                    target.starts_with(b"/") && !target.starts_with(b"//"),
                    "{:?}",
                    String::from_utf8_lossy(&target)
                );
            }
            Filter::Redirect(redirect) => assert!(redirect.location(request).starts_with(b"http")),
            Filter::Mirror(mirror) => drop(mirror.is_drawn(&mut rand::rng())),
            Filter::Fault(_) => {}
        }
    }
    format!("rule {overlaps} {}", letter(route.rules[index].all_filters().count()))
}

/// A client cannot keep a member past an ingress, nor keep a node from adding it.
fn check_baggage(headers: &HeaderMap) {
    let mut headers = headers.clone();
    baggage::remove(&mut headers, |key| key == b"release");
    assert_eq!(baggage::get(&headers, b"release"), None);
    baggage::add_missing(&mut headers, b"release=v1");
    assert_eq!(baggage::get(&headers, b"release"), Some(&b"v1"[..]));
}
