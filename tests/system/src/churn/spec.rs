//! The specification of a request, encoded in its path, and the bodies that are derived from its nonce.

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;

/// Behavior of the service for one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Respond with `content-length`.
    Complete,
    /// Respond in chunks, with trailers.
    Chunked,
    /// Respond after a few milliseconds.
    Delayed,
    /// Send 1xx responses first.
    Interim,
    /// Respond without a body.
    Empty,
    /// Respond with `connection: close`.
    Close,
    /// Respond, then close without notice.
    SilentClose,
    /// Respond first, then read the request body.
    Early,
    /// Respond, and never read the request body.
    EarlyClose,
    /// Reset in the middle of the response.
    Reset,
    /// Close in the middle of the response.
    Cut,
    /// Close without a response.
    NoResponse,
    /// Reset with `REFUSED_STREAM` (HTTP/2).
    Refuse,
}

use Action::{
    Chunked, Close, Complete, Cut, Delayed, Early, EarlyClose, Empty, Interim, NoResponse, Refuse, Reset, SilentClose,
};

const ACTIONS: [(Action, &str, u32); 13] = [
    (Complete, "whole", 46),
    (Chunked, "pieces", 18),
    (Delayed, "late", 5),
    (Interim, "interim", 4),
    (Empty, "empty", 4),
    (Close, "close", 4),
    (SilentClose, "vanish", 4),
    (Early, "early", 3),
    (EarlyClose, "early-close", 2),
    (Reset, "reset", 3),
    (Cut, "cut", 3),
    (NoResponse, "silent", 2),
    (Refuse, "refuse", 2),
];

impl Action {
    fn random(rng: &mut StdRng) -> Self {
        let mut at = rng.random_range(0..100);
        for (action, _, share) in ACTIONS {
            if at < share {
                return action;
            }
            at -= share;
        }
        Complete
    }

    /// False if the service injects a fault.
    pub(super) const fn expects_success(self) -> bool {
        matches!(self, Complete | Chunked | Delayed | Interim | Empty | Close)
    }

    /// True if the TCP service resets the connection.
    pub(super) const fn resets_tcp(self) -> bool {
        matches!(self, Reset | NoResponse | EarlyClose)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RequestSpec {
    pub(super) nonce: u64,
    pub(super) action: Action,
    /// Size of the response body, in bytes.
    pub(super) response_len: usize,
    /// Size of the request body, in bytes.
    pub(super) request_len: usize,
}

impl RequestSpec {
    pub(super) fn random(rng: &mut StdRng, with_body: bool) -> Self {
        let action = Action::random(rng);
        let request_len = if with_body { size(rng) } else { 0 };
        Self { nonce: rng.random(), action, response_len: size(rng), request_len }
    }

    pub(super) fn path(&self) -> String {
        let name = ACTIONS.iter().find(|(action, ..)| *action == self.action).map_or("whole", |(_, name, _)| name);
        format!("/c/{:016x}/{name}/{}/{}", self.nonce, self.response_len, self.request_len)
    }

    pub(super) fn parse(path: &str) -> Option<Self> {
        let mut parts = path.strip_prefix("/c/")?.split('/');
        let nonce = u64::from_str_radix(parts.next()?, 16).ok()?;
        let name = parts.next()?;
        let action = ACTIONS.iter().find(|(_, known, _)| *known == name)?.0;
        let (response_len, request_len) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        parts.next().is_none().then_some(Self { nonce, action, response_len, request_len })
    }

    /// The nonce in hexadecimal, as in the header `x-nonce`.
    pub(super) fn name(&self) -> String {
        format!("{:016x}", self.nonce)
    }

    pub(super) fn response_body(&self) -> Bytes {
        body(self.nonce, self.response_len)
    }

    pub(super) fn request_body(&self) -> Bytes {
        body(self.nonce, self.request_len)
    }
}

/// A body size from 1 byte to 200 KB, usually small.
fn size(rng: &mut StdRng) -> usize {
    match rng.random_range(0..100) {
        0..80 => rng.random_range(1..2_000),
        80..97 => rng.random_range(2_000..20_000),
        _ => rng.random_range(20_000..200_000),
    }
}

/// The repeated nonce, so that any part of a body identifies its request.
pub(super) fn body(nonce: u64, len: usize) -> Bytes {
    let unit = format!("{nonce:016x};");
    Bytes::from(unit.repeat(len.div_ceil(unit.len()))).slice(..len)
}

/// Checks a streamed body against a nonce.
#[derive(Debug)]
pub(super) struct BodyChecker {
    unit: Vec<u8>,
    pub(super) seen: usize,
}

impl BodyChecker {
    pub(super) fn new(nonce: u64) -> Self {
        Self { unit: format!("{nonce:016x};").into_bytes(), seen: 0 }
    }

    /// Returns whether the next bytes are the expected ones.
    pub(super) fn take(&mut self, bytes: &[u8]) -> bool {
        let place = self.seen % self.unit.len();
        self.seen += bytes.len();

        let expected = self.unit.repeat((place + bytes.len()).div_ceil(self.unit.len()));
        expected[place..].starts_with(bytes)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn request_spec_round_trips_through_its_path() {
        let mut rng = StdRng::seed_from_u64(7);
        for n in 0..1_000 {
            let spec = RequestSpec::random(&mut rng, n % 2 == 0);
            assert_eq!(RequestSpec::parse(&spec.path()), Some(spec));
        }
        assert_eq!(ACTIONS.iter().map(|(.., share)| share).sum::<u32>(), 100);
        assert_eq!(RequestSpec::parse("/c/xyz/whole/1/1"), None);
    }

    #[test]
    fn body_with_wrong_nonce_or_offset_is_detected() {
        let text = body(1, 100);
        let mut checker = BodyChecker::new(1);
        assert!(checker.take(&text[..3]) && checker.take(&text[3..50]) && checker.take(&text[50..]));
        assert!(!BodyChecker::new(2).take(&text));
        assert!(!BodyChecker::new(1).take(&text[1..]));
    }
}
