//! Deserializes the `spec` of a document. Errors name their key, and have a hint.

use std::fmt;

use serde::Deserialize;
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
