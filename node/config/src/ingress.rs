//! Routes of an ingress: which service gets a request, by its host and path.
//!
//! Programs differ in how they read unusual paths, such as those with `..` or encoded slashes. Such a path is "ambiguous".
//! Paths are compared in a normalized ("comparable") form, and a request is refused if its route would depend on the
//! reading.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use starling_proto::ServiceName;
use starling_proto::path::comparable;

/// Maximum number of times that a program is assumed to decode a path.
const MAX_DECODINGS: usize = 4;

/// Requests that go to one service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IngressRule {
    /// The hosts that this rule matches.
    pub host: HostPattern,
    /// The paths that this rule matches.
    pub path: PathPrefix,
    /// The service that gets these requests.
    pub service: ServiceName,
    /// The service's port; `None` for the default port.
    pub port: Option<u16>,
}

/// One host, or a pattern for several.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostPattern {
    /// Every host.
    Any,
    /// Each name with one more label before this one (`*.example.com`).
    Below(String),
    /// Only this host.
    Exact(String),
}

/// A prefix of whole path segments: `/a` matches `/a` and `/a/b`, not `/ab`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PathPrefix {
    /// The prefix as configured, without a slash at the end.
    text: String,
    /// The prefix in the form in which paths are compared. An ambiguous prefix matches no path.
    comparable: String,
}

/// The reason why no service gets a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoRoute {
    /// No route matches.
    NoMatch,
    /// The host is invalid: programs read it in different ways.
    InvalidHost,
    /// Programs read the path in different ways, which lead to different routes.
    AmbiguousPath,
}

/// An invalid host pattern or path prefix.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    /// An invalid host pattern.
    #[error("'{0}' is no host: write a name, or *.name for all below it, without a port")]
    Host(String),
    /// An invalid path prefix.
    #[error("'{0}' is no path: it begins with / and holds neither ? nor #")]
    Path(String),
}

impl FromStr for HostPattern {
    type Err = RouteError;

    fn from_str(text: &str) -> Result<Self, RouteError> {
        let (below, name) = text.strip_prefix("*.").map_or((false, text), |name| (true, name));
        if text == "*" {
            return Ok(Self::Any);
        }

        if !name.trim_end_matches('.').split('.').all(is_label) {
            return Err(RouteError::Host(text.to_owned()));
        }
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        Ok(if below { Self::Below(name) } else { Self::Exact(name) })
    }
}

impl FromStr for PathPrefix {
    type Err = RouteError;

    fn from_str(text: &str) -> Result<Self, RouteError> {
        let is_path =
            text.starts_with('/') && text.bytes().all(|byte| (0x21..0x7f).contains(&byte) && !b"?#".contains(&byte));
        if !is_path {
            return Err(RouteError::Path(text.to_owned()));
        }

        let text = text.trim_end_matches('/').to_owned();
        let comparable = comparable(text.as_bytes()).map_or_else(|| text.clone(), Into::into);
        Ok(Self { comparable: comparable.trim_end_matches('/').to_owned(), text })
    }
}

/// The prefix that a path pattern of another product probably means: the segments before `*`, `.*`, `{id}`, `:id` or `[^/]+`.
/// `None`: the path has no pattern.
pub fn prefix_of_pattern(path: &str) -> Option<String> {
    let is_pattern = |segment: &str| {
        segment.contains(['*', '{', '}', '[', ']', '^', '|', '\\']) || segment.starts_with(':') || segment == ".+"
    };
    let segments: Vec<&str> = path.split('/').collect();
    let first = segments.iter().position(|segment| is_pattern(segment))?;

    let mut prefix = segments[..first].join("/");
    // `/api*` and `/api.*` mean `/api`.
    let stem = segments[first].trim_end_matches(['*', '.']);
    if first + 1 == segments.len() && !stem.is_empty() && !is_pattern(stem) {
        prefix = format!("{prefix}/{stem}");
    }
    Some(if prefix.is_empty() { "/".to_owned() } else { prefix })
}

impl fmt::Display for HostPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("*"),
            Self::Below(name) => write!(f, "*.{name}"),
            Self::Exact(name) => f.write_str(name),
        }
    }
}

impl fmt::Display for PathPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/", self.text)
    }
}

impl HostPattern {
    /// Whether the pattern matches this host, ignoring case.
    #[must_use]
    pub fn matches(&self, host: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Below(name) => host.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(name)),
            Self::Exact(name) => host.eq_ignore_ascii_case(name),
        }
    }

    /// Higher for a more specific pattern.
    #[must_use]
    pub const fn rank(&self) -> u8 {
        match self {
            Self::Any => 0,
            Self::Below(_) => 1,
            Self::Exact(_) => 2,
        }
    }
}

