//! Tells the attempts of a request whether an earlier one was charged, so that a quota counts the request once.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use starling_http::Failure;
use starling_proto::ErrorCode;
use starling_proto::error_code::Processed;

/// The number of attempts that a quota may have charged. An attempt with an unknown result counts.
#[derive(Debug, Default)]
pub(super) struct Charges(AtomicU32);

impl Charges {
    /// Notes an attempt that is being sent. Returns whether another one may have been charged.
    pub(super) fn on_sent(&self) -> bool {
        self.0.fetch_add(1, Relaxed) > 0
    }

    /// Notes that an attempt which was sent has ended with an error.
    pub(super) fn on_failed(&self, failure: &Failure) {
        if !may_be_charged(failure) {
            self.on_not_charged();
        }
    }

    /// Notes that no quota has counted an attempt which was sent.
    pub(super) fn on_not_charged(&self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// Whether an attempt that has failed may have counted against a quota. The serving node charges a request just before it
/// connects to the program, and a gateway before it turns to its link.
pub(super) fn may_be_charged(failure: &Failure) -> bool {
    failure.code.processed() == Processed::Maybe
        || matches!(failure.code, ErrorCode::UpstreamConnect | ErrorCode::UpstreamRefused)
        || failure.is_link_down
}
