//! What the engine reports for logs and metrics: events, the reasons of refusals, and counters.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use starling_proto::release::PREVIOUS_RELEASE;
use starling_proto::{Generation, NodeAddress, NodeId, ServiceName, SpiffeId};

use crate::catalog::wire::WireError;
use crate::{RefusedCredential, StatementError};

/// An event to log and to count. `name` is the node name.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "fields are documented where their names do not say enough")]
pub enum Event {
    /// A member is alive: new, back, or it refuted a suspicion.
    MemberUp { node: NodeId, name: String },
    /// A member did not respond to a probe.
    MemberSuspect { node: NodeId, name: String },
    /// A member failed: it did not refute the suspicion in time.
    MemberDown { node: NodeId, name: String },
    /// A member's certificate expired: it is treated as down.
    CertificateExpired { node: NodeId, name: String },
    /// A member's certificate is no longer accepted, for example because its key is revoked: it is treated as down.
    CertificateRefused { node: NodeId, name: String, reason: String },
    /// A member repeatedly fails probes and refutes each suspicion. Its endpoints are used only where a service has no
    /// others.
    MemberFlapping { node: NodeId, name: String },
    /// A flapping member was not accused for a while.
    MemberStable { node: NodeId, name: String },
    /// A member left gracefully.
    MemberLeft { node: NodeId, name: String, reason: String },
    /// A member reported a change in the health of one of its service instances.
    HealthChanged { node: NodeId, name: String, service: ServiceName, instance: u32, healthy: bool },
    /// A member reported that it is overloaded, or no longer overloaded: 0 to 100.
    OverloadChanged { node: NodeId, name: String, overload: u32 },
    /// An operator removed a member that is down (`starling force-leave`). It is listed as left.
    MemberForceLeft {
        node: NodeId,
        name: String,
        /// The node whose operator removed the member.
        by: NodeId,
        /// The member is no longer listed at all.
        pruned: bool,
        reason: String,
    },
    /// A member that was down or left for long is no longer listed.
    MemberForgotten { node: NodeId },
    /// A member or a reported node turned out to run a release that is too old. It is not listed.
    MemberOutdated { name: String, version: String },
    /// A member restarted: its generation increased.
    MemberRestarted { node: NodeId, name: String, generation: Generation },
    /// A peer joined: states were exchanged over a connection.
    Joined { node: NodeId, name: String },
    /// A join was refused.
    Refused {
        /// The name in the peer's certificate.
        peer: SpiffeId,
        /// The address that the peer claims.
        at: Option<NodeAddress>,
        refusal: Refusal,
    },
    /// A datagram, or a part of it, was dropped.
    Rejected { from: SocketAddr, reason: Rejection },
    /// A member violated the protocol, proven by its own signature or connection. Emitted at most once a minute per
    /// member.
    RuleViolation {
        node: NodeId,
        name: String,
        violation: Violation,
        /// Violations of this kind so far.
        count: u64,
    },
    /// A record or member that a third party passed on was refused.
    RejectedRecord { owner: NodeId, reason: String },
    /// A member sent an invalid message of anti-entropy.
    RejectedMessage { name: String, error: WireError },
    /// A member accuses another of having failed a probe.
    MemberAccused {
        /// The accused member.
        node: NodeId,
        /// The accuser.
        by: NodeId,
        /// Accusers of the current incarnation so far.
        accusers: usize,
    },
    /// Most recent probes failed: this node may be partitioned, and declares nobody down for a while.
    PartitionSuspected {
        /// Members that are up, this node included.
        members: usize,
    },
    /// A member that was reported as down responded.
    DownReportRefuted {
        /// The member.
        node: NodeId,
        /// The reporter; this node itself if it only probed a suspect once more.
        by: NodeId,
    },
    /// Other members list this node as down, so it renewed its identity.
    IdentityRenewed { rejoin: u16 },
    /// Another node runs with a copy of this node's key, and the mesh treats that one as the member.
    KeyInUse { generation: Generation, address: Option<NodeAddress> },
    /// Another node with this node's name started later, and the mesh treats that one as the member.
    NameInUse { node: NodeId, address: NodeAddress },
    /// Two nodes run with the key of one member. The one that started later is the member.
    KeyShared {
        node: NodeId,
        name: String,
        /// Address of the member.
        member: NodeAddress,
        /// Address of the other node.
        other: NodeAddress,
    },
    /// A member that is down was replaced `by` another node with its name. It is listed as left.
    MemberReplaced { node: NodeId, name: String, by: NodeId },
    /// A keyring statement of an administrator was applied.
    KeysChanged {
        revision: u64,
        /// Epoch of the key that packets are sealed with.
        in_use: u32,
        /// Epochs whose keys are accepted.
        accepted: Vec<u32>,
    },
    /// A keyring statement was refused.
    KeysRefused {
        /// The peer that sent it; `None` for this node's operator.
        from: Option<NodeId>,
        error: StatementError,
    },
    /// This node started a new generation and signed its records again.
    GenerationRaised {
        from: Generation,
        to: Generation,
        /// The mesh remembers a higher generation: the clock was set back and the snapshot is lost. Otherwise the
        /// previous generation ran out of `rejoin` numbers or of room for withdrawn records.
        remembered: bool,
    },
}

