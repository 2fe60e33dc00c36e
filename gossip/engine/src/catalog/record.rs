//! Signed records: their keys, quotas, signature, decoded bodies, and text form.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use starling_proto::mesh::v1;
use starling_proto::{NodeId, ServiceName, ServiceNameError, decode};

use super::service_entry::ServiceEntry;
use crate::PublicKey;

/// Maximum version and sequence: unreachable in one generation, and far from an overflow.
pub const MAX_VERSION: u64 = 1 << 48;
/// Prefix of the signed bytes, so that the signature is valid for records only.
const DOMAIN: &[u8] = b"starling.mesh.v1.SignedValue\0";
/// Maximum size of an encoded record, in bytes.
pub const MAX_VALUE: usize = 4 * 1024;
/// Quota per node: encoded size of all records without withdrawals, in bytes.
pub const MAX_NODE: usize = 64 * 1024;
/// Quota per node: records without withdrawals.
pub const MAX_RECORDS: usize = 256;
/// Quota per node: withdrawn records.
pub const MAX_WITHDRAWN: usize = 128;
/// Quota per node: size of withdrawn records, in bytes. Each has a key and at most 111 other bytes.
pub const MAX_NODE_WITHDRAWN: usize = MAX_WITHDRAWN * (MAX_KEY + 111);
/// Maximum number of keys per node and generation.
pub const MAX_KEYS: usize = MAX_RECORDS + MAX_WITHDRAWN;
/// Maximum length of a key, in bytes. The longest service key has 142.
pub const MAX_KEY: usize = 160;

/// Why a record is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum RecordError {
    #[error("a value of {0} bytes: the limit is {MAX_VALUE}")]
    TooLarge(usize),
    #[error("key: {0}")]
    Key(#[from] KeyError),
    #[error("not a signed value: {0}")]
    Malformed(String),
    #[error("its owner is another node")]
    WrongOwner,
    #[error("its key is another")]
    WrongKey,
    #[error("{0}: out of range")]
    Range(&'static str),
    #[error("the signature is not its owner's")]
    Signature,
    #[error("a withdrawn value has no body")]
    WithdrawnBody,
    #[error("{what}: {reason}")]
    Body {
        /// Name of the message or field.
        what: &'static str,
        reason: String,
    },
    #[error("more than {MAX_RECORDS} values of one node")]
    TooMany,
    #[error("more than {MAX_WITHDRAWN} withdrawn values of one node")]
    TooManyWithdrawn,
    #[error("more than {MAX_NODE} bytes of values of one node")]
    NodeFull,
    #[error("our own values come from nobody else")]
    OwnRecord,
    #[error("there is no such value")]
    Unknown,
}

impl RecordError {
    /// True if the owner signed what is refused, and so violated the protocol.
    pub const fn is_owner_fault(&self) -> bool {
        matches!(
            self,
            Self::WithdrawnBody | Self::Body { .. } | Self::TooMany | Self::TooManyWithdrawn | Self::NodeFull
        )
    }
}

/// Encoded size in bytes of a signed record with this key and body. This is an upper bound for the first two million
/// changes of a generation.
pub fn signed_size(key: &Key, body: Bytes) -> usize {
    const VERSION: u64 = (1 << 21) - 1;

    let value = v1::SignedValue {
        owner: Bytes::from_static(&[0; 16]),
        generation: u32::MAX,
        key: key.to_string(),
        version: VERSION,
        sequence: VERSION,
        withdrawn: false,
        body,
        signature: Bytes::from_static(&[0; 64]),
    };
    value.encoded_len()
}

/// The signed bytes: all fields but the signature, with their lengths.
pub(crate) fn signed_bytes(value: &v1::SignedValue) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(DOMAIN.len() + value.owner.len() + value.key.len() + value.body.len() + 48);
    bytes.extend_from_slice(DOMAIN);
    for part in [&value.owner[..], value.key.as_bytes(), &value.body[..]] {
        bytes.extend_from_slice(&(part.len() as u64).to_be_bytes());
        bytes.extend_from_slice(part);
    }
    bytes.extend_from_slice(&value.generation.to_be_bytes());
    bytes.extend_from_slice(&value.version.to_be_bytes());
    bytes.extend_from_slice(&value.sequence.to_be_bytes());
    bytes.push(u8::from(value.withdrawn));
    bytes
}

