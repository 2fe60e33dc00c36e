//! YAML with line numbers, and syntax errors that name their cause.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use serde_saphyr::{Spanned, TagPolicy};

use starling_config::suggest;

/// A value of a YAML file.
#[derive(Debug, Clone)]
pub struct Node {
    /// From 1.
    pub(crate) line: u32,
    content: Content,
}

#[derive(Debug, Clone)]
enum Content {
    Scalar(Value),
    List(Vec<Node>),
    /// Keys with their lines.
    Object(Vec<(Spanned<String>, Node)>),
}

/// An error in a file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FileError {
    /// From 1; 0 if unknown.
    pub(crate) line: u32,
    /// Path of the key; may be empty.
    pub(crate) key: String,
    pub(crate) cause: String,
    pub(crate) hint: String,
}

/// Parses all documents of a text. Skips empty ones, and flattens lists such as `starling get` prints.
pub(crate) fn parse(text: &str) -> Result<Vec<Node>, FileError> {
    // Without `strict_booleans`, a service called `on` or `no` would be a boolean.
    let options =
        serde_saphyr::options! { with_snippet: false, strict_booleans: true, tag_policy: TagPolicy::RejectUnsupported };
    parse_with(text, options)
}

/// Parses as kubectl does, by YAML 1.1: `yes` is a boolean, and `0644` is octal.
pub(crate) fn parse_as_kubectl(text: &str) -> Result<Vec<Node>, FileError> {
    parse_with(text, serde_saphyr::options! { with_snippet: false, legacy_octal_numbers: true })
}

fn parse_with(text: &str, options: serde_saphyr::Options) -> Result<Vec<Node>, FileError> {
    let documents: Vec<Node> =
        serde_saphyr::from_multiple_with_options(text, options).map_err(|error| syntax_error(text, &error))?;
    let entries = documents.into_iter().flat_map(|document| match document.content {
        Content::List(entries) => entries,
        _ => vec![document],
    });
    let entries: Vec<Node> = entries.collect();

    // Refuse the first key that has a look-alike character.
    let mut error = None;
    for entry in &entries {
        entry.visit("", &mut |key, line, text, is_key| {
            if error.is_none() && is_key {
                error = look_alike(text).map(|(cause, hint)| FileError { line, key: key.to_owned(), cause, hint });
            }
        });
    }
    error.map_or(Ok(entries), Err)
}

impl Node {
    /// The value as JSON, without line numbers.
    pub fn to_value(&self) -> Value {
        match &self.content {
            Content::Scalar(value) => value.clone(),
            Content::List(entries) => entries.iter().map(Self::to_value).collect(),
            Content::Object(fields) => {
                let fields = fields.iter().map(|(key, value)| (key.value.clone(), value.to_value()));
                Value::Object(fields.collect::<Map<_, _>>())
            }
        }
    }

    /// The items of a list, as `starling get` or `kubectl get` prints it; otherwise the document itself.
    pub(crate) fn into_items(self) -> Vec<Self> {
        if let Content::List(items) = self.content {
            return items;
        }

        let Content::Object(fields) = &self.content else { return vec![self] };
        let field = |name: &str| fields.iter().find(|(key, _)| key.value == name).map(|(_, value)| &value.content);
        match (field("kind"), field("items")) {
            (Some(Content::Scalar(kind)), Some(Content::List(items))) if kind == "List" => items.clone(),
            _ => vec![self],
        }
    }

    /// The line of the key with this path, or of its nearest ancestor.
    pub(crate) fn line_of(&self, path: &str) -> u32 {
        let mut matched_len = 0;
        let mut nearest_line = self.line;
        self.visit("", &mut |key, line, _, _| {
            let is_part = path.strip_prefix(key).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']));
            if is_part && key.len() > matched_len {
                matched_len = key.len();
                nearest_line = line;
            }
        });
        nearest_line
    }

