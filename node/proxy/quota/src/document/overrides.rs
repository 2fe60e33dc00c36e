//! The `overrides` of a limit: other numbers for particular keys, such as the customers on one plan.

use std::collections::HashMap;

use foldhash::fast::RandomState;
use serde::Deserialize;
use serde_json::Value;
use starling_documents::shown;
use starling_proto::ServiceName;

use super::{Allotment, Limit, LimitReader, present};
use crate::key::Attribute;

/// Parts of the names of headers that mostly hold a credential.
const CREDENTIAL_WORDS: [&str; 5] = ["authorization", "cookie", "key", "secret", "token"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct OverrideSpec {
    values: Vec<Value>,
    requests: Value,
    #[serde(default, deserialize_with = "present")]
    burst: Option<Value>,
}

impl LimitReader<'_> {
    /// The allotment of each key that has one of its own. `by`: the attributes in the order of the document.
    pub(super) fn overrides(
        &mut self,
        namespace: &str,
        limit: &Limit,
        by: &[Attribute],
        overrides: &[OverrideSpec],
    ) -> HashMap<u64, Allotment, RandomState> {
        let mut allotments = HashMap::default();
        if overrides.is_empty() || !self.accepts_overrides(by) {
            return allotments;
        }

        for (index, written) in overrides.iter().enumerate() {
            let prefix = format!("overrides[{index}].");
            let allotment = self.override_allotment(&prefix, written, limit);
            if written.values.is_empty() {
                self.error(&format!("{prefix}values"), "the list is empty", "remove the override");
            }

            for (position, value) in written.values.iter().enumerate() {
                let cause = match key_of(namespace, limit, by, value) {
                    Ok(key) => {
                        if allotments.insert(key, allotment).is_none() {
                            continue;
                        }
                        "this value has an override already".to_owned()
                    }
                    Err(cause) => cause,
                };
                self.error(&format!("{prefix}values[{position}]"), cause, "");
            }
        }
        allotments
    }

    fn accepts_overrides(&mut self, by: &[Attribute]) -> bool {
        if by.is_empty() {
            self.error(
                "overrides",
                "without `by`, all requests have the same key",
                "write by: caller, or by: \"header:NAME\"",
            );
            return false;
        }

        let is_credential = |attribute: &&Attribute| match attribute {
            Attribute::Header(name) => CREDENTIAL_WORDS.iter().any(|word| name.contains(word)),
            _ => false,
        };
        if let Some(header) = by.iter().find(is_credential) {
            let cause = format!("every host of the mesh can read these values of {header}");
            self.warning("overrides", cause, "if they are secret, count by a header that names the customer");
        }
        true
    }

    fn override_allotment(&mut self, prefix: &str, written: &OverrideSpec, limit: &Limit) -> Allotment {
        let word = written.requests.as_str().filter(|text| text.starts_with(char::is_alphabetic));
        match (word, &written.burst) {
            (None, burst) => return self.allotment(prefix, &written.requests, burst.as_ref(), limit.per),
            (Some("unlimited"), None) => {}
            (Some("unlimited"), Some(_)) => {
                self.error(&format!("{prefix}burst"), "an unlimited key needs no burst", "remove it");
            }
            (Some(word), _) => {
                let cause = format!("{} is no number", shown(word));
                self.error(&format!("{prefix}requests"), cause, "write a number, or unlimited");
            }
        }
        Allotment::UNLIMITED
    }
}

/// The key of an entry in `values`: one value, or a list with one for each attribute.
fn key_of(namespace: &str, limit: &Limit, by: &[Attribute], entry: &Value) -> Result<u64, String> {
    let values = entry.as_array().map_or(std::slice::from_ref(entry), Vec::as_slice);
    if values.len() != by.len() {
        let names: Vec<_> = by.iter().map(ToString::to_string).collect();
        return Err(format!("it needs one value for each of [{}]", names.join(", ")));
    }

    let mut texts = HashMap::new();
    for (attribute, value) in by.iter().zip(values) {
        texts.insert(attribute, as_sent(namespace, attribute, value)?);
    }
    Ok(limit.key(|attribute| texts[attribute].as_bytes()))
}

/// A value in the form in which requests carry it.
fn as_sent(namespace: &str, attribute: &Attribute, value: &Value) -> Result<String, String> {
    // YAML reads 007 and 1e3 as numbers, which are spelled differently afterwards.
    let text = value.as_str().ok_or("this is no text; write it in quotes")?;

    match (attribute, text.strip_prefix("node:")) {
        (Attribute::Caller, Some(node)) => Ok(node.to_owned()),
        (Attribute::Caller, None) => {
            let service = match text.split_once('/') {
                Some((namespace, name)) => ServiceName::try_new(namespace, name),
                None if text.contains('.') => text.parse(),
                None => ServiceName::try_new(namespace, text),
            };
            service.map(|service| service.path().to_owned()).map_err(|error| error.to_string())
        }
        (Attribute::RemoteAddress, _) if !attribute.accepts(text) => {
            Err(format!("{} is no single address", shown(text)))
        }
        (Attribute::Path, _) if !text.starts_with('/') || text.contains('*') => {
            Err(format!("{} is no whole path; a limit with `to` can have patterns", shown(text)))
        }
        _ if !attribute.accepts(text) => Err(format!("{} is no value of {attribute}", shown(text))),
        _ => Ok(text.to_owned()),
    }
}
