//! Names of services, patterns of them, and sets of patterns.

use std::fmt;
use std::ops::Deref;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::macros::text_type;

/// Suffix of the DNS names of services, unless `dns.suffix` is set. It is not a public top-level domain, and not part of
/// a [`ServiceName`].
pub const DNS_SUFFIX: &str = "mesh";
/// Namespace of services without an explicit one.
pub(crate) const DEFAULT_NAMESPACE: &str = "default";

/// A service's name: a DNS label within a namespace. Cheap to clone.
///
/// Written `orders` (namespace `default`) or `orders.shop`; as a path, `ns/shop/svc/orders`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct ServiceName {
    /// `ns/<namespace>/svc/<name>`
    path: Arc<str>,
    namespace_len: u8,
}

/// Why a [`ServiceName`] or [`ServicePattern`] is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServiceNameError {
    /// Not `name` or `name.namespace`.
    #[error("'{0}' is not a service name: write name or name.namespace")]
    Shape(String),
    /// A part is no DNS label.
    #[error("'{0}' is not a DNS label: 1 to 63 of a-z, 0-9 and '-', not starting or ending with '-'")]
    Label(String),
    /// Not `ns/<namespace>/svc/<name>`.
    #[error("'{0}' is not of the form ns/<namespace>/svc/<service>")]
    Path(String),
}

fn is_label(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
        && !text.starts_with('-')
        && !text.ends_with('-')
}

pub(crate) fn label(text: &str) -> Result<&str, ServiceNameError> {
    if is_label(text) { Ok(text) } else { Err(ServiceNameError::Label(text.to_owned())) }
}

const NS: &str = "ns/";
const SVC: &str = "/svc/";

impl ServiceName {
    /// A service in a namespace.
    ///
    /// # Errors
    /// If either is no DNS label.
    pub fn try_new(namespace: &str, name: &str) -> Result<Self, ServiceNameError> {
        let namespace = label(namespace)?;
        let name = label(name)?;
        let path = format!("{NS}{namespace}{SVC}{name}");
        // A label has at most 63 bytes.
        #[allow(clippy::cast_possible_truncation)]
        let namespace_len = namespace.len() as u8;
        Ok(Self { path: path.into(), namespace_len })
    }

    /// Parses the wire format `ns/<namespace>/svc/<name>`.
    ///
    /// # Errors
    /// If the text has another form or a part is no DNS label.
    pub fn from_path(path: &str) -> Result<Self, ServiceNameError> {
        let (namespace, name) = path
            .strip_prefix(NS)
            .and_then(|rest| rest.split_once(SVC))
            .ok_or_else(|| ServiceNameError::Path(path.to_owned()))?;
        Self::try_new(namespace, name)
    }

    /// Wire format: `ns/<namespace>/svc/<name>`.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Namespace.
    #[must_use]
    pub fn namespace(&self) -> &str {
        &self.path[NS.len()..NS.len() + usize::from(self.namespace_len)]
    }

    /// Is it in the default namespace?
    #[must_use]
    pub fn is_in_default_namespace(&self) -> bool {
        self.namespace() == DEFAULT_NAMESPACE
    }

    /// Name within the namespace.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.path[NS.len() + usize::from(self.namespace_len) + SVC.len()..]
    }
}

impl FromStr for ServiceName {
    type Err = ServiceNameError;

    fn from_str(text: &str) -> Result<Self, ServiceNameError> {
        let mut parts = text.split('.');
        match (parts.next(), parts.next(), parts.next()) {
            (Some(name), None, _) if !name.is_empty() => Self::try_new(DEFAULT_NAMESPACE, name),
            (Some(name), Some(namespace), None) if !name.is_empty() && !namespace.is_empty() => {
                Self::try_new(namespace, name)
            }
            _ => Err(ServiceNameError::Shape(text.to_owned())),
        }
    }
}

impl fmt::Display for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())?;
        if !self.is_in_default_namespace() {
            write!(f, ".{}", self.namespace())?;
        }
        Ok(())
    }
}

text_type!(ServiceName, ServiceNameError);

