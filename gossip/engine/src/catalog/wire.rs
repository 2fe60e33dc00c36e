//! Messages of anti-entropy, in the format of chitchat 0.11.2, which link gateways use too.
//!
//! [`decode`] refuses what no honest node sends: tombstones, collection marks, versions that do not rise, duplicates. It
//! verifies no signatures. Heartbeats are ignored, because SWIM decides which members are alive.
//!
//! The format (little-endian numbers; text is a u16 length and UTF-8):
//!
//! ```text
//! message   0xb053: u16 | 0: u8 | kind: u8 | 0 Syn: digest, cluster: text | 1 SynAck: digest, delta | 2 Ack: delta
//! digest    count: u16 | count * (id, heartbeat: u64, last_gc_version: u64, max_version: u64)
//! id        node: text | generation: u64 | 4 or 6: u8 | address | port: u16
//! delta     blocks: (1: u8 zstd | 2: u8 plain) | len: u16 | bytes ... then 0: u8; the blocks' bytes are operations
//! operation 0 Node: id, last_gc_version: u64, from_version_excluded: u64
//!           1 KeyValue: key: text, value: text, version: u64, status: u8
//!           2 SetMaxVersion: u64
//! ```
//!
//! A digest lists the versions that the sender has, and a delta carries records. A collection mark (`last_gc_version`) is
//! chitchat's mark for garbage collection, and is always 0 here.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use starling_proto::NodeId;
use zstd::zstd_safe::find_frame_compressed_size;

use super::Record;
use super::record::text::{self, TextError};
use super::record::{MAX_KEY, RecordError};

const MAGIC: u16 = 45_139;
const PROTOCOL: u8 = 0;
/// Maximum size of a message, in bytes: chitchat uses up to 65,507 and adds its header and the cluster's name.
pub const MAX_MESSAGE: usize = 66 * 1024;
/// Maximum size of decompressed deltas, in bytes. The rest arrives with the next round.
pub const MAX_DELTA: usize = 512 * 1024;
/// Maximum size of a decompressed block, in bytes, as in chitchat 0.11.2.
pub const MAX_BLOCK: usize = 16 * 1024;
/// Maximum number of ids in a digest, which keeps it below 60 KB.
pub const MAX_IDS: usize = 700;
/// Maximum number of records in a message; they are verified in some 12 ms. The rest arrives with the next round.
pub const MAX_VALUES: usize = 256;
/// Maximum size of the operation that begins a delta, in bytes.
const NODE_LEN: usize = 78;
/// Size of a record's operation without its key and text, in bytes.
const VALUE_LEN: usize = 14;
/// An Ack takes further records while its operations are shorter than this. The largest record then still fits.
const FULL_LEN: usize = 64 * 1024 - NODE_LEN - VALUE_LEN - MAX_KEY - text::MAX_TEXT;

const KIND_SYN: u8 = 0;
const KIND_SYN_ACK: u8 = 1;
const KIND_ACK: u8 = 2;
const OPERATION_NODE: u8 = 0;
const OPERATION_KEY_VALUE: u8 = 1;
const OPERATION_SET_MAX_VERSION: u8 = 2;
const STATUS_SET: u8 = 0;
const BLOCK_END: u8 = 0;
const BLOCK_ZSTD: u8 = 1;
const BLOCK_PLAIN: u8 = 2;
/// Magic number of a zstd frame (RFC 8878, section 3.1.1). The library also accepts legacy formats.
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// For each owner, the version up to which a node has its records. Sorted by id.
pub type Digest = Vec<(ReplicaId, u64)>;

/// A decoded message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Message {
    /// The message starts a round, so the sender expects a digest in return.
    pub is_syn: bool,
    /// The versions that the sender has; empty in an Ack.
    pub digest: Digest,
    /// Records for the receiver.
    pub deltas: Vec<Delta>,
    /// The message has reached a limit, so the sender may have more records.
    pub is_full: bool,
}

