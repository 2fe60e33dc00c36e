//! Checks messages of chitchat 0.11.2 before chitchat processes them.
//!
//! Chitchat trusts its peers: versions, tombstones, garbage collection versions and heartbeats are unsigned, a crafted
//! delta triggers an `assert!`, a heartbeat of `u64::MAX` freezes a node, and the size of a decompressed delta is
//! unlimited. [`sanitize`] therefore decodes a message and *writes a new one* with only the valid parts:
//!
//! - content that an honest node never sends makes the whole message invalid ([`WireError`]);
//! - content that an honest node may send but this node can not use (an unknown node, a known version, an exceeded
//!   quota) is removed and counted in [`Skipped`].
//!
//! Heartbeats are replaced: that of a live member by [`Context::heartbeat`], all others by 1. foca decides about
//! liveness; chitchat's failure detector only selects peers.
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

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use starling_proto::{Generation, NodeId};

use super::record::text::{self, TextError};
use super::record::{self, MAX_KEYS, MAX_NODE, MAX_NODE_WITHDRAWN, RecordError};

const MAGIC: u16 = 45_139;
const PROTOCOL: u8 = 0;
/// Maximum size of a message, in bytes: chitchat uses up to 65,507 and adds its header and the cluster's name.
pub const MAX_MESSAGE: usize = 66 * 1024;
/// Maximum size of a decompressed delta, in bytes. The rest arrives with the next round.
pub const MAX_DELTA: usize = 512 * 1024;
/// Maximum size of a decompressed block, in bytes, as in chitchat 0.11.2.
pub const MAX_BLOCK: usize = 16 * 1024;
/// Maximum number of ids in chitchat, former generations included. Keeps its digest below 60 KB; above 65 KB it would
/// compute a negative size for its delta.
pub const MAX_IDS: usize = 700;
/// Heartbeat of nodes that are not alive. It never increases.
const INACTIVE_HEARTBEAT: u64 = 1;
const OPERATION_NODE: u8 = 0;
const OPERATION_KEY_VALUE: u8 = 1;
const OPERATION_SET_MAX_VERSION: u8 = 2;
const STATUS_SET: u8 = 0;
/// Maximum length of all texts of one node in chitchat.
const MAX_NODE_TEXT: usize = ((MAX_NODE + MAX_NODE_WITHDRAWN) * 4).div_ceil(3) + 3 * MAX_KEYS;
const BLOCK_END: u8 = 0;
const BLOCK_ZSTD: u8 = 1;
const BLOCK_PLAIN: u8 = 2;
/// Magic number of a zstd frame (RFC 8878, section 3.1.1). The library also accepts legacy formats.
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// A message that is safe for chitchat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sanitized {
    /// The encoded message.
    pub bytes: Vec<u8>,
    /// Content that was removed.
    pub skipped: Skipped,
}

/// A Syn with these ids and their highest versions.
pub fn syn(cluster: &str, mut held: Vec<(ReplicaId, u64)>) -> Vec<u8> {
    held.sort_unstable();
    held.truncate(usize::from(u16::MAX));
    let mut message = MAGIC.to_le_bytes().to_vec();
    message.extend_from_slice(&[PROTOCOL, 0]);
    message.extend_from_slice(&u16::try_from(held.len()).unwrap_or(u16::MAX).to_le_bytes());
    for (id, max_version) in held {
        id.write(&mut message);
        for number in [0, 0, max_version] {
            message.extend_from_slice(&u64::to_le_bytes(number));
        }
    }
    put_text(&mut message, cluster);
    message
}

/// A Syn starts a round.
pub fn is_syn(message: &[u8]) -> bool {
    message.get(3) == Some(&0)
}

/// Checks a message of an admitted peer and writes the one for chitchat.
pub fn sanitize(bytes: &[u8], context: &Context<'_>) -> Result<Sanitized, WireError> {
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
    let kind = input.u8("the kind")?;
    let mut output = bytes[..4].to_vec();
    let mut skipped = Skipped::default();
    match kind {
        0 => {
            check_digest(&mut input, &mut output, context, &mut skipped)?;
            let cluster = input.text("the cluster's name")?;
            if cluster != context.cluster {
                return Err(WireError::Cluster);
            }
            put_text(&mut output, cluster);
            input.end()?;
        }
        1 => {
            check_digest(&mut input, &mut output, context, &mut skipped)?;
            check_delta(&mut input, &mut output, context, &mut skipped)?;
        }
        2 => check_delta(&mut input, &mut output, context, &mut skipped)?,
        other => return Err(WireError::Kind(other)),
    }
    Ok(Sanitized { bytes: output, skipped })
}

/// What the catalog needs to know of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberInfo {
    /// Its generation.
    pub generation: Generation,
    /// Its QUIC address.
    pub address: SocketAddr,
    /// Its gossip key.
    pub public_key: [u8; 32],
    /// Neither down nor left.
    pub alive: bool,
}

/// Access to the admitted members.
pub trait MemberLookup {
    /// An admitted member or this node itself.
    fn member_info(&self, node: NodeId) -> Option<MemberInfo>;
}

