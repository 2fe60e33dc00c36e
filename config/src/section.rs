//! Reading of sections, and the errors and warnings that it collects. Keys that remain in a section at the end are unknown.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;

use super::host::Host;
use super::problem::{Key, Location, Problem, SetValue, Source};
use super::raw::{Raw, Table, Value};
use super::read::Invalid;
use super::schema::{self, Row};
use super::suggest::nearest;

/// The keys of a section, declared with `keys!`.
pub(crate) trait Keys: Sized + 'static {
    /// Reads all keys. `None`: a required key is missing or invalid, which has been reported.
    fn read(section: &mut Section<'_>) -> Option<Self>;
    /// The rows of the key table.
    fn rows() -> Vec<Row>;
}

impl<A: Keys, B: Keys> Keys for (A, B) {
    fn read(section: &mut Section<'_>) -> Option<Self> {
        let (first, second) = (A::read(section), B::read(section));
        Some((first?, second?))
    }

    fn rows() -> Vec<Row> {
        [A::rows(), B::rows()].concat()
    }
}

/// The values of a section that is not set.
pub(crate) fn defaults<T: Keys>() -> Option<T> {
    let host = Host { name: None, address: None, source_address: |_| None, cores: NonZeroUsize::MIN };
    let fallback = Location { source: Source::Default, line: None };
    let diagnostics = Diagnostics::new(&host, &[], fallback);
    T::read(&mut Section::root(&diagnostics, Table::new()))
}

/// Reports an invalid part of a value: its index such as `[1]`, or "", and its location.
pub(crate) type Report<'a> = &'a dyn Fn(&str, &Location, Invalid);

/// A section while it is read.
pub(crate) struct Section<'a> {
    pub(crate) diagnostics: &'a Diagnostics<'a>,
    /// Path with indices across all files, such as `service[3]`; empty for the root.
    id: String,
    /// Path with indices within one file, as messages show it.
    path: String,
    location: Location,
    table: Table,
}

impl<'a> Section<'a> {
    /// The whole configuration.
    pub(crate) fn root(diagnostics: &'a Diagnostics<'a>, table: Table) -> Self {
        Self { diagnostics, id: String::new(), path: String::new(), location: diagnostics.fallback.clone(), table }
    }

    /// Takes a value. `None`: it is not set, or invalid, which is reported. `required` is the hint for a missing key.
    pub(crate) fn value<T>(
        &mut self,
        name: &str,
        required: Option<&str>,
        show: fn(&Raw) -> serde_json::Value,
        read: &dyn Fn(&Raw, Report<'_>) -> Option<T>,
    ) -> Option<T> {
        let Some(raw) = self.table.remove(name) else {
            // A misspelled key is reported as unknown, with this name in the hint.
            let is_misspelt = self.table.keys().any(|word| nearest(word, [name]).is_some());
            if let Some(hint) = required.filter(|_| !is_misspelt) {
                self.report(name, "is missing", hint);
            }
            return None;
        };
        let key = Key { path: join(&self.path, name), location: raw.location.clone() };
        {
            let mut found = self.diagnostics.found.borrow_mut();
            found.keys.insert(join(&self.id, name), key.clone());
            found.values.push(SetValue { key: key.clone(), value: show(&raw) });
        }
        let is_empty = matches!(&raw.value, Value::Text(text) if text.trim().is_empty());
        read(&raw, &|index, location, Invalid { cause, mut hint }| {
            if let Some(required) = required.filter(|_| is_empty) {
                hint = format!("the key is required: {required}");
            }
            if location.is_text() {
                // A variable would get the quotes as a part of its value.
                hint = hint.replace('"', "").replace(", without quotes", "");
            }
            let path = format!("{}{index}", key.path);
            self.diagnostics.report(Key { path, location: location.clone() }.problem(cause, hint));
        })
    }

    /// Takes a section that exists once. A section that is not set has its defaults.
    pub(crate) fn section<T: Keys>(&mut self, name: &str) -> Option<T> {
        let (location, table) = match self.table.remove(name) {
            None => (self.diagnostics.fallback.clone(), Table::new()),
            Some(Raw { location, value: Value::Table(table), .. }) => (location, table),
            Some(Raw { location, value, .. }) => {
                let cause = format!("expected a section, found {}", value.kind());
                let hint = format!("write [{name}] and its keys in the lines below it");
                self.diagnostics.report(Key { path: name.to_owned(), location: location.clone() }.problem(cause, hint));
                (location, Table::new())
            }
        };
        self.inner(name.to_owned(), name.to_owned(), location, table).read()
    }

    /// Takes a section within another one. `None`: it is not set, or invalid.
    pub(crate) fn table<T: Keys>(&mut self, name: &str) -> Option<T> {
        let Raw { location, value, .. } = self.table.remove(name)?;
        let path = join(&self.path, name);
        let Value::Table(table) = value else {
            let cause = format!("expected a table, found {}", value.kind());
            let hint = format!("write [{}], or {name} = {{ {} = … }}", without_indices(&path), T::rows()[0].key);
            self.diagnostics.report(Key { path, location }.problem(cause, hint));
            return None;
        };
        self.inner(join(&self.id, name), path, location, table).read()
    }

    /// Takes all sections `[[name]]`, in the order of the files, without the invalid ones.
    pub(crate) fn tables<T: Keys>(&mut self, name: &str) -> Vec<T> {
        let Some(raw) = self.table.remove(name) else { return Vec::new() };
        let (path, mut read) = (join(&self.path, name), Vec::new());
        let schema = without_indices(&path);
        // Within a repeated section, a list of inline tables is usual.
        let is_inline = self.path.contains('[');
        let invalid = |path: String, location: Location, expected: &str, found: &Value| {
            let expected = if is_inline { "a list of tables" } else { expected };
            let hint = if is_inline {
                format!("write [[{schema}]], or {name} = [{{ {} = … }}]", schema::names(&T::rows()).join(" = …, "))
            } else {
                format!("write [[{schema}]] and its keys in the lines below it")
            };
            let cause = format!("expected {expected}, found {}", found.kind());
            self.diagnostics.report(Key { path, location }.problem(cause, hint));
        };
        let Value::List(list) = raw.value else {
            invalid(path.clone(), raw.location, &format!("[[{schema}]]"), &raw.value);
            return read;
        };
        for Raw { location, index, value } in list {
            let path = format!("{path}[{index}]");
            match value {
                Value::Table(table) => {
                    let id = format!("{}[{}]", join(&self.id, name), read.len());
                    match self.inner(id.clone(), path, location, table).read::<T>() {
                        Some(section) => read.push(section),
                        // The next section gets this index.
                        None => self.diagnostics.found.borrow_mut().keys.retain(|path, _| !path.starts_with(&id)),
                    }
                }
                other => invalid(path, location, "a section", &other),
            }
        }
        read
    }

    fn inner(&self, id: String, path: String, location: Location, table: Table) -> Section<'a> {
        let key = Key { path: path.clone(), location: location.clone() };
        self.diagnostics.found.borrow_mut().keys.insert(id.clone(), key);
        Section { diagnostics: self.diagnostics, id, path, location, table }
    }

