//! The patterns of `telemetry.long_polls`.
//!
//! A long poll is a request that the server holds until it has news, so its duration is not latency.

use http::Method;

use crate::read::{Read, invalid};

/// Common names, and those of Consul, etcd, Kubernetes, Socket.IO and `CouchDB`.
pub(crate) const DEFAULTS: &str = "*/poll, */longpoll, */long-poll, */Watch, */Subscribe, ?wait=*, ?watch=true, ?watch=1, ?transport=polling, ?feed=longpoll";

/// A path or a query parameter, with at most one `*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LongPoll {
    is_parameter: bool,
    prefix: String,
    /// The text after the `*`. With `None`, the pattern has no `*`, and `prefix` must match exactly.
    suffix: Option<String>,
}

impl LongPoll {
    pub(crate) fn read(text: &str) -> Read<Self> {
        let pattern = text.strip_prefix('?').unwrap_or(text);
        if !text.starts_with(['/', '*', '?'])
            || pattern.is_empty()
            || pattern.contains(['?', '&', ' '])
            || pattern.matches('*').count() > 1
        {
            let hint =
                "write a path such as \"/jobs/*/next\", or a query parameter such as \"?wait=*\", with at most one *";
            return Err(invalid(format!("'{text}' is not a pattern"), hint));
        }

        let mut parts = pattern.split('*').map(str::to_owned);
        Ok(Self { is_parameter: text.starts_with('?'), prefix: parts.next().unwrap_or_default(), suffix: parts.next() })
    }

    fn matches(&self, text: &[u8]) -> bool {
        match &self.suffix {
            Some(suffix) => {
                text.strip_suffix(suffix.as_bytes()).is_some_and(|rest| rest.starts_with(self.prefix.as_bytes()))
            }
            None => text == self.prefix.as_bytes(),
        }
    }
}

/// All patterns.
#[derive(Debug)]
pub struct LongPolls {
    paths: Vec<LongPoll>,
    parameters: Vec<LongPoll>,
}

impl FromIterator<LongPoll> for LongPolls {
    fn from_iter<I: IntoIterator<Item = LongPoll>>(patterns: I) -> Self {
        let (parameters, paths) = patterns.into_iter().partition(|pattern| pattern.is_parameter);
        Self { paths, parameters }
    }
}

impl LongPolls {
    /// Whether a request is a long poll; `target` is its path and query.
    ///
    /// Parameters count only in GET requests: a write with `wait=true` is no poll.
    #[must_use]
    pub fn contains(&self, method: &Method, target: &[u8]) -> bool {
        let mut parts = target.splitn(2, |byte| *byte == b'?');
        let path = parts.next().unwrap_or_default();
        let has_parameter = |query: &[u8]| {
            query
                .split(|byte| *byte == b'&')
                .any(|parameter| self.parameters.iter().any(|pattern| pattern.matches(parameter)))
        };

        self.paths.iter().any(|pattern| pattern.matches(path))
            || (method == Method::GET && parts.next().is_some_and(has_parameter))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_match_whole_segments_and_parameters() {
        let polls: LongPolls = crate::Telemetry::default().long_polls.into_iter().collect();

        for target in ["/poll", "/bus/7/poll?x=1", "/v1/kv/a?index=3&wait=5m", "/socket.io/?EIO=4&transport=polling"] {
            assert!(polls.contains(&Method::GET, target.as_bytes()), "{target}");
        }
        for target in ["/", "/polls", "/poll/7", "/?next=/poll", "/?nowait=1", "/?watch=10"] {
            assert!(!polls.contains(&Method::GET, target.as_bytes()), "{target}");
        }
        assert!(!polls.contains(&Method::PUT, b"/points?wait=true"));
    }

    #[test]
    fn pattern_that_could_never_match_is_refused() {
        for text in ["", "?", "poll", "/a?wait=1", "/*/a/*", "GET /poll"] {
            assert!(LongPoll::read(text).is_err(), "{text}");
        }
    }
}
