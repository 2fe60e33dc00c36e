//! Validation of a document: errors and warnings with the key that causes them, the namespaces that its signer may act in,
//! and the value types that several parts share.

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};
use std::time::Duration;

use starling_documents::{Problem, PublicKey, Role, Store, shown};
use starling_proto::ServiceName;

const UNITS: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

#[derive(Debug, Clone, Copy)]
enum Step {
    Key(&'static str),
    Index(usize),
}

/// Collects the problems of a document while it is read.
#[derive(Debug, Default)]
pub(crate) struct Validation {
    path: Vec<Step>,
    errors: Vec<Problem>,
    warnings: Vec<Problem>,
    /// Memory of the regular expressions so far, in bytes.
    pub(crate) regex_memory: usize,
}

impl Validation {
    /// Runs `read` below this key.
    pub(crate) fn at<T>(&mut self, key: &'static str, read: impl FnOnce(&mut Self) -> T) -> T {
        self.below(Step::Key(key), read)
    }

    fn below<T>(&mut self, step: Step, read: impl FnOnce(&mut Self) -> T) -> T {
        self.path.push(step);
        let value = read(self);
        self.path.pop();
        value
    }

    /// Reads a list of at most `max` entries. Entries for which `read` returns `None` are left out.
    pub(crate) fn list<S, T>(
        &mut self,
        key: &'static str,
        entries: Vec<S>,
        max: usize,
        mut read: impl FnMut(&mut Self, S) -> Option<T>,
    ) -> Vec<T> {
        if entries.len() > max {
            self.error(key, format!("it has {} entries, the limit is {max}", entries.len()), "");
            return Vec::new();
        }
        self.at(key, |this| {
            let read = |(index, entry)| this.below(Step::Index(index), |this| read(this, entry));
            entries.into_iter().enumerate().filter_map(read).collect()
        })
    }

    /// Path of `key` at the current position; of the position itself if `key` is empty.
    pub(crate) fn path(&self, key: &str) -> String {
        let mut path = String::new();
        for step in &self.path {
            let _ = match step {
                Step::Key(key) => write!(path, ".{key}"),
                Step::Index(index) => write!(path, "[{index}]"),
            };
        }
        if !key.is_empty() {
            path.extend([".", key]);
        }
        path.trim_start_matches('.').to_owned()
    }

    pub(crate) fn error(&mut self, key: &str, cause: impl Into<String>, hint: &str) {
        self.errors.push(Problem::new(self.path(key), cause, hint));
    }

    pub(crate) fn warn(&mut self, key: &str, cause: impl Into<String>, hint: &str) {
        self.warnings.push(Problem::new(self.path(key), cause, hint));
    }

    /// The value, or `None` after its error was recorded.
    pub(crate) fn check<T>(&mut self, key: &str, result: Result<T, impl ToString>) -> Option<T> {
        result.map_err(|cause| self.error(key, cause.to_string(), "")).ok()
    }

    /// Records an error for the first name that occurs twice.
    pub(crate) fn unique<T: PartialEq + fmt::Display>(&mut self, key: &str, names: impl Iterator<Item = T> + Clone) {
        let earlier = names.clone();
        let is_repeated = |(index, name): &(usize, T)| earlier.clone().take(*index).any(|other| other == *name);
        if let Some((_, name)) = names.enumerate().find(is_repeated) {
            self.error(key, format!("{} occurs twice", shown(&name.to_string())), "remove one");
        }
    }

    pub(crate) fn port(&mut self, port: Option<i64>) -> Option<u16> {
        let valid = u16::try_from(port?).ok().filter(|port| *port > 0);
        self.check("port", valid.ok_or("a port is 1 to 65535"))
    }

    pub(crate) fn duration(&mut self, key: &str, text: Option<&str>) -> Option<Duration> {
        let text = text?;
        let duration = parse_duration(text);
        if duration.is_none() {
            self.error(key, format!("{} is no duration", shown(text)), "write it as 500ms, 2s or 1m30s");
        }
        duration
    }

    /// Checks a DNS name (RFC 1123). `may_be_wildcard`: it may begin with `*.`.
    pub(crate) fn hostname(&mut self, key: &str, name: &str, may_be_wildcard: bool) {
        let rest = name.strip_prefix("*.");
        if rest.is_some() && !may_be_wildcard {
            self.error(key, "a wildcard is not allowed here", "name one host");
        } else if !is_dns_name(rest.unwrap_or(name)) {
            self.error(key, format!("{} is no DNS name", shown(name)), "write it in lower case, without a port");
        }
    }

