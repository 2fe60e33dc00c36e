//! The documents `HTTPRoute` and `GRPCRoute` of Gateway API, with a Service as parent.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use starling_balancing::KeyHash;
use starling_documents::{DocumentName, read_spec, shown};
use starling_proto::{Finding, ServiceName, SplitBy, nearest};

use crate::matching::{GrpcMatchSpec, HttpMatchSpec, MatchSpec};
use crate::rights::Rights;
use crate::rule::{RouteResult, Rule, RuleReader, RuleSpec, StickyKey, Totals};
use crate::validation::Validation;

/// Kind of routes for HTTP requests.
pub const HTTP_ROUTE: &str = "HTTPRoute";
/// Kind of routes for gRPC calls.
pub const GRPC_ROUTE: &str = "GRPCRoute";
/// The part of `apiVersion` before the slash.
pub const GATEWAY_API_GROUP: &str = "gateway.networking.k8s.io";
/// Annotations without this prefix are dropped.
pub const ANNOTATION_PREFIX: &str = "starling.mesh/";
/// Annotation with the keys that keep a user at a backend.
pub const SPLIT_BY: &str = "starling.mesh/split-by";
/// The cookie that the mesh sets itself if [`SPLIT_BY`] names it.
pub const USER_COOKIE: &str = "starling-user";
/// Annotation with the name of the release whose version is kept along a call chain.
pub const AFFINITY: &str = "starling.mesh/affinity";
/// Annotation that keeps a user at one version from the first request on, and across the routes of a release.
pub const KEEP_VERSION: &str = "starling.mesh/keep-version";
const FAILOVER: &str = "starling.mesh/failover";
const STANDBY: &str = "starling.mesh/standby";

const API_VERSIONS: [&str; 3] = ["v1", "v1beta1", "v1alpha2"];
/// Limits of Gateway API.
const MAX_PARENTS: usize = 32;
const MAX_HOSTNAMES: usize = 16;
const MAX_RULES: usize = 16;
const MAX_MATCHES: usize = 128;

