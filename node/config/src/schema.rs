//! The key table. One row declares a key: its name, type, default and description.
//!
//! ```text
//! /// Maximum time to connect to another node.
//! connect_timeout: Duration = schema::duration().default("1s");
//! ```
//!
//! The reader, the check for unknown keys, the tables of `docs/reference/configuration.md` and the names of changed keys
//! at a reload come from these rows. A key whose name differs from its field has `.key("name")`.
//!
//! Reading collects errors and warnings. Keys that remain in a section at the end are unknown.
//!
//! A `Type` reads one value. Choosing a default (`required`, `optional`, `default`, `or_else`) turns it into a `Field`,
//! which pairs the reader with the key's `Row`. A `Section` holds the values that are not read yet, and `Diagnostics`
//! collects the errors. In a default, each field above it is an `Option`, which is `None` if reading that field has failed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::num::NonZeroUsize;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use starling_proto::{Finding, ServiceName};

use super::host::Host;
use super::problem::{ConfigProblem, Key, Location, SetValue, Source};
use super::raw::{Raw, Table, Value};
use super::read::{self, Read};
use super::suggest::nearest;

/// Declares the keys of a section, and its struct unless that exists. A default may use the fields above it.
macro_rules! keys {
    ($(#[$meta:meta])* $vis:vis struct $name:ident { $($(#[doc = $text:literal])+ $field:ident: $value:ty = $row:expr;)+ }) => {
        $(#[$meta])*
        $vis struct $name {
            $($(#[doc = $text])+ $vis $field: $value,)+
        }

        $crate::schema::keys!($name { $($(#[doc = $text])+ $field: $value = $row;)+ });

        impl $crate::schema::Reload for $name {
            #[allow(clippy::float_cmp, reason = "the same text in both files is the same number")]
            fn compare(&mut self, running: &Self, section: &str, changes: &mut $crate::schema::KeyChanges) {
                let mut rows = <Self as $crate::schema::Keys>::rows().into_iter();
                $(if let Some(row) = rows.next() && self.$field != running.$field {
                    let key = format!("{section}.{}", row.key);
                    if row.restart {
                        self.$field.clone_from(&running.$field);
                        changes.restart.push(key);
                    } else {
                        changes.applied.push(key);
                    }
                })+
            }
        }
    };
    ($name:ident { $($(#[doc = $text:literal])+ $field:ident: $value:ty = $row:expr;)+ }) => {
        impl $crate::schema::Keys for $name {
            fn read(section: &mut $crate::schema::Section<'_>) -> Option<Self> {
                $(let $field: Option<$value> = {
                    let row: $crate::schema::Field<'_, $value> = $row;
                    row.read(section, stringify!($field))
                };)+
                Some(Self { $($field: $field?),+ })
            }

            #[allow(unused_variables, reason = "defaults may use the fields above them")]
            fn rows() -> Vec<$crate::schema::Row> {
                $(let $field: Option<$value> = None;)+
                vec![$({
                    let row: $crate::schema::Field<'_, $value> = $row;
                    row.row(stringify!($field), &[$($text),+])
                }),+]
            }
        }
    };
}
pub(crate) use keys;

/// One key, or a section with keys of its own.
#[derive(Debug, Clone, Default)]
#[cfg_attr(not(test), allow(dead_code, reason = "a test writes the reference from `kind` and `text`"))]
pub(crate) struct Row {
    pub(crate) key: &'static str,
    /// Type and range.
    pub(crate) kind: String,
    pub(crate) default: String,
    /// The description in the reference.
    pub(crate) text: String,
    /// Only a restart applies a change.
    pub(crate) restart: bool,
    /// The keys of a section; none for a value.
    pub(crate) keys: Vec<Row>,
    /// `[[name]]`: any number of sections.
    pub(crate) repeated: bool,
}

/// A section with its full name, such as `service.health`.
#[derive(Debug, Clone)]
pub(crate) struct SectionRows<'a> {
    pub(crate) name: String,
    pub(crate) repeated: bool,
    pub(crate) rows: &'a [Row],
}

/// All sections below `rows`, the outer ones first.
pub(crate) fn sections<'a>(prefix: &str, rows: &'a [Row]) -> Vec<SectionRows<'a>> {
    let name = |row: &Row| if prefix.is_empty() { row.key.to_owned() } else { format!("{prefix}.{}", row.key) };
    let direct = rows.iter().filter(|row| !row.keys.is_empty());
    let direct: Vec<_> =
        direct.map(|row| SectionRows { name: name(row), repeated: row.repeated, rows: &row.keys }).collect();
    let nested: Vec<_> = direct.iter().flat_map(|section| sections(&section.name, section.rows)).collect();
    direct.into_iter().chain(nested).collect()
}

/// The names of keys, for a hint.
pub(crate) fn names(rows: &[Row]) -> Vec<&'static str> {
    rows.iter().map(|row| row.key).collect()
}

/// The hint for the unknown key `word` in `section`. `all`: the rows of the whole configuration.
pub(crate) fn hint(word: &str, section: &str, rows: &[Row], all: &[Row]) -> String {
    let is_root = section.is_empty();
    if let Some(meant) = nearest(word, names(rows)) {
        return match rows.iter().find(|row| row.key == meant) {
            Some(row) if is_root && row.repeated => format!("did you mean [[{meant}]]?"),
            Some(_) if is_root => format!("did you mean [{meant}]?"),
            _ => format!("did you mean '{meant}'?"),
        };
    }

    let mut elsewhere = sections("", all);
    elsewhere.retain(|other| (is_root || !other.repeated) && names(other.rows).contains(&word));
    let within = elsewhere.iter().find(|other| other.name.starts_with(section));
    match within.or(elsewhere.first()) {
        Some(other) => format!("did you mean {}.{word}?", other.name),
        None => format!("valid keys: {}", names(rows).join(", ")),
    }
}

/// A section that exists once.
pub(crate) trait Reload {
    /// Lists the keys that differ from `running`, and reverts those that need a restart.
    fn compare(&mut self, running: &Self, section: &str, changes: &mut KeyChanges);
}

/// Keys that differ between the running configuration and one that was read again.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct KeyChanges {
    /// Keys that a reload applies.
    pub applied: Vec<String>,
    /// Keys that only a restart applies.
    pub restart: Vec<String>,
}

/// Reads a value; `None`: it was reported as invalid.
type Reader<T> = Box<dyn Fn(&Raw, Report<'_>) -> Option<T>>;
/// Reads the value of a key from its section.
type FieldReader<'a, T> = Box<dyn FnOnce(&mut Section<'_>, &str) -> Option<T> + 'a>;

/// The type of a key, with the reader of its value.
pub(crate) struct Type<T> {
    /// Type and range in the reference.
    name: String,
    read: Reader<T>,
    /// The value as `starling validate` shows it.
    show: fn(&Raw) -> serde_json::Value,
}

impl<T: 'static> Type<T> {
    pub(crate) fn new(name: impl Display, read: impl Fn(&Raw) -> Read<T> + 'static) -> Self {
        let read =
            move |raw: &Raw, report: Report<'_>| read(raw).map_err(|invalid| report("", &raw.location, invalid)).ok();
        Self { name: name.to_string(), read: Box::new(read), show: Raw::to_json }
    }

    /// A path, which is shown as it is resolved.
    pub(crate) fn path(name: &str, read: impl Fn(&Raw) -> Read<T> + 'static) -> Self {
        Self { show: read::shown_path, ..Self::new(name, read) }
    }

    /// The value is not shown.
    pub(crate) fn secret(self) -> Self {
        Self { show: |_| "***".into(), ..self }
    }

    /// Must be set. `hint` is shown if the key is missing.
    pub(crate) fn required(self, hint: &'static str) -> Field<'static, T> {
        Field::new(self.name.clone(), "required", move |section, key| self.read(section, key, Some(hint)))
    }

    /// `None` if the key is not set. `default` describes that case in the reference.
    pub(crate) fn optional(self, default: impl Display) -> Field<'static, Option<T>> {
        Field::new(self.name.clone(), default, move |section, key| Some(self.read(section, key, None)))
    }

    /// A constant default, written as in an environment variable.
    pub(crate) fn default(self, value: impl Display) -> Field<'static, T> {
        let value = value.to_string();
        let quoted = format!("`\"{value}\"`");
        let shown = if self.name.contains(&quoted) { quoted } else { format!("`{value}`") };
        Field::new(self.name.clone(), shown, move |section, key| {
            let location = Location { source: Source::Default, line: None };
            let default = Raw { location, index: 0, value: Value::Text(value) };

            // An invalid value has been reported, and also falls back to the default, so that the remaining checks can run.
            self.read(section, key, None).or_else(|| (self.read)(&default, &|_, _, _| ()))
        })
    }

    /// A computed default. `default` describes it in the reference.
    pub(crate) fn or_else<'a>(
        self,
        default: &str,
        value: impl FnOnce(&Diagnostics<'_>) -> Option<T> + 'a,
    ) -> Field<'a, T> {
        Field::new(self.name.clone(), default, move |section, key| {
            self.read(section, key, None).or_else(|| value(section.diagnostics))
        })
    }

    /// Empty if the key is not set.
    pub(crate) fn or_empty(self) -> Field<'static, T>
    where
        T: Default,
    {
        self.or_else("none", |_| Some(T::default()))
    }

    pub(crate) fn read(&self, section: &mut Section<'_>, key: &str, required: Option<&str>) -> Option<T> {
        section.value(key, required, self.show, &self.read)
    }
}

/// A row of the key table, with the reader of its value.
pub(crate) struct Field<'a, T> {
    row: Row,
    read: FieldReader<'a, T>,
}

impl<'a, T: 'a> Field<'a, T> {
    pub(crate) fn new(
        kind: impl Display,
        default: impl Display,
        read: impl FnOnce(&mut Section<'_>, &str) -> Option<T> + 'a,
    ) -> Self {
        let row = Row { kind: kind.to_string(), default: default.to_string(), ..Row::default() };
        Self { row, read: Box::new(read) }
    }

    /// Names the key, if it differs from the field.
    pub(crate) fn key(mut self, key: &'static str) -> Self {
        self.row.key = key;
        self
    }

    /// A change needs a restart.
    pub(crate) fn restart(mut self) -> Self {
        self.row.restart = true;
        self
    }

    /// The field is a section with these keys.
    pub(crate) fn with_keys(mut self, keys: Vec<Row>, repeated: bool) -> Self {
        self.row.keys = keys;
        self.row.repeated = repeated;
        self
    }

    /// Checks the value together with the section.
    pub(crate) fn check(self, check: impl FnOnce(&Section<'_>, &T) + 'a) -> Self {
        let read = move |section: &mut Section<'_>, key: &str| {
            let value = (self.read)(section, key)?;
            check(section, &value);
            Some(value)
        };
        Self { row: self.row, read: Box::new(read) }
    }

    pub(crate) fn map<U: 'a>(self, f: impl FnOnce(T) -> U + 'a) -> Field<'a, U> {
        Field { row: self.row, read: Box::new(move |section, key| (self.read)(section, key).map(f)) }
    }

    pub(crate) fn read(self, section: &mut Section<'_>, name: &'static str) -> Option<T> {
        (self.read)(section, if self.row.key.is_empty() { name } else { self.row.key })
    }

    /// The row, with the lines of its description.
    pub(crate) fn row(self, name: &'static str, text: &[&str]) -> Row {
        let text = text.iter().map(|line| line.trim()).collect::<Vec<_>>().join(" ");
        Row { key: if self.row.key.is_empty() { name } else { self.row.key }, text, ..self.row }
    }
}

