//! B3, the trace context of Zipkin, in the single header `b3` and in the headers `x-b3-*`.

use bytes::Bytes;
use http::HeaderMap;
use starling_proto::mesh::v1::Header;

use crate::trace::{Sampler, TraceContext, hex};

const SINGLE: &str = "b3";
const TRACE_ID: &str = "x-b3-traceid";
const SPAN_ID: &str = "x-b3-spanid";
const PARENT_SPAN_ID: &str = "x-b3-parentspanid";
const SAMPLED: &str = "x-b3-sampled";
const FLAGS: &str = "x-b3-flags";

/// Whether the header has a trace id or a sampling decision. Runs for each header of a request, so the length comes first.
#[inline]
fn is_b3(name: &[u8]) -> bool {
    match name.len() {
        2 => name == SINGLE.as_bytes(),
        12 => name.starts_with(b"x-b3-"),
        _ => false,
    }
}

/// The B3 headers of a request.
#[derive(Debug, Default)]
pub(crate) struct B3 {
    /// Trace id and span id.
    ids: Option<(u128, u64)>,
    /// `None`: the receiver decides.
    pub(crate) sampled: Option<bool>,
}

impl B3 {
    /// The single header has precedence. Of repeated headers, the first counts.
    #[inline]
    pub(crate) fn of_headers(headers: &HeaderMap) -> Option<Self> {
        headers.keys().any(|name| is_b3(name.as_ref())).then(|| Self::parse(headers))
    }

    #[cold]
    fn parse(headers: &HeaderMap) -> Self {
        let get = |name: &str| headers.get(name).map(http::HeaderValue::as_bytes);
        let mut single = get(SINGLE).unwrap_or_default().split(|byte| *byte == b'-');
        let (first, span, state) = (single.next(), single.next(), single.next());
        if let Some(ids) = ids(first, span) {
            return Self { ids: Some(ids), sampled: decision(state) };
        }
        let debug = get(FLAGS).filter(|flags| *flags == b"1");
        let sampled = decision(first).or(decision(debug)).or(decision(get(SAMPLED)));
        Self { ids: ids(get(TRACE_ID), get(SPAN_ID)), sampled }
    }

    pub(crate) fn context(&self, sampler: Sampler) -> Option<TraceContext> {
        self.ids.map(|(trace, span)| TraceContext::of_ids(trace, span, self.sampled, sampler))
    }
}

fn ids(trace: Option<&[u8]>, span: Option<&[u8]>) -> Option<(u128, u64)> {
    let span = hex(span.filter(|span| span.len() == 16)?).filter(|span| *span != 0)?;
    Some((trace_id(trace?)?, span))
}

/// 128 bits, or 64 that are padded with zeros.
fn trace_id(text: &[u8]) -> Option<u128> {
    let (high, low) = matches!(text.len(), 16 | 32).then(|| text.split_at(text.len() - 16))?;
    Some(u128::from(hex(high)?) << 64 | u128::from(hex(low)?)).filter(|id| *id != 0)
}

fn decision(text: Option<&[u8]>) -> Option<bool> {
    match text? {
        b"1" | b"d" | b"true" => Some(true),
        b"0" | b"false" => Some(false),
        _ => None,
    }
}

/// The headers for a program, in which B3 has the span and the sampling decision of `context`, as `traceparent` has. `None`
/// without B3. B3 of another trace stays as it is: a node of an earlier version does not continue it.
#[inline]
pub fn with_b3_of(context: TraceContext, headers: &[Header]) -> Option<Vec<Header>> {
    headers.iter().any(|header| is_b3(&header.name)).then(|| rewrite(context, headers))
}

#[cold]
fn rewrite(context: TraceContext, headers: &[Header]) -> Vec<Header> {
    let get = |name: &str| headers.iter().find(|header| header.name == name).map(|header| &header.value[..]);
    let is_ours = |text: &&[u8]| trace_id(text).map(u128::to_be_bytes) == Some(context.trace_id().to_bytes());
    let (span, sampled) = (context.span_id().to_string(), if context.is_sampled() { "1" } else { "0" });
    let mut rewritten = headers.to_vec();
    let mut set = |name: &'static str, value: Option<&[u8]>| {
        rewritten.retain(|header| header.name != name);
        rewritten.extend(value.map(|value| Header { name: name.into(), value: Bytes::copy_from_slice(value) }));
    };
    let mut single = get(SINGLE).unwrap_or_default().split(|byte| *byte == b'-');
    if let Some(trace) = single.next().filter(is_ours) {
        let state = single.nth(1).filter(|state| *state == b"d" && context.is_sampled());
        set(SINGLE, Some(&[trace, span.as_bytes(), state.unwrap_or(sampled.as_bytes())].join(&b'-')));
    }
    if let Some(trace) = get(TRACE_ID).filter(is_ours) {
        set(TRACE_ID, Some(trace));
        set(SPAN_ID, Some(span.as_bytes()));
        set(PARENT_SPAN_ID, None);
        set(SAMPLED, Some(sampled.as_bytes()));
    }
    rewritten
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;
    use crate::Hop;

    const TRACE: &str = "80f198ee56343ba864fe8b2a57d3eff7";
    const SPAN: &str = "e457b5a2e4d86bd1";

    fn hop(headers: &[(&'static str, &str)], share: f64) -> Hop {
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        Hop::of_headers(&headers, Sampler::of_share(share), &mut SmallRng::seed_from_u64(1))
    }

    #[test]
    fn sampling_decision_is_that_of_the_client_or_else_of_the_node() {
        let [deferred, debug, denied] = ["", "-d", "-0-05e3ac9a4f6e3b90"].map(|end| format!("{TRACE}-{SPAN}{end}"));
        for (headers, decision) in [
            (&[("b3", &*deferred)][..], None),
            (&[("b3", &debug)], Some(true)),
            (&[("b3", &denied), (SAMPLED, "1")], Some(false)),
            (&[("b3", "0")], Some(false)),
            (&[(SAMPLED, "true")], Some(true)),
            (&[(TRACE_ID, TRACE), (SPAN_ID, SPAN), (FLAGS, "1")], Some(true)),
        ] {
            let sampled = [0.0, 1.0].map(|share| hop(headers, share).context.is_sampled());
            assert_eq!(sampled, decision.map_or([false, true], |decision| [decision; 2]), "{headers:?}");
        }
    }

    #[test]
    fn invalid_b3_starts_a_trace() {
        let zero = "0".repeat(16);
        for value in
            ["", "-", TRACE, &format!("{zero}-{SPAN}"), &format!("{TRACE}-{zero}"), &format!("{TRACE}0-{SPAN}")]
        {
            assert_eq!(hop(&[("b3", value)], 0.0).parent, None, "{value}");
        }
    }

    #[test]
    fn traceparent_has_precedence_and_b3_of_another_trace_is_kept() {
        let b3 = format!("{TRACE}-{SPAN}-1");
        let hop = hop(&[("b3", &b3), ("traceparent", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00")], 0.0);
        assert_eq!(hop.context.trace_id().to_string(), "0af7651916cd43dd8448eb211c80319c");
        let headers = vec![Header { name: "b3".into(), value: b3.into() }];
        assert_eq!(with_b3_of(hop.context, &headers), Some(headers));
    }
}
