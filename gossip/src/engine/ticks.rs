use std::time::Instant;

use super::{Engine, Output};
use crate::discovery::ContactAction;

impl Engine {
    /// When [`Input::Tick`](crate::Input::Tick) is due next.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let timers = [
            self.membership.next(),
            self.next_suspect(),
            self.next_down_report(),
            self.discovered.next(),
            self.reconnects.next(),
            self.departures.next(),
            self.broadcasts.next(),
            self.renewal.due,
            self.announced.next(),
            self.next_pull,
            self.documents.next(),
            self.unauthorized.values().map(|request| request.next).min(),
            self.publish.next(),
            self.flapping.values().min().copied(),
            self.previous_generations.values().min().copied(),
            Some(self.sweep_at),
        ];
        timers.into_iter().flatten().min()
    }

    pub(super) fn on_tick(&mut self, now: Instant) {
        self.membership.handle_due(now);
        self.on_probe_results(now);
        self.check_suspects(now);
        self.poll_down_reports(now);
        self.recheck_flapping(now);
        self.renew_if_due(now);
        self.contact_discovered(now);
        self.pull_from_owners(now);
        self.pull_next(now);
        self.exchange_documents(now);
        self.recheck_unauthorized(now);
        self.end_previous_generations(now);
        // foca's gossip packets carry notices too, so they are sent first.
        self.flush_swim(now);
        self.send_broadcasts(now);
        self.reconnect_down_members(now);
        if let Some(ask) = self.departures.take_due(now) {
            // Members that have left may have been pruned since.
            self.query_departures(ask, |state| !state.is_up(), now);
        }
        self.sweep(now);
    }

    /// Contacts members that are down.
    fn reconnect_down_members(&mut self, now: Instant) {
        let up = 1 + self.admission.up();
        let due = self.reconnects.take_due(up, &self.timings, &mut self.rng, now);
        let announce = self.reconnects.take_announce(up, &self.timings, &mut self.rng, now);
        if self.local.leaving {
            return;
        }
        for node in due {
            if let Some(peer) = self.admission.get(node) {
                self.out.push(Output::Dial { node: Some(node), at: peer.identity.address.quic() });
            }
        }
        if let Some(peer) = announce.and_then(|node| self.admission.get(node)) {
            self.membership.announce(peer.identity, now);
        }
    }

    /// Contacts reported nodes.
    fn contact_discovered(&mut self, now: Instant) {
        let (due, silent) = self.discovered.take_due(now);
        for approach in due {
            match approach {
                ContactAction::Announce(identity) => self.membership.announce(identity, now),
                ContactAction::Dial(identity) => {
                    self.membership.announce(identity, now);
                    self.dial(&identity);
                }
            }
        }
        for node in silent {
            // Its records were kept in case that it responds.
            if self.admission.get(node).is_none() {
                self.catalog.forget(node);
            }
        }
    }
}