/// `[name]`; its defaults if it is not set.
pub(crate) fn section<T: Keys>() -> Field<'static, T> {
    #[allow(clippy::redundant_closure_for_method_calls, reason = "the method is not general enough over lifetimes")]
    Field::new("section", "", |section, key| section.section(key)).with_keys(T::rows(), false)
}

/// A section within another one.
pub(crate) fn table<T: Keys>() -> Field<'static, Option<T>> {
    Field::new("table", "none", |section, key| Some(section.table(key))).with_keys(T::rows(), false)
}

/// `[[name]]`
pub(crate) fn tables<T: Keys>(default: &str) -> Field<'static, Vec<T>> {
    Field::new("list of tables", default, |section, key| Some(section.tables(key))).with_keys(T::rows(), true)
}

/// `[key.NAME]`: sections whose names the user chooses. `hint` shows one.
pub(crate) fn named_tables<T: Keys>(
    hint: &'static str,
    read_name: fn(&Raw) -> Read<String>,
) -> Field<'static, Vec<(String, T)>> {
    Field::new("table of tables", "none", move |section, key| Some(section.named_tables(key, hint, read_name)))
        .with_keys(T::rows(), true)
}

/// A list. Each invalid element is reported with its index and location, and skipped.
pub(crate) fn list<T: 'static>(name: &str, read: fn(&str) -> Read<T>) -> Type<Vec<T>> {
    let read = move |raw: &Raw, report: Report<'_>| {
        let texts = read::list(raw).map_err(|invalid| report("", &raw.location, invalid)).ok()?;
        let location = |index: usize| match &raw.value {
            Value::List(list) => &list[index].location,
            _ => &raw.location,
        };
        let element = |(index, text): (usize, &str)| {
            read(text.trim()).map_err(|invalid| report(&format!("[{index}]"), location(index), invalid)).ok()
        };
        Some(texts.into_iter().enumerate().filter_map(element).collect())
    };
    Type { name: name.to_owned(), read: Box::new(read), show: Raw::to_json }
}

