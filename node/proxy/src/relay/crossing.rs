//! A link gateway's part in the [pause](super::pause) of a tunnel.
//!
//! Only the two ends have sockets, so only they empty the tunnel. A gateway passes on their bytes and their notices. If the
//! gateway itself restarts, it asks the client's end to begin.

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
use super::notices::Pausable;
use super::pause::{FIRST_REPEAT_DELAY, MAX_SILENCE, Paused, time_out};

/// Makes the client's end pause. That end never reaches this count, so it reads on until the last notice of the server's end
/// replaces this one.
const REQUEST: PauseNotice = PauseNotice { tunnel: 0, sent: u64::MAX, ended: false, drained: false, reset: false };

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
            () = timeout => return Err(RelayError::NotPaused.into()),
        };

        if let Some(relayed) = &relayed {
            if relayed.is_ok() {
                notices.on_server_ended(self.sent_to_client());
            }
            // The end of a stream may overtake the last notices.
            let _ = tokio::time::timeout(MAX_SILENCE, self.forward(&mut notices)).await;
        }

        // The exporting gateway's search for forged requests must have seen exactly the bytes that the server has got.
        let inspected = (self.side == Side::Client).then(|| self.link.received.load(Relaxed));
        match (notices.outcome(inspected), relayed) {
            (_, Some(Ok(_))) => Ok(None),
            (Some(is_complete), _) => Ok(Some(Paused { unwritten: Bytes::new(), is_complete })),
            (None, Some(failed)) => failed,
            (None, None) => Err(StreamError::Reset(ErrorCode::Cancelled).into()),
        }
    }

    /// The side of the client, and that of the server.
    const fn sides(&self) -> (&Pausable, &Pausable) {
        match self.side {
            Side::Client => (&self.link.pausable, self.hop),
            Side::Server => (self.hop, &self.link.pausable),
        }
    }

    fn sent_to_client(&self) -> u64 {
        match self.side {
            Side::Client => self.counts.received.load(Relaxed),
            Side::Server => self.counts.sent.load(Relaxed),
        }
    }

    /// Passes on notices until both ends have emptied the tunnel. Cancel-safe.
    async fn forward(&self, notices: &mut Notices) {
        let (client, server) = self.sides();
        let mut of_client = client.inbox.pause.subscribe();
        let mut of_server = server.inbox.pause.subscribe();
        // An end drops a notice that arrives before its relay has begun.
        let mut must_repeat = true;

        loop {
            let has_changed = notices.update(*of_client.borrow_and_update(), *of_server.borrow_and_update());
            if has_changed || must_repeat {
                for (to, notice) in [(client, notices.for_client()), (server, notices.of_client)] {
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
    /// Takes the latest notices. Each side counts twice at most, and the client's number of bytes only once. Returns whether
    /// there is anything new.
    fn update(&mut self, of_client: Option<PauseNotice>, of_server: Option<PauseNotice>) -> bool {
        let before = *self;
        if let Some(notice) = of_client
            && advances(before.of_client, notice)
        {
            self.of_client = Some(PauseNotice { sent: before.of_client.unwrap_or(notice).sent, ..notice });
        }
        if of_server.is_some_and(|notice| advances(before.of_server, notice)) {
            self.of_server = of_server;
        }
        *self != before
    }

    /// Both directions have ended after `sent` bytes of the server. Its end may have finished without a notice.
    fn on_server_ended(&mut self, sent: u64) {
        self.update(None, Some(PauseNotice { sent, ended: true, drained: true, ..PauseNotice::default() }));
    }

    fn for_client(&self) -> Option<PauseNotice> {
        self.of_server.or_else(|| self.of_client.is_none().then_some(REQUEST))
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

fn advances(known: Option<PauseNotice>, notice: PauseNotice) -> bool {
    known.is_none_or(|known| notice.drained && !known.drained)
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
        complete.on_server_ended(2);
        assert_eq!(complete.for_client().map(|notice| notice.sent), Some(2));
        assert_eq!(complete.outcome(None), Some(true));
    }
}
