//! Request paths in the one form that policies, routes, quotas and ingress rules compare.

use std::borrow::Cow;
use std::fmt::Write as _;

/// A path without query whose meaning is the same for every server, in one form for all ways to encode it; `None` if
/// servers may read it differently.
pub type ComparablePath<'p> = Option<Cow<'p, str>>;

/// Prepares the path of a request for comparison. The request is forwarded as received.
///
/// `//`, `\`, `;`, dot segments, and encoded `/`, `\`, `%` and control characters are ambiguous. Other characters are
/// decoded if a path may contain them (RFC 3986, section 3.3), and encoded if not. Most servers decode a path before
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
    let mut table = [false; 256];
    let mut byte = 0_u8;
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
