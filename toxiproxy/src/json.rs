//! Request bodies, parsed by the rules of Go's decoder, which Toxiproxy's clients rely on.

use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::error::Error;

/// Parses `body`. Keys match in any case, and `null` is the same as an absent key.
pub(crate) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    Ok(serde_json::from_value(normalize(serde_json::from_slice(body)?))?)
}

/// The parser limits the depth of `value` to 128.
fn normalize(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(normalize).collect(),
        Value::Object(fields) => fields
            .into_iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(key, value)| (key.to_ascii_lowercase(), normalize(value)))
            .collect(),
        scalar => scalar,
    }
}