/// A whole number in a range that `T` can hold.
pub(crate) fn integer<T: FromStr + 'static>(range: RangeInclusive<usize>) -> Type<T> {
    let name = format!("{} to {}", range.start(), range.end());
    Type::new(name, move |raw| {
        let number = read::integer(raw, &range)?;
        number.to_string().parse().map_err(|_| read::invalid(format!("{number} is out of range"), ""))
    })
}

/// One of several words.
pub(crate) fn choice<T: Copy + 'static>(
    words: &'static [(&str, T)],
    cause: &'static str,
    hint: &'static str,
) -> Type<T> {
    Type::new(listed(words.iter().map(|(word, _)| *word)), move |raw| read::choice(raw, words, cause, hint))
}

/// `` `"a"`, `"b"` or `"c"` ``
pub(crate) fn listed<'a>(words: impl IntoIterator<Item = &'a str>) -> String {
    let words = words.into_iter().map(|word| format!("`{word:?}`")).collect::<Vec<_>>().join(", ");
    words.rsplit_once(", ").map_or(words.clone(), |(rest, last)| format!("{rest} or {last}"))
}

pub(crate) fn port() -> Type<u16> {
    Type { name: "port".to_owned(), ..integer(1..=65_535) }
}

pub(crate) fn boolean() -> Type<bool> {
    Type::new("boolean", read::boolean)
}