/// A pattern for services that a certificate allows: `ns/<namespace>/svc/<service>`, where `*` matches any characters
/// within one part. The CLI also accepts `web` (namespace `default`) and `shop/*` (namespace `shop`).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct ServicePattern {
    namespace: String,
    name: String,
}

impl ServicePattern {
    /// Does it match this service?
    #[must_use]
    pub fn matches(&self, service: &ServiceName) -> bool {
        glob(self.namespace.as_bytes(), service.namespace().as_bytes())
            && glob(self.name.as_bytes(), service.name().as_bytes())
    }

    /// Whether it matches the service account that stands for `service`. A `*` applies to the account's name in Kubernetes.
    #[must_use]
    pub fn matches_account(&self, service: &ServiceName, account: &str) -> bool {
        let name = if self.name.contains('*') { account } else { service.name() };
        glob(self.namespace.as_bytes(), service.namespace().as_bytes()) && glob(self.name.as_bytes(), name.as_bytes())
    }

    /// May both match the same service?
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        overlap(self.namespace.as_bytes(), other.namespace.as_bytes())
            && overlap(self.name.as_bytes(), other.name.as_bytes())
    }

    /// Does it match every service that `other` matches?
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        // A `*` in `other` is matched only by a `*`.
        glob(self.namespace.as_bytes(), other.namespace.as_bytes()) && glob(self.name.as_bytes(), other.name.as_bytes())
    }

    /// The service that it names; `None` if it may match several.
    #[must_use]
    pub fn service(&self) -> Option<ServiceName> {
        ServiceName::try_new(&self.namespace, &self.name).ok()
    }

    /// Whether it matches every service.
    #[must_use]
    pub fn is_any(&self) -> bool {
        self.parts() == ("*", "*")
    }

    /// `shop/*`, as administrators write it.
    #[must_use]
    pub fn short(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// May it match more than one service?
    pub(crate) fn is_glob(&self) -> bool {
        self.namespace.contains('*') || self.name.contains('*')
    }

    /// Namespace and name.
    pub(crate) fn parts(&self) -> (&str, &str) {
        (&self.namespace, &self.name)
    }
}

/// Matches `*` against any bytes, in linear time apart from backtracking to the last star.
pub fn glob(pattern: &[u8], text: &[u8]) -> bool {
    let mut pattern_at = 0;
    let mut text_at = 0;
    // The position of the last `*`, and the end of the text that it matches so far.
    let mut star: Option<(usize, usize)> = None;

    while text_at < text.len() {
        if pattern.get(pattern_at) == Some(&b'*') {
            star = Some((pattern_at, text_at));
            pattern_at += 1;
        } else if pattern.get(pattern_at) == Some(&text[text_at]) {
            pattern_at += 1;
            text_at += 1;
        } else if let Some((star_at, matched_until)) = star {
            // Backtrack: the `*` takes one more byte.
            pattern_at = star_at + 1;
            text_at = matched_until + 1;
            star = Some((star_at, text_at));
        } else {
            return false;
        }
    }

    pattern[pattern_at..].iter().all(|byte| *byte == b'*')
}

/// Is there a text that both patterns match?
fn overlap(left: &[u8], right: &[u8]) -> bool {
    // Dynamic programming over suffixes, shortest first. `row[j]` is whether `left[i..]` and `right[j..]` overlap, and
    // `next_row[j]` is the same for `left[i + 1..]`.
    let mut next_row = vec![false; right.len() + 1];
    for i in (0..=left.len()).rev() {
        let mut row = vec![false; right.len() + 1];
        for j in (0..=right.len()).rev() {
            row[j] = match (left.get(i), right.get(j)) {
                (None, None) => true,
                (Some(b'*'), rest) => next_row[j] || (rest.is_some() && row[j + 1]),
                (rest, Some(b'*')) => row[j + 1] || (rest.is_some() && next_row[j]),
                (Some(a), Some(b)) => a == b && next_row[j + 1],
                _ => false,
            };
        }
        next_row = row;
    }
    next_row[0]
}

fn pattern_part(text: &str) -> Result<String, ServiceNameError> {
    let plain = text.replace('*', "a");
    if is_label(&plain) { Ok(text.to_owned()) } else { Err(ServiceNameError::Label(text.to_owned())) }
}

