use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use starling_http::Stream;
use starling_http::stream::MAX_READ_SIZE;
use starling_routing::{Outcome, Pick};
use starling_telemetry::{ByteCounts, RequestObserver};
use starling_transport::drain::DrainHold;
use starling_transport::{RecvHalf, SendHalf};

use crate::relay::{Handover, Sink, Source, http2_ends, record_end, relay, stream_ends};

/// A stream that an application of the service has accepted, and the observer of its traffic.
pub(super) struct Tunnel {
    pub(super) send: SendHalf,
    pub(super) recv: RecvHalf,
    /// First bytes of the application, if they were read already.
    pub(super) first_data: Bytes,
    pub(super) pick: Pick,
    pub(super) observer: RequestObserver,
    pub(super) drain_hold: DrainHold,
    /// `None`: the stream stays on its connection.
    pub(super) handover: Option<Handover>,
}

/// Maximum time that an application has to close a connection that was discarded unused.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

impl Tunnel {
    /// Waits for the first bytes of the application; false if it closed the connection instead.
    pub(super) async fn wait_for_data(&mut self) -> bool {
        match self.recv.read_raw(MAX_READ_SIZE).await {
            Ok(Some(bytes)) => {
                self.first_data = bytes;
                true
            }
            Ok(None) | Err(_) => false,
        }
    }

    /// Closes a stream on which nothing was sent, so that the application sees the end of a connection and no error.
    pub(super) fn discard(self) {
        let Self { mut send, mut recv, mut observer, .. } = self;
        observer.discard();
        if send.finish().is_ok() {
            tokio::spawn(async move {
                let _ = tokio::time::timeout(DISCARD_TIMEOUT, async {
                    while let Ok(Some(_)) = recv.read_raw(1024).await {}
                })
                .await;
            });
        }
    }

    /// Relays `buffered`, which was read from `stream` before, and then all that follows.
    pub(super) async fn relay(self, stream: Stream, buffered: Bytes) {
        self.relay_between(stream_ends(stream), buffered).await;
    }

    /// Relays an HTTP/2 stream. It is reset with `reset_reason` if the service fails.
    pub(super) async fn relay_http2(self, recv: h2::RecvStream, send: h2::SendStream<Bytes>, reset_reason: h2::Reason) {
        self.relay_between(http2_ends(recv, send, reset_reason), Bytes::new()).await;
    }

    async fn relay_between(self, ends: (impl Source, impl Sink), buffered: Bytes) {
        let Self { send, recv, first_data, mut pick, mut observer, drain_hold, handover } = self;
        let counts = Arc::new(ByteCounts::default());
        observer.on_switched(&counts);
        let (source, mut sink) = ends;
        counts.received.fetch_add(first_data.len() as u64, Ordering::Relaxed);
        if !first_data.is_empty() && sink.send(first_data).await.is_err() {
            return observer.on_done();
        }
        let ends = (source, sink);
        let result = relay(ends, buffered, (send, recv), handover, &counts, &drain_hold).await;
        if let Some(code) = record_end(&mut observer, result) {
            pick.on_outcome(Outcome::from_error(code), Instant::now());
        }
    }
}
