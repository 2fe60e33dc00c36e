//! Conditions of a rule, and whether a request meets them.

use std::borrow::Cow;

use starling_proto::path::{ComparablePath, comparable};
use starling_proto::{ServiceName, ServicePattern, ServicePatterns};

use crate::authorize::Action;
use crate::path::{PathPattern, alike, folded};
use crate::readings::readings;

/// Result of a condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Match {
    /// The condition does not hold.
    No,
    /// The condition cannot be decided: a path on a TCP stream, an ambiguous path, an unnamed caller, or a condition
    /// that this version cannot read. It counts as met in a Deny rule, and as not met in an Allow rule.
    Unknown,
    /// The condition holds.
    Yes,
}

impl Match {
    /// Both conditions hold.
    fn and(self, other: Self) -> Self {
        self.min(other)
    }

    /// At least one of the two conditions holds.
    fn or(self, other: Self) -> Self {
        self.max(other)
    }
}

impl From<bool> for Match {
    fn from(holds: bool) -> Self {
        if holds { Self::Yes } else { Self::No }
    }
}

/// The identity of a caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller<'r> {
    /// This service, which the certificate of its node names.
    Service(&'r ServiceName),
    /// One of these services: the node cannot tell which.
    AnyOf(&'r ServicePatterns),
}

/// A request or connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request<'r> {
    /// The identity of the caller.
    pub caller: Caller<'r>,
    /// Method and path of an HTTP request; `None` for TCP and UDP. The method is empty if it is unknown.
    pub http: Option<(&'r str, ComparablePath<'r>)>,
    /// Port of the service; 0 if unknown.
    pub port: u16,
}

impl<'r> Request<'r> {
    /// A request with this method and target. An empty method stands for a TCP connection or a UDP flow.
    #[must_use]
    pub fn new(caller: Caller<'r>, method: &'r [u8], target: &'r [u8], port: u16) -> Self {
        let http = match str::from_utf8(method).unwrap_or_default() {
            "" => None,
            // The target of CONNECT is no path.
            "CONNECT" => Some(("CONNECT", None)),
            method => Some((method, comparable(target))),
        };
        Self { caller, http, port }
    }
}

/// A request in the form in which either Allow or Deny rules compare it. A Deny rule also matches spellings that programs
/// may treat alike.
#[derive(Debug)]
pub(crate) struct Compared<'r> {
    method: Option<&'r str>,
    /// `None` if the path cannot be compared.
    path: Option<Cow<'r, str>>,
    port: u16,
    action: Action,
    /// The port carries no HTTP, so a connection hides no method or path.
    has_no_requests: bool,
}

impl<'r> Compared<'r> {
    pub(crate) fn new(request: &'r Request<'_>, action: Action) -> Self {
        let (method, path) =
            request.http.as_ref().map_or((None, None), |(method, path)| (Some(*method), path.as_deref()));
        let method = method.filter(|method| !method.is_empty());
        let path = match action {
            Action::Allow => path.map(Cow::Borrowed),
            Action::Deny => path.and_then(folded),
        };
        Self { method, path, port: request.port, action, has_no_requests: false }
    }

    /// The same request at another port.
    pub(crate) fn at_port(self, port: u16, has_no_requests: bool) -> Self {
        Self { port, has_no_requests, ..self }
    }

    /// The smallest result of `find` for the path. For Deny rules, paths that programs may treat alike count too.
    /// Returns the result of `otherwise` if the path cannot be compared.
    pub(crate) fn least_of_paths<T: Ord>(
        &self,
        find: impl Fn(&str) -> Option<T>,
        otherwise: impl FnOnce() -> Option<T>,
    ) -> Option<T> {
        let Some(path) = self.path.as_deref() else { return otherwise() };
        let found = find(path);
        // Most rules are Allow rules, which skip the cost of the iterators.
        match self.action {
            Action::Allow => found,
            Action::Deny => alike(path).filter_map(find).chain(found).min(),
        }
    }

    fn has_method(&self, known: &str) -> Match {
        let Some(method) = self.method else { return Match::Unknown };
        if method == known {
            return Match::Yes;
        }
        if self.action != Action::Deny {
            return Match::No;
        }

        // Some programs turn methods into capitals, and most answer HEAD with the code for GET.
        let is_alike = method.eq_ignore_ascii_case(known) || (known == "GET" && method.eq_ignore_ascii_case("HEAD"));
        is_alike.into()
    }
}

/// Values of which one must match.
#[derive(Debug, Clone)]
pub(crate) struct AnyOf<T> {
    pub(crate) known: Vec<T>,
    /// A value cannot be read, so it may match anything.
    pub(crate) has_unknown: bool,
}

impl<T> AnyOf<T> {
    /// A list that cannot be read at all.
    pub(crate) const fn unknown() -> Self {
        Self { known: Vec::new(), has_unknown: true }
    }

    pub(crate) fn matches(&self, match_value: impl Fn(&T) -> Match) -> Match {
        let without_match = if self.has_unknown { Match::Unknown } else { Match::No };
        self.known.iter().map(match_value).fold(without_match, Match::or)
    }

    pub(crate) fn flat_map<U, I: IntoIterator<Item = U>>(self, map: impl FnMut(T) -> I) -> AnyOf<U> {
        AnyOf { known: self.known.into_iter().flat_map(map).collect(), has_unknown: self.has_unknown }
    }
}

/// A request condition. Each list is `None` for any.
#[derive(Debug, Clone)]
pub(crate) struct Operation {
    pub(crate) methods: Option<AnyOf<String>>,
    pub(crate) paths: Option<AnyOf<PathPattern>>,
    pub(crate) ports: Option<AnyOf<u16>>,
    /// There is a condition that this version does not know.
    pub(crate) has_unknown: bool,
}