    /// Calls `visitor(path, line, text, is_key)` for each key, list entry and scalar. `text` is empty unless it is a key or
    /// a string.
    pub(crate) fn visit(&self, path: &str, visitor: &mut impl FnMut(&str, u32, &str, bool)) {
        match &self.content {
            Content::Scalar(value) => visitor(path, self.line, value.as_str().unwrap_or_default(), false),
            Content::List(entries) => {
                for (index, entry) in entries.iter().enumerate() {
                    let path = format!("{path}[{index}]");
                    visitor(&path, entry.line, "", false);
                    entry.visit(&path, visitor);
                }
            }
            Content::Object(fields) => {
                for (key, value) in fields {
                    let path = if path.is_empty() { key.value.clone() } else { format!("{path}.{}", key.value) };
                    visitor(&path, line(key), &key.value, true);
                    value.visit(&path, visitor);
                }
            }
        }
    }
}

fn line<T>(spanned: &Spanned<T>) -> u32 {
    u32::try_from(spanned.referenced.line()).unwrap_or(u32::MAX)
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let content = Spanned::<Content>::deserialize(deserializer)?;
        Ok(Self { line: line(&content), content: content.value })
    }
}

impl<'de> Deserialize<'de> for Content {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ContentVisitor)
    }
}

struct ContentVisitor;

