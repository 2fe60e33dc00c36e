//! Paths of requests, as policies compare them.

use std::borrow::Cow;
use std::fmt::{self, Write as _};
use std::str::FromStr;

/// A path without query whose meaning is the same for every server, in one form for all ways to encode it; `None` if
/// servers may read it differently.
pub type ComparablePath<'p> = Option<Cow<'p, str>>;

/// Prepares the path of a request for comparison. The request is forwarded as received.
///
/// Ambiguous are `//`, `\`, `;`, dot segments, and encoded `/`, `\`, `%` and control characters. Of the others, those that
/// may stand in a path (RFC 3986, section 3.3) are decoded, and the rest are encoded: most servers decode a path before
/// they use it, so a rule for `/@admin` must also match `/%40admin`.
#[must_use]
pub fn comparable(target: &[u8]) -> ComparablePath<'_> {
    if let Some(path) = plain_path(target) {
        return std::str::from_utf8(path).ok().map(Cow::Borrowed);
    }
    let end = target.iter().position(|byte| matches!(byte, b'?' | b'#')).unwrap_or(target.len());
    let path = std::str::from_utf8(&target[..end]).ok()?;
    let path = if path.is_empty() { "/" } else { path };
    let path = if path.bytes().all(is_plain) { Cow::Borrowed(path) } else { Cow::Owned(normalize(path)?) };
    let is_ambiguous = path.contains("//") || path.split('/').any(|segment| matches!(segment, "." | ".."));
    if is_ambiguous { None } else { Some(path) }
}

/// The path of a target if it is [comparable] as it is. Most are: they have only plain bytes, and neither a dot nor a slash
/// after a slash.
#[inline]
#[must_use]
pub fn plain_path(target: &[u8]) -> Option<&[u8]> {
    let mut previous = *target.first().filter(|first| **first == b'/')?;
    for (index, &byte) in target.iter().enumerate().skip(1) {
        if !is_plain(byte) || (previous == b'/' && matches!(byte, b'/' | b'.')) {
            return (byte == b'?').then(|| &target[..index]);
        }
        previous = byte;
    }
    Some(target)
}

/// The bytes that stand for themselves in a comparable path. `;` begins parameters, and `*` is special in patterns.
const PLAIN: [bool; 256] = {
    let (mut table, mut byte) = ([false; 256], 0_u8);
    while byte.is_ascii() {
        table[byte as usize] = byte.is_ascii_alphanumeric()
            || matches!(byte, b'!' | b'$' | b'&'..=b')' | b'+'..=b'/' | b':' | b'=' | b'@' | b'_' | b'~');
        byte += 1;
    }
    table
};

const fn is_plain(byte: u8) -> bool {
    PLAIN[byte as usize]
}

/// Decodes plain characters and encodes all others, with upper-case digits.
fn normalize(path: &str) -> Option<String> {
    let mut normal = String::with_capacity(path.len() + 8);
    let mut bytes = path.bytes();
    while let Some(byte) = bytes.next() {
        let byte = match byte {
            b'%' => {
                let mut digit = || char::from(bytes.next()?).to_digit(16);
                let byte = u8::try_from(digit()? * 16 + digit()?).ok()?;
                if matches!(byte, b'/' | b'%') {
                    return None;
                }
                byte
            }
            b';' => return None,
            byte => byte,
        };
        if byte == b'\\' || byte.is_ascii_control() {
            return None;
        }
        if is_plain(byte) {
            normal.push(char::from(byte));
        } else {
            write!(normal, "%{byte:02X}").ok()?;
        }
    }
    Some(normal)
}

/// A comparable path as Deny rules compare it: decoded, in lower case, and without a slash or space at its end. Many programs
/// (Express, Rails, ASP.NET, IIS) treat such paths alike. `None` if it contains an encoded `;`, which begins parameters for
/// some.
#[must_use]
pub fn folded(path: &str) -> Option<Cow<'_, str>> {
    let lower = lower_case(path);
    if lower.contains(';') {
        return None;
    }
    let length = without_end(&lower).len();
    Some(match lower {
        Cow::Borrowed(lower) => Cow::Borrowed(&lower[..length]),
        Cow::Owned(mut lower) => {
            lower.truncate(length);
            Cow::Owned(lower)
        }
    })
}

