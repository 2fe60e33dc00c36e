//! What a worker thread knows about its connections to another node.

use std::time::Instant;

/// The status of one peer at one moment. The connection pool announces each change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeerStatus {
    /// The state of the link.
    pub link: LinkState,
    /// Since when no connection works.
    pub unusable_since: Option<Instant>,
    /// It has connections, and nothing arrives on any of them.
    pub is_silent: bool,
    /// The last dial has failed, and the next one is not due yet or has not ended.
    pub is_backing_off: bool,
    /// It has shut down or started in the last seconds. A peer that has just reached its connection limit looks the same.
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
    /// It needs its first connection, or one in place of another that has drained or closed.
    Dialing,
    /// It responds, but accepts no connection.
    Refused,
    /// Nothing arrives from it.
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
