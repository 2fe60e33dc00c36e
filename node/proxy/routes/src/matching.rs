//! The conditions of rules, and the index that finds the best match for a request.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::fmt;
use std::sync::Arc;

use http::header::{COOKIE, HOST, HeaderName};
use regex_automata::meta::Regex;
use regex_syntax::hir::{Hir, Look};
use serde::Deserialize;
use starling_documents::shown;
use starling_proto::path::{comparable, plain_path};
use starling_proto::{HeaderList, Known, ServiceName};

use crate::baggage;
use crate::validation::Validation;

/// Maximum length of a path or a regular expression, in bytes.
const MAX_PATTERN: usize = 1_024;
/// Maximum size of one compiled regular expression, in bytes. The time of a match is linear in it and in the text.
const MAX_REGEX_MEMORY: usize = 64 << 10;
/// Maximum size of all compiled regular expressions of a route, in bytes.
const MAX_ROUTE_REGEX_MEMORY: usize = 1 << 20;
/// Maximum number of headers, and of query parameters, in one match.
const MAX_CONDITIONS: usize = 16;
const METHODS: [&str; 9] = ["GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH"];

/// The parts of a request that rules read.
#[derive(Debug, Clone, Copy)]
pub struct Request<'r> {
    /// The calling service, if it is known.
    pub caller: Option<&'r ServiceName>,
    /// The method.
    pub method: &'r str,
    /// Path and query, as received.
    pub target: &'r [u8],
    /// Host and port in the target or in `:authority`, which take precedence over the header `Host`.
    pub authority: Option<&'r [u8]>,
    /// The headers.
    pub headers: &'r HeaderList,
    /// The content type is that of gRPC.
    pub is_grpc: bool,
}

impl Request<'_> {
    /// Host and port that the client requested.
    pub(crate) fn host(&self) -> &[u8] {
        self.authority.or_else(|| self.headers.get(Known::Host)).unwrap_or_default()
    }

    /// All fields of a name as one value (RFC 9110, section 5.3).
    #[inline]
    fn header(&self, name: &HeaderName) -> Option<Cow<'_, [u8]>> {
        if *name == HOST {
            return Some(self.host().into());
        }

        let mut fields = self.headers.get_all(name.as_str());
        let mut value = Cow::Borrowed(fields.next()?);
        for field in fields {
            value.to_mut().extend_from_slice(if *name == COOKIE { b"; " } else { b"," });
            value.to_mut().extend_from_slice(field);
        }
        Some(value)
    }

    /// The first value of a query parameter, decoded.
    fn query_parameter(&self, name: &str) -> Option<Cow<'_, str>> {
        let query = split_target(self.target).1.get(1..)?;
        form_urlencoded::parse(query).find(|(key, _)| key == name).map(|(_, value)| value)
    }
}