/// Decodes an encoded `SignedValue` and checks size, owner, key, ranges and signature. `public_key` is the owner's.
///
/// Also returns the canonical encoding, which is stored and forwarded. It lacks unknown fields, since those are not
/// signed.
pub fn open(
    owner: NodeId,
    key: &str,
    encoded: &Bytes,
    public_key: &impl PublicKey,
) -> Result<(v1::SignedValue, Bytes), RecordError> {
    if encoded.len() > MAX_VALUE {
        return Err(RecordError::TooLarge(encoded.len()));
    }
    let value = v1::SignedValue::decode(encoded.clone()).map_err(|error| RecordError::Malformed(error.to_string()))?;
    let canonical = Bytes::from(value.encode_to_vec());
    if value.owner[..] != owner.as_bytes()[..] {
        return Err(RecordError::WrongOwner);
    }
    if value.key != key {
        return Err(RecordError::WrongKey);
    }

    Key::parse(key)?;
    for (what, number) in [("version", value.version), ("sequence", value.sequence)] {
        if !(1..=MAX_VERSION).contains(&number) {
            return Err(RecordError::Range(what));
        }
    }
    if !public_key.has_signed(&signed_bytes(&value), &value.signature) {
        return Err(RecordError::Signature);
    }
    Ok((value, canonical))
}

/// The decoded body of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// The owner withdrew the record.
    Withdrawn,
    /// The description of a node.
    Node(NodeRecord),
    /// A service instance.
    Service(ServiceEntry),
    /// A pod that declares no port. It is no instance of the service that it names.
    Pod(ServiceEntry),
    /// A record that this version does not know. It is stored and forwarded.
    Unknown,
}

/// The description of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeRecord {
    /// Node name; informational, the certificate is authoritative.
    pub name: String,
    /// Zone; empty if unset.
    pub zone: Arc<str>,
    /// Software version.
    pub version: String,
    /// Worker threads of the data plane.
    pub shards: u32,
    /// The [protocol number](starling_proto::release::PROTOCOL).
    pub protocol_version: u32,
}

impl Content {
    /// The service instance that the record describes.
    pub(crate) fn into_service(self) -> Option<ServiceEntry> {
        if let Self::Service(entry) = self { Some(entry) } else { None }
    }

    /// Decodes the body according to the key.
    pub(crate) fn read(value: &v1::SignedValue) -> Result<Self, RecordError> {
        let key = Key::parse(&value.key)?;
        if value.withdrawn {
            return if value.body.is_empty() { Ok(Self::Withdrawn) } else { Err(RecordError::WithdrawnBody) };
        }
        match key {
            Key::Node => read_node_record(value.body.clone()).map(Self::Node),
            Key::Service { service, instance } => {
                let mut record: v1::ServiceRecord = decode("ServiceRecord", value.body.clone())?;
                // A pod without a port has no protocol. Set one, because `ServiceEntry::read` skips unknown protocols.
                if record.pod.is_some() && record.protocol() == v1::Protocol::Unspecified {
                    record.set_protocol(v1::Protocol::Detect);
                    return Ok(ServiceEntry::read(service, instance, record)?.map_or(Self::Unknown, Self::Pod));
                }

                Ok(ServiceEntry::read(service, instance, record)?.map_or(Self::Unknown, Self::Service))
            }
            Key::Other(_) => Ok(Self::Unknown),
        }
    }
}