/// Body of a signed route.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct RouteBody {
    /// As in the file.
    pub api_version: String,
    /// Of two routes with equal matches, the older one applies.
    pub created: Timestamp,
    /// Annotations with [`ANNOTATION_PREFIX`].
    #[serde(default)]
    pub annotations: BTreeMap<String, String>,
    /// As in the file.
    pub spec: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct RouteSpec<M: Default> {
    parent_refs: Vec<ParentSpec>,
    hostnames: Vec<String>,
    rules: Vec<RuleSpec<M>>,
    use_default_gateways: Option<IgnoredAny>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct ParentSpec {
    group: Option<String>,
    kind: Option<String>,
    name: String,
    namespace: Option<String>,
    section_name: Option<String>,
    port: Option<i64>,
}

/// A service whose requests a route decides.
#[derive(Debug, Clone)]
pub struct Parent {
    /// The service.
    pub service: ServiceName,
    /// The route applies only if the service has this port.
    pub port: Option<u16>,
    /// `sectionName`, which selects no port.
    pub port_name: Option<String>,
    /// Path of its key in the document.
    pub key: String,
}

/// A valid route.
#[derive(Debug)]
pub struct Route {
    /// Kind, namespace and name.
    pub name: DocumentName,
    /// Creation time. Of two routes with equal matches, the older one applies.
    pub created: Timestamp,
    /// Parents of the kind Service.
    pub parents: Vec<Parent>,
    /// In the order of the document.
    pub rules: Vec<Rule>,
    /// The request keys that keep a user at one backend, from the annotation [`SPLIT_BY`].
    pub split_by: Option<SplitBy>,
    /// Name of the release whose version is kept along a call chain, from the annotation [`AFFINITY`].
    pub affinity: Option<String>,
    /// Whether a user stays at one version from the first request on, from the annotation [`KEEP_VERSION`].
    pub keeps_version: bool,
    /// Valid parts that have no effect, or another one than their author may expect.
    pub warnings: Vec<Finding>,
    /// The route for ports without one of their own. Its only rule has the weights of this route's split of versions.
    pub(crate) for_other_ports: Option<Box<Self>>,
    totals: Totals,
    pub(crate) rights: Rights,
}

impl Route {
    /// Validates a route, whose signer has these rights. The counters of `previous`, its earlier version, continue.
    pub fn read(
        name: &DocumentName,
        body: &RouteBody,
        rights: Rights,
        previous: Option<&Self>,
    ) -> Result<Self, Vec<Finding>> {
        let mut route = Self::read_rules(name, body, rights, previous)?;
        route.for_other_ports = route.read_split(body).map(Box::new);
        Ok(route)
    }

    /// Reads the rule that splits all requests among versions again, without its ports, filters, timeouts and retries. Those
    /// were written for the requests of one port.
    fn read_split(&self, body: &RouteBody) -> Option<Self> {
        let is_split = |rule: &Rule| rule.other_versions.is_some() && rule.matches.iter().any(|only| only.is_empty());
        let index = self.rules.iter().position(is_split)?;

        let mut backends = body.spec["rules"][index]["backendRefs"].clone();
        for backend in backends.as_array_mut()? {
            backend.as_object_mut()?.remove("filters");
        }
        let spec = json!({ "parentRefs": body.spec["parentRefs"], "rules": [{ "backendRefs": backends }] });

        let body = RouteBody { spec, ..body.clone() };
        let mut split = Self::read_rules(&self.name, &body, self.rights.clone(), Some(self)).ok()?;
        for backend in &mut split.rules[0].backends {
            backend.port = None;
        }
        Some(split)
    }

    fn read_rules(
        name: &DocumentName,
        body: &RouteBody,
        rights: Rights,
        previous: Option<&Self>,
    ) -> Result<Self, Vec<Finding>> {
        let mut validation = Validation::default();
        let version = body.api_version.strip_prefix(GATEWAY_API_GROUP).and_then(|rest| rest.strip_prefix('/'));
        if !version.is_some_and(|version| API_VERSIONS.contains(&version)) {
            let hint = format!("write {GATEWAY_API_GROUP}/v1; `starling convert` reads the HTTPRoute of Linkerd");
            validation.error("apiVersion", format!("{} is not supported", shown(&body.api_version)), &hint);
        }

        let annotations =
            validation.at("metadata.annotations", |validation| Annotations::read(validation, name, &body.annotations));
        let no_totals = Totals::new();
        let mut reader = RuleReader {
            label: Arc::from(format!("{}/{}", name.namespace, name.name)),
            namespace: &name.namespace,
            is_grpc: name.kind == GRPC_ROUTE,
            has_failover: !annotations.is_failover_off,
            standby: annotations.standby,
            rights: &rights,
            previous_totals: previous.map_or(&no_totals, |route| &route.totals),
            totals: Totals::new(),
        };
        let (parents, rules) = validation.at("spec", |validation| {
            Ok::<_, Vec<Finding>>(if reader.is_grpc {
                read_spec::<RouteSpec<GrpcMatchSpec>>(&body.spec)?.read(validation, &mut reader)
            } else {
                read_spec::<RouteSpec<HttpMatchSpec>>(&body.spec)?.read(validation, &mut reader)
            })
        })?;

        Ok(Self {
            name: name.clone(),
            created: body.created,
            parents,
            rules,
            split_by: annotations.split_by,
            affinity: annotations.affinity,
            keeps_version: annotations.keeps_version,
            warnings: validation.finish()?,
            for_other_ports: None,
            totals: reader.totals,
            rights,
        })
    }

    /// How the key of a user is hashed. Routes of one release must agree on the version, whatever their backends are called.
    #[must_use]
    pub const fn sticky_key(&self, user: KeyHash) -> StickyKey {
        if self.keeps_version && self.affinity.is_some() { StickyKey::Release(user) } else { StickyKey::User(user) }
    }

    /// Requests since the start of the node: backend, whether it is a mirror, result, and count.
    pub fn totals(&self) -> impl Iterator<Item = (&str, bool, RouteResult, u64)> {
        self.totals.iter().flat_map(|((backend, is_mirror), counters)| {
            RouteResult::ALL.map(|result| (&**backend, *is_mirror, result, counters.get(result)))
        })
    }

    /// Warnings for the rules of this route that may lose requests to a rule of `other`, only by their order. `other` may
    /// be this route.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> Vec<Finding> {
        let mut problems = Vec::new();
        for (index, rule) in self.rules.iter().enumerate() {
            let is_before = |at: usize| (other.created, &other.name, at) < (self.created, &self.name, index);
            let hides = |&(at, rival): &(usize, &Rule)| {
                let mut pairs =
                    rival.matches.iter().flat_map(|theirs| rule.matches.iter().map(move |own| (theirs, own)));
                !std::ptr::eq(rival, rule)
                    && pairs.any(|(theirs, own)| theirs.hides_prefix(own) || (is_before(at) && theirs.may_hide(own)))
            };
            if let Some((at, winner)) = other.rules.iter().enumerate().find(hides) {
                let cause =
                    format!("it overlaps with rule {} of {} ({}), which wins", at + 1, other.name, winner.conditions());
                let hint = "regular expressions precede prefixes; otherwise the older route and the first rule win";
                problems.push(Finding::warning_at(format!("spec.rules[{index}]"), cause, hint));
            }
        }
        problems
    }
}