    /// Reads all keys, and reports the remaining ones as unknown.
    pub(crate) fn read<T: Keys>(mut self) -> Option<T> {
        let value = T::read(&mut self);
        let (name, rows) = (without_indices(&self.path), T::rows());
        for (word, raw) in &self.table {
            let key = Key { path: join(&self.path, word), location: raw.location.clone() };
            let is_section = self.path.is_empty() && matches!(raw.value, Value::Table(_));
            let cause = if is_section { "unknown section" } else { "unknown key" };
            self.diagnostics.report(key.problem(cause, schema::hint(word, &name, &rows, self.diagnostics.schema)));
        }
        value
    }

    /// Whether the value is a word instead of a table.
    pub(crate) fn is_word(&self, name: &str) -> bool {
        matches!(self.table.get(name), Some(Raw { value: Value::Text(_) | Value::Bool(_), .. }))
    }

    /// Whether this key is set, even to an invalid value.
    pub(crate) fn is_set(&self, name: &str) -> bool {
        self.diagnostics.is_set(&join(&self.id, name))
    }

    /// Reports a key. A key that is not set gets the location of the section.
    pub(crate) fn report(&self, name: &str, cause: &str, hint: &str) {
        let missing = || Key { path: join(&self.path, name), location: self.location.clone() };
        let id = join(&self.id, name);
        let key = if self.diagnostics.is_set(&id) { self.diagnostics.key(&id) } else { missing() };
        self.diagnostics.report(key.problem(cause, hint));
    }
}

fn join(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

/// `service.route` for `service[0].route`.
fn without_indices(path: &str) -> String {
    path.split('[').map(|part| part.split_once(']').map_or(part, |(_, rest)| rest)).collect()
}

/// Errors, warnings and the locations of keys, collected while a configuration is read.
#[derive(Debug)]
pub(crate) struct Diagnostics<'a> {
    pub(crate) host: &'a Host,
    /// All sections.
    schema: &'a [Row],
    /// The location of keys that are not set.
    fallback: Location,
    found: RefCell<Findings>,
}

#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) problems: Vec<Problem>,
    pub(crate) warnings: Vec<Problem>,
    /// The keys and sections that are set, such as `service[2].name`. Unlike in messages, the index counts in all files.
    pub(crate) keys: BTreeMap<String, Key>,
    /// The values that are set, in the order of the key table.
    pub(crate) values: Vec<SetValue>,
}

impl<'a> Diagnostics<'a> {
    pub(crate) fn new(host: &'a Host, schema: &'a [Row], fallback: Location) -> Self {
        Self { host, schema, fallback, found: RefCell::default() }
    }

    pub(crate) fn into_findings(self) -> Findings {
        self.found.into_inner()
    }

    /// The values that are set so far.
    pub(crate) fn values(&self) -> Vec<SetValue> {
        self.found.borrow().values.clone()
    }

    pub(crate) fn report(&self, problem: Problem) {
        self.found.borrow_mut().problems.push(problem);
    }

    pub(crate) fn warn(&self, problem: Problem) {
        self.found.borrow_mut().warnings.push(problem);
    }

    /// Whether this key is set, even to an invalid value.
    pub(crate) fn is_set(&self, path: &str) -> bool {
        self.found.borrow().keys.contains_key(path)
    }

    /// Whether this key has an error.
    pub(crate) fn is_reported(&self, path: &str) -> bool {
        self.found.borrow().problems.iter().any(|problem| problem.key == path)
    }

    /// A key, set or not.
    pub(crate) fn key(&self, path: &str) -> Key {
        let known = self.found.borrow().keys.get(path).cloned();
        known.unwrap_or_else(|| Key { path: path.to_owned(), location: self.fallback.clone() })
    }
}
