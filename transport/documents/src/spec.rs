//! Deserializes the `spec` of a document, with errors that name the key and the cause.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_path_to_error::Segment;
use starling_proto::{Finding, nearest, serde_error};

/// Maximum number of values that [`unquote`] changes. Each takes one pass over the input.
const MAX_UNQUOTED: usize = 1_000;
/// Maximum length of a value in a message, in characters.
const MAX_SHOWN: usize = 60;

/// Deserializes `spec`. Unknown keys are errors.
pub fn read_spec<'v, T: Deserialize<'v>>(spec: &'v Value) -> Result<T, Vec<Finding>> {
    // Tracking the path takes three times as long, so it is left to a second pass.
    T::deserialize(spec).or_else(|_| serde_path_to_error::deserialize(spec)).map_err(|error| {
        let path = error.path().to_string();
        let cause = error.inner().to_string();
        let key = if path == "." { "spec".to_owned() } else { format!("spec.{path}") };

        // The messages of serde have the unknown word and the expected ones in backticks.
        let words: Vec<&str> = cause.split('`').skip(1).step_by(2).collect();
        let problem = match words.split_first() {
            Some((word, known)) if cause.starts_with("unknown") => {
                let hint = nearest(word, known.iter().copied()).map_or_else(
                    || format!("known here: {}", known.join(", ")),
                    |similar| format!("did you mean {similar}?"),
                );
                let what = if cause.starts_with("unknown field") { "key" } else { "value" };
                Finding::error_at(key, format!("unknown {what} {}", shown(word)), hint)
            }
            _ if cause.ends_with("expected a string") => Finding::error_at(key, "this is no text", "put it in quotes"),
            _ => {
                let hint = if quoted_scalar(&cause).is_some() { "write it without quotes" } else { "" };
                Finding::error_at(key, serde_error::describe(&cause), hint)
            }
        };
        vec![problem]
    })
}

/// Removes the quotes, which templates often add, wherever `T` expects a number or a boolean.
pub fn unquote<T: DeserializeOwned>(spec: &mut Value) {
    for _ in 0..MAX_UNQUOTED {
        let Err(error) = serde_path_to_error::deserialize::<_, T>(&*spec) else { return };
        let Some(scalar) = quoted_scalar(&error.inner().to_string()) else { return };

        let quoted = error.path().iter().try_fold(&mut *spec, |value, segment| match segment {
            Segment::Seq { index } => value.get_mut(*index),
            Segment::Map { key } => value.get_mut(key),
            Segment::Enum { .. } | Segment::Unknown => None,
        });
        let Some(quoted) = quoted.filter(|value| value.is_string()) else { return };
        *quoted = scalar;
    }
}

/// The number or boolean that serde has refused with this message because it is in quotes.
fn quoted_scalar(message: &str) -> Option<Value> {
    let (text, expected) = message.strip_prefix("invalid type: string \"")?.rsplit_once("\", expected ")?;

    match expected {
        "a boolean" => text.parse().ok().map(Value::Bool),
        "u8" | "u16" | "u32" | "u64" | "usize" | "i32" | "i64" | "f64" => text.parse().ok().map(Value::Number),
        _ => None,
    }
}

/// A user's text for a message: quoted, escaped and shortened.
pub fn shown(text: &str) -> String {
    let start: String = text.chars().take(MAX_SHOWN).collect();
    format!("'{}{}'", start.escape_debug(), if start.len() < text.len() { "…" } else { "" })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default)]
    struct Spec {
        name: String,
        ports: Vec<u16>,
        hang: bool,
        delay: Option<DelaySpec>,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    struct DelaySpec {
        share: f64,
    }

    #[test]
    fn errors_name_no_rust_types() {
        for (spec, expected) in [
            (json!({"delay": "1s"}), "spec.delay: expected a map, found \"1s\""),
            (json!({"delay": []}), "spec.delay: expected a map, found a list"),
            (json!({"delay": {}}), "spec.delay: missing key 'share'"),
            (json!({"delay": {"share": null}}), "spec.delay.share: expected a number, found no value"),
            (json!({"ports": 80}), "spec.ports: expected a list, found 80"),
            (json!({"ports": [-1]}), "spec.ports[0]: expected a whole number from 0 to 65535, found -1"),
        ] {
            assert_eq!(read_spec::<Spec>(&spec).unwrap_err()[0].to_string(), expected);
        }
    }

    #[test]
    fn quotes_are_removed_only_where_no_text_is_expected() {
        let mut spec = json!({"name": "404", "ports": ["80", 81], "hang": "true", "delay": {"share": "0.5"}});
        assert_eq!(read_spec::<Spec>(&spec).unwrap_err()[0].hint, "write it without quotes");

        unquote::<Spec>(&mut spec);
        assert_eq!(spec, json!({"name": "404", "ports": [80, 81], "hang": true, "delay": {"share": 0.5}}));
    }
}
