//! The hosts that `select` steps have chosen, and lists of hosts that refer to them as `$STEP`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde_json::Value;
use starling_documents::shown;

/// The keys `hosts` and `except`. Each has names of hosts or zones, or `$STEP`.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct HostFilter<'f> {
    /// `None`: all.
    pub(crate) hosts: Option<&'f [String]>,
    pub(crate) except: Option<&'f [String]>,
}

impl<'f> HostFilter<'f> {
    pub(crate) const fn is_given(self) -> bool {
        self.hosts.is_some() || self.except.is_some()
    }

    /// Whether a list is given but empty. That is an error, so that an unset variable of a script does not select all
    /// hosts.
    pub(crate) fn has_empty_list(self) -> bool {
        self.hosts.into_iter().chain(self.except).any(<[String]>::is_empty)
    }

    /// All entries of both lists.
    pub(crate) fn entries(self) -> impl Iterator<Item = &'f String> {
        self.hosts.into_iter().chain(self.except).flatten()
    }

    pub(crate) fn includes(self, (name, zone): (&str, &str), selections: &Selections) -> bool {
        let lists = |list: &[String]| selections.expand(list).any(|entry| entry == name || entry == zone);
        self.hosts.is_none_or(lists) && !self.except.is_some_and(lists)
    }
}

/// The step that an entry of a list refers to; `None` for the name of a host or zone.
pub(crate) fn step_of(entry: &str) -> Option<&str> {
    entry.strip_prefix('$')
}

/// The names of the hosts that each `select` step has chosen so far.
#[derive(Debug, Clone, Default)]
pub(crate) struct Selections(BTreeMap<String, Vec<String>>);

impl Selections {
    pub(crate) fn insert(&mut self, step: &str, hosts: Vec<String>) {
        self.0.insert(step.to_owned(), hosts);
    }

    /// A variable for commands from each step.
    pub(crate) fn variables(&self) -> impl Iterator<Item = (&str, String)> {
        self.0.iter().map(|(step, hosts)| (&**step, hosts.join(" ")))
    }

    /// The spec of a fault with the chosen hosts in place of `$STEP`. A step that has not run yet stands for no host. A
    /// chosen host leaves a side that names it literally, so one side can list all hosts for "the rest".
    pub(crate) fn apply_to(&self, spec: &Value) -> Value {
        let mut spec = spec.clone();
        let sides = spec.get_mut("between").and_then(Value::as_array_mut).into_iter().flatten();
        let lists: Vec<_> = sides.filter_map(|side| side.get_mut("nodes")).collect();

        let entries_of = |nodes: &Value| -> Vec<String> { serde_json::from_value(nodes.clone()).unwrap_or_default() };
        let mut steps: Vec<_> = lists.iter().flat_map(|nodes| entries_of(nodes)).collect();
        steps.retain(|entry| step_of(entry).is_some());

        for nodes in lists {
            let mut entries = entries_of(nodes);
            entries.retain(|entry| !self.expand(&steps).any(|chosen| chosen == entry));
            *nodes = self.expand(&entries).cloned().collect();
        }
        spec
    }

    fn expand<'l>(&'l self, list: &'l [String]) -> impl Iterator<Item = &'l String> {
        list.iter().flat_map(|entry| match step_of(entry) {
            Some(step) => self.0.get(step).map_or(&[][..], Vec::as_slice),
            None => std::slice::from_ref(entry),
        })
    }
}

/// The hosts that the output of a command names, by name or address, also with a port or in a URL.
pub(crate) fn hosts_in(output: &str, known: &[(String, IpAddr)]) -> Result<Vec<String>, String> {
    let mut found = Vec::new();
    for word in output.split_whitespace() {
        let authority = word.rsplit("://").next().unwrap_or(word).trim_end_matches('/');
        let address = authority.parse().ok().or_else(|| authority.parse().ok().map(|socket: SocketAddr| socket.ip()));
        let without_port = authority.split(':').next().unwrap_or(authority);

        let before = found.len();
        let named = known.iter().filter(|(name, own)| name == without_port || Some(*own) == address);
        found.extend(named.map(|(name, _)| name.clone()));
        if found.len() == before {
            return Err(format!("{} is no name or address of a host", shown(word)));
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hosts_are_found_by_name_or_address_and_nothing_else_is_taken_for_one() {
        let known = [("a-1", "10.78.0.1"), ("b-1", "fd00::2")].map(|(name, ip)| (name.to_owned(), ip.parse().unwrap()));

        for output in ["a-1\n", "10.78.0.1", "10.78.0.1:6379", "http://a-1:2379/", "http://10.78.0.1:2379"] {
            assert_eq!(hosts_in(output, &known).unwrap(), ["a-1"], "{output}");
        }
        assert_eq!(hosts_in("fd00::2 [fd00::2]:80", &known).unwrap(), ["b-1", "b-1"]);
        assert_eq!(hosts_in("a-1 (nil)", &known).unwrap_err(), "'(nil)' is no name or address of a host");
        assert!(hosts_in("10.78.0.11", &known).is_err());
    }

    #[test]
    fn chosen_hosts_replace_their_step() {
        let mut selections = Selections::default();
        selections.insert("leader", vec!["b-1".to_owned()]);

        let spec = json!({"between": [{"nodes": ["$leader", "c-1"]}, {"zone": "a"}]});
        assert_eq!(selections.apply_to(&spec), json!({"between": [{"nodes": ["b-1", "c-1"]}, {"zone": "a"}]}));

        let filter = HostFilter { hosts: Some(&["b".to_owned()]), except: Some(&["$leader".to_owned()]) };
        let included = [("a-1", "a"), ("b-1", "b"), ("b-2", "b")].map(|host| filter.includes(host, &selections));
        assert_eq!(included, [false, false, true]);
    }
}
