//! The TCP connections that carry the large transfers of a session (decision 19).
//!
//! Only one gateway, the *owner*, opens streams on such a connection. It can therefore close an unused one without losing a call.

use futures_util::FutureExt;
use parking_lot::Mutex;
use starling_connection::{Connection, RecvHalf, SendHalf};
use tokio::sync::Notify;

/// The bulk connections of a session.
#[derive(Debug, Default)]
pub struct BulkConnections {
    /// Oldest first, so that unneeded ones expire.
    entries: Mutex<Vec<Entry>>,
    /// Notified when this gateway needs one more.
    pub wanted: Notify,
    added: Notify,
}

#[derive(Debug)]
struct Entry {
    connection: Connection,
    is_own: bool,
    /// Used since the last call of [`BulkConnections::remove_if_unused`].
    was_used: bool,
}

impl Entry {
    fn is_busy(&self) -> bool {
        self.connection.streams() > 0 || self.connection.outstanding() > 0
    }

    fn is_usable(&self) -> bool {
        self.is_own && self.connection.is_usable()
    }
}

impl BulkConnections {
    /// Adds a connection that both gateways have admitted.
    pub fn add(&self, connection: Connection, is_own: bool) {
        self.entries.lock().push(Entry { connection, is_own, was_used: true });
        self.added.notify_waiters();
    }

    /// Removes a connection.
    pub fn remove(&self, connection: &Connection) {
        self.entries.lock().retain(|entry| entry.connection.id() != connection.id());
    }

    /// Removes a connection if it has not been used since the last call. Returns whether it did.
    pub fn remove_if_unused(&self, connection: &Connection) -> bool {
        let is_unused = |entry: &mut Entry| {
            let is_busy = entry.is_busy();
            entry.connection.id() == connection.id() && !std::mem::replace(&mut entry.was_used, is_busy) && !is_busy
        };
        self.entries.lock().extract_if(.., is_unused).count() > 0
    }

    /// The connections of both gateways.
    pub fn all(&self) -> Vec<Connection> {
        self.entries.lock().iter().map(|entry| entry.connection.clone()).collect()
    }

    /// Number of connections of both gateways.
    pub fn count(&self) -> usize {
        self.entries.lock().len()
    }

    /// Asks for a connection, unless this gateway has one.
    pub(crate) fn prepare(&self) {
        if !self.entries.lock().iter().any(Entry::is_usable) {
            self.wanted.notify_one();
        }
    }

    /// Opens a stream on a connection, which must be idle unless the stream `may_share` it. If there is none, asks for one.
    pub(crate) fn try_open(&self, may_share: bool) -> Option<(SendHalf, RecvHalf)> {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.iter_mut().find(|entry| entry.is_usable() && (may_share || !entry.is_busy())) else {
            self.wanted.notify_one();
            return None;
        };

        entry.was_used = true;
        entry.connection.open().now_or_never()?.ok()
    }

    /// Opens a stream that has a connection to itself. Waits for as long as there is none.
    pub async fn open_alone(&self) -> (SendHalf, RecvHalf) {
        loop {
            let added = self.added.notified();
            if let Some(stream) = self.try_open(false) {
                return stream;
            }
            added.await;
        }
    }
}
