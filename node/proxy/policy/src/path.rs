//! Path patterns of policies, and the looser comparison of Deny rules.
//!
//! A *comparable* path is one in the normal form that `comparable` returns. An ambiguous path, which servers may read
//! differently, has no such form.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use starling_proto::path::comparable;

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

/// Other paths that a program may treat like the folded `path`: the path without its extension (`/report.json`), and
/// the path of a script that gets the rest as input (`/report.php/1`, `PATH_INFO` of RFC 3875).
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

pub(crate) fn without_end(path: &str) -> &str {
    let rest = path.trim_end_matches(['/', ' ']);
    if rest.is_empty() { &path[..path.len().min(1)] } else { rest }
}

/// A condition for paths: a whole path, a prefix such as `/items/*`, or a suffix such as `*.js`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PathPattern {
    /// Exactly this path.
    Exact(String),
    /// All paths with this prefix.
    Prefix(String),
    /// All paths with this suffix.
    Suffix(String),
}

impl PathPattern {
    /// Whether the pattern matches a comparable path.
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
        let prefix = text.strip_suffix('*');
        let suffix = text.strip_prefix('*');
        let fixed = prefix.or(suffix).unwrap_or(text);

        if let Some(at) = text.find('{') {
            return Err(format!("'{text}': a path has no parameters; write '{}*' for all that begin so", &text[..at]));
        }
        if fixed.contains('*') {
            return Err(format!("'{text}': a path has one '*', at its beginning or end"));
        }
        if suffix.is_none() && !text.starts_with('/') {
            return Err(format!("'{text}': a path begins with '/'"));
        }

        // A pattern that no comparable path can match would silently do nothing. `~` stands for what `*` matches: `/.` is
        // ambiguous, but `/.git` is not.
        let before = if fixed.starts_with('/') { "" } else { "/~" };
        let after = if prefix.is_some() { "~" } else { "" };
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

        Ok(match (prefix, suffix) {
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
    use super::*;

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
}
