//! A link gateway's part in the [pause](super::pause) of a tunnel.
//!
//! Only the two ends have sockets, so only they empty the tunnel. A gateway passes on their bytes and their notices. If the
//! gateway itself restarts, it asks the client's end to begin. After the server's direction has ended, the client's end may have
//! finished while its bytes still wait here, so the gateway then asks the server's end too.

use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use futures_util::future::select;
use starling_connection::StreamError;
use starling_http::Failure;
use starling_proto::ErrorCode;
use starling_proto::mesh::v1::PauseNotice;
use starling_telemetry::ByteCounts;

use super::Side;
use super::error::RelayError;
use super::link::LinkEnd;
use super::notices::{Pausable, REQUEST, advances, is_request};
use super::pause::{FIRST_REPEAT_DELAY, MAX_SILENCE, Paused, time_out};

/// The two sides of a tunnel at a gateway.
pub(super) struct Crossing<'c> {
    /// The program beyond the link.
    pub(super) side: Side,
    pub(super) link: &'c LinkEnd,
    pub(super) hop: &'c Pausable,
    pub(super) counts: &'c ByteCounts,
}

impl Crossing<'_> {
    /// Runs `relay` until the tunnel ends, or both ends have emptied it.
    pub(super) async fn run(
        self,
        relay: impl Future<Output = Result<Option<Paused>, Failure>>,
    ) -> Result<Option<Paused>, Failure> {
        let (client, server) = self.sides();
        let mut relay = pin!(relay);
        tokio::select! {
            biased;
            relayed = &mut relay => return relayed,
            () = client.requested() => {}
            () = server.requested() => {}
            () = client.ticket.due() => {}
        }

        let mut notices = Notices::default();
        let timeout =
            async { _ = select(pin!(time_out(client.connection())), pin!(time_out(server.connection()))).await };
        let relayed = tokio::select! {
            biased;
            () = self.forward(&mut notices) => None,
            relayed = relay => Some(relayed),
            // The tunnel has paused if only the client's last notice is missing.
            () = timeout => None,
        };

        if let Some(relayed) = &relayed {
            if relayed.is_ok() {
                let (of_client, of_server) = self.forwarded_bytes();
                notices.on_complete(of_client, of_server);
            }
            // The end of a stream may overtake the last notices.
            let _ = tokio::time::timeout(MAX_SILENCE, self.forward(&mut notices)).await;
        }

        tracing::debug!(side = ?self.side, ?notices, ?relayed, "the pause of a tunnel across a link has ended");

        // The exporting gateway's search for forged requests must have seen exactly the bytes that the server has got.
        let inspected = (self.side == Side::Client).then(|| self.link.received.load(Relaxed));
        match (notices.outcome(inspected), relayed) {
            (_, Some(Ok(_))) => Ok(None),
            (Some(is_complete), _) => Ok(Some(Paused { unwritten: Bytes::new(), is_complete })),
            (None, Some(failed)) => failed,
            (None, None) if notices.are_both_drained() => Err(StreamError::Reset(ErrorCode::Cancelled).into()),
            (None, None) => Err(RelayError::NotPaused.into()),
        }
    }

    /// The side of the client, and that of the server.
    const fn sides(&self) -> (&Pausable, &Pausable) {
        match self.side {
            Side::Client => (&self.link.pausable, self.hop),
            Side::Server => (self.hop, &self.link.pausable),
        }
    }

    /// The bytes of the client, and those of the server.
    fn forwarded_bytes(&self) -> (u64, u64) {
        let of_link = self.counts.sent.load(Relaxed);
        let of_hop = self.counts.received.load(Relaxed);
        match self.side {
            Side::Client => (of_link, of_hop),
            Side::Server => (of_hop, of_link),
        }
    }

    /// Passes on notices until both ends have emptied the tunnel. Cancel-safe.
    async fn forward(&self, notices: &mut Notices) {
        let (client, server) = self.sides();
        let mut of_client = client.inbox.pause.subscribe();
        let mut of_server = server.inbox.pause.subscribe();
        // An end drops a notice that arrives before its relay has begun.
        let mut must_repeat = true;
        // Only a client that does not respond may have finished.
        let mut client_may_have_finished = false;

        loop {
            let has_changed = notices.update(*of_client.borrow_and_update(), *of_server.borrow_and_update());
            if has_changed || must_repeat {
                let for_server = notices.for_server(client_may_have_finished);
                for (to, notice) in [(client, notices.for_client()), (server, for_server)] {
                    if let Some(notice) = notice {
                        to.send(PauseNotice { tunnel: to.tunnel, ..notice });
                    }
                }
            }
            if notices.are_both_drained() {
                return;
            }

            must_repeat = tokio::select! {
                _ = of_client.changed() => false,
                _ = of_server.changed() => false,
                () = tokio::time::sleep(FIRST_REPEAT_DELAY) => true,
            };
            client_may_have_finished = must_repeat && self.link.has_server_ended.load(Relaxed);
        }
    }
}

