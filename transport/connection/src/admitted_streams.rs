//! Tells a caller which of its streams a stopping node has not processed, like the GOAWAY frame of HTTP/2 (RFC 9113, section 6.8).
//!
//! A request can cross the close of its connection, so no refusal reaches it. The close therefore names the first stream that was
//! not admitted. A close has only a code and a reason, so the number is part of the reason.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use starling_proto::ErrorCode;

use crate::CloseReason;

/// The reason of such a close is this text, the index of a stream, and [`REASON_END`].
const REASON_START: &str = "this node stops (first unprocessed stream: ";
/// A reason may be truncated to fit its packet. The end shows that the number is complete.
const REASON_END: char = ')';
/// Set once no stream is admitted any more. Stream indexes have at most 60 bits.
const CLOSED: u64 = 1 << 63;

/// The index after the last bidirectional stream of the peer that this node may have processed.
#[derive(Debug, Default)]
pub(crate) struct AdmittedStreams(AtomicU64);

impl AdmittedStreams {
    /// Returns false after [`Self::close`].
    pub(crate) fn admit(&self, index: u64) -> bool {
        self.0.fetch_max(index + 1, SeqCst) & CLOSED == 0
    }

    /// Admits no further stream. Returns the reason with which to close the connection.
    pub(crate) fn close(&self) -> String {
        let first_unprocessed = self.0.fetch_or(CLOSED, SeqCst) & !CLOSED;
        format!("{REASON_START}{first_unprocessed}{REASON_END}")
    }
}

/// Whether the peer has closed the connection without admitting the stream with this index.
pub(crate) fn is_unprocessed(close: &CloseReason, index: u64) -> bool {
    let CloseReason::PeerClosed { code: Some(ErrorCode::Draining), reason } = close else { return false };
    let number = reason.strip_prefix(REASON_START).and_then(|rest| rest.strip_suffix(REASON_END));

    number.and_then(|number| number.parse::<u64>().ok()).is_some_and(|first_unprocessed| index >= first_unprocessed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draining(reason: &str) -> CloseReason {
        CloseReason::PeerClosed { code: Some(ErrorCode::Draining), reason: reason.to_owned() }
    }

    #[test]
    fn only_streams_after_the_highest_admitted_one_are_unprocessed() {
        let admitted = AdmittedStreams::default();
        assert!(admitted.admit(7));
        assert!(admitted.admit(3));
        let close = draining(&admitted.close());

        let unprocessed: Vec<_> = (0..10).filter(|&index| is_unprocessed(&close, index)).collect();
        assert_eq!(unprocessed, [8, 9]);
    }

    #[test]
    fn no_stream_is_admitted_after_the_close() {
        let admitted = AdmittedStreams::default();
        let reason = admitted.close();

        assert!(is_unprocessed(&draining(&reason), 0));
        assert!(!admitted.admit(5));
        assert_eq!(admitted.close(), reason);
    }

    #[test]
    fn stream_may_be_processed_if_the_reason_is_truncated_or_from_an_earlier_release() {
        let admitted = AdmittedStreams::default();
        assert!(admitted.admit(122));
        let reason = admitted.close();

        for length in 0..reason.len() {
            assert!(!is_unprocessed(&draining(&reason[..length]), 500), "{length}");
        }
    }
}