/// Why a join was refused. The peer receives [`Refusal::code`] and the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "fields are documented where their names do not say enough")]
pub enum Refusal {
    #[error("join state of version {0}; this node speaks version 1")]
    Version(u32),
    /// Nodes of 0.2.0 and later show this text. They take the words `revoked`, `Expired` and `member_limit` for other causes.
    #[error("the refused node runs Starling {version}; upgrade it to {PREVIOUS_RELEASE} or later")]
    Outdated { version: String },
    #[error("malformed join state: {0}")]
    Malformed(String),
    #[error("this is the node itself")]
    Ourselves,
    #[error("credential: {0}")]
    Credential(RefusedCredential),
    /// The credential is valid, but its name differs from the name in the TLS certificate.
    #[error("the credential names {credential}, the connection {connection}")]
    OtherName { credential: SpiffeId, connection: SpiffeId },
    /// Another node's credential, which each member has.
    #[error("the credential is for another gossip key than the certificate of the connection")]
    OtherKey,
    #[error("two nodes with one name: {name} is {holder} at {address}; issue each node a name of its own")]
    NameTaken { name: SpiffeId, holder: NodeId, address: SocketAddr },
    /// The gossip key belongs to another node: a copied `gossip.key`, a cloned host or a restored backup.
    #[error("two nodes with one key: the gossip key is that of {owner} at {address}; issue each node a key of its own")]
    KeyTaken {
        /// The name of the node that the key belongs to.
        owner: SpiffeId,
        address: SocketAddr,
    },
    #[error("the mesh has {limit} members, which is its fixed member_limit")]
    MemberLimit { limit: usize },
    #[error("too often; try again in a second")]
    TooOften,
}

impl Refusal {
    /// The code in `mesh.v1.ControlError.code`.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Version(_) | Self::Outdated { .. } => "version",
            Self::Malformed(_) => "malformed",
            Self::Ourselves => "self",
            Self::Credential(_) => "credential",
            Self::OtherName { .. } => "other-name",
            Self::OtherKey => "other-key",
            Self::NameTaken { .. } => "name-taken",
            Self::KeyTaken { .. } => "key-taken",
            Self::MemberLimit { .. } => "member-limit",
            Self::TooOften => "too-often",
        }
    }
}

starling_proto::labels! {
    /// Why a datagram, or a part of it, was dropped.
    #[non_exhaustive]
    pub enum Rejection {
        /// Longer or shorter than any valid packet.
        Size = "size",
        /// Unknown version of the envelope.
        Version = "version",
        /// Sealed with a group key of an epoch that is not accepted.
        Epoch = "epoch",
        /// Not sealed with the group key, or damaged.
        Unsealed = "unsealed",
        /// Sealed correctly, but malformed.
        Malformed = "malformed",
        /// Addressed to another node.
        WrongDestination = "wrong-destination",
        /// A packet of this node itself.
        Ourselves = "self",
        /// The sender is not admitted.
        UnknownSender = "unknown-sender",
        /// Seen before, or older than the replay window.
        Replay = "replay",
        /// Of an earlier generation of the sender.
        StaleGeneration = "stale-generation",
        /// Of a later generation of the sender that is not known yet.
        UnknownGeneration = "unknown-generation",
        /// Of an identity that the sender has replaced.
        StaleIdentity = "stale-identity",
        /// The signature is not the sender's.
        BadSignature = "bad-signature",
        /// The sender's certificate expired.
        Expired = "expired-certificate",
        /// The sender's certificate is no longer accepted, for example because its key is revoked.
        Refused = "refused-certificate",
        /// The source address is not that of the identity that signed it.
        WrongSource = "wrong-source",
        /// The SWIM part is malformed or speaks for another node.
        BadSwim = "bad-swim",
        /// Another live node has the sender's name.
        NameTaken = "name-taken",
        /// The sender has a copy of another node's key.
        KeyTaken = "key-taken",
        /// The mesh is full.
        MemberLimit = "member-limit",
        /// Malformed notice.
        BadNotice = "bad-notice",
        /// The author of a notice is not admitted.
        UnknownAuthor = "unknown-author",
        /// The signature of a notice is not its author's.
        ForgedNotice = "forged-notice",
        /// Rate limit exceeded.
        Flood = "flood",
    }
}

