use starling_proto::Endpoint;

use super::PickOptions;
use crate::Entry;

/// Decides which endpoints one request may use.
pub(super) struct EndpointFilter<'a, F> {
    pub(super) options: PickOptions<'a>,
    pub(super) is_avoided: &'a F,
    /// Panic mode: circuit breakers are ignored.
    pub(super) panic: bool,
    pub(super) now: u64,
}

/// Whether a request may use an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    Allowed,
    /// The request has started the probe of the half-open circuit breaker and must be sent.
    Probe,
    /// Only if there is no alternative.
    Rejected,
}

impl<F: Fn(&Endpoint) -> bool> EndpointFilter<'_, F> {
    /// Checks an endpoint that is ready. After [`Admission::Probe`] the caller must send the request there.
    pub(super) fn admission(&self, entry: &Entry) -> Admission {
        let breaker = entry.stats().breaker();
        let passes = self.passes(entry);
        let may_pass = passes || (self.options.may_probe && breaker.can_probe(self.now));
        if !may_pass || self.excludes(entry) || self.avoids(entry) {
            return Admission::Rejected;
        }
        if passes {
            Admission::Allowed
        } else if breaker.try_probe(self.now) {
            Admission::Probe
        } else {
            Admission::Rejected
        }
    }

    /// Is its circuit breaker closed, or ignored?
    #[inline]
    pub(super) fn passes(&self, entry: &Entry) -> bool {
        entry.stats().breaker().is_closed() || self.panic
    }

    pub(super) fn excludes(&self, entry: &Entry) -> bool {
        self.options.exclude.contains(&entry.endpoint().key)
    }

    pub(super) fn avoids(&self, entry: &Entry) -> bool {
        (self.is_avoided)(entry.endpoint())
    }
}