    /// Checks `group` and `kind` of a reference, and returns whether they mean a Service.
    pub(crate) fn is_service(&mut self, group: Option<&str>, kind: &str) -> bool {
        if let Some(group) = group.filter(|group| !group.is_empty() && !is_dns_name(group)) {
            self.error("group", format!("{} is no DNS name", shown(group)), "a Service has the group \"\"");
        }
        let is_name = kind.starts_with(|first: char| first.is_ascii_alphabetic())
            && kind.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        if !is_name {
            self.error("kind", format!("{} is no kind: it has letters, digits and '-'", shown(kind)), "");
        }
        kind == "Service" && matches!(group, None | Some("" | "core"))
    }

    pub(crate) fn service(&mut self, namespace: &str, name: &str) -> Option<ServiceName> {
        let service = ServiceName::try_new(namespace, name);
        if let (Err(_), Ok(meant)) = (&service, name.parse::<ServiceName>())
            && name.contains('.')
        {
            let hint = format!("write name: {}, namespace: {}", meant.name(), meant.namespace());
            self.error("name", "the namespace has a key of its own", &hint);
            return None;
        }
        self.check("name", service)
    }

    /// The warnings, or the errors if there are any.
    pub(crate) fn finish(self) -> Result<Vec<Problem>, Vec<Problem>> {
        if self.errors.is_empty() { Ok(self.warnings) } else { Err(self.errors) }
    }
}

fn is_dns_name(name: &str) -> bool {
    name.len() <= 253 && name.split('.').all(|label| ServiceName::try_new(label, label).is_ok())
}

/// Parses a duration of Gateway API (GEP-2257): up to four numbers of up to five digits, each with `h`, `m`, `s` or `ms`.
pub fn parse_duration(mut text: &str) -> Option<Duration> {
    let mut millis = 0;
    for _ in 0..4 {
        let (number, rest) = text.split_at(text.find(|one: char| !one.is_ascii_digit()).filter(|digits| *digits <= 5)?);
        let (unit, rest) = rest.split_at(rest.find(|one: char| one.is_ascii_digit()).unwrap_or(rest.len()));
        millis += number.parse::<u64>().ok()? * UNITS.iter().find(|(name, _)| *name == unit)?.1;
        if rest.is_empty() {
            return Some(Duration::from_millis(millis));
        }
        text = rest;
    }
    None
}

/// A duration in the syntax of documents, such as `1m30s`.
#[must_use]
pub fn format_duration(duration: Duration) -> String {
    let (mut rest, mut text) = (duration.as_millis(), String::new());
    for (unit, size) in UNITS.map(|(unit, size)| (unit, u128::from(size))) {
        if rest >= size {
            let _ = write!(text, "{}{unit}", rest / size);
            rest %= size;
        }
    }
    if text.is_empty() { "0s".to_owned() } else { text }
}

/// The rights of a signer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rights {
    /// All namespaces.
    Owner,
    /// These namespaces.
    Editor(BTreeSet<String>),
}

impl Rights {
    /// By the `Mesh` document of the store.
    #[must_use]
    pub fn of(store: &Store, signer: PublicKey) -> Self {
        let mesh = store.mesh().map(|mesh| &mesh.spec);
        if mesh.is_some_and(|mesh| mesh.owner == signer) {
            return Self::Owner;
        }
        let editors = mesh.iter().flat_map(|mesh| &mesh.administrators).filter(|one| one.role == Role::Editor);
        Self::Editor(editors.filter(|one| one.key == signer).flat_map(|one| one.namespaces.iter().cloned()).collect())
    }

    pub(crate) fn covers(&self, namespace: &str) -> bool {
        match self {
            Self::Owner => true,
            Self::Editor(namespaces) => namespaces.contains(namespace),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_the_syntax_of_gateway_api() {
        for (text, millis) in [("0s", 0), ("500ms", 500), ("1m30s", 90_000), ("1h2m3s4ms", 3_723_004)] {
            assert_eq!(parse_duration(text), Some(Duration::from_millis(millis)), "{text}");
            assert_eq!(format_duration(Duration::from_millis(millis)), text);
        }
        for text in ["", "1", "s", "1.5s", "-1s", "1d", "100000s", "1s1s1s1s1s", "1 s", "1s "] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }
}
