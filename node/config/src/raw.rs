//! Unchecked values with their locations: parsing of TOML, merging of sources, and the causes of syntax errors.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use toml::de::{DeTable, DeValue};

use super::problem::{ConfigProblem, Location, Source, without_secrets};
use super::suggest;

/// A value with its location. Only the syntax has been checked.
#[derive(Debug, Clone)]
pub(crate) struct Raw {
    pub(crate) location: Location,
    /// The index of an array element in its file; otherwise 0.
    pub(crate) index: usize,
    pub(crate) value: Value,
}

#[derive(Debug, Clone)]
pub(crate) enum Value {
    Text(String),
    Integer(i64),
    Float(f64),
    Bool(bool),
    Date,
    List(Vec<Raw>),
    Table(Table),
}

pub(crate) type Table = BTreeMap<String, Raw>;

impl Value {
    /// The type for a message, such as "expected text, found a number".
    pub(crate) const fn kind(&self) -> &'static str {
        match self {
            Self::Text(_) => "text",
            Self::Integer(_) | Self::Float(_) => "a number",
            Self::Bool(_) => "true or false",
            Self::Date => "a date",
            Self::List(_) => "a list",
            Self::Table(_) => "a table",
        }
    }
}

impl Raw {
    /// The value for a report, without secrets.
    pub(crate) fn to_json(&self) -> serde_json::Value {
        match &self.value {
            Value::Text(text) => without_secrets(text).into(),
            Value::Integer(number) => (*number).into(),
            Value::Float(number) => (*number).into(),
            Value::Bool(value) => (*value).into(),
            Value::Date => "a date".into(),
            Value::List(list) => list.iter().map(Self::to_json).collect(),
            Value::Table(table) => table.iter().map(|(key, raw)| (key.clone(), raw.to_json())).collect(),
        }
    }
}

/// Sets a key of a section.
pub(crate) fn set(table: &mut Table, (section, key): (&str, &str), source: Source, text: &str) {
    let location = Location { source, line: None };
    let value = Raw { location: location.clone(), index: 0, value: Value::Text(text.to_owned()) };
    let keys = Value::Table(Table::from([(key.to_owned(), value)]));
    merge(table, Table::from([(section.to_owned(), Raw { location, index: 0, value: keys })]));
}

/// Adds the values of a later source, which override those of `base`. Lists of tables are appended.
pub(crate) fn merge(base: &mut Table, later: Table) {
    for (key, raw) in later {
        match (base.get_mut(&key).map(|known| &mut known.value), raw) {
            (Some(Value::Table(known)), Raw { value: Value::Table(new), .. }) => merge(known, new),
            (Some(Value::List(known)), Raw { value: Value::List(new), .. }) if is_tables(known) && is_tables(&new) => {
                known.extend(new);
            }
            (_, raw) => {
                base.insert(key, raw);
            }
        }
    }
}

fn is_tables(list: &[Raw]) -> bool {
    list.iter().all(|raw| matches!(raw.value, Value::Table(_)))
}

/// Parses TOML.
///
/// # Errors
/// All syntax errors.
pub(crate) fn parse(path: &Arc<Path>, text: &str) -> Result<Table, Vec<ConfigProblem>> {
    let (table, errors) = DeTable::parse_recoverable(text);
    let lines = Lines { path, text };
    if errors.is_empty() {
        return Ok(lines.table(table.into_inner()));
    }

    let mut problems: Vec<ConfigProblem> = Vec::new();
    for error in &errors {
        let location = lines.location(error.span().map_or(0, |span| span.start));
        // One mistake often causes several errors in its line.
        if problems.iter().any(|known| known.location == location) {
            continue;
        }
        let (problem, whole_file) = not_toml(&location, text, error.message());
        if whole_file {
            return Err(vec![problem]);
        }
        problems.push(problem);
    }
    Err(problems)
}