impl PathPrefix {
    /// Whether servers read this prefix in different ways, so that no request matches it.
    #[must_use]
    pub fn is_ambiguous(&self) -> bool {
        comparable(self.text.as_bytes()).is_none()
    }

    /// `None` if the result depends on how a program reads the path.
    fn matches(&self, path: &KnownPath<'_>) -> Option<bool> {
        path.begins_with(&self.comparable)
    }
}

/// The host of an authority in its normal form, apart from the case of its letters: without port, and without the dot of
/// a complete name. `None`: it is invalid.
#[must_use]
pub fn host_of(authority: &str) -> Option<&str> {
    if let Some(literal) = authority.strip_prefix('[') {
        let (address, port) = literal.split_once(']')?;
        let is_address = address.bytes().all(|byte| byte.is_ascii_hexdigit() || b":.".contains(&byte));
        return (is_address && (port.is_empty() || is_port(port))).then_some(address);
    }
    let (host, port) = authority.split_at(authority.find(':').unwrap_or(authority.len()));
    let name = host.strip_suffix('.').unwrap_or(host);
    let is_valid = name.is_empty() || name.split('.').all(is_label);
    (is_valid && (port.is_empty() || is_port(port))).then_some(name)
}

fn is_label(label: &str) -> bool {
    !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// A colon and a number, which may be missing (RFC 3986, section 3.2.3).
fn is_port(text: &str) -> bool {
    text.strip_prefix(':').is_some_and(|port| port.bytes().all(|byte| byte.is_ascii_digit()))
}

/// The service of the most specific matching route: an exact host first, then the longest path. `path`: path of the
/// request, as received.
///
/// # Errors
/// If no route matches, or another program might find another route.
pub fn choose<'a>(routes: &'a [IngressRule], authority: &str, path: &[u8]) -> Result<&'a IngressRule, NoRoute> {
    let host = host_of(authority).ok_or(NoRoute::InvalidHost)?;
    let path = KnownPath::new(path);
    let rank = |route: &IngressRule| (route.host.rank(), route.path.comparable.len());

    // The most specific route that may match, and whether it matches in every reading of the path.
    let mut best: Option<(&IngressRule, bool)> = None;
    for route in routes.iter().filter(|route| route.host.matches(host)) {
        let is_certain = match route.path.matches(&path) {
            Some(false) => continue,
            matches => matches.is_some(),
        };
        if best.is_none_or(|(known, _)| rank(route) >= rank(known)) {
            best = Some((route, is_certain));
        }
    }

    match best {
        Some((route, true)) => Ok(route),
        Some((_, false)) => Err(NoRoute::AmbiguousPath),
        None => Err(NoRoute::NoMatch),
    }
}

/// Path of a request, as far as its meaning does not depend on the program that reads it.
#[derive(Debug, PartialEq, Eq)]
struct KnownPath<'p> {
    /// The path in comparable form. Unless `is_complete` is set, only its leading unambiguous segments.
    text: Cow<'p, str>,
    is_complete: bool,
}

impl<'p> KnownPath<'p> {
    /// `path` may be followed by a query.
    fn new(path: &'p [u8]) -> Self {
        match comparable(path) {
            Some(text) => Self { text, is_complete: true },
            None => Self { text: beginning(path).into(), is_complete: false },
        }
    }