/// All current records of one owner that have a version above `after`, up to the last of `values`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delta {
    /// The owner.
    pub id: ReplicaId,
    /// The highest version that the receiver is assumed to have.
    pub after: u64,
    /// Sorted by version.
    pub values: Vec<Value>,
}

/// A record in a delta, not verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    /// The key that the sender claims.
    pub key: String,
    /// The version that the sender claims.
    pub version: u64,
    /// An encoded `SignedValue`.
    pub encoded: Bytes,
}

/// Encodes the message that starts a round.
pub fn syn(cluster: &str, digest: &Digest) -> Bytes {
    let mut message = header(KIND_SYN);
    put_digest(&mut message, digest);
    put_text(&mut message, cluster);
    message.into()
}

/// Encodes the response to a Syn. Records follow in an Ack, where they have more room.
pub fn syn_ack(digest: &Digest) -> Bytes {
    let mut message = header(KIND_SYN_ACK);
    put_digest(&mut message, digest);
    message.push(BLOCK_END);
    message.into()
}

/// Collects the deltas of an Ack.
#[derive(Debug, Default)]
pub struct Ack {
    /// The encoded operations of each owner.
    deltas: Vec<(NodeId, Vec<u8>)>,
    len: usize,
    values: usize,
}

impl Ack {
    /// Whether the Ack takes no more records.
    pub const fn is_full(&self) -> bool {
        self.len >= FULL_LEN || self.values >= MAX_VALUES
    }

    /// Adds the delta of an owner, as far as it fits. `records` are sorted by version. Returns how many were added.
    pub fn add(&mut self, id: &ReplicaId, after: u64, records: &[&Record]) -> usize {
        if self.is_full() || records.is_empty() {
            return 0;
        }

        let mut operations = vec![OPERATION_NODE];
        id.write(&mut operations);
        operations.extend_from_slice(&[0; 8]);
        operations.extend_from_slice(&after.to_le_bytes());

        let earlier_len = self.len;
        let earlier_values = self.values;
        for record in records {
            operations.push(OPERATION_KEY_VALUE);
            put_text(&mut operations, record.key());
            put_text(&mut operations, &text::encode(record.encoded()));
            operations.extend_from_slice(&record.sequence().to_le_bytes());
            operations.push(STATUS_SET);

            self.len = earlier_len + operations.len();
            self.values += 1;
            if self.is_full() {
                break;
            }
        }

        self.deltas.push((id.node, operations));
        self.values - earlier_values
    }

    /// Encodes the Ack for a node, without that node's own records. `None` if no others are left.
    pub fn encode_for(&self, receiver: NodeId) -> Option<Bytes> {
        let deltas = self.deltas.iter().filter(|(owner, _)| *owner != receiver);
        let operations = deltas.map(|(_, operations)| &operations[..]).collect::<Vec<_>>().concat();
        if operations.is_empty() {
            return None;
        }

        let mut message = header(KIND_ACK);
        pack(&operations, &mut message);
        Some(message.into())
    }
}

fn header(kind: u8) -> Vec<u8> {
    [&MAGIC.to_le_bytes()[..], &[PROTOCOL, kind]].concat()
}

fn put_digest(output: &mut Vec<u8>, digest: &Digest) {
    let count = u16::try_from(digest.len()).unwrap_or(u16::MAX);
    output.extend_from_slice(&count.to_le_bytes());

    for (id, version) in &digest[..count.into()] {
        id.write(output);
        // The heartbeat and the collection mark.
        output.extend_from_slice(&[0; 16]);
        output.extend_from_slice(&version.to_le_bytes());
    }
}

