//! Tells streams from ordinary responses, and clients that end a stream from those that give up on a stalled download.

use std::time::{Duration, Instant};

use starling_proto::Protocol;

use crate::Delivery;

/// Data that arrives this long after the start of the last burst begins another one.
const BURST_INTERVAL: Duration = Duration::from_millis(250);
/// A body of unknown length is a stream from this many bursts on. A page that flushes its header early has two.
const STREAM_BURSTS: u8 = 3;
/// Such a body has stalled after this many times its longest pause.
const STALL_FACTOR: u32 = 3;
/// The time of a longer transfer depends on its size and on the client.
const MAX_TRANSFER_TIME: Duration = Duration::from_secs(30);
/// A client that leaves sooner after the head did not want the body.
const MIN_STALL: Duration = Duration::from_millis(250);
const STREAM_TYPES: [&str; 5] = [
    "text/event-stream",
    "multipart/x-mixed-replace",
    "application/x-ndjson",
    "application/stream+json",
    "application/grpc-web",
];

/// The kind of a body, according to the head of the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyKind {
    /// The body has this length, in bytes. While the body is sent, the value counts down the remaining bytes.
    Sized(u64),
    /// The length is unknown.
    Unsized,
    /// The media type is that of a stream.
    Stream,
}

impl BodyKind {
    /// The content type is only looked up if the length is unknown.
    #[inline]
    pub fn new<'h>(length: Option<u64>, content_type: impl FnOnce() -> Option<&'h [u8]>) -> Self {
        if let Some(length) = length {
            return Self::Sized(length);
        }

        let content_type = content_type().unwrap_or_default();
        let is_type = |name: &&str| {
            content_type.get(..name.len()).is_some_and(|start| start.eq_ignore_ascii_case(name.as_bytes()))
        };
        if STREAM_TYPES.iter().any(is_type) { Self::Stream } else { Self::Unsized }
    }
}

/// A response whose head has arrived.
#[derive(Debug)]
pub(crate) struct ResponseProgress {
    kind: BodyKind,
    pub(crate) began: Instant,
    bursts: u8,
    last_burst: Instant,
    longest_pause: Duration,
    /// The client has all the data that has arrived.
    is_awaited: bool,
}

impl ResponseProgress {
    pub(crate) const fn new(kind: BodyKind, now: Instant) -> Self {
        Self { kind, began: now, bursts: 0, last_burst: now, longest_pause: Duration::ZERO, is_awaited: false }
    }

    #[inline]
    pub(crate) fn on_data(&mut self, bytes: u64, now: impl FnOnce() -> Instant) {
        self.is_awaited = false;

        match &mut self.kind {
            BodyKind::Sized(remaining) => *remaining = remaining.saturating_sub(bytes),
            BodyKind::Unsized if bytes > 0 => {
                let now = now();
                if self.bursts == 0 || now >= self.last_burst + BURST_INTERVAL {
                    self.bursts = self.bursts.saturating_add(1);
                    self.longest_pause = self.longest_pause.max(now.duration_since(self.last_burst));
                    self.last_burst = now;
                }
            }
            BodyKind::Unsized | BodyKind::Stream => {}
        }
    }

    pub(crate) const fn on_pending(&mut self) {
        self.is_awaited = true;
    }

    /// Classifies the response at its end. `is_cut`: the client left before the end.
    #[inline]
    pub(crate) fn delivery(&self, protocol: Protocol, started: Instant, ended: Instant, is_cut: bool) -> Delivery {
        let transfer = ended.duration_since(self.began);
        let stream = || Delivery::Stream(self.began.duration_since(started));

        match self.kind {
            BodyKind::Stream => stream(),
            BodyKind::Unsized if self.has_streamed(protocol, ended, is_cut) => stream(),
            BodyKind::Unsized | BodyKind::Sized(1..) if is_cut && transfer >= MIN_STALL => {
                if self.is_awaited {
                    Delivery::Stalled
                } else {
                    stream()
                }
            }
            BodyKind::Sized(0) if transfer >= MAX_TRANSFER_TIME => stream(),
            _ => Delivery::Ordinary,
        }
    }

    /// Whether the bursts of a body of unknown length show that it is a stream.
    #[inline]
    fn has_streamed(&self, protocol: Protocol, ended: Instant, is_cut: bool) -> bool {
        let silence = ended.duration_since(self.last_burst);
        if protocol == Protocol::Grpc {
            // A unary call has one message, which its trailers follow at once.
            return self.bursts > 1 || (self.bursts == 1 && (is_cut || silence >= BURST_INTERVAL));
        }
        self.bursts >= STREAM_BURSTS && !(is_cut && silence > self.longest_pause * STALL_FACTOR)
    }
}

#[cfg(test)]
mod tests {
    use super::BodyKind::{Sized, Unsized};
    use super::*;

    #[derive(Debug, Clone, Copy, PartialEq)]
    enum End {
        Complete,
        LeftWaiting,
        LeftUnread,
    }

    #[test]
    fn delivery_follows_from_the_head_the_times_of_the_data_and_the_end() {
        use Delivery::{Ordinary, Stalled};
        use End::{Complete, LeftUnread, LeftWaiting};
        use Protocol::{Grpc, Http};

        let started = Instant::now();
        let at = |millis| started + Duration::from_millis(millis);
        let stream = Delivery::Stream(Duration::from_millis(5));
        let events = BodyKind::new(None, || Some(b"Text/Event-Stream; charset=utf-8"));

        for (protocol, kind, data, ended, end, expected) in [
            (Http, events, &[5][..], 5_000, LeftWaiting, stream),
            (Http, Unsized, &[5, 500, 1_000], 1_200, LeftWaiting, stream),
            (Http, Unsized, &[5, 31_000], 31_000, Complete, Ordinary),
            (Http, Unsized, &[5], 2_000, LeftWaiting, Stalled),
            (Http, Sized(9), &[5], 2_000, LeftWaiting, Stalled),
            (Http, Sized(9), &[5], 2_000, LeftUnread, stream),
            (Http, Sized(9), &[5], 6, LeftWaiting, Ordinary),
            (Http, Sized(1), &[900], 900, LeftWaiting, Ordinary),
            (Grpc, Unsized, &[2_000], 2_000, Complete, Ordinary),
            (Grpc, Unsized, &[5], 2_000, Complete, stream),
            (Grpc, Unsized, &[5], 2_000, LeftWaiting, stream),
            (Grpc, Unsized, &[], 2_000, LeftWaiting, Stalled),
            (Http, Unsized, &[5, 500, 1_000], 3_000, LeftWaiting, Stalled),
        ] {
            let mut progress = ResponseProgress::new(kind, at(5));
            for millis in data {
                progress.on_data(1, || at(*millis));
            }
            if end == LeftWaiting {
                progress.on_pending();
            }

            let delivery = progress.delivery(protocol, started, at(ended), end != Complete);
            assert_eq!(delivery, expected, "{protocol} {kind:?} {data:?} {end:?}");
        }
    }
}