/// Turns an error of the parser into a problem. The `bool` is true if the whole file has another format, so that further
/// errors do not help.
fn not_toml(location: &Location, text: &str, message: &str) -> (ConfigProblem, bool) {
    let problem = |cause: String, hint: &str| ConfigProblem {
        location: location.clone(),
        key: String::new(),
        cause,
        hint: hint.into(),
    };
    if message.contains("duplicate key") {
        let hint = "a key may appear once in a section, and a section once in a file; [[service]] and [[listener]] may be repeated";
        return (problem(format!("not valid TOML: {message}"), hint), false);
    }

    let line = location.line.and_then(|line| text.lines().nth(usize::try_from(line).ok()? - 1));
    if let Some(error) = line.and_then(explain) {
        return (problem(format!("not valid TOML: {}", error.cause), &error.hint), error.whole_file);
    }
    let hint = "text needs quotes, a list is [\"a\", \"b\"], a section is [name], a repeated one [[name]]";
    (problem(format!("not valid TOML: {message}"), hint), false)
}

struct Lines<'a> {
    path: &'a Arc<Path>,
    text: &'a str,
}

impl Lines<'_> {
    fn location(&self, offset: usize) -> Location {
        let before = &self.text.as_bytes()[..offset.min(self.text.len())];
        let line = 1 + before.split(|byte| *byte == b'\n').skip(1).count();
        Location { source: Source::File(Arc::clone(self.path)), line: u32::try_from(line).ok() }
    }

    fn table(&self, table: DeTable<'_>) -> Table {
        let entries = table.into_iter().map(|(key, value)| {
            let location = self.location(key.span().start);
            (key.into_inner().into_owned(), Raw { location, index: 0, value: self.value(value.into_inner()) })
        });
        entries.collect()
    }

    fn value(&self, value: DeValue<'_>) -> Value {
        match value {
            DeValue::String(text) => Value::Text(text.into_owned()),
            DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
                .map_or_else(|_| Value::Text(number.to_string()), Value::Integer),
            DeValue::Float(number) => {
                number.as_str().parse().map_or_else(|_| Value::Text(number.to_string()), Value::Float)
            }
            DeValue::Boolean(value) => Value::Bool(value),
            DeValue::Datetime(_) => Value::Date,
            DeValue::Array(list) => Value::List(
                list.into_iter()
                    .enumerate()
                    .map(|(index, element)| Raw {
                        location: self.location(element.span().start),
                        index,
                        value: self.value(element.into_inner()),
                    })
                    .collect(),
            ),
            DeValue::Table(table) => Value::Table(self.table(table)),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
struct SyntaxError {
    cause: String,
    hint: String,
    /// The file has another format, so that further errors do not help.
    whole_file: bool,
}

fn syntax_error(cause: impl Into<String>, hint: impl Into<String>) -> SyntaxError {
    SyntaxError { cause: cause.into(), hint: hint.into(), whole_file: false }
}

/// Finds the probable cause in a line that the parser has rejected. The parser reports only what it expected.
fn explain(line: &str) -> Option<SyntaxError> {
    let code = outside_strings(line);
    let trimmed = code.trim();
    if trimmed.starts_with("```") {
        return Some(syntax_error("a line of Markdown", "remove it"));
    }
    let found = code.chars().find_map(|character| Some((character, suggest::look_alike(character)?)));
    if let Some((character, (name, instead))) = found {
        let hint = format!("replace it with {instead}");
        return Some(syntax_error(format!("{name} (U+{:04X}) is not allowed in TOML", u32::from(character)), hint));
    }
    if ["//", "/*", ";", "--"].iter().any(|mark| trimmed.starts_with(mark)) || trimmed.contains(" //") {
        return Some(syntax_error("a comment of another language", "a comment begins with #"));
    }

    let other_format = |format: &str| SyntaxError {
        cause: format!("this is {format}, not TOML"),
        hint: "write [section], and below it key = \"value\"".to_owned(),
        whole_file: true,
    };
    // An inline table in a list has equals signs.
    if trimmed.starts_with('{') && !trimmed.contains('=') {
        return Some(other_format("JSON"));
    }

    let is_word =
        |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"_-.".contains(&b));
    match trimmed.split_once('=') {
        None => {
            let (key, rest) = trimmed.split_once(':')?;
            // An address without quotes has no space after its colon.
            let is_yaml = is_word(key.trim_start_matches("- ")) && (rest.is_empty() || rest.starts_with(' '));
            is_yaml.then(|| other_format("YAML"))
        }
        Some((key, "")) => Some(syntax_error("the value is missing", format!("write {} = \"…\"", key.trim()))),
        Some((key, value)) if is_word(key.trim()) => unquoted(key.trim(), value.trim()),
        Some(_) => None,
    }
}

/// Explains a mistake in the value of a `key = value` line: text without quotes, `True` or `yes`, or a trailing `;` or `,`.
fn unquoted(key: &str, value: &str) -> Option<SyntaxError> {
    if value.starts_with(['[', '{']) {
        return None;
    }
    if let Some(end) = value.chars().last().filter(|end| [';', ','].contains(end)) {
        return Some(syntax_error(format!("the line ends with '{end}'"), "remove it"));
    }

    // The value has quotes: `outside_strings` has replaced the string with dots.
    if value.starts_with('·') {
        return None;
    }
    let number = value.trim_start_matches('0').parse::<i64>().ok();
    let meant = match (number, suggest::boolean(value)) {
        (Some(number), _) => format!("{key} = {number}"),
        (None, Some(value)) => format!("{key} = {value}"),
        (None, None) => format!("{key} = \"{value}\""),
    };
    Some(syntax_error("a value without quotes", format!("did you mean {meant}?")))
}

/// The line without its comment, and with `·` for each character of a string.
fn outside_strings(line: &str) -> String {
    let mut quote = None;
    let mut code = String::with_capacity(line.len());
    for character in line.chars() {
        match quote {
            None if character == '#' => break,
            None if matches!(character, '"' | '\'') => {
                quote = Some(character);
                code.push('·');
            }
            None => code.push(character),
            Some(open) => {
                if character == open {
                    quote = None;
                }
                code.push('·');
            }
        }
    }
    code
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Files;

    #[test]
    fn cause_is_found_in_the_line() {
        for (line, words) in [
            ("name = “web”", "typographic quote (U+201C)"),
            ("\u{a0}name = 'web'", "no-break space (U+00A0)"),
            ("// the node", "comment"),
            ("name = 'web' // the node", "comment"),
            ("name: web", "YAML"),
            ("{\"node\": {}}", "JSON"),
            ("hedge = True", "without quotes"),
            ("name =", "the value is missing"),
            ("```toml", "Markdown"),
            ("name = 'web';", "ends with ';'"),
        ] {
            let found = explain(line).unwrap_or_else(|| panic!("no cause: {line}"));
            assert!(found.cause.contains(words), "{line}: {found:?}");
        }
        for (line, hint) in [
            ("zone = eu-1a", "did you mean zone = \"eu-1a\"?"),
            ("address = 127.0.0.1:80", "did you mean address = \"127.0.0.1:80\"?"),
            ("port = 0080", "did you mean port = 80?"),
            ("tls = yes", "did you mean tls = true?"),
        ] {
            assert_eq!(explain(line).unwrap().hint, hint);
        }
        for line in ["[node", "name = '“web”' x", "name = [", "  10.0.0.1:7947,", "  { cert = 'a' key = 'b' },"] {
            assert_eq!(explain(line), None, "{line}");
        }
    }

    #[test]
    fn every_syntax_error_is_reported_with_its_line() {
        let errors = Files::new("[node\nname = 'a'\n[mesh]\nquic_port = \n").errors();
        assert!(errors.starts_with("starling.toml:1: not valid TOML: "), "{errors}");
        assert!(errors.contains("starling.toml:4: not valid TOML: "), "{errors}");
    }

    #[test]
    fn file_in_another_format_is_reported_once() {
        for (text, expected) in [
            (
                "node:\n  name: web-1\nmesh:\n  bind: 10.0.0.1\n",
                "starling.toml:1: not valid TOML: this is YAML, not TOML",
            ),
            ("{\n  \"node\": {}\n}\n", "starling.toml:1: not valid TOML: this is JSON, not TOML"),
            (
                "[node]\nname = “web-1”\n",
                "starling.toml:2: not valid TOML: a typographic quote (U+201C) is not allowed in TOML",
            ),
            ("[node]\nname = web-1\n", "starling.toml:2: not valid TOML: a value without quotes"),
        ] {
            let errors = Files::new(text).errors();
            let causes: Vec<&str> = errors.lines().filter(|line| !line.starts_with(' ')).collect();
            assert_eq!(causes, [expected], "{errors}");
        }
    }
}
