//! Applies the faults of a link to one TCP connection.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::AsyncWrite;
use tokio::time::{Instant, Sleep};

use super::{Link, LinkFaults, TCP_RETRANSMISSION};
use crate::TransportProtocol;

/// Maximum size of the delayed writes of a connection, in bytes. Like a TCP window, it limits the throughput.
const MAX_DELAYED_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(crate) struct TcpLink {
    faults: Arc<LinkFaults>,
    to: SocketAddr,
    wait: Option<Pin<Box<Sleep>>>,
    /// Set while writes are delayed.
    delayed: Option<Box<DelayedWrites>>,
}

#[derive(Debug)]
struct DelayedWrites {
    writes: VecDeque<(Instant, Bytes)>,
    bytes: usize,
    timer: Pin<Box<Sleep>>,
}

impl TcpLink {
    pub(crate) const fn new(faults: Arc<LinkFaults>, to: SocketAddr) -> Self {
        Self { faults, to, wait: None, delayed: None }
    }

    /// Pending while the connection is [cut](super::Cuts).
    #[inline]
    pub(crate) fn poll_uncut(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.faults.cuts.is_active() && self.faults.cuts.blocks(TransportProtocol::Tcp, self.to) {
            ready!(self.wait.insert(Box::pin(tokio::time::sleep(TCP_RETRANSMISSION))).as_mut().poll(cx));
        }
        Poll::Ready(())
    }

    /// Ready when `bytes` may be written. With `None`, the caller writes to the socket. With `Some(time)`, it passes the
    /// data and that time to [`Self::delay`] instead.
    #[inline]
    pub(crate) fn poll_write(&mut self, cx: &mut Context<'_>, bytes: usize) -> Poll<Option<Instant>> {
        ready!(self.poll_uncut(cx));

        let mut departure = None;
        while self.faults.is_active() {
            if let Some(wait) = &mut self.wait {
                ready!(wait.as_mut().poll(cx));
            }

            let held = self.faults.with_link(self.to.ip(), |link| link.holds(bytes));
            self.wait = held.map(|time| Box::pin(tokio::time::sleep(time)));
            if self.wait.is_none() {
                departure = self.faults.with_link(self.to.ip(), Link::departure);
                break;
            }
        }

        // After the end of a latency, no write may overtake the delayed ones.
        Poll::Ready(departure.or_else(|| self.delayed.as_ref().map(|_| Instant::now())))
    }

    /// Keeps data until its time.
    pub(crate) fn delay(&mut self, due: Instant, data: Bytes) {
        let delayed = self.delayed.get_or_insert_with(|| {
            Box::new(DelayedWrites {
                writes: VecDeque::new(),
                bytes: 0,
                timer: Box::pin(tokio::time::sleep_until(due)),
            })
        });
        delayed.bytes += data.len();
        delayed.writes.push_back((due, data));
    }

    /// Writes the delayed data that is due. Ready when there is room for more.
    #[inline]
    pub(crate) fn poll_room(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        match self.poll_flush(cx, socket) {
            Poll::Pending if self.delayed.as_ref().is_some_and(|delayed| delayed.bytes < MAX_DELAYED_BYTES) => {
                Poll::Ready(Ok(()))
            }
            flushed => flushed,
        }
    }

    /// Writes the delayed data that is due. Ready when none is left.
    #[inline]
    pub(crate) fn poll_flush(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        if let Some(delayed) = &mut self.delayed {
            ready!(delayed.poll_flush(cx, socket))?;
            self.delayed = None;
        }
        Poll::Ready(Ok(()))
    }
}

impl DelayedWrites {
    #[cold]
    fn poll_flush(&mut self, cx: &mut Context<'_>, socket: &mut (impl AsyncWrite + Unpin)) -> Poll<io::Result<()>> {
        while let Some((due, data)) = self.writes.front_mut() {
            if *due > Instant::now() {
                self.timer.as_mut().reset(*due);
                ready!(self.timer.as_mut().poll(cx));
            }

            let written = ready!(Pin::new(&mut *socket).poll_write(cx, data))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }

            data.advance(written);
            self.bytes -= written;
            if data.is_empty() {
                self.writes.pop_front();
            }
        }
        Poll::Ready(Ok(()))
    }
}
