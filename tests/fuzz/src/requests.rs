//! Requests, and the documents that decide on them: path patterns of policies, routes, faults and quotas.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use serde_json::{Value, json};
use starling_documents::DocumentName;
use starling_policy::{AuthorizationPolicy, PathPattern};
use starling_proto::mesh::v1::{CounterReport, LimitReport, QuotaCount, QuotaReport, QuotaReports, SavedQuotas};
use starling_proto::path::comparable;
use starling_proto::{Generation, HeaderList, NodeId};
use starling_quota::{Descriptor, Exchange, Member, QUOTA_KIND, Quota, QuotaBody, Quotas, STEP};
use starling_routes::{
    FAULT_KIND, Fault, FaultBody, Filter, GRPC_ROUTE, HTTP_ROUTE, Request, Rights, Route, RouteBody, RouteTable,
    Selection, baggage,
};

use crate::target::{Run, Target};

pub(crate) const PATH: Target =
    Target { name: "path", max_memory: 1 << 20, max_messages: 1, seeds: path_seeds, start: path_runner };

/// A path, a line break, a pattern.
fn path_seeds() -> Vec<Vec<u8>> {
    let texts = [
        "/items/1?a=b\n/items/*",
        "/caf%c3%a9/%41-b.c~_\n*.js",
        "/@me/a:b,c;v=1\n/@me/a:b",
        "/a/%2e%2E/b%2fc%5C%25\n/a/.*",
        "//a\\b/../.\n*",
        "/{id}/*|\"<x>\n*/x%20y",
    ];
    texts.map(|text| text.as_bytes().to_vec()).to_vec()
}

fn path_runner() -> Run {
    Box::new(|input| {
        let at = input.iter().position(|byte| *byte == b'\n').unwrap_or(input.len());
        let (target, pattern) = (&input[..at], input.get(at + 1..).unwrap_or_default());
        let path = comparable(target);
        check_path(target, path.as_deref());
        let pattern = std::str::from_utf8(pattern).ok().and_then(|text| text.parse::<PathPattern>().ok());
        if let Some(pattern) = pattern {
            check_pattern(&pattern);
            let _ = path.as_ref().map(|path| pattern.matches(path));
        }

        path.is_some()
    })
}

fn check_path(target: &[u8], path: Option<&str>) {
    let end = target.iter().position(|byte| b"?#".contains(byte)).unwrap_or(target.len());
    // Servers that decode all or some characters see the same path, so policies must, too.
    for is_encoded in [u8::is_ascii_alphanumeric, |byte: &u8| !b"/;\\%".contains(byte) && !byte.is_ascii_control()] {
        if std::str::from_utf8(&target[..end]).is_ok() {
            let other = encode(&target[..end], is_encoded);
            assert_eq!(comparable(other.as_bytes()).as_deref(), path, "{other} is compared otherwise");
        }
    }
    let Some(path) = path else { return };
    assert_eq!(comparable(path.as_bytes()).as_deref(), Some(path), "it has two forms");
    assert!(!path.contains("//") && !path.contains(['\\', ';']) && !path.contains(|c: char| c.is_ascii_control()));
    assert!(!path.split('/').any(|segment| matches!(segment, "." | "..")), "{path} has dot segments");
    for (at, _) in path.match_indices('%') {
        let byte = u8::from_str_radix(&path[at + 1..at + 3], 16).expect("two digits");
        assert!(!b"/\\%".contains(&byte) && !byte.is_ascii_control(), "{path} is ambiguous");
    }
}

/// Encodes the chosen characters that are not encoded yet.
fn encode(path: &[u8], is_encoded: fn(&u8) -> bool) -> String {
    let (mut text, mut digits) = (Vec::new(), 0);
    for byte in path {
        if digits == 0 && is_encoded(byte) {
            let digit = |bits: u8| b"0123456789abcdef"[usize::from(bits)];
            text.extend_from_slice(&[b'%', digit(byte >> 4), digit(byte & 15)]);
        } else {
            text.push(*byte);
        }
        digits = if *byte == b'%' { 2 } else { i32::max(digits - 1, 0) };
    }
    String::from_utf8_lossy(&text).into_owned()
}

/// A pattern that is accepted matches some path.
fn check_pattern(pattern: &PathPattern) {
    let examples = match pattern {
        PathPattern::Exact(path) => [path.clone(), path.clone()],
        PathPattern::Prefix(prefix) => [format!("{prefix}a"), format!("/{prefix}a")],
        PathPattern::Suffix(suffix) => [suffix.clone(), format!("/a{suffix}")],
    };
    let is_matched =
        |path: &String| comparable(path.as_bytes()).is_some_and(|same| same == *path && pattern.matches(path));
    assert!(examples.iter().any(is_matched), "{pattern} matches nothing");
    assert_eq!(pattern.to_string().parse().as_ref(), Ok(pattern));
}

pub(crate) const ROUTE: Target =
    Target { name: "route", max_memory: 16 << 20, max_messages: 1, seeds: route_seeds, start: route_runner };

/// Three lines: a spec, the target of a request, and its `baggage`.
fn route_seeds() -> Vec<Vec<u8>> {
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
    let rule = json!({ "from": [{ "service": "b/*" }], "to": [{ "methods": ["GET"], "paths": ["/o/*"] }] });
    let test = json!({ "from": "b", "request": "GET /o/b", "expect": "denied" });
    let policy = json!({ "services": ["a"], "rules": [rule], "tests": [test] });
    routes
        .into_iter()
        .chain([fault, policy])
        .map(|spec| format!("{spec}\n/o/b?q=%31\na=1, release = v2;p").into_bytes())
        .collect()
}