pub(super) fn body(what: &'static str, reason: impl Into<String>) -> RecordError {
    RecordError::Body { what, reason: reason.into() }
}

fn decode<M: prost::Message + Default>(what: &'static str, bytes: Bytes) -> Result<M, RecordError> {
    decode::message(what, bytes, MAX_VALUE).map_err(|error| body(what, error.to_string()))
}

/// Refuses control characters, because text from peers ends up in logs and on terminals.
pub(super) fn plain(what: &'static str, text: &str) -> Result<(), RecordError> {
    if text.chars().any(char::is_control) { Err(body(what, "has control characters")) } else { Ok(()) }
}

pub(crate) fn read_node_record(bytes: Bytes) -> Result<NodeRecord, RecordError> {
    let record: v1::NodeRecord = decode("NodeRecord", bytes)?;
    plain("NodeRecord.name", &record.name)?;
    plain("NodeRecord.zone", &record.zone)?;
    plain("NodeRecord.version", &record.version)?;
    Ok(NodeRecord {
        name: record.name,
        zone: record.zone.into(),
        version: record.version,
        shards: record.shards,
        protocol_version: record.protocol_version,
    })
}

/// Text form of records in deltas, whose values are strings: an encoded `SignedValue` in base64.
pub mod text {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD_NO_PAD;
    use bytes::Bytes;

    use super::MAX_VALUE;

    /// Maximum length of the text, in bytes.
    pub const MAX_TEXT: usize = (MAX_VALUE * 4).div_ceil(3);

    /// Why a text is no record.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
    pub enum TextError {
        /// Longer than [`MAX_TEXT`].
        #[error("a value's text of {0} bytes: the limit is {MAX_TEXT}")]
        TooLarge(usize),
        /// Not canonical base64.
        #[error("not base64 (standard alphabet, unpadded)")]
        Base64,
    }

    /// Encodes a record.
    pub fn encode(value: &[u8]) -> String {
        STANDARD_NO_PAD.encode(value)
    }

    /// Decodes a record.
    pub fn decode(text: &str) -> Result<Bytes, TextError> {
        if text.len() > MAX_TEXT {
            return Err(TextError::TooLarge(text.len()));
        }
        STANDARD_NO_PAD.decode(text).map(Bytes::from).map_err(|_| TextError::Base64)
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn record_text_round_trips() {
            for len in [0, 1, 2, 3, MAX_VALUE] {
                let value = vec![0xa5; len];
                assert!(encode(&value).len() <= MAX_TEXT);
                assert_eq!(decode(&encode(&value)), Ok(Bytes::from(value)));
            }
        }

        #[test]
        fn non_canonical_text_is_refused() {
            assert_eq!(decode("AA=="), Err(TextError::Base64));
            assert_eq!(decode("AB"), Err(TextError::Base64), "bits that say nothing");
            assert_eq!(decode("A A"), Err(TextError::Base64));
            assert_eq!(decode(&"A".repeat(MAX_TEXT + 1)), Err(TextError::TooLarge(MAX_TEXT + 1)));
        }
    }
}

/// Key of the record that describes a node.
pub const NODE_KEY: &str = "node";
const SERVICE: &str = "svc/";

/// Keys of the catalog.
///
/// | key | body |
/// | --- | --- |
/// | `node` | `NodeRecord` |
/// | `svc/<namespace>/<service>/<instance>` | `ServiceRecord` |
/// | any other | unknown to this version: stored and forwarded |
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Key {
    /// The description of a node.
    Node,
    /// A service instance.
    Service {
        /// The service.
        service: ServiceName,
        /// Instance number on the node.
        instance: u32,
    },
    /// Unknown to this version.
    Other(String),
}