/// Decodes a message of a node in the mesh with the name `cluster`.
pub fn decode(bytes: &[u8], cluster: &str) -> Result<Message, WireError> {
    if bytes.len() > MAX_MESSAGE {
        return Err(WireError::TooLarge(bytes.len()));
    }

    let mut input = Cursor::new(bytes);
    if input.u16("the magic number")? != MAGIC {
        return Err(WireError::Magic);
    }
    let protocol = input.u8("the protocol version")?;
    if protocol != PROTOCOL {
        return Err(WireError::Protocol(protocol));
    }

    let digest = match input.u8("the kind")? {
        KIND_SYN => return read_syn(input, cluster),
        KIND_SYN_ACK => read_digest(&mut input)?,
        KIND_ACK => Digest::new(),
        other => return Err(WireError::Kind(other)),
    };
    let unpacked = unpack(&mut input)?;
    let deltas = read_deltas(&unpacked)?;

    let values: usize = deltas.iter().map(|delta| delta.values.len()).sum();
    let is_full = unpacked.cut || values == MAX_VALUES || bytes.len() >= FULL_LEN;
    Ok(Message { is_syn: false, digest, deltas, is_full })
}

fn read_syn(mut input: Cursor<'_>, cluster: &str) -> Result<Message, WireError> {
    let digest = read_digest(&mut input)?;
    if input.text("the cluster's name")? != cluster {
        return Err(WireError::Cluster);
    }

    input.end()?;
    Ok(Message { is_syn: true, digest, ..Message::default() })
}

fn read_digest(input: &mut Cursor<'_>) -> Result<Digest, WireError> {
    let mut digest = Digest::new();
    for _ in 0..input.u16("the digest")? {
        let id = ReplicaId::read(input)?;
        if digest.last().is_some_and(|(previous, _)| *previous >= id) {
            return Err(WireError::DigestOrder);
        }

        input.u64("a heartbeat")?;
        if input.u64("a collection mark")? != 0 {
            return Err(WireError::Collected);
        }
        digest.push((id, input.u64("a highest version")?));
    }
    Ok(digest)
}

/// Reads up to [`MAX_VALUES`] records.
fn read_deltas(unpacked: &Unpacked) -> Result<Vec<Delta>, WireError> {
    let mut operations = Cursor::new(&unpacked.bytes);
    let mut deltas: Vec<Delta> = Vec::new();
    let mut ids = BTreeSet::new();
    let mut keys = BTreeSet::new();
    let mut values = 0;

    while !operations.is_empty() && values < MAX_VALUES {
        match read_operation(&mut operations) {
            Ok(Operation::Node { id, after }) => {
                if !ids.insert(id) {
                    return Err(WireError::DuplicateNode);
                }
                keys.clear();
                deltas.push(Delta { id, after, values: Vec::new() });
            }
            Ok(Operation::KeyValue { key, value, version }) => {
                let delta = deltas.last_mut().ok_or(WireError::NoNode)?;
                if version <= delta.values.last().map_or(0, |previous| previous.version) {
                    return Err(WireError::VersionOrder);
                }
                if !keys.insert(key) {
                    return Err(WireError::DuplicateKey);
                }
                delta.values.push(Value { key: key.to_owned(), version, encoded: text::decode(value)? });
                values += 1;
            }
            // Truncated within an operation.
            Err(WireError::Short(_)) if unpacked.cut => break,
            Err(error) => return Err(error),
        }
    }
    Ok(deltas)
}

enum Operation<'a> {
    Node { id: ReplicaId, after: u64 },
    KeyValue { key: &'a str, value: &'a str, version: u64 },
}

fn read_operation<'a>(operations: &mut Cursor<'a>) -> Result<Operation<'a>, WireError> {
    match operations.u8("an operation")? {
        OPERATION_NODE => {
            let id = ReplicaId::read(operations)?;
            if operations.u64("a collection mark")? != 0 {
                return Err(WireError::Collected);
            }
            Ok(Operation::Node { id, after: operations.u64("a delta's first version")? })
        }
        OPERATION_KEY_VALUE => {
            let key = operations.text("a key")?;
            let value = operations.text("a value")?;
            let version = operations.u64("a version")?;
            if operations.u8("a status")? != STATUS_SET {
                return Err(WireError::Tombstone);
            }
            Ok(Operation::KeyValue { key, value, version })
        }
        OPERATION_SET_MAX_VERSION => Err(WireError::MaxVersion),
        other => Err(WireError::Operation(other)),
    }
}