/// The conditions of a rule.
#[derive(Debug, Clone)]
pub(crate) struct Conditions {
    /// `None`: any caller.
    pub(crate) sources: Option<AnyOf<ServicePattern>>,
    /// `None`: any request.
    pub(crate) operations: Option<AnyOf<Operation>>,
    /// There is a condition that this version does not know.
    pub(crate) has_unknown: bool,
}

impl Conditions {
    /// A rule that cannot be read at all.
    pub(crate) const fn unknown() -> Self {
        Self { sources: None, operations: None, has_unknown: true }
    }

    /// Whether every request that meets `other` meets these conditions too. False in doubt.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        !self.has_unknown
            && covers(self.sources.as_ref(), other.sources.as_ref(), ServicePattern::covers)
            && covers(self.operations.as_ref(), other.operations.as_ref(), Operation::covers)
    }

    /// Whether only HTTP requests can meet the rule.
    pub(crate) fn needs_requests(&self) -> bool {
        self.operations.as_ref().is_some_and(|all| !all.has_unknown && all.known.iter().all(Operation::reads_requests))
    }

    /// Does the caller meet the rule?
    pub(crate) fn match_caller(&self, caller: Caller<'_>) -> Match {
        let known = if self.has_unknown { Match::Unknown } else { Match::Yes };
        let match_pattern = |pattern: &ServicePattern| match caller {
            Caller::Service(service) => pattern.matches(service).into(),
            Caller::AnyOf(services) if services.iter().any(|service| pattern.overlaps(service)) => Match::Unknown,
            Caller::AnyOf(_) => Match::No,
        };
        known.and(self.sources.as_ref().map_or(Match::Yes, |sources| sources.matches(match_pattern)))
    }

    /// Does the request meet the rule, apart from the caller?
    pub(crate) fn match_operation(&self, request: &Compared<'_>) -> Match {
        self.operations.as_ref().map_or(Match::Yes, |all| all.matches(|operation| operation.matches(request)))
    }
}

/// The `from` and `to` of a rule in another kind of document, such as a `Quota`. Like a Deny rule, it matches every
/// spelling and reading of a path, and conditions that cannot be decided.
#[derive(Debug, Clone)]
pub struct RequestSelector(pub(crate) Conditions);

impl RequestSelector {
    /// Whether the selector has a condition for method, path or port.
    #[must_use]
    pub const fn has_operations(&self) -> bool {
        self.0.operations.is_some()
    }

    /// Whether this caller may meet the selector.
    #[must_use]
    pub fn matches_caller(&self, caller: Caller<'_>) -> bool {
        self.0.match_caller(caller) != Match::No
    }

    /// Whether this request may meet the selector, apart from its caller. An ambiguous path meets it if any reading of
    /// `target` does.
    #[must_use]
    pub fn matches_operation(&self, request: &Request<'_>, target: &[u8]) -> bool {
        let compared = Compared::new(request, Action::Deny);
        let result = self.0.match_operation(&compared);
        if result != Match::Unknown || compared.path.is_some() {
            return result != Match::No;
        }

        let meets =
            |path: String| self.0.match_operation(&Compared { path: Some(path.into()), ..compared }) != Match::No;
        readings(target).is_none_or(|paths| paths.into_iter().any(meets))
    }
}

/// Whether each alternative of `narrow` is within one of `wide`. `None` matches anything.
fn covers<T>(wide: Option<&AnyOf<T>>, narrow: Option<&AnyOf<T>>, contains: impl Fn(&T, &T) -> bool) -> bool {
    let Some(wide) = wide else { return true };
    let is_covered = |value| wide.known.iter().any(|known| contains(known, value));
    narrow.is_some_and(|narrow| !narrow.has_unknown && narrow.known.iter().all(is_covered))
}

impl Operation {
    fn covers(&self, other: &Self) -> bool {
        let contains_path = |wide: &PathPattern, narrow: &PathPattern| match (wide, narrow) {
            (_, PathPattern::Exact(path)) | (PathPattern::Prefix(_), PathPattern::Prefix(path)) => wide.matches(path),
            _ => wide == narrow,
        };

        !self.has_unknown
            && covers(self.methods.as_ref(), other.methods.as_ref(), PartialEq::eq)
            && covers(self.ports.as_ref(), other.ports.as_ref(), PartialEq::eq)
            && covers(self.paths.as_ref(), other.paths.as_ref(), contains_path)
    }

    pub(crate) const fn reads_requests(&self) -> bool {
        self.methods.is_some() || self.paths.is_some()
    }

    fn matches(&self, request: &Compared<'_>) -> Match {
        if request.has_no_requests && self.reads_requests() {
            return Match::No;
        }

        let known = if self.has_unknown { Match::Unknown } else { Match::Yes };
        let port = self.ports.as_ref().map_or(Match::Yes, |ports| match request.port {
            0 => Match::Unknown,
            port => ports.matches(|known| (*known == port).into()),
        });
        let method = self.methods.as_ref();
        let method = method.map_or(Match::Yes, |methods| methods.matches(|known| request.has_method(known)));
        let path = self.paths.as_ref().map_or(Match::Yes, |patterns| {
            patterns.matches(|pattern| {
                let match_path = |path: &str| pattern.matches(path).then_some(Match::Yes);
                request.least_of_paths(match_path, || Some(Match::Unknown)).unwrap_or(Match::No)
            })
        });
        known.and(port).and(method).and(path)
    }
}