/// Why a key is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// Empty or longer than [`MAX_KEY`].
    #[error("a key has 1 to {MAX_KEY} bytes, not {0}")]
    Length(usize),
    /// A character is not allowed. Keys are ASCII, since the chitchat library slices them by bytes.
    #[error("a key is made of a-z, 0-9, '.', '_', '-' and '/', and starts with a letter or digit")]
    Character,
    /// `svc/` without the rest of the form.
    #[error("a service key is written svc/<namespace>/<service>/<instance>")]
    Shape,
    /// Invalid namespace or service name.
    #[error(transparent)]
    Service(#[from] ServiceNameError),
}

impl Key {
    /// Parses a key. Each key has exactly one text form.
    pub fn parse(text: &str) -> Result<Self, KeyError> {
        if !(1..=MAX_KEY).contains(&text.len()) {
            return Err(KeyError::Length(text.len()));
        }
        let plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
        if !text.bytes().all(|b| plain(b) || b"._-/".contains(&b)) || !text.bytes().next().is_some_and(plain) {
            return Err(KeyError::Character);
        }

        if text == NODE_KEY {
            return Ok(Self::Node);
        }
        let Some(rest) = text.strip_prefix(SERVICE) else {
            return Ok(Self::Other(text.to_owned()));
        };

        let mut parts = rest.split('/');
        let (Some(namespace), Some(name), Some(instance), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(KeyError::Shape);
        };
        let number: u32 = instance.parse().map_err(|_| KeyError::Shape)?;
        if number.to_string() != instance {
            return Err(KeyError::Shape);
        }
        Ok(Self::Service { service: ServiceName::try_new(namespace, name)?, instance: number })
    }

    /// The key of a service instance.
    pub fn service(service: &ServiceName, instance: u32) -> Self {
        Self::Service { service: service.clone(), instance }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node => f.write_str(NODE_KEY),
            Self::Service { service, instance } => {
                write!(f, "{SERVICE}{}/{}/{instance}", service.namespace(), service.name())
            }
            Self::Other(text) => f.write_str(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn key_text_round_trips() {
        let orders = ServiceName::try_new("shop", "orders").unwrap();
        for (text, key) in [
            ("node", Key::Node),
            ("svc/shop/orders/0", Key::service(&orders, 0)),
            ("svc/shop/orders/4294967295", Key::service(&orders, u32::MAX)),
            ("policy/head", Key::Other("policy/head".into())),
        ] {
            assert_eq!(Key::parse(text), Ok(key.clone()));
            assert_eq!(key.to_string(), text);
        }
    }

    #[test]
    fn longest_service_key_is_valid() {
        let longest = ServiceName::try_new(&"a".repeat(63), &"b".repeat(63)).unwrap();
        let text = Key::service(&longest, u32::MAX).to_string();
        assert!(text.len() <= MAX_KEY);
        assert!(Key::parse(&text).is_ok());
    }

    #[test]
    fn invalid_key_is_refused() {
        for (text, error) in [
            ("", KeyError::Length(0)),
            (&*"a".repeat(161), KeyError::Length(161)),
            ("Node", KeyError::Character),
            ("/node", KeyError::Character),
            ("é", KeyError::Character),
            ("a b", KeyError::Character),
            ("svc/shop/orders", KeyError::Shape),
            ("svc/shop/orders/1/2", KeyError::Shape),
            ("svc/shop/orders/01", KeyError::Shape),
            ("svc/shop/orders/x", KeyError::Shape),
            ("svc/shop/orders/4294967296", KeyError::Shape),
            ("svc/-/orders/1", KeyError::Service(ServiceNameError::Label("-".into()))),
        ] {
            assert_eq!(Key::parse(text), Err(error), "{text}");
        }
    }

    proptest! {
        #[test]
        fn key_has_exactly_one_text_form(text in "(svc/)?[a-z0-9/._-]{0,30}") {
            if let Ok(key) = Key::parse(&text) {
                prop_assert_eq!(key.to_string(), text);
            }
        }

        #[test]
        fn parsing_arbitrary_text_never_panics(text in ".{0,200}") {
            let _ = Key::parse(&text);
        }
    }
}