/// The notices of the two ends that a gateway passes on.
#[derive(Debug, Default, Clone, Copy, PartialEq)]
struct Notices {
    of_client: Option<PauseNotice>,
    of_server: Option<PauseNotice>,
}

impl Notices {
    /// Takes the latest notices. Each side counts three times at most, and the client's number of bytes only once. Returns whether
    /// there is anything new.
    fn update(&mut self, of_client: Option<PauseNotice>, of_server: Option<PauseNotice>) -> bool {
        let before = *self;
        if let Some(notice) = of_client
            && advances(before.of_client, notice)
        {
            let first = before.of_client.filter(|known| !is_request(known)).unwrap_or(notice);
            self.of_client = Some(PauseNotice { sent: first.sent, ..notice });
        }
        if of_server.is_some_and(|notice| advances(before.of_server, notice)) {
            self.of_server = of_server;
        }
        *self != before
    }

    /// Both directions have ended after these numbers of bytes. Either end may have finished without a notice.
    fn on_complete(&mut self, of_client: u64, of_server: u64) {
        let last = |sent| Some(PauseNotice { sent, ended: true, drained: true, ..PauseNotice::default() });
        self.update(last(of_client), last(of_server));
    }

    fn for_client(&self) -> Option<PauseNotice> {
        self.of_server.or_else(|| self.of_client.is_none().then_some(REQUEST))
    }

    fn for_server(&self, client_may_have_finished: bool) -> Option<PauseNotice> {
        self.of_client.or_else(|| (client_may_have_finished && self.of_server.is_none()).then_some(REQUEST))
    }

    fn are_both_drained(&self) -> bool {
        [self.of_client, self.of_server].iter().all(|notice| notice.is_some_and(|notice| notice.drained))
    }

    /// `Some` if the server's end has paused, with whether the tunnel is complete. `inspected`: the number of bytes that
    /// the client must have announced.
    fn outcome(&self, inspected: Option<u64>) -> Option<bool> {
        let client = self.of_client?;
        let server = self.of_server?;
        let has_paused = server.drained && !server.reset && !client.reset;
        (has_paused && inspected.is_none_or(|bytes| bytes == client.sent)).then_some(client.ended && server.ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first(sent: u64) -> PauseNotice {
        PauseNotice { sent, ..PauseNotice::default() }
    }

    fn last(sent: u64) -> PauseNotice {
        PauseNotice { drained: true, ..first(sent) }
    }

    #[test]
    fn gateway_requests_a_pause_until_either_end_has_begun() {
        let mut notices = Notices::default();
        assert_eq!(notices.for_client(), Some(REQUEST));

        assert!(notices.update(Some(first(5)), None));
        assert_eq!(notices.for_client(), None);
        assert_eq!(notices.outcome(None), None);

        assert!(notices.update(Some(first(5)), Some(last(9))));
        assert_eq!(notices.for_client(), Some(last(9)));
        assert_eq!(notices.outcome(Some(5)), Some(false));
    }

    #[test]
    fn server_is_asked_in_place_of_a_finished_client_and_learns_its_count() {
        let mut notices = Notices::default();
        assert_eq!(notices.for_server(false), None);
        assert_eq!(notices.for_server(true), Some(REQUEST));

        notices.update(None, Some(PauseNotice { ended: true, ..first(2) }));
        notices.on_complete(7, 2);
        assert_eq!(notices.for_server(true), Some(PauseNotice { ended: true, ..last(7) }));
        assert_eq!(notices.outcome(Some(7)), Some(true));
    }

    #[test]
    fn first_notices_replace_the_requests_of_the_other_gateway_for_good() {
        let mut notices = Notices::default();
        notices.update(Some(REQUEST), Some(REQUEST));

        assert!(notices.update(Some(first(5)), Some(first(9))));
        assert!(!notices.update(Some(REQUEST), Some(REQUEST)));
        assert_eq!((notices.for_server(true), notices.for_client()), (Some(first(5)), Some(first(9))));
    }

    #[test]
    fn client_that_announces_fewer_bytes_than_were_inspected_cannot_resume() {
        let mut notices = Notices::default();
        notices.update(Some(first(0)), Some(last(0)));
        notices.update(Some(last(8)), None);

        assert_eq!(notices.of_client, Some(last(0)));
        assert_eq!(notices.outcome(Some(8)), None);
    }

    #[test]
    fn further_notices_are_not_passed_on() {
        let mut notices = Notices::default();
        assert!(notices.update(Some(last(1)), Some(first(2))));
        assert!(!notices.update(Some(last(3)), Some(first(4))));
    }

    #[test]
    fn reset_or_complete_tunnel_does_not_resume() {
        let mut reset = Notices::default();
        reset.update(Some(last(1)), Some(PauseNotice { reset: true, ..last(2) }));
        assert_eq!(reset.outcome(None), None);

        let mut complete = Notices::default();
        complete.update(Some(PauseNotice { ended: true, ..first(1) }), Some(REQUEST));
        complete.on_complete(1, 2);
        assert_eq!(complete.for_client().map(|notice| notice.sent), Some(2));
        assert_eq!(complete.outcome(None), Some(true));
    }
}