    /// Whether the path begins with this comparable prefix of whole segments. `None` if it does only for some programs.
    fn begins_with(&self, prefix: &str) -> Option<bool> {
        let follows = |whole: &str, start: &str| {
            whole.strip_prefix(start).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        if follows(&self.text, prefix) {
            return Some(true);
        }

        // The result is open only if the known part is a beginning of the prefix, so that the ambiguous rest decides.
        if self.is_complete || !follows(prefix, &self.text) { Some(false) } else { None }
    }
}

/// The segments before the first ambiguous one. Empty if a program may find `..` in the path, which could remove those
/// segments.
#[cold]
fn beginning(path: &[u8]) -> String {
    let end = path.iter().position(|byte| matches!(byte, b'?' | b'#')).unwrap_or(path.len());
    let path = &path[..end];
    if may_go_back(path) {
        return String::new();
    }
    let segments = path.split(|byte| *byte == b'/').skip(1);
    let known = segments.map_while(|segment| {
        let segment = [b"/", segment].concat();
        comparable(&segment).filter(|segment| segment.len() > 1).map(Cow::into_owned)
    });
    known.collect()
}

/// Whether a program may find the segment `..`: encoded several times, after a backslash, with parameters, or with
/// characters that it drops.
///
/// A path that still changes after `MAX_DECODINGS` decodings counts as such a path, too.
fn may_go_back(path: &[u8]) -> bool {
    let mut path = path.to_vec();
    for _ in 0..=MAX_DECODINGS {
        let visible: Vec<u8> = path.iter().copied().filter(u8::is_ascii_graphic).collect();
        if visible.split(|byte| matches!(byte, b'/' | b'\\')).any(|segment| segment.starts_with(b"..")) {
            return true;
        }
        let decoded = decode(&path);
        if decoded == path {
            return false;
        }
        path = decoded;
    }
    true
}

/// Decodes `%` and two digits (RFC 3986, section 2.1). Anything else after `%` stays.
fn decode(text: &[u8]) -> Vec<u8> {
    let mut decoded = Vec::with_capacity(text.len());
    let mut rest = text;
    while let [first, after @ ..] = rest {
        let digit = |at: usize| after.get(at).and_then(|byte| char::from(*byte).to_digit(16));
        let byte = digit(0).zip(digit(1)).and_then(|(high, low)| u8::try_from(high * 16 + low).ok());
        if *first == b'%'
            && let Some(byte) = byte
        {
            decoded.push(byte);
            rest = &after[2..];
        } else {
            decoded.push(*first);
            rest = after;
        }
    }
    decoded
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn route(host: &str, path: &str, service: &str) -> IngressRule {
        IngressRule {
            host: host.parse().unwrap(),
            path: path.parse().unwrap(),
            service: service.parse().unwrap(),
            port: None,
        }
    }

    #[test]
    fn most_specific_route_is_chosen_in_any_order() {
        let mut routes = vec![
            route("*", "/", "front"),
            route("shop.example", "/", "shop"),
            route("shop.example", "/api", "api"),
            route("shop.example", "/api/v2/", "api2"),
            route("*.example", "/", "any"),
            route("*", "/api", "other"),
        ];
        let table = [
            ("shop.example", "/", Some("shop")),
            ("SHOP.example:8443", "/x", Some("shop")),
            ("shop.example.", "/api", Some("api")),
            ("shop.example", "/apis", Some("shop")),
            ("shop.example", "/api/v2/x", Some("api2")),
            ("a.example", "/api", Some("any")),
            ("a.b.example", "/api/x", Some("other")),
            ("", "/", Some("front")),
            ("[::1]:80", "/", Some("front")),
        ];
        for _ in 0..2 {
            for (host, path, service) in table {
                let found = choose(&routes, host, path.as_bytes()).map(|route| route.service.to_string()).ok();
                assert_eq!(found.as_deref(), service, "{host}{path}");
            }
            routes.reverse();
        }
        assert_eq!(choose(&[route("a.example", "/", "a")], "b.example", b"/"), Err(NoRoute::NoMatch));
    }

    /// Each request leads to its route, or nowhere.
    #[test]
    fn no_spelling_of_a_path_leads_past_its_route() {
        let routes = [
            route("shop.example", "/", "shop"),
            route("shop.example", "/admin", "login"),
            route("shop.example", "/@me", "me"),
            route("files.example", "/public", "files"),
            route("api.example", "/", "api"),
        ];
        let table = [
            ("shop.example", "/admin/x", Ok("login")),
            ("shop.example", "/%61dmin/x", Ok("login")),
            ("shop.example", "/%40me", Ok("me")),
            ("shop.example", "//admin", Err(NoRoute::AmbiguousPath)),
            ("shop.example", "/x/../admin", Err(NoRoute::AmbiguousPath)),
            ("shop.example", "/x/%2e%2e/admin", Err(NoRoute::AmbiguousPath)),
            ("shop.example", "/x/%252e%252e/admin", Err(NoRoute::AmbiguousPath)),
            ("shop.example", "/x/..%2fadmin", Err(NoRoute::AmbiguousPath)),
            ("shop.example", "/x/..;/admin", Err(NoRoute::AmbiguousPath)),
            ("shop.example", "/x\\..\\admin", Err(NoRoute::AmbiguousPath)),
            ("shop.example", "/./admin", Err(NoRoute::AmbiguousPath)),
            ("shop.example", "/admin;x/key", Err(NoRoute::AmbiguousPath)),
            ("shop.example", "/%2fadmin", Err(NoRoute::AmbiguousPath)),
            // All readings lead to one route.
            ("shop.example", "/x//admin", Ok("shop")),
            ("shop.example", "/projects/a%2Fb", Ok("shop")),
            ("shop.example", "/admin/a%2Fb", Ok("login")),
            ("shop.example", "/cart;id=1", Err(NoRoute::AmbiguousPath)),
            ("api.example", "//a/../b;c%2f%00", Ok("api")),
            ("files.example", "/public/../private/key", Err(NoRoute::AmbiguousPath)),
            ("files.example", "/public//a", Ok("files")),
            ("files.example", "/private//a", Err(NoRoute::NoMatch)),
        ];
        for (host, path, service) in table {
            let found = choose(&routes, host, path.as_bytes()).map(|route| route.service.to_string());
            assert_eq!(found.as_deref().map_err(|why| *why), service, "{host}{path}");
        }
    }

    #[test]
    fn host_has_one_normal_form() {
        for (authority, host) in [
            ("", Some("")),
            ("a.example", Some("a.example")),
            ("a.example.", Some("a.example")),
            ("a.example:", Some("a.example")),
            ("my_host:8080", Some("my_host")),
            ("[::1]:80", Some("::1")),
            ("a.example:x", None),
            ("x@a.example", None),
            ("a.example:80@b.example", None),
            ("a.example..", None),
            (".a.example", None),
            ("%61.example", None),
            ("a.example, b.example", None),
            ("[::1]x", None),
            ("[::1", None),
            ("a.example\t", None),
        ] {
            assert_eq!(host_of(authority), host, "{authority:?}");
        }
        assert_eq!(choose(&[route("*", "/", "a")], "a@b", b"/"), Err(NoRoute::InvalidHost));
    }

    #[test]
    fn invalid_hosts_and_paths_are_refused() {
        for bad in ["", "a b", "http://a", "a:80", "*.*.a", "a..b", "*a"] {
            assert!(bad.parse::<HostPattern>().is_err(), "{bad}");
        }
        for bad in ["", "a", "/a?b", "/a b", "/#"] {
            assert!(bad.parse::<PathPrefix>().is_err(), "{bad}");
        }
        for (pattern, meant) in [
            ("/api/*", "/api"),
            ("/api/**", "/api"),
            ("/api/.*", "/api"),
            ("/api/.+", "/api"),
            ("/api*", "/api"),
            ("/v*/api", "/"),
            ("/api/{id}", "/api"),
            ("/api/v2/:id/items", "/api/v2"),
            ("/api/[^/]+", "/api"),
            ("/api/(?:a|b)", "/api"),
            ("/*", "/"),
        ] {
            assert_eq!(prefix_of_pattern(pattern).as_deref(), Some(meant), "{pattern}");
        }
        for literal in ["/a%2Ab", "/a:b", "/Products(1)", "/$metadata", "/a.b+c", "/@user", "/~user"] {
            assert_eq!(prefix_of_pattern(literal), None, "{literal}");
        }
        let prefix = |text: &str| text.parse::<PathPrefix>().unwrap();
        assert_eq!(prefix("/a/").to_string(), "/a/");
        assert!(prefix("/a//b").is_ambiguous() && !prefix("/a//").is_ambiguous() && !prefix("/").is_ambiguous());
        assert_eq!("*.A.example".parse::<HostPattern>().unwrap().to_string(), "*.a.example");
    }

    #[test]
    fn known_part_ends_before_the_first_ambiguous_segment() {
        for (path, known, is_complete) in [
            ("/a/b?c=//", "/a/b", true),
            ("/a/%62//c", "/a/b", false),
            ("/a/b;c/d", "/a", false),
            ("//a", "", false),
            ("/a%2fb", "", false),
            ("/a/./b", "/a", false),
            ("/a/b/../c", "", false),
            ("/a/b//..%09/c", "", false),
            ("/a/100%25.txt", "/a", false),
        ] {
            assert_eq!(KnownPath::new(path.as_bytes()), KnownPath { text: known.into(), is_complete }, "{path}");
        }
    }

    /// Reads a path as tolerant programs do: decoded, with `\` as a slash, without parameters and empty segments.
    fn read(path: &str) -> Vec<String> {
        let decoded = String::from_utf8_lossy(&decode(path.as_bytes())).replace('\\', "/");
        let mut segments = Vec::new();
        for segment in decoded.split('/').map(|segment| segment.split(';').next().unwrap_or_default()) {
            match segment {
                "" | "." => {}
                ".." => {
                    segments.pop();
                }
                segment => segments.push(segment.to_owned()),
            }
        }
        segments
    }

    proptest! {
        #[test]
        fn tolerant_program_agrees_with_what_is_certain(path in "(/|%2f|\\.|%2e|a|b|;|\\\\|%5c|%25){0,10}") {
            let path = format!("/{path}");
            let known = KnownPath::new(path.as_bytes());
            for prefix in ["/a", "/b", "/a/b"] {
                let begins = read(&path).starts_with(&read(prefix));
                if let Some(certain) = known.begins_with(prefix) {
                    prop_assert_eq!(certain, begins, "{} {:?}", prefix, known);
                }
            }
        }
    }
}