/// The path, and the query with its `?`.
pub(crate) fn split_target(target: &[u8]) -> (&[u8], &[u8]) {
    target.split_at(target.iter().position(|byte| *byte == b'?').unwrap_or(target.len()))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct HttpMatchSpec {
    path: Option<PathSpec>,
    method: Option<String>,
    headers: Vec<ValueSpec>,
    query_params: Vec<ValueSpec>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct GrpcMatchSpec {
    method: Option<GrpcMethodSpec>,
    headers: Vec<ValueSpec>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PathSpec {
    r#type: PathType,
    value: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
enum PathType {
    Exact,
    #[default]
    PathPrefix,
    RegularExpression,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ValueSpec {
    #[serde(default)]
    r#type: ValueType,
    name: String,
    value: String,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Deserialize)]
enum ValueType {
    #[default]
    Exact,
    RegularExpression,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GrpcMethodSpec {
    r#type: ValueType,
    service: Option<String>,
    method: Option<String>,
}

/// A text, or a regular expression for the whole value.
#[derive(Debug)]
struct Pattern {
    text: String,
    regex: Option<Regex>,
}

impl Pattern {
    fn read(validation: &mut Validation, key: &str, kind: ValueType, text: String) -> Option<Self> {
        if kind == ValueType::Exact {
            return Some(Self { text, regex: None });
        }
        if validation.regex_memory > MAX_ROUTE_REGEX_MEMORY {
            validation.error(key, "the regular expressions of this route are too large together", "simplify them");
            return None;
        }

        let regex = validation.check(key, compile(&text))?;
        validation.regex_memory += regex.memory_usage();
        Some(Self { text, regex: Some(regex) })
    }

    fn matches(&self, value: &[u8]) -> bool {
        self.regex.as_ref().map_or_else(|| self.text.as_bytes() == value, |regex| regex.is_match(value))
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text && self.regex.is_some() == other.regex.is_some()
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", if self.regex.is_some() { "~" } else { "=" }, self.text)
    }
}

fn compile(pattern: &str) -> Result<Regex, String> {
    if pattern.len() > MAX_PATTERN {
        return Err(format!("a regular expression has at most {MAX_PATTERN} bytes"));
    }
    let parsed = regex_syntax::ParserBuilder::new().unicode(false).utf8(false).build().parse(pattern);
    let parsed = parsed.map_err(|error| {
        let error = error.to_string();
        format!("{} is no regular expression: {}", shown(pattern), error.rsplit("error: ").next().unwrap_or_default())
    })?;

    let whole = Hir::concat(vec![Hir::look(Look::Start), parsed, Hir::look(Look::End)]);
    let config = Regex::config()
        .utf8_empty(false)
        .nfa_size_limit(Some(MAX_REGEX_MEMORY))
        .hybrid_cache_capacity(MAX_REGEX_MEMORY)
        .onepass(false);
    let regex = Regex::builder().configure(config).build_from_hir(&whole);
    regex.map_err(|_| "this regular expression is too large; use fewer counted repetitions".to_owned())
}

#[derive(Debug, PartialEq)]
enum PathMatch {
    Exact(String),
    Regex(Pattern),
    /// Whole segments, without a slash at the end. Empty: all requests.
    Prefix(String),
}

/// Conditions that a request must all meet.
#[derive(Debug, PartialEq)]
pub(crate) struct Match {
    path: PathMatch,
    /// Set only for a regular expression. An exact gRPC service is stored in `path`, as a prefix.
    grpc_service: Option<Pattern>,
    grpc_method: Option<Pattern>,
    method: Option<String>,
    headers: Vec<(HeaderName, Pattern)>,
    query: Vec<(String, Pattern)>,
}

/// An entry of `matches`.
pub(crate) trait MatchSpec: Default {
    fn read(self, validation: &mut Validation) -> Option<Match>;
}

impl MatchSpec for HttpMatchSpec {
    fn read(self, validation: &mut Validation) -> Option<Match> {
        if let Some(method) = self.method.as_deref().filter(|method| !METHODS.contains(method)) {
            let hint = format!("known are {}", METHODS.join(", "));
            validation.error("method", format!("{} is no HTTP method", shown(method)), &hint);
        }

        let query = validation.list("queryParams", self.query_params, MAX_CONDITIONS, |validation, parameter| {
            Some((parameter.name, Pattern::read(validation, "value", parameter.r#type, parameter.value)?))
        });
        validation.unique("queryParams", query.iter().map(|(name, _)| name));

        let headers = read_headers(validation, self.headers);
        let path = validation.at("path", |validation| read_path(validation, self.path.unwrap_or_default()))?;
        Some(Match { path, grpc_service: None, grpc_method: None, method: self.method, headers, query })
    }
}

impl MatchSpec for GrpcMatchSpec {
    fn read(self, validation: &mut Validation) -> Option<Match> {
        let headers = read_headers(validation, self.headers);
        if self.method.as_ref().is_some_and(|spec| spec.service.is_none() && spec.method.is_none()) {
            validation.error("method", "it names neither service nor method", "remove it to match all calls");
        }

        let GrpcMethodSpec { r#type: kind, service, method } = self.method.unwrap_or_default();
        let [service, grpc_method] = [("method.service", service), ("method.method", method)].map(|(key, name)| {
            let name = name?;
            let is_name =
                !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.".contains(&byte));
            if kind == ValueType::Exact && !is_name {
                let hint = "write method: { service: shop.Stock, method: Reserve }";
                validation.error(key, format!("{} is no name of gRPC", shown(&name)), hint);
            }
            Pattern::read(validation, key, kind, name)
        });

        let (prefix, grpc_service) = match service {
            Some(Pattern { text, regex: None }) => (format!("/{}", text.trim_start_matches('.')), None),
            other => (String::new(), other),
        };
        Some(Match { path: PathMatch::Prefix(prefix), grpc_service, grpc_method, method: None, headers, query: vec![] })
    }
}

fn read_headers(validation: &mut Validation, headers: Vec<ValueSpec>) -> Vec<(HeaderName, Pattern)> {
    let headers = validation.list("headers", headers, MAX_CONDITIONS, |validation, header| {
        Some((
            header_name(validation, "name", &header.name)?,
            Pattern::read(validation, "value", header.r#type, header.value)?,
        ))
    });
    validation.unique("headers", headers.iter().map(|(name, _)| name));
    headers
}

pub(crate) fn header_name(validation: &mut Validation, key: &str, name: &str) -> Option<HeaderName> {
    let invalid = || format!("{} is no header name: it has letters, digits and !#$%&'*+-.^_`|~", shown(name));
    validation.check(key, HeaderName::from_bytes(name.as_bytes()).map_err(|_| invalid()))
}

fn read_path(validation: &mut Validation, PathSpec { r#type: kind, value }: PathSpec) -> Option<PathMatch> {
    let value = value.unwrap_or_else(|| "/".to_owned());
    if let PathType::RegularExpression = kind {
        return Pattern::read(validation, "value", ValueType::RegularExpression, value).map(PathMatch::Regex);
    }

    validation.check("value", check_path(&value))?;
    if value.contains('*') {
        validation.warn("value", "'*' stands for itself here", "a PathPrefix matches all paths below it");
    }

    let path = comparable(value.as_bytes()).unwrap_or(Cow::Borrowed(&value));
    Some(match kind {
        PathType::Exact => PathMatch::Exact(path.into_owned()),
        _ => PathMatch::Prefix(path.trim_end_matches('/').to_owned()),
    })
}

/// Checks a path as Gateway API does.
pub(crate) fn check_path(path: &str) -> Result<(), String> {
    let is_allowed = |character: &char| character.is_ascii_alphanumeric() || "-/._~!$&'()*+,;=:@%".contains(*character);
    let is_escape =
        |rest: &str| rest.get(..2).is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()));
    if !path.starts_with('/') || path.len() > MAX_PATTERN {
        Err(format!("a path begins with '/', and has at most {MAX_PATTERN} bytes"))
    } else if let Some(other) = path.chars().find(|character| !is_allowed(character)) {
        Err(format!("{other:?} is not allowed in a path"))
    } else if !path.split('%').skip(1).all(is_escape) {
        Err("'%' in a path needs two hexadecimal digits".to_owned())
    } else if path.contains("//")
        || path.to_ascii_lowercase().contains("%2f")
        || path.split('/').any(|segment| matches!(segment, "." | ".."))
    {
        Err("'//', '%2F', and the segments '.' and '..' are not allowed in a path".to_owned())
    } else {
        Ok(())
    }
}

impl Match {
    /// Number of segments of its prefix; `None` if it matches paths in another way.
    pub(crate) fn prefix_segments(&self) -> Option<usize> {
        match &self.path {
            PathMatch::Prefix(prefix) => Some(prefix.matches('/').count()),
            PathMatch::Exact(_) | PathMatch::Regex(_) => None,
        }
    }

    /// Order among matches of the same kind of path: the lowest applies.
    fn rank(&self) -> Reverse<([bool; 3], usize, usize)> {
        let named = [self.grpc_service.is_some(), self.grpc_method.is_some(), self.method.is_some()];
        Reverse((named, self.headers.len(), self.query.len()))
    }

    /// Whether the match has no condition.
    pub(crate) fn is_empty(&self) -> bool {
        self.prefix_segments() == Some(0) && self.rank() == Reverse(([false; 3], 0, 0))
    }

    /// Whether the match reads headers or the query.
    pub(crate) fn needs_more_than_path(&self) -> bool {
        !self.headers.is_empty() || !self.query.is_empty()
    }

    /// Whether this match may take requests of `later` only because it stands first: both are equal, or differ only in
    /// path expressions that may overlap.
    pub(crate) fn may_hide(&self, later: &Self) -> bool {
        if self == later {
            return true;
        }
        if (&self.method, &self.headers, &self.query) != (&later.method, &later.headers, &later.query) {
            return false;
        }
        let (PathMatch::Regex(own_regex), PathMatch::Regex(later_regex)) = (&self.path, &later.path) else {
            return false;
        };

        let own_start = literal_start(&own_regex.text);
        let later_start = literal_start(&later_regex.text);
        own_start.starts_with(later_start) || later_start.starts_with(own_start)
    }

    /// Is this a regular expression that takes requests of a prefix other than `/`?
    pub(crate) fn hides_prefix(&self, other: &Self) -> bool {
        match (&self.path, &other.path) {
            (PathMatch::Regex(regex), PathMatch::Prefix(prefix)) if !prefix.is_empty() => {
                ["", "/", "/a"].iter().any(|rest| regex.matches(format!("{prefix}{rest}").as_bytes()))
            }
            _ => false,
        }
    }

    /// Checks all conditions but an exact path or a prefix, which the index has compared.
    #[inline]
    fn matches(&self, request: &Request<'_>, path: &[u8]) -> bool {
        let grpc_part = |index| path.split(|byte| *byte == b'/').nth(index).unwrap_or_default();
        let header_matches = |(name, pattern): &(HeaderName, Pattern)| {
            if name == Known::Baggage.as_str() && pattern.regex.is_none() {
                let wanted = baggage::key_and_value(pattern.text.as_bytes());
                return baggage::all_members(request.headers).any(|member| baggage::key_and_value(member) == wanted);
            }
            request.header(name).is_some_and(|value| pattern.matches(&value))
        };
        let query_matches = |(name, pattern): &(String, Pattern)| {
            request.query_parameter(name).is_some_and(|value| pattern.matches(value.as_bytes()))
        };

        self.method.as_ref().is_none_or(|method| method == request.method)
            && !matches!(&self.path, PathMatch::Regex(regex) if !regex.matches(path))
            && self.grpc_service.as_ref().is_none_or(|service| service.matches(grpc_part(1)))
            && self.grpc_method.as_ref().is_none_or(|method| method.matches(grpc_part(2)))
            && self.headers.iter().all(header_matches)
            && self.query.iter().all(query_matches)
    }
}

/// The text before the first special character of a regular expression.
fn literal_start(pattern: &str) -> &str {
    let pattern = pattern.trim_start_matches('^');
    &pattern[..pattern.find(|character| "\\.+*?()|[]{}$".contains(character)).unwrap_or(pattern.len())]
}

impl fmt::Display for Match {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts: Vec<String> = self.method.iter().cloned().collect();
        match &self.path {
            PathMatch::Exact(path) => parts.push(format!("path = {path}")),
            PathMatch::Regex(regex) => parts.push(format!("path {regex}")),
            PathMatch::Prefix(prefix) if prefix.is_empty() => {}
            PathMatch::Prefix(prefix) => parts.push(format!("prefix {prefix}")),
        }
        parts.extend(self.grpc_service.iter().map(|service| format!("service {service}")));
        parts.extend(self.grpc_method.iter().map(|method| format!("method {method}")));
        parts.extend(self.headers.iter().map(|(name, value)| format!("header {name} {value}")));
        parts.extend(self.query.iter().map(|(name, value)| format!("query {name} {value}")));
        if parts.is_empty() { f.write_str("all requests") } else { f.write_str(&parts.join(", ")) }
    }
}

type Candidates<T> = Vec<(Arc<Match>, T)>;
#[allow(clippy::disallowed_types, reason = "it is never iterated")]
type ByPath<T> = std::collections::HashMap<Box<[u8]>, Candidates<T>, foldhash::fast::RandomState>;

/// Matches by path, each with a value. Of matches with the same precedence, the one that was added first applies.
#[derive(Debug)]
pub(crate) struct MatchIndex<T> {
    exact: ByPath<T>,
    regexes: Candidates<T>,
    prefixes: ByPath<T>,
    /// The lengths that prefixes have, in ascending order.
    prefix_lengths: Vec<usize>,
    /// The matches without a path condition.
    rest: Candidates<T>,
}

impl<T> Default for MatchIndex<T> {
    fn default() -> Self {
        let exact = ByPath::default();
        let prefixes = ByPath::default();
        Self { exact, regexes: vec![], prefixes, prefix_lengths: vec![], rest: vec![] }
    }
}

impl<T> MatchIndex<T> {
    pub(crate) fn add(&mut self, added: &Arc<Match>, value: T) {
        let candidates = match &added.path {
            PathMatch::Exact(path) => self.exact.entry(path.as_bytes().into()).or_default(),
            PathMatch::Regex(_) => &mut self.regexes,
            PathMatch::Prefix(prefix) if prefix.is_empty() => &mut self.rest,
            PathMatch::Prefix(prefix) => {
                if let Err(at) = self.prefix_lengths.binary_search(&prefix.len()) {
                    self.prefix_lengths.insert(at, prefix.len());
                }
                self.prefixes.entry(prefix.as_bytes().into()).or_default()
            }
        };

        let at = candidates.partition_point(|(known, _)| known.rank() <= added.rank());
        candidates.insert(at, (Arc::clone(added), value));
    }

    /// The value of the best match among those that `accept` takes.
    pub(crate) fn find<'i>(&'i self, request: &Request<'_>, mut accept: impl FnMut(&T) -> bool) -> Option<&'i T> {
        let reads_paths = !(self.exact.is_empty() && self.regexes.is_empty() && self.prefixes.is_empty());
        let plain = plain_path(request.target);
        let normal = if reads_paths && plain.is_none() { comparable(request.target) } else { None };
        let path = plain.or(normal.as_deref().map(str::as_bytes)).unwrap_or_else(|| split_target(request.target).0);

        let mut first = |candidates: &'i Candidates<T>| {
            let found = candidates.iter().find(|(candidate, value)| candidate.matches(request, path) && accept(value));
            found.map(|(_, value)| value)
        };

        // Precedence: an exact path, a regular expression, the longest prefix, and then the matches of all paths.
        let mut found = self.exact.get(path).and_then(&mut first);
        if found.is_none() && !self.regexes.is_empty() {
            found = first(&self.regexes);
        }
        for &length in self.prefix_lengths.iter().rev() {
            if found.is_none() && (length == path.len() || path.get(length) == Some(&b'/')) {
                found = self.prefixes.get(&path[..length]).and_then(&mut first);
            }
        }
        found.or_else(|| first(&self.rest))
    }
}