/// The current contents of chitchat.
pub trait Replica {
    /// Number of known ids.
    fn ids(&self) -> usize;
    /// Highest version of a known id.
    fn max_version(&self, id: &ReplicaId) -> Option<u64>;
    /// Keys of an id, with the lengths of their texts.
    fn sizes(&self, id: &ReplicaId) -> BTreeMap<String, usize>;
}

/// State that a message is checked against.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The id of this node.
    pub this: &'a ReplicaId,
    /// The name of the cluster.
    pub cluster: &'a str,
    /// The admitted members.
    pub members: &'a dyn MemberLookup,
    /// The contents of chitchat.
    pub replica: &'a dyn Replica,
    /// Heartbeat of all live members: at least 2, increasing with time.
    pub heartbeat: u64,
}

impl Context<'_> {
    /// Gossip key and liveness of a member, if this generation and address of it are admitted.
    fn admitted(&self, id: &ReplicaId) -> Option<([u8; 32], bool)> {
        let member = self.members.member_info(id.node)?;
        let same = u64::from(member.generation.0) == id.generation && member.address == id.address;
        same.then_some((member.public_key, member.alive))
    }
}

/// Valid content that was removed from a message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Skipped {
    /// Ids that are not admitted here.
    pub unknown: u32,
    /// Deltas without new records, or with a gap.
    pub stale: u32,
    /// Deltas about this node that contain only what it sent: a delayed response.
    pub own: u32,
    /// Owners that exceed their quota, and ids beyond [`MAX_IDS`].
    pub full: Vec<NodeId>,
    /// The delta was longer than [`MAX_DELTA`].
    pub cut: bool,
}

/// One generation of a node at one address. Ordered as in chitchat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId {
    /// Chitchat's `node_id` is its text form.
    pub node: NodeId,
    /// Chitchat's `generation_id`.
    pub generation: u64,
    /// The QUIC address: chitchat's `gossip_advertise_addr`.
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

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}@{}", self.node.short(), self.generation, self.address)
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

/// Copies the valid part of a digest: the highest version of each node that the sender has.
fn check_digest(
    input: &mut Cursor<'_>,
    output: &mut Vec<u8>,
    context: &Context<'_>,
    skipped: &mut Skipped,
) -> Result<(), WireError> {
    let count = input.u16("the digest")?;
    let count_at = output.len();
    output.extend_from_slice(&[0; 2]);
    let mut kept = 0_u16;
    let mut ids = context.replica.ids();
    let mut previous: Option<ReplicaId> = None;
    for _ in 0..count {
        let id = ReplicaId::read(input)?;
        if previous.is_some_and(|previous| previous >= id) {
            return Err(WireError::DigestOrder);
        }
        previous = Some(id);
        input.u64("a heartbeat")?;
        if input.u64("a collection mark")? != 0 {
            return Err(WireError::Collected);
        }
        let max_version = input.u64("a highest version")?;
        let resident = context.replica.max_version(&id).is_some();
        let alive = context.admitted(&id).is_some_and(|(_, alive)| alive);
        // Chitchat allocates state for every id in a digest, so new ids must be live members and are limited. A former
        // generation that chitchat still has must stay in the digest, otherwise it would be sent again in each
        // response.
        if !resident {
            if !alive {
                skipped.unknown += 1;
                continue;
            }
            if ids >= MAX_IDS {
                skipped.full.push(id.node);
                continue;
            }
            ids += 1;
        }
        id.write(output);
        let heartbeat = if alive { context.heartbeat } else { INACTIVE_HEARTBEAT };
        for number in [heartbeat, 0, max_version] {
            output.extend_from_slice(&number.to_le_bytes());
        }
        kept += 1;
    }
    output[count_at..count_at + 2].copy_from_slice(&kept.to_le_bytes());
    Ok(())
}

enum Operation<'a> {
    Node { id: ReplicaId, from: u64 },
    KeyValue { key: &'a str, value: &'a str, version: u64 },
}

/// Copies the valid part of a delta: missing records, grouped by node and ordered by version.
fn check_delta(
    input: &mut Cursor<'_>,
    output: &mut Vec<u8>,
    context: &Context<'_>,
    skipped: &mut Skipped,
) -> Result<(), WireError> {
    let unpacked = unpack(input)?;
    skipped.cut = unpacked.cut;
    let mut operations = Cursor::new(&unpacked.bytes);
    let mut kept = Vec::new();
    let mut seen = BTreeSet::new();
    let mut current: Option<NodeDelta<'_>> = None;
    while !operations.is_empty() {
        match read_operation(&mut operations) {
            Ok(Operation::Node { id, from }) => {
                if !seen.insert(id) {
                    return Err(WireError::DuplicateNode);
                }
                finish(current.take(), &mut kept, skipped);
                current = Some(NodeDelta::new(id, from, context));
            }
            Ok(Operation::KeyValue { key, value, version }) => {
                let node = current.as_mut().ok_or(WireError::NoNode)?;
                node.value(key, value, version, context)?;
            }
            // Truncated within an operation.
            Err(WireError::Short(_)) if unpacked.cut => break,
            Err(error) => return Err(error),
        }
    }
    finish(current.take(), &mut kept, skipped);
    pack(&kept, output);
    Ok(())
}