/// Other paths that a program may answer as it does `path`, which is folded: that without the extension (`/report.json`), and
/// that of a script which gets the rest of the path as input (`/report.php/1`, `PATH_INFO` of RFC 3875).
pub(crate) fn alike(path: &str) -> impl Iterator<Item = &str> + Clone {
    let extension = |path: &str| {
        let name = path.rfind('/').map_or(0, |slash| slash + 1);
        path[name..].rfind('.').filter(|dot| *dot > 0).map(|dot| name + dot)
    };
    let scripts = path.match_indices('/').map(|(end, _)| &path[..end]).filter(move |path| extension(path).is_some());
    extension(path).map(|end| &path[..end]).into_iter().chain(scripts)
}

fn lower_case(path: &str) -> Cow<'_, str> {
    if !path.bytes().any(|byte| byte == b'%' || byte.is_ascii_uppercase()) {
        return Cow::Borrowed(path);
    }
    let mut parts = path.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).unwrap_or((part, ""));
        bytes.extend(u8::from_str_radix(digits, 16));
        bytes.extend(rest.as_bytes());
    }
    Cow::Owned(String::from_utf8_lossy(&bytes).to_lowercase())
}

fn without_end(path: &str) -> &str {
    let rest = path.trim_end_matches(['/', ' ']);
    if rest.is_empty() { &path[..path.len().min(1)] } else { rest }
}

/// A condition for paths: a whole path, `/items/*` for all that begin so, or `*.js` for all that end so.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PathPattern {
    /// This path.
    Exact(String),
    /// All that begin so.
    Prefix(String),
    /// All that end so.
    Suffix(String),
}

impl PathPattern {
    /// Does it match a comparable path?
    #[must_use]
    pub fn matches(&self, path: &str) -> bool {
        match self {
            Self::Exact(exact) => path == exact,
            Self::Prefix(prefix) => path.starts_with(prefix.as_str()),
            Self::Suffix(suffix) => path.ends_with(suffix.as_str()),
        }
    }

    /// Patterns that match a folded path if a program may treat it like one that this pattern matches.
    pub(crate) fn alike(self) -> Vec<Self> {
        match self {
            Self::Exact(path) => vec![Self::Exact(without_end(&lower_case(&path)).to_owned())],
            Self::Suffix(suffix) => vec![Self::Suffix(lower_case(&suffix).trim_end_matches(['/', ' ']).to_owned())],
            Self::Prefix(prefix) => {
                let prefix = lower_case(&prefix).into_owned();
                // `/admin/*` matches `/admin/`, which is like `/admin`.
                let itself = prefix.strip_suffix('/').filter(|itself| !itself.is_empty()).map(str::to_owned);
                itself.map(Self::Exact).into_iter().chain([Self::Prefix(prefix)]).collect()
            }
        }
    }

    /// Cause and hint, if a valid pattern looks like one of another syntax.
    pub(crate) fn other_syntax(pattern: &str) -> Option<(String, String)> {
        if let Some(start) = pattern.strip_suffix("/.*").filter(|start| !start.is_empty()) {
            let cause = format!("'{pattern}' is no regular expression: it matches only names that begin with a dot");
            return Some((cause, format!("did you mean {start}/*?")));
        }
        let at = pattern.find("/:")?;
        let cause = format!("'{pattern}' has no parameters: ':' stands for itself");
        Some((cause, format!("did you mean {}/*?", &pattern[..at])))
    }
}

