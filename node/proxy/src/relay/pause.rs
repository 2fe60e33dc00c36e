//! Empties the hop stream of a tunnel, so that another stream can continue it. Both ends take the same steps, and either may
//! begin:
//!
//! 1. Stop reading the program's socket, and say how many bytes were sent.
//! 2. Read as many bytes as the other end has sent, into memory, and say so.
//! 3. Keep the stream until the other end has done the same.
//!
//! An end that fails in step 2 resets its program and forgets the tunnel. So a tunnel resumes only if no byte is missing.
//!
//! A reset by a program takes the same steps, because the reset of a stream would overtake its last bytes.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::FusedFuture;
use starling_connection::{Connection, StreamError};
use starling_proto::ErrorCode;
use starling_proto::mesh::v1::PauseNotice;

use super::error::RelayError;
use super::hop::{HopSink, HopSource};
use super::local::{Sink, Source};
use super::notices::Pausable;
use super::reset;

/// Time after which an unanswered notice is repeated. It doubles each time.
pub(super) const FIRST_REPEAT_DELAY: Duration = Duration::from_millis(250);
/// Silence of the peer that fails a pause. All other tunnels of a restarting node wait meanwhile.
pub(super) const MAX_SILENCE: Duration = Duration::from_secs(2);
/// Time for a pause if the peer is only slow.
pub(crate) const MAX_PAUSE_TIME: Duration = Duration::from_secs(10);
/// Maximum number of bytes that a pause buffers for the local program: twice the largest window of a stream.
const MAX_UNWRITTEN: usize = 16 << 20;

/// A tunnel whose hop stream is empty.
#[derive(Debug)]
pub(crate) struct Paused {
    /// Bytes not yet written to the local program.
    pub(crate) unwritten: Bytes,
    /// Both directions have ended, so the tunnel needs no other stream.
    pub(crate) is_complete: bool,
}

/// Pauses a tunnel, at the request of either end. Fails if the program at the other end has reset it.
pub(super) async fn pause(
    pausable: &Pausable,
    (source, sink): (&mut impl Source, &mut impl Sink),
    (hop_source, hop_sink): (&mut HopSource, &mut HopSink),
    unwritten: Vec<u8>,
) -> Result<Paused, RelayError> {
    for bytes in source.take_delayed().map_err(RelayError::Read)? {
        hop_sink.write(bytes);
    }

    let own = notice(pausable, hop_sink);
    let emptied = empty_stream(pausable, own, hop_source, hop_sink, unwritten).await;
    let (unwritten, other) = emptied.inspect_err(|_| pausable.ticket.parking().on_reset())?;

    let Some(PauseNotice { reset: true, ended, .. }) = other else {
        return Ok(Paused { unwritten, is_complete: other.is_none_or(|other| other.ended && own.ended) });
    };
    if reset::write_last_bytes(sink, vec![unwritten]).await && ended {
        sink.end().await;
    }
    Err(StreamError::Reset(ErrorCode::Cancelled).into())
}

/// After the local connection has failed with `error`: waits until the other end has all bytes that the program has sent.
pub(super) async fn announce_reset(
    pausable: &Pausable,
    error: &RelayError,
    source: &mut impl Source,
    (hop_source, hop_sink): (&mut HopSource, &mut HopSink),
) {
    if matches!(error, RelayError::Write(_)) && !hop_sink.has_ended {
        for bytes in reset::read_last_bytes(source).await {
            hop_sink.write(bytes);
        }
    }

    // In an outage, a reset drops what was not delivered, as it does without the mesh.
    if hop_sink.sent > 0 && !hop_source.connection().is_silent() {
        let own = PauseNotice { reset: true, ..notice(pausable, hop_sink) };
        let _ = empty_stream(pausable, own, hop_source, hop_sink, Vec::new()).await;
    }
}

fn notice(pausable: &Pausable, sink: &HopSink) -> PauseNotice {
    PauseNotice { tunnel: pausable.tunnel, sent: sink.sent, ended: sink.has_ended, ..PauseNotice::default() }
}

/// Returns the bytes not yet written to the local program, and the notice of the other end. An end that has finished
/// its relay sends no notice.
async fn empty_stream(
    pausable: &Pausable,
    own: PauseNotice,
    source: &mut HopSource,
    sink: &mut HopSink,
    mut unwritten: Vec<u8>,
) -> Result<(Bytes, Option<PauseNotice>), RelayError> {
    pausable.send(own);

    let mut inbox = pausable.inbox.pause.subscribe();
    let mut repeating = pin!(repeat(pausable, own));
    let mut timeout = pin!(time_out(source.connection().clone()));
    let mut sending = pin!(send_rest(sink).fuse());
    let mut is_at_end = false;

    // Read until everything that the other end has sent is here.
    let other = loop {
        let other = *inbox.borrow_and_update();
        let is_drained = match other {
            Some(other) => other.sent == source.received,
            None => is_at_end && sending.is_terminated(),
        };
        if is_drained {
            break other;
        }
        if unwritten.len() > MAX_UNWRITTEN {
            return Err(RelayError::NotPaused);
        }

        tokio::select! {
            biased;
            _ = inbox.changed() => {}
            () = &mut sending => {}
            bytes = source.next(), if !is_at_end => match bytes? {
                Some(bytes) => unwritten.extend_from_slice(&bytes),
                None => is_at_end = true,
            },
            never = &mut repeating, if other.is_none() => never,
            () = &mut timeout => return Err(RelayError::NotPaused),
        }
    };
    pausable.send(PauseNotice { drained: true, ..own });

    // Keep the stream until the other end has drained it too.
    let has_failed = sending.is_terminated() && !own.ended;
    if other.is_some_and(|other| !other.reset) && !has_failed {
        tokio::select! {
            _ = inbox.wait_for(|other| other.is_some_and(|other| other.drained)) => {}
            () = sending, if !own.ended => {}
            _ = source.connection().closed() => {}
            () = timeout => {}
        }
    }

    Ok((unwritten.into(), other))
}

/// Repeats a notice, because the other end drops one that arrives before its relay has begun.
async fn repeat(pausable: &Pausable, notice: PauseNotice) -> ! {
    let mut delay = FIRST_REPEAT_DELAY;
    loop {
        tokio::time::sleep(delay).await;
        pausable.send(notice);
        delay *= 2;
    }
}

/// Returns when the peer has stopped reading, or has received the end of the stream.
async fn send_rest(sink: &mut HopSink) {
    if sink.flush().await.is_ok() {
        sink.wait_until_received().await;
    }
}

/// Returns when the pause must be given up: the peer was silent for `MAX_SILENCE`, or `MAX_PAUSE_TIME` has passed.
pub(super) async fn time_out(connection: Connection) {
    let _outstanding = connection.begin_request();
    let silent = async {
        while let Some(remaining) = MAX_SILENCE.checked_sub(connection.silent_for()) {
            tokio::time::sleep(remaining).await;
        }
    };
    let _ = tokio::time::timeout(MAX_PAUSE_TIME, silent).await;
}
