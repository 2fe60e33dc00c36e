//! Keeps a node from serving by outdated policies.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

/// Holds requests back after the start, until this node has the current authorization policies.
#[derive(Debug, Default)]
pub struct StartGate {
    is_open: AtomicBool,
    is_open_for_own: AtomicBool,
    /// The node has never had the policies of its mesh.
    is_locked: AtomicBool,
    /// Requests are refused instead of held, until the gate opens.
    is_overdue: AtomicBool,
    opened: Notify,
}

impl StartGate {
    /// Lets all requests pass from now on.
    pub fn open(&self) {
        self.is_open.store(true, Ordering::Release);
        self.opened.notify_waiters();
    }

    /// Lets requests of programs of this host pass.
    pub fn open_for_own(&self) {
        self.is_open_for_own.store(true, Ordering::Release);
        self.opened.notify_waiters();
    }

    /// Notes that the node has never had the policies of its mesh.
    pub fn lock(&self) {
        self.is_locked.store(true, Ordering::Release);
    }

    /// True from [`Self::lock`] until [`Self::open`].
    pub fn is_locked(&self) -> bool {
        self.is_locked.load(Ordering::Acquire) && !self.is_open()
    }

    /// Refuses requests instead of holding them, until [`Self::open`].
    pub fn refuse(&self) {
        self.is_overdue.store(true, Ordering::Release);
        self.opened.notify_waiters();
    }

    pub(crate) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    /// Waits until requests may pass; false if they are refused. `is_own`: the requests come from programs of
    /// this host.
    pub async fn opened(&self, is_own: bool) -> bool {
        loop {
            let opened = self.opened.notified();
            if self.is_open() || (is_own && self.is_open_for_own.load(Ordering::Acquire)) {
                return true;
            }
            if self.is_overdue.load(Ordering::Acquire) {
                return false;
            }
            opened.await;
        }
    }
}