pub(crate) fn path() -> Type<PathBuf> {
    Type::path("path", read::path)
}

pub(crate) fn duration() -> Type<Duration> {
    Type::new("duration", read::duration)
}

/// A duration, or [`starling_proto::RouteSettings::NO_TIMEOUT`].
pub(crate) fn timeout() -> Type<Duration> {
    Type::new("duration or `\"off\"`", read::timeout)
}

pub(crate) fn service() -> Type<ServiceName> {
    Type::new("service", read::service)
}

/// The keys of a section, declared with `keys!`.
pub(crate) trait Keys: Sized + 'static {
    /// Reads all keys. `None`: a required key is missing or invalid, which has been reported.
    fn read(section: &mut Section<'_>) -> Option<Self>;
    /// The rows of the key table.
    fn rows() -> Vec<Row>;
}

impl<A: Keys, B: Keys> Keys for (A, B) {
    fn read(section: &mut Section<'_>) -> Option<Self> {
        let first = A::read(section);
        let second = B::read(section);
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
pub(crate) type Report<'a> = &'a dyn Fn(&str, &Location, Finding);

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
            if !is_misspelt && let Some(hint) = required {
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
        read(&raw, &|index, location, Finding { message, mut hint, .. }| {
            if is_empty && let Some(required) = required {
                hint = format!("the key is required: {required}");
            }
            if location.is_text() {
                // A variable would get the quotes as a part of its value.
                hint = hint.replace('"', "").replace(", without quotes", "");
            }
            let path = format!("{}{index}", key.path);
            self.diagnostics.report(Key { path, location: location.clone() }.problem(message, hint));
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
        let path = join(&self.path, name);
        let mut read = Vec::new();
        let schema = without_indices(&path);
        // Within a repeated section, a list of inline tables is usual.
        let is_inline = self.path.contains('[');
        let invalid = |path: String, location: Location, expected: &str, found: &Value| {
            let expected = if is_inline { "a list of tables" } else { expected };
            let hint = if is_inline {
                format!("write [[{schema}]], or {name} = [{{ {} = … }}]", names(&T::rows()).join(" = …, "))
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

    /// Takes all sections `[key.NAME]`, in the order of their lines, without the invalid ones.
    fn named_tables<T: Keys>(
        &mut self,
        key: &str,
        hint: &str,
        read_name: fn(&Raw) -> Read<String>,
    ) -> Vec<(String, T)> {
        let Some(Raw { location, value, .. }) = self.table.remove(key) else { return Vec::new() };
        let path = join(&self.path, key);
        let Value::Table(table) = value else {
            let cause = format!("expected a table, found {}", value.kind());
            self.diagnostics.report(Key { path, location }.problem(cause, hint));
            return Vec::new();
        };

        let mut names: Vec<_> = table.iter().map(|(name, raw)| (raw.location.clone(), name.clone())).collect();
        names.sort();

        let mut outer = self.inner(join(&self.id, key), path, location, table);
        let mut read = Vec::new();
        for (location, name) in names {
            let key = Key { path: join(&outer.path, &name), location: location.clone() };
            match read_name(&Raw { location, index: 0, value: Value::Text(name.clone()) }) {
                Ok(valid) => read.extend(outer.table(&name).map(|section| (valid, section))),
                Err(error) => self.diagnostics.report(key.problem(error.message, error.hint)),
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

        let name = without_indices(&self.path);
        let rows = T::rows();
        for (word, raw) in &self.table {
            let key = Key { path: join(&self.path, word), location: raw.location.clone() };
            let is_section = self.path.is_empty() && matches!(raw.value, Value::Table(_));
            let cause = if is_section { "unknown section" } else { "unknown key" };
            self.diagnostics.report(key.problem(cause, hint(word, &name, &rows, self.diagnostics.schema)));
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
        let id = join(&self.id, name);
        let key = if self.diagnostics.is_set(&id) {
            self.diagnostics.key(&id)
        } else {
            Key { path: join(&self.path, name), location: self.location.clone() }
        };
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
    pub(crate) problems: Vec<ConfigProblem>,
    pub(crate) warnings: Vec<ConfigProblem>,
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

    pub(crate) fn report(&self, problem: ConfigProblem) {
        self.found.borrow_mut().problems.push(problem);
    }

    pub(crate) fn warn(&self, problem: ConfigProblem) {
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
