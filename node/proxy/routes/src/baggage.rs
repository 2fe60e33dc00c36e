//! Members of the `baggage` header (W3C Baggage), which carry the version of a release along a call chain.

use starling_proto::{HeaderList, Known};

/// The members of one field, each with its properties.
pub fn members(field: &[u8]) -> impl Iterator<Item = &[u8]> {
    field.split(|byte| *byte == b',').map(<[u8]>::trim_ascii).filter(|member| !member.is_empty())
}

/// Key and value of a member.
#[must_use]
pub fn key_and_value(member: &[u8]) -> (&[u8], &[u8]) {
    let mut parts = member.split(|byte| *byte == b';').next().unwrap_or_default().splitn(2, |byte| *byte == b'=');
    let mut next = || parts.next().unwrap_or_default().trim_ascii();
    (next(), next())
}

pub(crate) fn all_members(headers: &HeaderList) -> impl Iterator<Item = &[u8]> {
    headers.get_all(Known::Baggage).flat_map(members)
}

/// Value of the first member with this key.
#[must_use]
pub fn get<'h>(headers: &'h HeaderList, key: &[u8]) -> Option<&'h [u8]> {
    all_members(headers).map(key_and_value).find(|(name, _)| *name == key).map(|(_, value)| value)
}

/// Adds the members of `added` whose key is missing. The result is one field: many programs read only the first.
pub fn add_missing(headers: &mut HeaderList, added: &[u8]) {
    let missing: Vec<_> = members(added).filter(|member| get(headers, key_and_value(member).0).is_none()).collect();
    if !missing.is_empty() {
        // The added members come first, since libraries cut the header at 64 members or 8 KiB.
        let all = missing.into_iter().chain(all_members(headers)).collect::<Vec<_>>().join(&b',');
        replace(headers, &all);
    }
}

/// Removes the members whose key meets the condition.
pub fn remove(headers: &mut HeaderList, is_removed: impl Fn(&[u8]) -> bool) {
    let is_kept = |member: &&[u8]| !is_removed(key_and_value(member).0);
    if !all_members(headers).all(|member| is_kept(&member)) {
        let rest = all_members(headers).filter(is_kept).collect::<Vec<_>>().join(&b',');
        replace(headers, &rest);
    }
}

fn replace(headers: &mut HeaderList, members: &[u8]) {
    headers.remove(Known::Baggage);
    if !members.is_empty() {
        headers.append(Known::Baggage, members);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::headers;

    #[test]
    fn member_is_found_in_any_field_without_its_properties() {
        let all = headers(&[("baggage", "a=1"), ("baggage", "prerelease=v3, release = v2 ;ttl=5,,")]);
        assert_eq!(get(&all, b"release"), Some(&b"v2"[..]));
        assert_eq!(get(&all, b"ttl"), None);
    }

    #[test]
    fn present_member_is_not_replaced() {
        let mut all = headers(&[("baggage", "a=1;p"), ("baggage", "release=v1")]);
        add_missing(&mut all, b"release=v2,train=blue");
        assert_eq!(all.get_all(Known::Baggage).collect::<Vec<_>>(), [b"train=blue,a=1;p,release=v1"]);
    }

    #[test]
    fn each_occurrence_of_a_key_is_removed() {
        let mut all = headers(&[("baggage", "release=v2,a=1"), ("baggage", " release =v2;x")]);
        remove(&mut all, |key| key == b"release");
        assert_eq!(all.get_all(Known::Baggage).collect::<Vec<_>>(), [b"a=1"]);
        remove(&mut all, |key| key == b"a");
        assert!(all.is_empty());
    }
}
