//! Versions in the names of backends. A label such as `1.4.2` is any text, while a backend's name is a DNS label.

use std::borrow::Cow;

use crate::{Endpoint, VERSION_LABEL};

/// The version of an instance, and when the instance got it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Deployment<'l> {
    /// The label `version`.
    pub label: Option<&'l str>,
    /// Unix time in milliseconds; 0 if it is unknown.
    pub time_ms: u64,
}

impl Endpoint {
    /// The version of its instance.
    #[must_use]
    pub fn deployment(&self) -> Deployment<'_> {
        Deployment { label: self.labels.get(VERSION_LABEL), time_ms: self.deployed_ms }
    }
}

/// The instances of a version that were deployed until some time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionScope<'n> {
    /// The [name](version_name) of the version. Its label is accepted too.
    pub name: Cow<'n, str>,
    /// Unix time in milliseconds.
    pub until_ms: u64,
}

impl<'n> VersionScope<'n> {
    /// All present and future instances of a version.
    #[must_use]
    pub const fn whole(name: &'n str) -> Self {
        Self { name: Cow::Borrowed(name), until_ms: u64::MAX }
    }

    /// Whether an instance is among them.
    #[must_use]
    pub fn contains(&self, deployment: Deployment<'_>) -> bool {
        deployment.time_ms <= self.until_ms
            && deployment.label.is_some_and(|label| label == self.name || has_name(label, &self.name))
    }

    /// The same scope without a copy of the name.
    #[must_use]
    pub fn borrowed(&self) -> VersionScope<'_> {
        VersionScope { name: Cow::Borrowed(&self.name), until_ms: self.until_ms }
    }

    /// The same scope with its own copy of the name.
    #[must_use]
    pub fn into_owned(self) -> VersionScope<'static> {
        VersionScope { name: self.name.into_owned().into(), until_ms: self.until_ms }
    }
}

/// The name of a version in a route: lower case, with `-` for everything but letters and digits.
#[must_use]
pub fn version_name(label: &str) -> String {
    label.chars().map(fold).collect()
}

/// Whether `name` is the [name](version_name) of this label.
#[must_use]
pub fn has_name(label: &str, name: &str) -> bool {
    label.chars().map(fold).eq(name.chars())
}

const fn fold(c: char) -> char {
    if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' }
}

/// Finds the version label that `name` stands for: an equal label, or else the only one with that [name](version_name).
/// `None` if no label or several different labels have that name.
pub fn label_named<'l>(name: &str, labels: impl Iterator<Item = &'l str> + Clone) -> Option<&'l str> {
    if let Some(equal) = labels.clone().find(|label| *label == name) {
        return Some(equal);
    }

    let mut named = labels.filter(|label| version_name(label) == name);
    let first = named.next()?;
    named.all(|other| other == first).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_never_stands_for_two_labels() {
        let find = |labels: &[&'static str]| label_named("1-4-rc1", labels.iter().copied());

        assert_eq!(find(&["1.5", "1.4+RC1", "1.4+RC1"]), Some("1.4+RC1"));
        assert_eq!(find(&["1.4+RC1", "1-4-rc1"]), Some("1-4-rc1"));
        assert_eq!(find(&["1.4+RC1", "1.4-rc1"]), None);
    }
}
