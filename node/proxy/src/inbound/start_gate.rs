//! Keeps a node from carrying calls by outdated policies and routes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use starling_http::Failure;
use starling_proto::ErrorCode;
use tokio::sync::Notify;

/// Holds requests back after the start, until this node has the current policies and routes.
#[derive(Debug, Default)]
pub struct StartGate {
    is_open: AtomicBool,
    is_open_for_own: AtomicBool,
    /// The node lacks the policies of its mesh.
    is_locked: AtomicBool,
    /// Requests are refused instead of held, until the gate opens.
    is_overdue: AtomicBool,
    opened: Notify,
}

impl StartGate {
    /// Why a locked gate refuses calls, and how to open it.
    pub const LOCK_REASON: &str = "no member has sent the mesh's policies yet: start one, and list it in mesh.seeds; if \
                                   no member is left, apply them with the owner's key: `starling apply -f FILE --dir CA`";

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

    /// Notes that the node lacks the policies of its mesh.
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

    pub(crate) fn is_open_for_own(&self) -> bool {
        self.is_open() || self.is_open_for_own.load(Ordering::Acquire)
    }

    /// Waits until all requests may pass, also while they are refused.
    pub async fn wait_until_open(&self) {
        loop {
            let opened = self.opened.notified();
            if self.is_open() {
                return;
            }
            opened.await;
        }
    }

    /// Waits until a call of a local program or an ingress may choose its destination.
    ///
    /// # Errors
    /// If the gate refuses calls, or `deadline` passes first.
    pub(crate) async fn admit_own(&self, deadline: Option<Instant>) -> Result<(), Failure> {
        let is_open = match deadline {
            Some(deadline) => tokio::time::timeout_at(deadline.into(), self.opened(true)).await,
            None => Ok(self.opened(true).await),
        };

        match is_open {
            Ok(true) => Ok(()),
            Ok(false) => Err(Failure::new(ErrorCode::NotServedHere, Self::LOCK_REASON)),
            Err(_) => {
                let detail = "this node has just started, and waits up to 5 s for a member to confirm its routes";
                Err(Failure::new(ErrorCode::ConnectTimeout, detail))
            }
        }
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