impl FromStr for ServicePattern {
    type Err = ServiceNameError;

    fn from_str(text: &str) -> Result<Self, ServiceNameError> {
        let (namespace, name) = match text.strip_prefix(NS) {
            Some(rest) => rest.split_once(SVC).ok_or_else(|| ServiceNameError::Path(text.to_owned()))?,
            None => text
                .split_once('/')
                .or_else(|| text.split_once('.').map(|(name, namespace)| (namespace, name)))
                .unwrap_or((DEFAULT_NAMESPACE, text)),
        };

        if namespace.is_empty() || name.is_empty() {
            return Err(ServiceNameError::Shape(text.to_owned()));
        }
        Ok(Self { namespace: pattern_part(namespace)?, name: pattern_part(name)? })
    }
}

impl fmt::Display for ServicePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{NS}{}{SVC}{}", self.namespace, self.name)
    }
}

impl From<&ServiceName> for ServicePattern {
    fn from(service: &ServiceName) -> Self {
        Self { namespace: service.namespace().into(), name: service.name().into() }
    }
}

text_type!(ServicePattern, ServiceNameError);

/// Services that a certificate allows, indexed for fast lookup: checked for each request and each published service. Cheap to
/// clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServicePatterns {
    /// Patterns without a glob first, sorted.
    all: Arc<[ServicePattern]>,
    /// Number of patterns without a glob.
    plain: usize,
    /// The services that the issuer of the certificate may grant; `None` if the issuer has no limit.
    limit: Option<Arc<Self>>,
}

impl ServicePatterns {
    /// Does any pattern match this service, and is it within the limit?
    #[must_use]
    pub fn matches(&self, service: &ServiceName) -> bool {
        self.names(service) && self.limit.as_ref().is_none_or(|limit| limit.matches(service))
    }

    /// Whether one pattern covers `other`, within the limit.
    #[must_use]
    pub fn covers(&self, other: &ServicePattern) -> bool {
        self.all.iter().any(|pattern| pattern.covers(other))
            && self.limit.as_ref().is_none_or(|limit| limit.covers(other))
    }

    /// The same patterns, for services that `limit` matches too.
    #[must_use]
    pub fn limited_to(self, limit: &Arc<Self>) -> Self {
        Self { limit: Some(Arc::clone(limit)), ..self }
    }

    /// Whether any pattern matches this service, regardless of `limit`.
    fn names(&self, service: &ServiceName) -> bool {
        let (plain, globs) = self.all.split_at(self.plain);
        plain.binary_search_by(|pattern| pattern.parts().cmp(&(service.namespace(), service.name()))).is_ok()
            || globs.iter().any(|pattern| pattern.matches(service))
    }
}

impl From<Vec<ServicePattern>> for ServicePatterns {
    fn from(mut all: Vec<ServicePattern>) -> Self {
        all.sort_by(|a, b| (a.is_glob(), a.parts()).cmp(&(b.is_glob(), b.parts())));
        let plain = all.partition_point(|pattern| !pattern.is_glob());
        Self { all: all.into(), plain, limit: None }
    }
}

impl FromIterator<ServicePattern> for ServicePatterns {
    fn from_iter<I: IntoIterator<Item = ServicePattern>>(patterns: I) -> Self {
        patterns.into_iter().collect::<Vec<_>>().into()
    }
}

impl Deref for ServicePatterns {
    type Target = [ServicePattern];

