//! Rewords serde's errors, which name Rust types, for people who write YAML or JSON.

use std::fmt::Display;

/// Turns `invalid type: sequence, expected struct DelaySpec` into `expected a map, found a list`.
pub fn describe(error: &impl Display) -> String {
    let message = error.to_string();
    let reworded = reword_mismatch(&message).unwrap_or_else(|| message.replacen("missing field", "missing key", 1));

    reworded.replace('`', "'")
}

fn reword_mismatch(message: &str) -> Option<String> {
    let (found, rest) = message.strip_prefix("invalid ")?.rsplit_once(", expected ")?;
    let (expected, position) = rest.split_at(rest.find(" at line ").unwrap_or(rest.len()));

    // serde also reads a struct from a list, and then complains about its length.
    let found = if found.starts_with("length") { "sequence" } else { found.split_once(": ")?.1 };
    Some(format!("expected {}, found {}{position}", expected_value(expected), found_value(found)))
}

fn expected_value(expected: &str) -> &str {
    match expected {
        "u8" => "a whole number from 0 to 255",
        "u16" => "a whole number from 0 to 65535",
        "u32" => "a whole number from 0 to 4294967295",
        "u64" | "usize" => "a whole number, 0 or more",
        "i32" | "i64" => "a whole number",
        "f32" | "f64" => "a number",
        "a boolean" => "true or false",
        "a string" => "text",
        "a sequence" => "a list",
        "socket address" => "an address such as 127.0.0.1:8080",
        "string or map" | "map with a single key" | "unit" | "variant identifier" => "a keyword",
        "fewer elements in array" => "a map",
        _ if expected.starts_with("struct ") => "a map",
        _ => expected,
    }
}

fn found_value(found: &str) -> &str {
    match found {
        "sequence" => "a list",
        "map" => "a map",
        "null" | "unit value" => "no value",
        _ => {
            let types = ["string ", "integer ", "floating point ", "boolean "];
            types.iter().find_map(|name| found.strip_prefix(name)).unwrap_or(found).trim_matches('`')
        }
    }
}