starling_proto::labels! {
    /// A protocol rule that a member broke, proven by its own signature or connection.
    #[non_exhaustive]
    pub enum Violation {
        /// The member signed a datagram that is malformed or speaks for another node.
        Datagram = "datagram",
        /// The member forwarded a notice with a forged signature.
        ForgedNotice = "forged-notice",
        /// The member signed a notice that is malformed or speaks for another node.
        Notice = "notice",
        /// The member exceeded the rate limit of notices.
        NoticeFlood = "notice-flood",
        /// The member exceeded the rate limit of `force-leave` notices.
        ForceLeaveFlood = "dismissal-flood",
        /// The member signed a malformed record, or more records than the limit.
        Record = "record",
        /// The member registered a service that its certificate does not allow.
        UnauthorizedService = "service-not-reports",
        /// The member exceeded the rate limit of state exchanges.
        JoinFlood = "join-flood",
        /// The member sent a state with more records than the limit.
        RecordFlood = "record-flood",
        /// The member repeatedly reported nodes that never responded.
        UnreachableNodes = "phantoms",
        /// The member sent a keyring statement with a forged signature, or a key that does not match the signed digest.
        ForgedKeys = "forged-keys",
        /// The member exceeded the rate limit of keyring exchanges.
        KeyFlood = "key-flood",
    }
}

/// Counters since the start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counters {
    /// Rejected datagrams and parts of datagrams, by reason.
    pub rejected: BTreeMap<Rejection, u64>,
    /// Refused joins and reported nodes, by [`crate::Refusal::code`].
    pub refused: BTreeMap<&'static str, u64>,
    /// Refused records.
    pub records_rejected: u64,
    /// Records of owners that are not admitted, mostly members that were down when this node joined.
    pub records_unknown: u64,
    /// Keyring exchanges that this node started.
    pub key_exchanges: u64,
    /// Packets that were not sent: unknown destination or too large.
    pub unsent: u64,
    /// Notices evicted from the queue before all their transmissions.
    pub notices_dropped: u64,
    /// Errors of foca that a peer can not cause: each is a bug.
    pub swim_errors: u64,
    /// Counters of the failure detector.
    pub liveness: Liveness,
}

/// Counters of the failure detector since the start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Liveness {
    /// Probes sent.
    pub probes: u64,
    /// Probes that failed, indirect ones included.
    pub probes_failed: u64,
    /// Indirect probes requested from other members.
    pub indirect_probes: u64,
    /// Pings over QUIC.
    pub stream_pings: u64,
    /// Suspicions started by failed probes of this node.
    pub suspicions: u64,
    /// Suspicions of this node that it refuted.
    pub refutations: u64,
    /// Members that this node declared down by its own probes.
    pub failures_detected: u64,
    /// Reports that a member is down, which need confirmation.
    pub down_reports_deferred: u64,
    /// Reports that turned out wrong.
    pub down_reports_refuted: u64,
    /// Members that were down and returned with the same identity.
    pub recoveries: u64,
    /// Times that the partition guard started.
    pub partition_guards: u64,
    /// Times that this node was suspended or starved.
    pub stalls: u64,
    /// Times that a member became flapping.
    pub flapping: u64,
    /// Local health multiplier: 0 is healthy, [`MAX_HEALTH`](crate::MAX_HEALTH) is worst.
    pub health: u8,
}

/// Sizes of the engine's tables and queues.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sizes {
    /// Listed members in any state, this node included.
    pub members: usize,
    /// Flapping members.
    pub flapping: usize,
    /// Notices to rebroadcast.
    pub notices: usize,
    /// Updates that foca still has to send.
    pub updates: usize,
    /// Reported nodes that have not responded yet.
    pub discovered: usize,
    /// Credential lookups in progress.
    pub credential_lookups: usize,
    /// Records in the catalog.
    pub records: usize,
    /// Encoded size of the records, in bytes.
    pub record_bytes: usize,
}