fn name(kind: &str) -> DocumentName {
    DocumentName { kind: kind.to_owned(), namespace: "default".to_owned(), name: "a".to_owned() }
}

fn route_runner() -> Run {
    Box::new(|input| {
        let mut lines = input.splitn(3, |byte| *byte == b'\n');
        let [spec, target, field] = [(); 3].map(|()| lines.next().unwrap_or_default());
        let headers = HeaderList::from_iter([("baggage", field)]);
        check_baggage(&headers);
        let Ok(spec) = serde_json::from_slice::<Value>(spec) else { return false };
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
        let policy = AuthorizationPolicy::new("default", "a", "", &spec);

        routes.contains(&true) || hit.is_ok() || policy.problems().is_empty()
    })
}

fn decide(kind: &str, spec: &Value, request: &Request<'_>) -> bool {
    let body = json!({ "apiVersion": "gateway.networking.k8s.io/v1", "created": "2026-01-01T00:00:00Z", "spec": spec });
    let body: RouteBody = serde_json::from_value(body).expect("a valid body");
    let route = match Route::read(&name(kind), &body, Rights::Editor([].into()), None) {
        Ok(route) => Arc::new(route),
        Err(problems) => {
            assert!(!problems.is_empty(), "a route is refused without a reason");
            return false;
        }
    };
    let _ = route.overlaps(&route);
    let table = RouteTable::default().with([route]);
    let Some(Selection::Rule(route, index)) =
        table.services().next().map(|(_, routes)| routes.select(request, |_| true))
    else {
        return false;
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
    true
}

/// A client cannot keep a member past an ingress, nor keep a node from adding it.
fn check_baggage(headers: &HeaderList) {
    let mut headers = headers.clone();
    baggage::remove(&mut headers, |key| key == b"release");
    assert_eq!(baggage::get(&headers, b"release"), None);
    baggage::add_missing(&mut headers, b"release=v1");
    assert_eq!(baggage::get(&headers, b"release"), Some(&b"v1"[..]));
}

pub(crate) const QUOTA: Target =
    Target { name: "quota", max_memory: 16 << 20, max_messages: 1, seeds: quota_seeds, start: quota_runner };

const DAY: u64 = 86_400;

fn read(spec: Value) -> Option<(DocumentName, Quota)> {
    let name = DocumentName { kind: QUOTA_KIND.to_owned(), namespace: "default".to_owned(), name: "a".to_owned() };
    let quota = Quota::read(&name, &QuotaBody { api_version: String::new(), secret: [0; 16], spec }).ok()?;
    Some((name, quota))
}

/// A spec, the value of a descriptor, and a message, separated by newlines.
fn quota_seeds() -> Vec<Vec<u8>> {
    let limits = [
        json!({ "requests": 5, "per": "second" }),
        json!({ "requests": 9, "per": "day", "by": ["path", "remote_address"], "to": [{ "paths": ["/a/*"] }] }),
        json!({ "requests": 1, "per": "day", "from": [{ "service": "b/*" }] }),
        json!({ "requests": 1, "per": "day" }),
    ];
    let seed = |limit| {
        let spec = json!({ "service": "a", "partition": "Share", "limits": [limit] });
        let counts = vec![QuotaCount { node: Bytes::new(), window_end: 2 * DAY, used: 3 }];
        let counters = vec![CounterReport { demand: Some(40.0), admitted: 4.0, counts, ..CounterReport::default() }];
        let limits = vec![LimitReport { limit: read(spec.clone())?.1.limits[0].id, counters }];
        let report = QuotaReport {
            service: "ns/default/svc/a".to_owned(),
            limits,
            wants_counts: true,
            ..QuotaReport::default()
        };
        let message = QuotaReports { reports: vec![report.encode_to_vec().into()] }.encode_to_vec();
        Some([format!("{spec}\n/a/b\n").into_bytes(), message].concat())
    };
    limits.into_iter().filter_map(seed).collect()
}

fn quota_runner() -> Run {
    Box::new(|input| {
        let mut lines = input.splitn(3, |byte| *byte == b'\n');
        let [spec, value, message] = [(); 3].map(|()| lines.next().unwrap_or_default());
        let Some((name, quota)) = serde_json::from_slice(spec).ok().and_then(read) else { return false };
        let ([this, other], now, wall) =
            ([1, 2].map(|byte| NodeId::from_bytes([byte; 16])), Instant::now(), Duration::from_secs(DAY));
        let (service, quotas) =
            (quota.service.clone(), Arc::new(Quotas::new(this, 0, SavedQuotas::default(), now, wall)));
        quotas.set_documents([(name, Ok(quota))], |_| false, now);
        let may_run = "default/*".parse().into_iter().collect();
        let member = Member { is_up: true, generation: Generation(1), may_run, offers: [service.clone()].into() };
        let mut exchange = Exchange::new(Arc::clone(&quotas));
        exchange.set_members(BTreeMap::from([(this, member.clone()), (other, member)]));
        exchange.tick(now, wall);
        let received = exchange.receive(other, Bytes::copy_from_slice(message), now);
        let descriptors = [Descriptor { entries: vec![("path", value), ("remote_address", value)], hits: 1 }];
        for time in (1..6).map(|step| STEP * step) {
            let _ = quotas.service(&service).check_descriptors(&descriptors, now + time);
            for (_, message) in exchange.tick(now + time, wall + time) {
                assert!(message.len() < 64 << 10, "a message of {} bytes", message.len());
            }
        }
        received.is_ok()
    })
}