impl FromStr for PathPattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (start, end) = (text.strip_suffix('*'), text.strip_prefix('*'));
        let fixed = start.or(end).unwrap_or(text);
        if let Some(at) = text.find('{') {
            return Err(format!("'{text}': a path has no parameters; write '{}*' for all that begin so", &text[..at]));
        }
        if fixed.contains('*') {
            return Err(format!("'{text}': a path has one '*', at its beginning or end"));
        }
        if end.is_none() && !text.starts_with('/') {
            return Err(format!("'{text}': a path begins with '/'"));
        }
        // A pattern that no comparable path can match would silently do nothing. `~` stands for what `*` matches: `/.` is
        // ambiguous, but `/.git` is not.
        let before = if fixed.starts_with('/') { "" } else { "/~" };
        let after = if start.is_some() { "~" } else { "" };
        let whole = format!("{before}{fixed}{after}");
        match comparable(whole.as_bytes()) {
            Some(same) if same == whole => {}
            Some(same) => {
                let same = same.strip_prefix(before).unwrap_or(&same);
                let same = same.strip_suffix(after).unwrap_or(same);
                return Err(format!("'{text}': write '{}', as paths are compared", text.replacen(fixed, same, 1)));
            }
            None => return Err(format!("'{text}': servers may read this path differently, so it matches nothing")),
        }
        Ok(match (start, end) {
            (Some(prefix), _) => Self::Prefix(prefix.to_owned()),
            (None, Some(suffix)) => Self::Suffix(suffix.to_owned()),
            (None, None) => Self::Exact(text.to_owned()),
        })
    }
}

impl fmt::Display for PathPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(path) => f.write_str(path),
            Self::Prefix(prefix) => write!(f, "{prefix}*"),
            Self::Suffix(suffix) => write!(f, "*{suffix}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn path_is_compared_without_query_and_decoded() {
        for (target, path) in [
            ("/items/1?a=//", Some("/items/1")),
            ("", Some("/")),
            ("/%41%2dz%7E", Some("/A-z~")),
            ("/caf%c3%A9", Some("/caf%C3%A9")),
            ("/a.b/.c", Some("/a.b/.c")),
            ("//a", None),
            ("/a//b", None),
            ("/a/../b", None),
            ("/a/.", None),
            ("/a/%2e%2E/b", None),
            ("/a%2fb", None),
            ("/a%5Cb", None),
            ("/a%25b", None),
            ("/a%00", None),
            ("/a\\b", None),
            ("/a;v=1", None),
            ("/a%3Bb", Some("/a%3Bb")),
            ("/%40admin:x", Some("/@admin:x")),
            ("/a%3Ab", Some("/a:b")),
            ("/café{1}*", Some("/caf%C3%A9%7B1%7D%2A")),
            ("/a/", Some("/a/")),
            ("/a%4", None),
            ("/a%+1", None),
        ] {
            assert_eq!(comparable(target.as_bytes()).as_deref(), path, "{target}");
        }
        assert_eq!(comparable(b"/\xff"), None);
    }

    #[test]
    fn pattern_that_could_match_nothing_is_refused() {
        for (pattern, path, matches) in [
            ("/items", "/items", true),
            ("/items", "/items/1", false),
            ("/items/*", "/items/1", true),
            ("/items/*", "/items", false),
            ("*.js", "/a/b.js", true),
            ("*", "/anything", true),
            ("/.*", "/.git", true),
            ("*.", "/a.", true),
        ] {
            assert_eq!(pattern.parse::<PathPattern>().unwrap().matches(path), matches, "{pattern} {path}");
            assert_eq!(pattern.parse::<PathPattern>().unwrap().to_string(), pattern);
        }
        for pattern in ["items", "/a*b", "/a//b", "/../a", "/%41", "*a*", "/a b", "*/..", "/../*"] {
            assert!(pattern.parse::<PathPattern>().is_err(), "{pattern}");
        }
    }

    proptest! {
        #[test]
        fn comparable_path_is_its_own_form(target in "(/|%[0-9a-f]{2}|[a-z.;%\\\\]){0,12}") {
            if let Some(path) = comparable(target.as_bytes()) {
                let again = comparable(path.as_bytes());
                prop_assert_eq!(again.as_deref(), Some(&*path));
                prop_assert!(!path.contains("//") && !path.split('/').any(|part| part == ".."));
            }
        }
    }
}