impl<'de> Visitor<'de> for ContentVisitor {
    type Value = Content;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Content, E> {
        Ok(Content::Scalar(value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Content, E> {
        Ok(Content::Scalar(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Content, E> {
        Ok(Content::Scalar(value.into()))
    }

    /// JSON has no integers of this size.
    fn visit_u128<E: serde::de::Error>(self, value: u128) -> Result<Content, E> {
        self.visit_f64(value as f64)
    }

    fn visit_i128<E: serde::de::Error>(self, value: i128) -> Result<Content, E> {
        self.visit_f64(value as f64)
    }

    fn visit_f64<E>(self, value: f64) -> Result<Content, E> {
        Ok(Content::Scalar(value.into()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Content, E> {
        Ok(Content::Scalar(value.into()))
    }

    fn visit_unit<E>(self) -> Result<Content, E> {
        Ok(Content::Scalar(Value::Null))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Content, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = list.next_element()? {
            entries.push(entry);
        }
        Ok(Content::List(entries))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Content, A::Error> {
        let mut fields = Vec::new();
        while let Some(field) = object.next_entry()? {
            fields.push(field);
        }
        Ok(Content::Object(fields))
    }
}

/// Cause and hint for a character that is invisible or looks like an ASCII one.
pub(crate) fn look_alike(text: &str) -> Option<(String, String)> {
    let (character, (name, instead)) =
        text.chars().find_map(|character| Some((character, suggest::look_alike(character)?)))?;
    Some((format!("{name} (U+{:04X})", u32::from(character)), format!("write {instead} in its place")))
}

/// Finds the cause of a syntax error. The parser only reports what it expected, often a line later.
fn syntax_error(text: &str, error: &serde_saphyr::Error) -> FileError {
    let found = error.location().and_then(|location| u32::try_from(location.line()).ok()).unwrap_or(0);
    let lines: Vec<&str> = text.lines().collect();

    // Try the reported line, then the line before it, then all lines that look pasted.
    let numbered_line = |line: u32| Some((line, lines.get(usize::try_from(line).ok()?.checked_sub(1)?)?));
    let pasted = (1..).zip(&lines).filter(|(_, line)| is_pasted(line));
    let suspects = [found, found.saturating_sub(1)].into_iter().filter_map(numbered_line).chain(pasted);
    let explained = suspects.into_iter().find_map(|(line, text)| Some((line, explain(text)?)));

    let (line, (cause, hint)) = explained.unwrap_or_else(|| (found, (parser_message(error), String::new())));
    FileError { line, key: String::new(), cause, hint }
}

/// The parser's message without the position, which may be in a list of several documents.
fn parser_message(error: &serde_saphyr::Error) -> String {
    let text = error.to_string();
    let end = [" at line ", ", set "].iter().filter_map(|end| text.find(end)).min();
    text[..end.unwrap_or(text.len())].trim_end_matches([':', ' ']).to_owned()
}

/// Whether the line has artifacts of pasting from a web page or a chat: a Markdown fence, or a look-alike character.
fn is_pasted(line: &str) -> bool {
    let code = line.split(" #").next().unwrap_or_default();
    !code.starts_with('#') && (code.trim_start().starts_with("```") || look_alike(code).is_some())
}

/// Returns cause and hint if the line has a common syntax mistake.
fn explain(line: &str) -> Option<(String, String)> {
    let trimmed = line.trim_start();
    let indent = &line[..line.len() - trimmed.len()];
    let known = |cause: &str, hint: &str| Some((cause.to_owned(), hint.to_owned()));

    if trimmed.starts_with('#') {
        return None;
    }
    if trimmed.starts_with("```") {
        return known("a line of Markdown", "remove it");
    }
    if indent.contains('\t') {
        return known("a tab in the indentation", "write spaces");
    }
    if is_pasted(line) {
        return look_alike(line);
    }
    if trimmed.starts_with("//") || trimmed.starts_with("/*") {
        return known("a comment of another language", "a comment begins with #");
    }

    let (key, value) = trimmed.trim_start_matches("- ").split_once(':')?;
    let is_word = !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let lacks_space = !value.is_empty() && !value.starts_with([' ', '/']);
    (is_word && lacks_space).then(|| ("a space is missing after ':'".to_owned(), format!("write {key}: {value}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_line_numbers() {
        let text = "# first\nspec:\n  rules:\n    - from: [{ service: web }]\n      to:\n        - ports: [\n            80,\n            \"81\" ]\n---\n- a: 1\n- b: [on, 0x10]\n";
        let documents = parse(text).unwrap();
        let values: Vec<Value> = documents.iter().map(Node::to_value).collect();
        assert_eq!(values[0]["spec"]["rules"][0]["to"][0]["ports"], serde_json::json!([80, "81"]));
        assert_eq!(values[1..], [serde_json::json!({ "a": 1 }), serde_json::json!({ "b": ["on", 16] })]);
        for (path, line) in [
            ("spec", 2),
            ("spec.rules[0].from[0].service", 4),
            ("spec.rules[0].to[0].ports", 6),
            ("spec.rules[0].to[0].ports[1]", 8),
            ("spec.rules[0].tests", 4),
            ("action", 2),
        ] {
            assert_eq!(documents[0].line_of(path), line, "{path}");
        }
    }

    #[test]
    fn integer_beyond_64_bits_is_a_number() {
        let documents = parse("a: 10000000000000000000000\nb: -10000000000000000000000\n").unwrap();
        assert_eq!(documents[0].to_value(), serde_json::json!({ "a": 1e22, "b": -1e22 }));
    }

    #[test]
    fn standard_tags_are_accepted() {
        let documents = parse("version: !!str 2\nport: !!int '80'\n").unwrap();
        assert_eq!(documents[0].to_value(), serde_json::json!({ "version": "2", "port": 80 }));
    }

    #[test]
    fn cause_of_an_error_is_named_with_its_line() {
        for (text, line, cause) in [
            ("```yaml\nkind: a\n```\n", 1, "a line of Markdown"),
            ("kind: a\n```\n", 2, "a line of Markdown"),
            ("spec:\n\u{a0}\u{a0}action: Deny\n", 2, "a no-break space (U+00A0)"),
            ("spec:\n  a: 1\n \u{a0}b: 2\n", 3, "a no-break space (U+00A0)"),
            ("spec:\n\taction: Deny\n", 2, "a tab in the indentation"),
            ("spec:\n  action:Deny\n  mode: Audit\n", 2, "a space is missing after ':'"),
            ("kind: a\n// b\nspec: c\n", 2, "a comment of another language"),
            ("a: 1\na: 2\n", 2, "duplicate"),
            ("a: [1\nb: 2\n", 2, ""),
            ("a: !Ref b\n", 1, "tag"),
            ("a: !str 2\n", 1, "tag"),
        ] {
            let found = parse(text).unwrap_err();
            assert!(found.line == line && found.cause.contains(cause), "{text}: {found:?}");
            assert!(!found.cause.contains("line") || found.cause.contains("Markdown"), "{found:?}");
        }
    }
}
