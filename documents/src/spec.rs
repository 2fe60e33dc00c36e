//! Deserializes the `spec` of a document. Errors name their key, and have a hint.

use std::collections::BTreeSet;
use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use starling_proto::nearest;

/// Maximum length of a value in a message, in characters.
const MAX_SHOWN: usize = 60;

/// An error or a warning.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Path of the key, such as `spec.rules[0].matches`.
    pub key: String,
    /// The cause.
    pub cause: String,
    /// Empty if there is none.
    pub hint: String,
}

impl Problem {
    /// A problem of the key with this path.
    pub fn new(key: impl Into<String>, cause: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { key: key.into(), cause: cause.into(), hint: hint.into() }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.cause)
    }
}

/// Deserializes `spec`. Unknown keys are errors.
pub fn read_spec<'v, T: Deserialize<'v>>(spec: &'v Value) -> Result<T, Vec<Problem>> {
    // Tracking the path takes three times as long, so it is left to a second pass.
    T::deserialize(spec).or_else(|_| serde_path_to_error::deserialize(spec)).map_err(|error| {
        let (path, cause) = (error.path().to_string(), error.inner().to_string());
        let key = if path == "." { "spec".to_owned() } else { format!("spec.{path}") };
        // The messages of serde have the unknown word and the expected ones in backticks.
        let words: Vec<&str> = cause.split('`').skip(1).step_by(2).collect();
        let problem = match words.split_first() {
            Some((word, known)) if cause.starts_with("unknown") => {
                let hint = nearest(word, known.iter().copied())
                    .map_or_else(|| format!("known here: {}", known.join(", ")), |one| format!("did you mean {one}?"));
                let what = if cause.starts_with("unknown field") { "key" } else { "value" };
                Problem::new(key, format!("unknown {what} {}", shown(word)), hint)
            }
            _ if cause.ends_with("expected a string") => Problem::new(key, "this is no text", "put it in quotes"),
            _ => Problem::new(key, cause.replace('`', "'"), ""),
        };
        vec![problem]
    })
}

/// A user's text for a message: quoted, escaped and shortened.
pub fn shown(text: &str) -> String {
    let start: String = text.chars().take(MAX_SHOWN).collect();
    format!("'{}{}'", start.escape_debug(), if start.len() < text.len() { "…" } else { "" })
}

/// Checks that a text is one JSON object without duplicate keys, on any level: parsers differ in which one counts.
pub(crate) fn check_json(text: &[u8]) -> Result<(), String> {
    if text.iter().find(|byte| !byte.is_ascii_whitespace()) != Some(&b'{') {
        return Err("it must be a JSON object".to_owned());
    }
    let mut parser = serde_json::Deserializer::from_slice(text);
    Unique.deserialize(&mut parser).and_then(|()| parser.end()).map_err(|error| error.to_string())
}

#[derive(Clone, Copy)]
struct Unique;

impl<'de> DeserializeSeed<'de> for Unique {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

macro_rules! accept {
    ($($visit:ident($value:ty))*) => {
        $(fn $visit<E: Error>(self, _: $value) -> Result<(), E> {
            Ok(())
        })*
    };
}

impl<'de> Visitor<'de> for Unique {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    accept! { visit_bool(bool) visit_i64(i64) visit_u64(u64) visit_f64(f64) visit_str(&str) }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while list.next_element_seed(self)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut keys = BTreeSet::new();
        while let Some(key) = map.next_key::<String>()? {
            map.next_value_seed(self)?;
            if let Some(twice) = keys.replace(key) {
                return Err(A::Error::custom(format!("the key '{twice}' appears twice")));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_keys_are_refused_on_any_level() {
        assert_eq!(check_json(br#" {"a": [1, {"b": null, "c": -1.5}], "b": "x"} "#), Ok(()));
        for text in [r#"{"a": 1, "a": 2}"#, r#"{"x": [{"a": 1, "\u0061": 2}]}"#] {
            assert!(check_json(text.as_bytes()).unwrap_err().contains("'a' appears twice"), "{text}");
        }
    }

    #[test]
    fn anything_but_one_object_is_refused() {
        for text in ["", "[]", "1", "{} {}", "{", "{\"a\": }"] {
            assert!(check_json(text.as_bytes()).is_err(), "{text}");
        }
    }
}