impl<M: MatchSpec> RouteSpec<M> {
    fn read(mut self, validation: &mut Validation, reader: &mut RuleReader<'_>) -> (Vec<Parent>, Vec<Rule>) {
        if self.parent_refs.is_empty() {
            validation.warn("", "it has no parentRefs, so it has no effect", PARENT_HINT);
        }
        let parents = validation.list("parentRefs", self.parent_refs, MAX_PARENTS, |validation, parent| {
            parent.read(validation, reader.namespace)
        });

        if !self.hostnames.is_empty() {
            validation.warn("hostnames", "they have no effect in a mesh", "match the header host instead");
        }
        validation.list("hostnames", self.hostnames, MAX_HOSTNAMES, |validation, name| {
            validation.hostname("", &name, true);
            Some(())
        });

        if self.rules.is_empty() {
            self.rules.push(RuleSpec::default());
        }
        let rules =
            validation.list("rules", self.rules, MAX_RULES, |validation, rule| Some(reader.read(validation, rule)));
        validation.unique("rules", rules.iter().filter_map(|rule| rule.name.as_ref()));
        if rules.iter().map(|rule| rule.matches.len()).sum::<usize>() > MAX_MATCHES {
            validation.error("rules", format!("a route has at most {MAX_MATCHES} matches"), "split it into several");
        }
        (parents, rules)
    }
}

const PARENT_HINT: &str = "write parentRefs: [{ group: \"\", kind: Service, name: NAME }]";

impl ParentSpec {
    fn read(self, validation: &mut Validation, namespace: &str) -> Option<Parent> {
        let port = validation.port(self.port);
        let kind = self.kind.as_deref().unwrap_or("Gateway");
        if !validation.is_service(self.group.as_deref(), kind) {
            validation.warn("", format!("a parent of the kind {} has no effect in a mesh", shown(kind)), PARENT_HINT);
            return None;
        }
        if self.section_name.is_some() {
            validation.warn("sectionName", "it has no effect: ports have no names in a mesh", "write port");
        }
        let service = validation.service(self.namespace.as_deref().unwrap_or(namespace), &self.name)?;
        Some(Parent { service, port, port_name: self.section_name, key: validation.path("") })
    }
}

#[derive(Debug, Default)]
struct Annotations {
    split_by: Option<SplitBy>,
    affinity: Option<String>,
    keeps_version: bool,
    is_failover_off: bool,
    standby: Option<ServiceName>,
}