fn read_operation<'a>(operations: &mut Cursor<'a>) -> Result<Operation<'a>, WireError> {
    match operations.u8("an operation")? {
        OPERATION_NODE => {
            let id = ReplicaId::read(operations)?;
            if operations.u64("a collection mark")? != 0 {
                return Err(WireError::Collected);
            }
            Ok(Operation::Node { id, from: operations.u64("a delta's first version")? })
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

/// What to do with the delta of one node.
enum DeltaAction {
    /// Keep it if it contains new records.
    Take { public_key: [u8; 32] },
    /// The node is not admitted.
    Unknown,
    /// It is about this node.
    Own,
    /// There is a gap to the known versions.
    Stale,
    /// The owner exceeds its quota.
    Full,
}

/// The delta of one node while it is read.
struct NodeDelta<'a> {
    id: ReplicaId,
    action: DeltaAction,
    /// Highest version in chitchat.
    known: u64,
    /// Last version read.
    version: u64,
    keys: BTreeSet<&'a str>,
    /// Text lengths of this node in chitchat, loaded on demand.
    sizes: Option<BTreeMap<String, usize>>,
    operations: Vec<u8>,
    values: u32,
}

impl<'a> NodeDelta<'a> {
    fn new(id: ReplicaId, from: u64, context: &Context<'_>) -> Self {
        let known = context.replica.max_version(&id).unwrap_or(0);
        let action = match context.admitted(&id) {
            _ if id == *context.this => DeltaAction::Own,
            None => DeltaAction::Unknown,
            Some(_) if from > known => DeltaAction::Stale,
            Some((public_key, _)) => DeltaAction::Take { public_key },
        };
        let mut operations = vec![OPERATION_NODE];
        id.write(&mut operations);
        for number in [0, from] {
            operations.extend_from_slice(&u64::to_le_bytes(number));
        }
        Self { id, action, known, version: 0, keys: BTreeSet::new(), sizes: None, operations, values: 0 }
    }

    fn value(&mut self, key: &'a str, text: &str, version: u64, context: &Context<'_>) -> Result<(), WireError> {
        if version <= self.version {
            return Err(WireError::VersionOrder);
        }
        self.version = version;
        if !self.keys.insert(key) {
            return Err(WireError::DuplicateKey);
        }
        if matches!(self.action, DeltaAction::Own) && version > self.known {
            return Err(WireError::AboutOurselves);
        }
        let DeltaAction::Take { public_key } = self.action else {
            return Ok(());
        };
        if version <= self.known {
            return Ok(());
        }
        let (value, canonical) = record::open(self.id.node, key, &text::decode(text)?, &public_key)?;
        let text = text::encode(&canonical);
        if value.version != version {
            return Err(WireError::Version);
        }
        if u64::from(value.generation) != self.id.generation {
            return Err(WireError::Generation);
        }
        let sizes = self.sizes.get_or_insert_with(|| context.replica.sizes(&self.id));
        sizes.insert(key.to_owned(), text.len());
        if sizes.len() > MAX_KEYS || sizes.values().sum::<usize>() > MAX_NODE_TEXT {
            self.action = DeltaAction::Full;
            return Ok(());
        }
        self.operations.push(OPERATION_KEY_VALUE);
        put_text(&mut self.operations, key);
        put_text(&mut self.operations, &text);
        self.operations.extend_from_slice(&version.to_le_bytes());
        self.operations.push(STATUS_SET);
        self.values += 1;
        Ok(())
    }
}

/// Keeps the usable part of a node's delta, and counts the rest.
fn finish(node: Option<NodeDelta<'_>>, kept: &mut Vec<u8>, skipped: &mut Skipped) {
    let Some(node) = node else { return };
    match node.action {
        DeltaAction::Unknown => skipped.unknown += 1,
        DeltaAction::Own => skipped.own += 1,
        DeltaAction::Full => skipped.full.push(node.id.node),
        DeltaAction::Stale => skipped.stale += 1,
        DeltaAction::Take { .. } if node.values == 0 => skipped.stale += 1,
        DeltaAction::Take { .. } => {}
    }
    // Records within the quota are kept: a delta may end after any of them.
    if node.values > 0 {
        kept.extend_from_slice(&node.operations);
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
    let mut room = Vec::new();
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
                room.resize(MAX_BLOCK, 0);
                if !block.starts_with(&ZSTD_MAGIC) {
                    return Err(WireError::Decompress);
                }
                let len = zstd::bulk::decompress_to_buffer(block, &mut room[..]).map_err(|_| WireError::Decompress)?;
                bytes.extend_from_slice(&room[..len]);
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

/// Writes text that was read before, so its length fits.
fn put_text(output: &mut Vec<u8>, text: &str) {
    let len = u16::try_from(text.len()).unwrap_or(u16::MAX);
    output.extend_from_slice(&len.to_le_bytes());
    output.extend_from_slice(&text.as_bytes()[..len.into()]);
}

#[cfg(test)]
mod tests;
