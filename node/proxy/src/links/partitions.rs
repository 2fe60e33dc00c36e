//! The faults that cut one link to another mesh.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use starling_proto::{LinkName, clock};
use starling_routes::{Fault, Links};

use crate::Discovery;

/// The injected faults that cut one link. They are read at each use, so that even a gateway that has just started lets
/// nothing through a cut link.
pub struct Partitions {
    pub(super) link: LinkName,
    pub(super) discovery: Arc<Discovery>,
}

impl Partitions {
    /// Whether a fault cuts the link, or is about to.
    pub fn is_announced(&self) -> bool {
        self.visit(|_| true, |_| {})
    }

    /// Whether a fault cuts the link now.
    pub fn is_cut(&self) -> bool {
        self.visit(has_begun, |_| {})
    }

    /// Like [`Self::is_cut`], and counts a packet or a connection attempt.
    pub fn hit(&self) -> bool {
        self.visit(has_begun, |fault| _ = fault.hits.fetch_add(1, Relaxed))
    }

    /// Counts a call of the other mesh for each announced fault. No call can arrive during the cut. The calls just
    /// before it are therefore the only evidence that the fault affects programs.
    pub fn on_incoming_call(&self) {
        self.visit(|_| true, count_call);
    }

    pub(super) fn on_outgoing_call(&self) {
        self.visit(has_begun, count_call);
    }

    /// Calls `action` for each fault of this link that `is_selected` accepts. Returns whether there was any.
    fn visit(&self, is_selected: fn(&Fault) -> bool, action: fn(&Fault)) -> bool {
        let mut has_any = false;
        for fault in self.discovery.routes.load().running_faults() {
            if fault.links.as_ref().and_then(Links::mesh_link) == Some(&self.link) && is_selected(fault) {
                action(fault);
                has_any = true;
            }
        }
        has_any
    }
}

fn has_begun(fault: &Fault) -> bool {
    fault.start(Instant::now(), clock::now_millis()) <= Instant::now()
}

fn count_call(fault: &Fault) {
    fault.link_calls.fetch_add(1, Relaxed);
}