impl Annotations {
    fn read(validation: &mut Validation, route: &DocumentName, all: &BTreeMap<String, String>) -> Self {
        let mut read = Self::default();
        for (key, value) in all {
            match (key.as_str(), value.as_str()) {
                (SPLIT_BY, _) => match value.parse() {
                    Ok(keys) => read.split_by = Some(keys),
                    Err(error) => validation.error(key, format!("{error}"), "write header:NAME, cookie:NAME or caller"),
                },
                (AFFINITY, _) => {
                    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
                    if !(1..=63).contains(&value.len()) || !value.bytes().all(is_valid) {
                        validation.error(key, "a name has 1 to 63 letters, digits, '-', '.' or '_'", "");
                    }
                    read.affinity = Some(value.clone());
                }
                (FAILOVER, "on" | "off") => read.is_failover_off = value == "off",
                (KEEP_VERSION, "on" | "off") => read.keeps_version = value == "on",
                (FAILOVER | KEEP_VERSION, _) => {
                    validation.error(key, format!("{} is neither on nor off", shown(value)), "");
                }
                (STANDBY, _) if value.contains('.') => read.standby = validation.check(key, value.parse()),
                (STANDBY, _) => read.standby = validation.check(key, ServiceName::try_new(&route.namespace, value)),
                _ => {
                    let known = [SPLIT_BY, AFFINITY, KEEP_VERSION, FAILOVER, STANDBY];
                    let hint = nearest(key, known).map_or_else(
                        || format!("known are {}", known.join(", ")),
                        |meant| format!("did you mean {meant}?"),
                    );
                    validation.error(key, "unknown annotation", &hint);
                }
            }
        }

        if read.split_by.is_some() && read.affinity.is_some() && !all.contains_key(KEEP_VERSION) {
            let cause = "a caller of two services of the release may get different versions for one user";
            validation.warn(AFFINITY, cause, &format!("add {KEEP_VERSION}: \"on\" while one version has all requests"));
        }
        read
    }
}

#[cfg(test)]
mod tests {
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
            (
                json!({ "backendRefs": [{ "name": "a.shop", "port": 1 }] }),
                "backendRefs[0].name: the namespace has a key",
            ),
            (
                json!({ "backendRefs": [{ "name": "a", "port": 1, "weight": 4_000_000_000_u32 }] }),
                "backendRefs[0].weight: a weight is",
            ),
            (
                json!({ "backendRefs": [{ "name": "a", "port": 1, "kind": "*" }] }),
                "backendRefs[0].kind: '*' is no kind",
            ),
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
            (
                path("RegularExpression", &"a".repeat(1_025)),
                "matches[0].path.value: a regular expression has at most 1024",
            ),
            (
                path("RegularExpression", "((a{100}){100}){100}"),
                "matches[0].path.value: this regular expression is too large",
            ),
            (set_header("x-a", "1\r\nx-b: 2"), "filters[0].requestHeaderModifier.set[0].value: a header value has"),
            (
                set_header("Transfer-Encoding", "chunked"),
                "filters[0].requestHeaderModifier.set[0].name: a filter cannot change",
            ),
            (
                set_header("starling_source", "x"),
                "filters[0].requestHeaderModifier.set[0].name: a filter cannot change",
            ),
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
            (
                json!({ "timeouts": { "request": "1s", "backendRequest": "2s" } }),
                "timeouts.backendRequest: it is longer",
            ),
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
        let keys: Vec<&str> = route.warnings.iter().map(|warning| &*warning.place).collect();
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
        let rules =
            json!([regex("/x/y.*/.*"), regex("/x/y./z"), regex("/other/.*"), path("PathPrefix", "/x/yy"), {}, {}]);
        let route = read(&body(&rules, &[])).unwrap();
        let keys: Vec<_> = route.overlaps(&route).into_iter().map(|problem| problem.place).collect();
        assert_eq!(keys, ["spec.rules[1]", "spec.rules[3]", "spec.rules[5]"]);
    }

    #[test]
    fn totals_continue_after_a_change() {
        let body = body(&json!([{ "backendRefs": [{ "name": "orders-v1", "port": 80 }] }]), &[]);
        let first = read(&body).unwrap();
        let second =
            Route::read(&document_name(HTTP_ROUTE, "default/orders"), &body, Rights::Owner, Some(&first)).unwrap();
        for route in [&first, &second] {
            route.rules[0].backends[0].counts.add(RouteResult::Success);
        }
        assert_eq!(
            second.totals().filter(|(_, _, _, count)| *count > 0).collect::<Vec<_>>(),
            [("orders-v1", false, RouteResult::Success, 2)]
        );
        assert_eq!(second.rules[0].backends[0].counts.get(RouteResult::Success), 1);
    }
}
