//! Parts that all signals share: the resource, the scope, attributes and times.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::resource::v1;

/// Maximum size of a name or an attribute that a client can choose, in bytes.
pub(super) const MAX_TEXT_BYTES: usize = 256;
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Attributes that describe this node.
#[derive(Debug)]
pub(super) struct Resource(BTreeMap<String, String>);

impl Resource {
    pub(super) fn new(node: &str, configured: &[(String, String)]) -> Self {
        let own = [
            ("service.name", "starling"),
            ("service.instance.id", node),
            ("service.version", VERSION),
            ("host.name", node),
        ];
        let own = own.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned()));
        Self(own.chain(configured.iter().cloned()).collect())
    }

    pub(super) fn of_node(&self) -> v1::Resource {
        v1::Resource { attributes: self.0.iter().map(|(key, value)| whole(key, value)).collect(), ..Default::default() }
    }

    /// A program on this node, whose version is not known.
    pub(super) fn of_service(&self, service: &str) -> v1::Resource {
        let mut resource = self.of_node();
        resource.attributes.retain(|attribute| !matches!(&*attribute.key, "service.name" | "service.version"));
        resource.attributes.push(text("service.name", service));
        resource
    }
}

pub(super) fn scope() -> InstrumentationScope {
    InstrumentationScope { name: "starling".to_owned(), version: VERSION.to_owned(), ..InstrumentationScope::default() }
}

pub(super) fn nanos(time: SystemTime) -> u64 {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos()).unwrap_or(u64::MAX)
}

/// Cuts between characters: collectors refuse a whole batch for one text that is not UTF-8.
pub(super) fn cut(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}

/// An id of `N` bytes in hexadecimal digits; empty if it is invalid.
pub(super) fn id<const N: usize>(digits: &str) -> Vec<u8> {
    let id = u128::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 2 * N);
    id.map(|id| id.to_be_bytes()[16 - N..].to_vec()).unwrap_or_default()
}

pub(super) fn text(key: &str, value: &str) -> KeyValue {
    whole(key, cut(value, MAX_TEXT_BYTES))
}

pub(super) fn number(key: &str, value: i64) -> KeyValue {
    attribute(key, Value::IntValue(value))
}

fn whole(key: &str, value: &str) -> KeyValue {
    attribute(key, Value::StringValue(value.to_owned()))
}

fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(AnyValue { value: Some(value) }), ..KeyValue::default() }
}
