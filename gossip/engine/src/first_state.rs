//! Makes sure that a node gets the full state of its mesh once.
//!
//! After a restart, members may reach a node before its seeds have responded. Their packets and partial states name no
//! services, so the node must not take its catalog for complete yet.

use std::time::{Duration, Instant};

use crate::context::Context;

/// Time for a seed to respond before a member is asked.
const FIRST_DELAY: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// After this time, the catalog is left to anti-entropy.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Progress towards the first full state.
#[derive(Debug, Default)]
pub(crate) enum FirstState {
    /// No member is known yet.
    #[default]
    Alone,
    Awaited {
        dial_at: Instant,
        until: Instant,
    },
    /// A full state has arrived, or the wait has timed out.
    Done,
}

impl FirstState {
    pub(crate) const fn is_awaited(&self) -> bool {
        matches!(self, Self::Awaited { .. })
    }

    pub(crate) fn on_member_admitted(&mut self, now: Instant) {
        if matches!(self, Self::Alone) {
            self.wait(now);
        }
    }

    /// Waits for a full state if a partial one surprises this node. Only a large mesh sends partial states, so a node
    /// that takes its mesh for small lacks members.
    pub(crate) fn on_partial_state(&mut self, cx: &Context) {
        if !cx.is_large() && !self.is_awaited() {
            self.wait(cx.now);
        }
    }

    fn wait(&mut self, now: Instant) {
        *self = Self::Awaited { dial_at: now + FIRST_DELAY, until: now + TIMEOUT };
    }

    pub(crate) fn finish(&mut self, cx: &mut Context) {
        if std::mem::replace(self, Self::Done).is_awaited() {
            cx.publish.members(cx.now);
        }
    }

    /// When to call [`Self::poll`].
    pub(crate) const fn next(&self) -> Option<Instant> {
        match self {
            Self::Awaited { dial_at, .. } => Some(*dial_at),
            Self::Alone | Self::Done => None,
        }
    }

    pub(crate) fn poll(&mut self, cx: &mut Context) {
        match self {
            Self::Awaited { until, .. } if *until <= cx.now => self.finish(cx),
            Self::Awaited { dial_at, .. } if *dial_at <= cx.now => {
                *dial_at = cx.now + RETRY_INTERVAL;
                let member = cx.random_members(1).pop().and_then(|node| cx.admission.get(node));
                if let Some(identity) = member.map(|peer| peer.identity) {
                    cx.dial(&identity);
                }
            }
            _ => {}
        }
    }
}
