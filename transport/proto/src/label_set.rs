//! The labels of an endpoint.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// Ends each key and each value in a `LabelSet`. Labels contain no control characters, so it needs no escaping.
const TERMINATOR: char = '\0';

/// The labels of one endpoint, sorted by key and packed into one string. Every node holds the labels of every instance, and
/// a map would take six times the memory.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct LabelSet(Arc<str>);

impl LabelSet {
    /// The value of a label.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.iter().find_map(|(other, value)| (other == key).then_some(value))
    }

    /// Whether it has this label.
    #[must_use]
    pub fn contains_key(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    /// Keys and values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut parts = self.0.split_terminator(TERMINATOR);
        std::iter::from_fn(move || parts.next().zip(parts.next()))
    }
}

impl<'a> FromIterator<(&'a str, &'a str)> for LabelSet {
    fn from_iter<I: IntoIterator<Item = (&'a str, &'a str)>>(labels: I) -> Self {
        let mut text = String::new();
        for part in BTreeMap::from_iter(labels).into_iter().flat_map(<[_; 2]>::from) {
            text.push_str(part);
            text.push(TERMINATOR);
        }

        if text.is_empty() { Self::default() } else { Self(text.into()) }
    }
}

impl fmt::Debug for LabelSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_sorted_and_values_are_no_keys() {
        let labels = LabelSet::from_iter([("version", ""), ("rack", "zone"), ("app", "web")]);

        assert_eq!(labels.iter().collect::<Vec<_>>(), [("app", "web"), ("rack", "zone"), ("version", "")]);
        assert_eq!([labels.get("version"), labels.get("zone")], [Some(""), None]);
    }
}
