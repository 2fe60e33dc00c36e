//! Filters of rules and backends: header modifiers, rewrites, redirects, mirrors and references to faults.

use std::fmt;

use http::StatusCode;
use http::header::{COOKIE, HeaderName, HeaderValue, SET_COOKIE};
use rand::{Rng, RngExt};
use serde::Deserialize;
use serde::de::IgnoredAny;
use starling_documents::shown;
use starling_proto::header_list::KnownSet;
use starling_proto::{HeaderList, Known};

use crate::fault::FAULT_KIND;
use crate::matching::{Request, check_path, header_name, split_target};
use crate::validation::Validation;

/// Maximum number of filters of a rule or backend, and of headers in each list of a modifier.
const MAX_ENTRIES: usize = 16;
/// Maximum length of a header value, in bytes.
const MAX_HEADER_VALUE: usize = 4_096;
/// Headers of the connection and the framing, and those that only the mesh sets.
const RESERVED_HEADERS: [&str; 11] = [
    "connection",
    "content-length",
    "host",
    "keep-alive",
    "proxy-connection",
    "starling-error",
    "starling-mirrored",
    "starling-source",
    "te",
    "transfer-encoding",
    "upgrade",
];

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct FilterSpec<B> {
    r#type: FilterType,
    request_header_modifier: Option<ModifierSpec>,
    response_header_modifier: Option<ModifierSpec>,
    request_mirror: Option<MirrorSpec<B>>,
    request_redirect: Option<RedirectSpec>,
    url_rewrite: Option<RewriteSpec>,
    extension_ref: Option<ExtensionSpec>,
    cors: Option<IgnoredAny>,
    external_auth: Option<IgnoredAny>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[allow(clippy::upper_case_acronyms, reason = "the names of Gateway API")]
enum FilterType {
    RequestHeaderModifier,
    ResponseHeaderModifier,
    RequestMirror,
    RequestRedirect,
    URLRewrite,
    ExtensionRef,
    CORS,
    ExternalAuth,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ModifierSpec {
    set: Vec<HeaderSpec>,
    add: Vec<HeaderSpec>,
    remove: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct HeaderSpec {
    name: String,
    value: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct MirrorSpec<B> {
    backend_ref: B,
    percent: Option<u32>,
    fraction: Option<FractionSpec>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct FractionSpec {
    numerator: u32,
    denominator: Option<u32>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct RedirectSpec {
    scheme: Option<Scheme>,
    hostname: Option<String>,
    path: Option<PathSpec>,
    port: Option<i64>,
    status_code: Option<u16>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RewriteSpec {
    hostname: Option<String>,
    path: Option<PathSpec>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct PathSpec {
    r#type: PathType,
    replace_full_path: Option<String>,
    replace_prefix_match: Option<String>,
}

#[derive(Debug, Deserialize)]
enum PathType {
    ReplaceFullPath,
    ReplacePrefixMatch,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExtensionSpec {
    #[serde(default)]
    group: String,
    kind: String,
    name: String,
}

/// A step that a rule or a backend applies to a request or its response. `B`: the backend of a mirror.
#[derive(Debug)]
pub enum Filter<B> {
    /// Changes headers of the request.
    RequestHeaders(HeaderModifier),
    /// Changes headers of the response.
    ResponseHeaders(HeaderModifier),
    /// Changes host or path of the request.
    Rewrite(Rewrite),
    /// Responds with a redirect.
    Redirect(Redirect),
    /// Sends a copy of the request.
    Mirror(Mirror<B>),
    /// Applies the `Fault` with this name in the namespace of the route.
    Fault(String),
}

/// Properties of the rule that its filters depend on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FilterScope {
    pub(crate) is_grpc: bool,
    /// Number of segments of the prefix, if the rule has one match, and that has a prefix.
    pub(crate) prefix_segments: Option<usize>,
}

/// Reads the key `filters`.
pub(crate) fn read_filters<S, B>(
    validation: &mut Validation,
    specs: Vec<FilterSpec<S>>,
    scope: FilterScope,
    mut read_backend: impl FnMut(&mut Validation, S) -> Option<B>,
) -> Vec<Filter<B>> {
    let count = |kind| specs.iter().filter(|spec| spec.r#type == kind).count();
    let redirect = FilterType::RequestRedirect;
    let rewrite = FilterType::URLRewrite;
    for kind in [FilterType::RequestHeaderModifier, FilterType::ResponseHeaderModifier, redirect, rewrite] {
        if count(kind) > 1 {
            validation.error("filters", format!("{kind:?} may occur once"), "join them");
        }
    }
    if count(redirect) > 0 && count(rewrite) > 0 {
        validation.error("filters", "RequestRedirect and URLRewrite exclude each other", "");
    }

    validation.list("filters", specs, MAX_ENTRIES, |validation, spec| spec.read(validation, scope, &mut read_backend))
}

impl<S> FilterSpec<S> {
    fn read<B>(
        self,
        validation: &mut Validation,
        scope: FilterScope,
        read_backend: impl FnOnce(&mut Validation, S) -> Option<B>,
    ) -> Option<Filter<B>> {
        let kind = self.r#type;
        let keys = [
            (FilterType::RequestHeaderModifier, "requestHeaderModifier", self.request_header_modifier.is_some()),
            (FilterType::ResponseHeaderModifier, "responseHeaderModifier", self.response_header_modifier.is_some()),
            (FilterType::RequestMirror, "requestMirror", self.request_mirror.is_some()),
            (FilterType::RequestRedirect, "requestRedirect", self.request_redirect.is_some()),
            (FilterType::URLRewrite, "urlRewrite", self.url_rewrite.is_some()),
            (FilterType::ExtensionRef, "extensionRef", self.extension_ref.is_some()),
            (FilterType::CORS, "cors", self.cors.is_some()),
            (FilterType::ExternalAuth, "externalAuth", self.external_auth.is_some()),
        ];

        let is_http_only = matches!(kind, FilterType::RequestRedirect | FilterType::URLRewrite);
        if matches!(kind, FilterType::CORS | FilterType::ExternalAuth) || (is_http_only && scope.is_grpc) {
            let place = if is_http_only { " in a GRPCRoute" } else { "" };
            validation.error("type", format!("the filter {kind:?} is not supported{place}"), "remove it");
            return None;
        }

        for (owner, key, is_present) in keys {
            if is_present && owner != kind {
                validation.error(key, format!("this key does not belong to a filter of type {kind:?}"), "");
            } else if !is_present && owner == kind {
                validation.error("", format!("a filter of type {kind:?} needs {key}"), "");
            }
        }

        // `keys` has the same order as the variants of `FilterType`.
        validation.at(keys[kind as usize].1, |validation| match kind {
            FilterType::RequestHeaderModifier => {
                Some(Filter::RequestHeaders(HeaderModifier::read(validation, self.request_header_modifier?)))
            }
            FilterType::ResponseHeaderModifier => {
                Some(Filter::ResponseHeaders(HeaderModifier::read(validation, self.response_header_modifier?)))
            }
            FilterType::RequestMirror => {
                Mirror::read(validation, self.request_mirror?, read_backend).map(Filter::Mirror)
            }
            FilterType::RequestRedirect => {
                Redirect::read(validation, self.request_redirect?, scope).map(Filter::Redirect)
            }
            FilterType::URLRewrite => Some(Filter::Rewrite(Rewrite::read(validation, self.url_rewrite?, scope))),
            FilterType::ExtensionRef => {
                let ExtensionSpec { group, kind, name } = self.extension_ref?;
                if kind != FAULT_KIND || !matches!(&*group, "" | "starling" | "starling.mesh") {
                    let hint = "write { group: starling.mesh, kind: Fault, name: NAME }";
                    validation.error("kind", format!("{} is no extension of Starling", shown(&kind)), hint);
                }
                Some(Filter::Fault(name))
            }
            FilterType::CORS | FilterType::ExternalAuth => None,
        })
    }
}

/// Sets, adds and removes headers, in this order.
#[derive(Debug)]
pub struct HeaderModifier {
    set: Vec<(HeaderName, HeaderValue)>,
    add: Vec<(HeaderName, HeaderValue)>,
    remove: Vec<HeaderName>,
}

impl HeaderModifier {
    fn read(validation: &mut Validation, spec: ModifierSpec) -> Self {
        let read_name = |validation: &mut Validation, key: &str, name: &str| {
            let name = header_name(validation, key, name)?;
            if RESERVED_HEADERS.contains(&&*name.as_str().replace('_', "-")) {
                let hint = if name == "host" { "the filter URLRewrite sets the hostname" } else { "" };
                validation.error(key, format!("a filter cannot change the header {name}"), hint);
            }
            Some(name)
        };

        let [set, add] = [("set", spec.set), ("add", spec.add)].map(|(key, headers)| {
            let headers = validation.list(key, headers, MAX_ENTRIES, |validation, HeaderSpec { name, value }| {
                let value = HeaderValue::try_from(value.trim_matches([' ', '\t'])).ok();
                let value = value.filter(|value| value.len() <= MAX_HEADER_VALUE);
                let invalid = "a header value has at most 4096 bytes, and no line breaks or other control characters";
                Some((read_name(validation, "name", &name)?, validation.check("value", value.ok_or(invalid))?))
            });
            validation.unique(key, headers.iter().map(|(name, _)| name));
            headers
        });

        let remove =
            validation.list("remove", spec.remove, MAX_ENTRIES, |validation, name| read_name(validation, "", &name));
        validation.unique("remove", remove.iter());
        Self { set, add, remove }
    }

    /// Changes the headers.
    pub fn apply(&self, headers: &mut HeaderList) {
        remove_connection_options(headers);
        for (name, value) in &self.set {
            headers.set(name.as_str(), value);
        }

        for (name, value) in &self.add {
            // Values are joined, because programs often read only the first field. `Set-Cookie` cannot be joined (RFC
            // 9110, section 5.3).
            if name == SET_COOKIE {
                headers.append(name.as_str(), value);
            } else {
                let separator: &[u8] = if name == COOKIE { b"; " } else { b"," };
                let joined =
                    headers.get_all(name.as_str()).chain([value.as_bytes()]).collect::<Vec<_>>().join(separator);
                headers.set(name.as_str(), joined);
            }
        }

        for name in &self.remove {
            headers.remove(name.as_str());
        }
    }
}

/// Removes `Connection` and the headers that it names. Otherwise a client could name a header that is set afterwards, and
/// the proxy would drop it as hop-by-hop (RFC 9110, section 7.6.1).
pub fn remove_connection_options(headers: &mut HeaderList) {
    /// Headers that the proxy still reads.
    const NEEDED: KnownSet = KnownSet::of(&[Known::Host, Known::ContentLength]);

    if headers.contains(Known::Connection) {
        let options = headers.connection_options();
        headers.retain(|field| field.is_any(NEEDED) || !(field.is(Known::Connection) || options.contains(field)));
    }
}

#[derive(Debug)]
enum PathChange {
    Full(String),
    Prefix { segments: usize, replacement: String },
}

impl PathChange {
    fn read(validation: &mut Validation, spec: Option<PathSpec>, scope: FilterScope) -> Option<Self> {
        let spec = spec?;
        validation.at("path", |validation| match (spec.r#type, spec.replace_full_path, spec.replace_prefix_match) {
            (PathType::ReplaceFullPath, Some(path), None) => {
                validation.check("replaceFullPath", check_path(&path)).map(|()| Self::Full(path))
            }
            (PathType::ReplacePrefixMatch, None, Some(replacement)) => {
                if !replacement.is_empty() {
                    validation.check("replacePrefixMatch", check_path(&replacement));
                }
                let needed = "ReplacePrefixMatch needs a rule with exactly one match, of type PathPrefix";
                let segments = validation.check("type", scope.prefix_segments.ok_or(needed))?;
                Some(Self::Prefix { segments, replacement })
            }
            _ => {
                let cause = "ReplaceFullPath needs replaceFullPath alone, ReplacePrefixMatch replacePrefixMatch";
                validation.error("type", cause, "");
                None
            }
        })
    }

    /// The new path with the old query. The rest of the path stays as it was received.
    fn apply(&self, target: &[u8]) -> Vec<u8> {
        let (path, query) = split_target(target);
        let (segments, replacement) = match self {
            Self::Full(path) => return [path.as_bytes(), query].concat(),
            Self::Prefix { segments, replacement } => (*segments, replacement),
        };

        let mut slashes = path.iter().enumerate().filter(|(_, byte)| **byte == b'/');
        match slashes.nth(segments).map(|(at, _)| &path[at..]) {
            None if replacement.is_empty() => [b"/", query].concat(),
            None => [replacement.as_bytes(), query].concat(),
            Some(rest) => {
                let rest = &rest[rest.iter().take_while(|byte| **byte == b'/').count()..];
                [replacement.trim_end_matches('/').as_bytes(), b"/", rest, query].concat()
            }
        }
    }
}

/// Changes the host or the path of a request.
#[derive(Debug)]
pub struct Rewrite {
    /// The new `Host`.
    pub hostname: Option<HeaderValue>,
    path: Option<PathChange>,
}

impl Rewrite {
    fn read(validation: &mut Validation, spec: RewriteSpec, scope: FilterScope) -> Self {
        let hostname = spec.hostname.inspect(|name| validation.hostname("hostname", name, false));
        let hostname = hostname.and_then(|name| name.try_into().ok());
        Self { hostname, path: PathChange::read(validation, spec.path, scope) }
    }

    /// The new path and query; `None` if they stay.
    pub fn target(&self, target: &[u8]) -> Option<Vec<u8>> {
        let path = self.path.as_ref()?;
        target.starts_with(b"/").then(|| path.apply(target))
    }

    pub(crate) const fn changes_path(&self) -> bool {
        self.path.is_some()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Scheme {
    Http,
    Https,
}

/// Responds with a redirect.
#[derive(Debug, Default)]
pub struct Redirect {
    /// Status of the response.
    pub status: StatusCode,
    scheme: Option<Scheme>,
    hostname: Option<String>,
    port: Option<u16>,
    path: Option<PathChange>,
}

impl Redirect {
    fn read(validation: &mut Validation, spec: RedirectSpec, scope: FilterScope) -> Option<Self> {
        let hostname = spec.hostname.inspect(|name| validation.hostname("hostname", name, false));
        if spec.scheme == Some(Scheme::Https) && hostname.is_none() {
            let cause = "callers in the mesh speak plain HTTP, and cannot follow a redirect to https";
            validation.warn("scheme", cause, "limit the rule to the host name of an ingress, by the header host");
        }
        let port = validation.port(spec.port);
        let path = PathChange::read(validation, spec.path, scope);

        let status = Some(spec.status_code.unwrap_or(302)).filter(|status| matches!(status, 301..=303 | 307 | 308));
        let status = status.and_then(|status| StatusCode::from_u16(status).ok());
        let status = validation.check("statusCode", status.ok_or("a redirect has 301, 302, 303, 307 or 308"))?;
        Some(Self { status, scheme: spec.scheme, hostname, port, path })
    }

    /// Value of `Location`. The scheme of the client is that of `X-Forwarded-Proto`, which an ingress sets.
    #[must_use]
    pub fn location(&self, request: &Request<'_>) -> Vec<u8> {
        let is_https = request.headers.reports_tls().unwrap_or(false);
        let is_https = self.scheme.map_or(is_https, |scheme| scheme == Scheme::Https);
        let (scheme, usual_port) = if is_https { ("https", 443) } else { ("http", 80) };

        let authority = http::uri::Authority::try_from(request.host()).ok();
        let host = self.hostname.as_deref().or(authority.as_ref().map(http::uri::Authority::host)).unwrap_or_default();
        // With a new scheme, the port of the request is not kept.
        let port = if self.scheme.is_some() { self.port } else { self.port.or_else(|| authority.as_ref()?.port_u16()) };
        let port = port.filter(|port| *port != usual_port).map_or_default(|port| format!(":{port}"));

        let target = if request.target.starts_with(b"/") { request.target } else { b"/" };
        let target = self.path.as_ref().map_or_else(|| target.to_vec(), |path| path.apply(target));
        [format!("{scheme}://{host}{port}").into_bytes(), target].concat()
    }

    /// Whether the redirect sets a scheme, and keeps the host, the port and the path.
    #[must_use]
    pub const fn changes_only_scheme(&self) -> bool {
        self.scheme.is_some() && self.hostname.is_none() && self.port.is_none() && self.path.is_none()
    }

    /// Whether the redirect asks for a scheme that the client already uses, and changes nothing else.
    pub(crate) fn is_loop(&self, request: &Request<'_>) -> bool {
        self.scheme.is_some() && self.location(request) == Self::default().location(request)
    }
}

/// Sends a copy of some requests to a backend, and discards the response.
#[derive(Debug)]
pub struct Mirror<B> {
    /// Backend that gets the copies.
    pub backend: B,
    numerator: u32,
    denominator: u32,
}

impl<B> Mirror<B> {
    fn read<S>(
        validation: &mut Validation,
        spec: MirrorSpec<S>,
        read_backend: impl FnOnce(&mut Validation, S) -> Option<B>,
    ) -> Option<Self> {
        let (key, numerator, denominator) = match (spec.percent, spec.fraction) {
            (Some(_), Some(_)) => return validation.check("percent", Err("percent and fraction exclude each other")),
            (None, Some(fraction)) => ("fraction", fraction.numerator, fraction.denominator.unwrap_or(100)),
            (percent, None) => ("percent", percent.unwrap_or(100), 100),
        };
        if denominator == 0 || numerator > denominator {
            validation.error(key, "the share is 0 to 100 percent", "");
        }

        let backend = validation.at("backendRef", |validation| read_backend(validation, spec.backend_ref))?;
        Some(Self { backend, numerator, denominator })
    }

    /// Share of the requests that are copied, 0 to 1.
    #[must_use]
    pub fn share(&self) -> f64 {
        f64::from(self.numerator) / f64::from(self.denominator)
    }

    /// Decides at random whether a request is copied.
    pub fn is_drawn(&self, rng: &mut impl Rng) -> bool {
        rng.random_ratio(self.numerator, self.denominator)
    }
}

impl<B: fmt::Display> fmt::Display for Filter<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RequestHeaders(_) => f.write_str("changes request headers"),
            Self::ResponseHeaders(_) => f.write_str("changes response headers"),
            Self::Rewrite(_) => f.write_str("rewrites the URL"),
            Self::Redirect(redirect) => write!(f, "redirects with {}", redirect.status.as_u16()),
            Self::Mirror(mirror) => {
                write!(f, "mirrors {} % to {}", (mirror.share() * 1e4).round() / 1e2, mirror.backend)
            }
            Self::Fault(name) => write!(f, "injects the fault {name}"),
        }
    }
}