    fn deref(&self) -> &[ServicePattern] {
        &self.all
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn name_has_a_short_form() {
        let orders: ServiceName = "orders".parse().unwrap();
        assert_eq!((orders.namespace(), orders.name()), ("default", "orders"));
        assert_eq!(orders.path(), "ns/default/svc/orders");
        assert_eq!(orders.to_string(), "orders");
        let shop: ServiceName = "orders.shop".parse().unwrap();
        assert_eq!((shop.namespace(), shop.name()), ("shop", "orders"));
        assert_eq!(shop.to_string(), "orders.shop");
        assert_eq!(ServiceName::from_path(shop.path()), Ok(shop));
    }

    #[test]
    fn error_names_the_invalid_part() {
        for bad in ["", "a.b.c", "Orders", "-a", "a-", "a_b", "orders.", ".shop", &"a".repeat(64)] {
            assert!(bad.parse::<ServiceName>().is_err(), "{bad}");
        }
        for bad in ["", ".", "orders.", ".shop"] {
            let error = ServiceNameError::Shape(bad.to_owned());
            assert_eq!(bad.parse::<ServiceName>(), Err(error.clone()));
            assert_eq!(bad.parse::<ServicePattern>(), Err(error));
        }
        for bad in ["orders", "ns/a", "ns/a/svc/", "ns//svc/a", "ns/a/svc/b/c"] {
            assert!(ServiceName::from_path(bad).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn patterns_overlap_if_a_service_matches_both(
            left in "[ab*]{1,4}", right in "[ab*]{1,4}", name in "[ab]{1,6}",
        ) {
            let [left, right] = [left, right].map(|name| format!("shop/{name}").parse::<ServicePattern>().unwrap());
            let service = ServiceName::try_new("shop", &name).unwrap();
            prop_assert_eq!(left.overlaps(&right), right.overlaps(&left));
            if left.matches(&service) && right.matches(&service) {
                prop_assert!(left.overlaps(&right));
            }
            if left.covers(&right) {
                prop_assert!(left.overlaps(&right) && (!right.matches(&service) || left.matches(&service)));
            }
        }
    }

    #[test]
    fn patterns_without_a_common_service_do_not_overlap() {
        for (left, right, expected) in
            [("a*", "*b", true), ("a*", "b*", false), ("*a", "*b", false), ("a", "a", true), ("a*c", "ab", false)]
        {
            let parse = |name: &str| format!("shop/{name}").parse::<ServicePattern>().unwrap();
            assert_eq!(parse(left).overlaps(&parse(right)), expected, "{left} {right}");
        }
    }

    #[test]
    fn pattern_matches_its_globs() {
        let covers = |pattern: &str, service: &str| {
            pattern.parse::<ServicePattern>().unwrap().matches(&service.parse().unwrap())
        };
        assert!(covers("web", "web"));
        assert!(!covers("web", "web.shop"));
        assert!(covers("shop/*", "orders.shop"));
        assert!(!covers("shop/*", "orders"));
        assert!(covers("ns/shop/svc/or*rs", "orders.shop"));
        assert!(!covers("ns/shop/svc/or*rs", "order.shop"));
        assert!(covers("*/*", "a.b"));
        assert!(covers("web.shop", "web.shop"));
        assert!("ns/a".parse::<ServicePattern>().is_err());
        assert!("a b".parse::<ServicePattern>().is_err());
    }

    proptest! {
        #[test]
        fn name_round_trips_in_both_forms(ns in "[a-z0-9]{1,8}", name in "[a-z]([a-z0-9-]{0,6}[a-z0-9])?") {
            let service = ServiceName::try_new(&ns, &name).unwrap();
            prop_assert_eq!(ServiceName::from_path(service.path()).unwrap(), service.clone());
            prop_assert_eq!(service.to_string().parse::<ServiceName>().unwrap(), service);
        }

        #[test]
        fn arbitrary_text_never_panics(text in ".{0,80}") {
            let _ = text.parse::<ServiceName>();
            let _ = text.parse::<ServicePattern>();
            let _ = ServiceName::from_path(&text);
        }
    }

    proptest! {
        #[test]
        fn set_matches_if_one_pattern_does(
            patterns in proptest::collection::vec("[ab*]{1,2}/[ab*]{1,2}", 0..8),
            service in "[ab]{1,2}\\.[ab]{1,2}",
        ) {
            let patterns: Vec<ServicePattern> = patterns.iter().map(|text| text.parse().unwrap()).collect();
            let service: ServiceName = service.parse().unwrap();
            let matched = patterns.iter().any(|pattern| pattern.matches(&service));
            let patterns = ServicePatterns::from(patterns);
            prop_assert_eq!(patterns.matches(&service), matched);
            let limit = Arc::new(ServicePatterns::from(vec!["a/*".parse().unwrap()]));
            prop_assert_eq!(patterns.limited_to(&limit).matches(&service), matched && service.namespace() == "a");
        }
    }
}