/// One generation of a node at one address. Digests are sorted by it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId {
    /// The node.
    pub node: NodeId,
    /// The node's generation.
    pub generation: u64,
    /// The node's QUIC address.
    pub address: SocketAddr,
}

impl ReplicaId {
    /// Reads an id. Each node id has exactly one text form.
    fn read(input: &mut Cursor<'_>) -> Result<Self, WireError> {
        let text = input.text("an id's node")?;
        let node: NodeId = text.parse().map_err(|_| WireError::Id)?;
        if text.bytes().any(|b| b.is_ascii_uppercase()) {
            return Err(WireError::Id);
        }

        let generation = input.u64("an id's generation")?;
        let ip = match input.u8("an id's address")? {
            4 => IpAddr::from(input.array::<4>("an id's address")?),
            6 => IpAddr::from(input.array::<16>("an id's address")?),
            _ => return Err(WireError::Id),
        };
        let port = input.u16("an id's port")?;
        Ok(Self { node, generation, address: SocketAddr::new(ip, port) })
    }

    fn write(&self, output: &mut Vec<u8>) {
        put_text(output, &self.node.to_string());
        output.extend_from_slice(&self.generation.to_le_bytes());
        match self.address.ip() {
            IpAddr::V4(ip) => {
                output.push(4);
                output.extend_from_slice(&ip.octets());
            }
            IpAddr::V6(ip) => {
                output.push(6);
                output.extend_from_slice(&ip.octets());
            }
        }
        output.extend_from_slice(&self.address.port().to_le_bytes());
    }
}

