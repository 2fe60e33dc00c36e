//! Paths of requests and patterns of policies.

use std::borrow::Cow;

use starling_policy::{PathPattern, comparable};

use super::{Run, Target, letter, of_answer};

pub(super) const TARGET: Target = Target {
    name: "path",
    about: "paths of requests, and patterns of policies",
    memory: 1 << 20,
    least_answers: 12,
    seeds,
    start,
};

/// A path, a line break, a pattern.
fn seeds() -> Vec<Vec<u8>> {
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

fn start() -> Run {
    Box::new(|input| {
        let at = input.iter().position(|byte| *byte == b'\n').unwrap_or(input.len());
        let (target, pattern) = (&input[..at], input.get(at + 1..).unwrap_or_default());
        let path = comparable(target);
        check_path(target, path.as_deref());
        let pattern = std::str::from_utf8(pattern).ok().and_then(|text| text.parse::<PathPattern>().ok());
        let kind = pattern.as_ref().map(|pattern| {
            check_pattern(pattern);
            let kind = match pattern {
                PathPattern::Exact(_) => "exact",
                PathPattern::Prefix(_) => "prefix",
                PathPattern::Suffix(_) => "suffix",
            };
            (kind, path.as_ref().map(|path| pattern.matches(path)))
        });
        let path = path.map(|path| (matches!(path, Cow::Borrowed(_)), path.contains('%'), letter(path.len())));
        of_answer(&format!("{path:?} {kind:?}"))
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
