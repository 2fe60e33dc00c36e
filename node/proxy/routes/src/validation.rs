//! Collects the errors and warnings of a document, each with the key that causes it.

use std::fmt::{self, Write as _};
use std::time::Duration;

use starling_documents::shown;
use starling_proto::{Finding, ServiceName, duration};

#[derive(Debug, Clone, Copy)]
enum Step {
    Key(&'static str),
    Index(usize),
}

/// Collects the problems of a document while it is read.
#[derive(Debug, Default)]
pub(crate) struct Validation {
    path: Vec<Step>,
    errors: Vec<Finding>,
    warnings: Vec<Finding>,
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
        self.errors.push(Finding::error_at(self.path(key), cause, hint));
    }

    pub(crate) fn warn(&mut self, key: &str, cause: impl Into<String>, hint: &str) {
        self.warnings.push(Finding::warning_at(self.path(key), cause, hint));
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
        let duration = duration::to_gateway_api(text).as_deref().and_then(duration::parse);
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
    pub(crate) fn finish(self) -> Result<Vec<Finding>, Vec<Finding>> {
        if self.errors.is_empty() { Ok(self.warnings) } else { Err(self.errors) }
    }
}

fn is_dns_name(name: &str) -> bool {
    name.len() <= 253 && name.split('.').all(|label| ServiceName::try_new(label, label).is_ok())
}
