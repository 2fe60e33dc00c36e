//! Relays without a hop stream. They survive a restart without the help of another node.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::future::{Either, select};
use starling_connection::drain::DrainWatch;
use starling_host::half_close;
use starling_host::send_queue::has_unsent_bytes;
use starling_http::Stream;
use starling_http::stream::MAX_READ_SIZE;

use super::error::RelayError;
use super::local::{Source, stream_ends};
use super::{Side, reset};
use crate::parking::{LocalSocket, Parked, Ticket};

/// A connection without data for this time does not delay the stop of the node.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Relays between a client and its server until both directions have ended. If one connection fails, the other is reset.
///
/// Each connection comes with the bytes that must still be written to it. If the node restarts, both sockets are parked with
/// `ticket`.
pub(crate) async fn relay(
    [(client, mut for_client), (server, mut for_server)]: [(Stream, Bytes); 2],
    ticket: Ticket,
    drain: DrainWatch,
) {
    client.set_incomplete(true);
    server.set_incomplete(true);

    let has_data = AtomicBool::new(false);

    // Returns the side whose connection refused a write, if that ended the relay.
    let copying = async {
        let requests = pin!(copy(&client, &mut for_server, &server, &has_data));
        let responses = pin!(copy(&server, &mut for_client, &client, &has_data));

        let (first, second, receiver) = match select(requests, responses).await {
            Either::Left((first, responses)) => (first, responses, Side::Server),
            Either::Right((first, requests)) => (first, requests, Side::Client),
        };
        if first.is_ok() {
            select(second, pin!(half_close::keep_alive(client.plain()))).await;
        }
        matches!(first, Err(RelayError::Write(_))).then_some(receiver)
    };

    tokio::select! {
        biased;
        unwritable = copying => return match unwritable {
            Some(Side::Server) => forward_last_bytes(&server, for_client, &client).await,
            Some(Side::Client) => forward_last_bytes(&client, for_server, &server).await,
            None => {}
        },
        () = parking_due(&ticket, drain, &has_data, [&client, &server]) => {}
        never = half_close::watch(client.plain()) => never,
    }

    if let Some(sockets) = LocalSocket::new(client, for_client).zip(LocalSocket::new(server, for_server)) {
        ticket.park(Parked::Direct(sockets.into()));
    }
}

/// Writes the last bytes of a tunnel, and closes its connection.
pub(crate) async fn finish(stream: Stream, mut unwritten: Bytes, ticket: Ticket) {
    tokio::select! {
        biased;
        written = write(&stream, &mut unwritten) => return stream.set_incomplete(written.is_err()),
        () = ticket.due() => {}
    }
    if let Some(socket) = LocalSocket::new(stream, unwritten) {
        ticket.park(Parked::Ending(socket));
    }
}

/// After a write to `from` has failed, writes `unwritten` and the last bytes received from `from` to `to`.
async fn forward_last_bytes(mut from: &Stream, unwritten: Bytes, to: &Stream) {
    let mut last_bytes = vec![unwritten];
    last_bytes.extend(reset::read_last_bytes(&mut from).await);
    reset::write_last_bytes(&mut stream_ends(to).1, last_bytes).await;
}

async fn copy(mut from: &Stream, unwritten: &mut Bytes, to: &Stream, has_data: &AtomicBool) -> Result<(), RelayError> {
    loop {
        write(to, unwritten).await.map_err(RelayError::Write)?;
        *unwritten = from.next().await.map_err(RelayError::Read)?;
        if unwritten.is_empty() {
            to.set_incomplete(false);
            to.shutdown_write();
            return Ok(());
        }

        has_data.store(true, Ordering::Relaxed);
        if unwritten.len() > MAX_READ_SIZE / 2 {
            tokio::task::yield_now().await;
        }
    }
}

/// Writes all of `unwritten`. If the future is dropped, `unwritten` keeps the rest.
async fn write(to: &Stream, unwritten: &mut Bytes) -> io::Result<()> {
    while !unwritten.is_empty() {
        let written = poll_fn(|cx| to.poll_write(cx, &[IoSlice::new(unwritten)])).await?;
        unwritten.advance(written);
    }

    // Releases the shared read buffer.
    *unwritten = Bytes::new();
    Ok(())
}

/// Waits until the relay must be parked. Meanwhile, a relay that moves bytes, or has some for a slow reader, delays the
/// shutdown of a node that will not park it.
async fn parking_due(ticket: &Ticket, mut drain: DrainWatch, has_data: &AtomicBool, streams: [&Stream; 2]) {
    let delaying = async {
        let hold = drain.hold();
        drain.started().await;
        has_data.store(true, Ordering::Relaxed);

        loop {
            let is_busy = has_data.swap(false, Ordering::Relaxed)
                || streams.into_iter().filter_map(Stream::plain).any(has_unsent_bytes);
            let _idle = (!is_busy).then(|| hold.release());
            tokio::time::sleep(IDLE_TIMEOUT).await;
        }
    };

    tokio::select! {
        () = ticket.planned() => {}
        () = delaying => {}
    }
    ticket.due().await;
}
