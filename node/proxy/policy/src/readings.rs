//! The paths that programs may take an ambiguous path for.

use std::collections::BTreeSet;

use percent_encoding::percent_decode;

use crate::path::without_end;

/// A longer path, or one with more readings, may mean anything.
const MAX_PATH_BYTES: usize = 1_024;
const MAX_READINGS: usize = 128;

type Step = fn(&[u8]) -> Vec<u8>;

/// Transformations that some servers, frameworks and proxies apply to a path. A request may pass several, in any order.
const STEPS: [Step; 9] = [
    |path| percent_decode(path).collect(),
    |path| path.iter().map(|byte| if *byte == b'\\' { b'/' } else { *byte }).collect(),
    |path| path.iter().copied().filter(|byte| !byte.is_ascii_control()).collect(),
    |path| until(path, |byte| matches!(byte, b'?' | b'#') || byte.is_ascii_control()).to_vec(),
    |path| until(path, |byte| byte == b';').to_vec(),
    |path| segments(path).map(|segment| until(segment, |byte| byte == b';')).collect::<Vec<_>>().join(&b'/'),
    merge_slashes,
    resolve_dots,
    remove_authority,
];

/// All readings of the path of a target, folded as for Deny rules. `None` if it may mean anything.
pub(crate) fn readings(target: &[u8]) -> Option<Vec<String>> {
    let path = until(target, |byte| byte == b'?');
    // Some programs decode `%u002f`, and overlong UTF-8.
    let is_exotic =
        |path: &[u8]| str::from_utf8(path).is_err() || path.windows(2).any(|two| two.eq_ignore_ascii_case(b"%u"));
    if !path.starts_with(b"/") || path.len() > MAX_PATH_BYTES {
        return None;
    }

    let mut found = BTreeSet::from([path.to_vec()]);
    let mut waiting = vec![path.to_vec()];
    while let Some(path) = waiting.pop() {
        if found.len() > MAX_READINGS || is_exotic(&path) {
            return None;
        }
        for step in &STEPS {
            let next = step(&path);
            if found.insert(next.clone()) {
                waiting.push(next);
            }
        }
    }

    Some(found.iter().map(|path| without_end(&String::from_utf8_lossy(path).to_lowercase()).to_owned()).collect())
}

fn until(bytes: &[u8], is_end: impl Fn(u8) -> bool) -> &[u8] {
    &bytes[..bytes.iter().position(|byte| is_end(*byte)).unwrap_or(bytes.len())]
}

fn segments(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/')
}

fn merge_slashes(path: &[u8]) -> Vec<u8> {
    let mut merged = path.to_vec();
    merged.dedup_by(|next, previous| *next == b'/' && *previous == b'/');
    merged
}

/// Removes the segments `.` and `..` (RFC 3986, section 5.2.4).
fn resolve_dots(path: &[u8]) -> Vec<u8> {
    let mut kept = Vec::new();
    for segment in segments(path).skip(1) {
        match segment {
            b"." => {}
            b".." => {
                kept.pop();
            }
            _ => kept.push(segment),
        }
    }
    [&b"/"[..], &kept.join(&b'/')].concat()
}

/// A parser of URLs takes `//host/login` for `/login`.
fn remove_authority(path: &[u8]) -> Vec<u8> {
    let Some(rest) = path.strip_prefix(b"//") else { return path.to_vec() };
    let start = rest.iter().position(|byte| *byte == b'/');
    start.map_or_else(|| b"/".to_vec(), |start| rest[start..].to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_path_means_only_what_a_program_may_make_of_it() {
        let may_be_login =
            |target: &str| readings(target.as_bytes()).is_none_or(|all| all.contains(&"/login".to_owned()));

        let spellings = [
            "//login",
            "/Login;a=1",
            "/login%3Ba",
            "/a/../login",
            "/a/..;/login/",
            "/a%2F..%2Flogin",
            "/a\\..\\login",
            "/%256cogin",
            "/login%00.png",
            "/lo%09gin",
            "//host/login",
            "/./login?a",
            "/a//../login",
            "/a//../../login",
            "/%u006cogin",
            "/%c1%acogin",
            "*",
            "",
        ];
        for target in spellings {
            assert!(may_be_login(target), "{target}");
        }
        for target in
            ["/projects/team%2Fshop/issues", "/coupons/10%25", "/cart;jsessionid=1", "/a//login", "/a/./b?/login"]
        {
            assert!(!may_be_login(target), "{target}");
        }
    }
}
