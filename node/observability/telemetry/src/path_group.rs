//! Paths that differ only in ids form a group, such as `/orders/*/items`.

use std::hash::Hasher;

/// Longer names are cut.
const MAX_NAME_BYTES: usize = 160;

/// A hash that is equal for all paths of a group.
#[inline]
pub(crate) fn hash(mut hasher: impl Hasher, path: &[u8]) -> u64 {
    for segment in segments(path) {
        hasher.write(segment);
        hasher.write_u8(b'/');
    }
    hasher.finish()
}

pub(crate) fn name(path: &[u8]) -> String {
    let path = segments(path).take(MAX_NAME_BYTES).collect::<Vec<_>>().join(&b'/');
    let name = String::from_utf8_lossy(&path);
    if name.len() <= MAX_NAME_BYTES {
        return name.into_owned();
    }

    format!("{}…", &name[..name.floor_char_boundary(MAX_NAME_BYTES)])
}

fn segments(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').map(|segment| if is_id(segment) { b"*" } else { segment })
}

/// Whether a segment looks like an id: it has at least four digits, or digits and no letter. `1` and `9f86d081` do, `v1`
/// does not.
fn is_id(segment: &[u8]) -> bool {
    let digits = segment.iter().filter(|byte| byte.is_ascii_digit()).count();
    digits >= 4 || (digits > 0 && !segment.iter().any(u8::is_ascii_alphabetic))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_replaced_and_long_names_are_cut() {
        assert_eq!(name(b"/v1/orders/7/items/9f86d081/"), "/v1/orders/*/items/*/");
        assert_eq!(name(format!("/{}", "é".repeat(500)).as_bytes()), format!("/{}…", "é".repeat(79)));
    }
}
