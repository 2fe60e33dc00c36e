//! The state of a worker thread's connections to another node.

use std::time::Instant;

/// The status of one peer at one moment. The connection pool announces each change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeerStatus {
    /// The state of the link.
    pub link: LinkState,
    /// The time since which no connection has worked.
    pub unusable_since: Option<Instant>,
    /// The peer has connections, and nothing arrives on any of them.
    pub is_silent: bool,
    /// The last dial has failed, and the next one is not due yet or has not ended.
    pub is_backing_off: bool,
    /// The peer has shut down or started in the last seconds. A peer that has just reached its connection limit looks the same.
    pub is_restarting: bool,
}

/// Whether a peer can be reached, and why not.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LinkState {
    /// No connection was ever requested.
    #[default]
    Unknown,
    /// A connection works.
    Usable,
    /// The peer needs its first connection, or a replacement for one that has drained or closed.
    Dialing,
    /// The peer responds, but accepts no connection.
    Refused,
    /// Nothing arrives from the peer.
    CutOff,
}

impl PeerStatus {
    /// Whether a call is known to have to wait for a connection.
    #[must_use]
    pub const fn is_unusable(self) -> bool {
        !matches!(self.link, LinkState::Unknown | LinkState::Usable)
    }

    /// Whether there is current evidence that a call would fail.
    #[must_use]
    pub const fn is_unreachable(self) -> bool {
        self.is_silent || self.is_backing_off
    }
}