/// Why a message is refused. Its sender is not honest, or has an incompatible version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum WireError {
    #[error("a message of {0} bytes: the limit is {MAX_MESSAGE}")]
    TooLarge(usize),
    #[error("the message ends within {0}")]
    Short(&'static str),
    #[error("{0} bytes follow the message's end")]
    Trailing(usize),
    #[error("not a message of chitchat")]
    Magic,
    #[error("protocol version {0}")]
    Protocol(u8),
    #[error("a message of kind {0}")]
    Kind(u8),
    #[error("of another cluster")]
    Cluster,
    #[error("{0} is not UTF-8")]
    Utf8(&'static str),
    #[error("an id that no node has")]
    Id,
    #[error("the digest's ids are out of order")]
    DigestOrder,
    #[error("a collection mark above zero")]
    Collected,
    #[error("a block of kind {0}")]
    Block(u8),
    #[error("a block does not decompress within {MAX_BLOCK} bytes")]
    Decompress,
    #[error("an operation of kind {0}")]
    Operation(u8),
    #[error("a value of no node")]
    NoNode,
    #[error("two deltas of one node")]
    DuplicateNode,
    #[error("two values of one key")]
    DuplicateKey,
    #[error("a jump of the highest version")]
    MaxVersion,
    #[error("a tombstone or a lifetime")]
    Tombstone,
    #[error("versions do not rise")]
    VersionOrder,
    #[error("a value at another version than its owner signed")]
    Version,
    #[error("a value of another generation than its owner signed")]
    Generation,
    #[error("a delta about ourselves that we did not make")]
    AboutOurselves,
    #[error("a value's text: {0}")]
    Text(#[from] TextError),
    #[error("a value: {0}")]
    Record(#[from] RecordError),
}

impl WireError {
    /// The label in metrics.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::TooLarge(_) => "too-large",
            Self::Short(_) | Self::Trailing(_) | Self::Utf8(_) | Self::Id => "malformed",
            Self::Magic | Self::Protocol(_) | Self::Kind(_) => "not-chitchat",
            Self::Cluster => "other-cluster",
            Self::DigestOrder | Self::DuplicateNode | Self::DuplicateKey => "duplicate",
            Self::Collected => "collected",
            Self::Block(_) | Self::Decompress => "compression",
            Self::Operation(_) | Self::NoNode => "operation",
            Self::MaxVersion => "max-version",
            Self::Tombstone => "tombstone",
            Self::VersionOrder | Self::Version | Self::Generation => "version",
            Self::AboutOurselves => "about-ourselves",
            Self::Text(_) | Self::Record(_) => "unsigned",
        }
    }
}

/// The decompressed operations of a delta.
struct Unpacked {
    /// At most [`MAX_DELTA`] and one block.
    bytes: Vec<u8>,
    /// More blocks followed, so the last operation may be incomplete.
    cut: bool,
}

/// Reads blocks until the end or until the size limit.
fn unpack(input: &mut Cursor<'_>) -> Result<Unpacked, WireError> {
    let mut bytes = Vec::new();
    let mut buffer = Vec::new();
    loop {
        let kind = input.u8("a block")?;
        if kind == BLOCK_END {
            input.end()?;
            return Ok(Unpacked { bytes, cut: false });
        }
        if bytes.len() >= MAX_DELTA {
            return Ok(Unpacked { bytes, cut: true });
        }

        let len = input.u16("a block")?;
        let block = input.take(len.into(), "a block")?;
        match kind {
            BLOCK_PLAIN => bytes.extend_from_slice(block),
            BLOCK_ZSTD => {
                buffer.resize(MAX_BLOCK, 0);
                // The library would decode further frames too, each in any format.
                if !block.starts_with(&ZSTD_MAGIC) || find_frame_compressed_size(block) != Ok(block.len()) {
                    return Err(WireError::Decompress);
                }
                let len =
                    zstd::bulk::decompress_to_buffer(block, &mut buffer[..]).map_err(|_| WireError::Decompress)?;
                bytes.extend_from_slice(&buffer[..len]);
            }
            other => return Err(WireError::Block(other)),
        }
    }
}

/// Writes operations as plain blocks.
fn pack(operations: &[u8], output: &mut Vec<u8>) {
    for block in operations.chunks(MAX_BLOCK) {
        output.push(BLOCK_PLAIN);
        let len = u16::try_from(block.len()).unwrap_or(u16::MAX);
        output.extend_from_slice(&len.to_le_bytes());
        output.extend_from_slice(block);
    }
    output.push(BLOCK_END);
}

/// Reads primitive types.
#[derive(Debug, Clone, Copy)]
struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    const fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Fails if bytes are left.
    const fn end(&self) -> Result<(), WireError> {
        if self.0.is_empty() { Ok(()) } else { Err(WireError::Trailing(self.0.len())) }
    }

    fn take(&mut self, len: usize, what: &'static str) -> Result<&'a [u8], WireError> {
        let (taken, rest) = self.0.split_at_checked(len).ok_or(WireError::Short(what))?;
        self.0 = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self, what: &'static str) -> Result<[u8; N], WireError> {
        let mut array = [0; N];
        array.copy_from_slice(self.take(N, what)?);
        Ok(array)
    }

    fn u8(&mut self, what: &'static str) -> Result<u8, WireError> {
        self.array(what).map(|[byte]| byte)
    }

    fn u16(&mut self, what: &'static str) -> Result<u16, WireError> {
        self.array(what).map(u16::from_le_bytes)
    }

    fn u64(&mut self, what: &'static str) -> Result<u64, WireError> {
        self.array(what).map(u64::from_le_bytes)
    }

    fn text(&mut self, what: &'static str) -> Result<&'a str, WireError> {
        let len = self.u16(what)?;
        std::str::from_utf8(self.take(len.into(), what)?).map_err(|_| WireError::Utf8(what))
    }
}

/// Keys, records and names are far shorter than the limit of a length.
fn put_text(output: &mut Vec<u8>, text: &str) {
    let len = u16::try_from(text.len()).unwrap_or(u16::MAX);
    output.extend_from_slice(&len.to_le_bytes());
    output.extend_from_slice(&text.as_bytes()[..len.into()]);
}

#[cfg(test)]
mod tests;
