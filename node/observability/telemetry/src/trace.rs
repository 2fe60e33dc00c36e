//! Trace context: parsing, propagation and sampling. The formats are W3C Trace Context, and Zipkin's B3 in the single
//! header `b3` and in the headers `x-b3-*`.
//!
//! Programs must keep the traces that they have without the mesh. So they receive the client's `traceparent` unchanged. If the
//! client sent none, the context is *private* to the nodes, and a [`TraceparentMode`] decides what programs receive.

use std::fmt;

use rand::Rng;
use starling_proto::header_list::KnownSet;
use starling_proto::{HeaderList, Known, TraceparentMode};

/// Trace id: 16 bytes, not all zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct TraceId(u128);

impl TraceId {
    /// Lower half, which the specification requires to be random.
    #[allow(clippy::cast_possible_truncation)]
    pub const fn low(self) -> u64 {
        self.0 as u64
    }

    /// Binary format for the collector.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }

    /// 32 hexadecimal digits.
    #[must_use]
    pub fn text(self) -> [u8; 32] {
        let mut text = [0; 32];
        write_hex(&mut text, &self.to_bytes());
        text
    }
}

/// Span id: 8 bytes, not all zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpanId(u64);

/// Trace context, the content of a `traceparent` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceContext {
    trace_id: TraceId,
    span_id: SpanId,
    sampled: bool,
    /// The client sent no valid `traceparent`.
    is_private: bool,
}

/// Version of a private `traceparent`. The specification makes libraries ignore a header with it, and start their own trace.
const PRIVATE_VERSION: &[u8; 2] = b"ff";
/// Flags of a private `traceparent`. Both have the bit `sampled`, so that a library that overlooks the version still records.
const PRIVATE_SAMPLED: &[u8; 2] = b"01";
const PRIVATE_UNSAMPLED: &[u8; 2] = b"81";
/// Flag of a private context in the binary format.
const PRIVATE_FLAG: u8 = 0x80;
/// Bits of the binary format with the mode of an ingress; 0: none.
const MODE_MASK: u8 = 0x60;

const fn mode_bits(mode: TraceparentMode) -> u8 {
    match mode {
        TraceparentMode::Off => 0x20,
        TraceparentMode::Start => 0x40,
        TraceparentMode::Private => 0x60,
    }
}

/// Trace context of a request on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hop {
    /// This node's own span, passed to the next hop.
    pub context: TraceContext,
    /// Span received with the request; `None` if this node starts the trace.
    pub parent: Option<SpanId>,
}

/// The reason why a `traceparent` header is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TraceParentError {
    /// Not `version-trace_id-parent_id-flags` in lower-case hexadecimal digits.
    #[error("not of the form 00-<32 hex digits>-<16 hex digits>-<2 hex digits>")]
    Shape,
    /// Version ff, which the specification forbids.
    #[error("version ff is forbidden")]
    Version,
    /// An id of zeros only.
    #[error("an id of zeros only")]
    Zero,
}

/// Sampling of traces that start here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sampler {
    /// The number of sampled values among the 2^56 values of the random part of a trace id.
    threshold: u64,
}

const RANDOM_BITS: u32 = 56;

impl Sampler {
    /// Samples this fraction of traces, 0 to 1.
    #[must_use]
    pub fn of_share(share: f64) -> Self {
        // 2^56 is exact as a float, and its fractions nearly so.
        #[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
        let threshold = (share.clamp(0.0, 1.0) * (1u64 << RANDOM_BITS) as f64) as u64;
        Self { threshold }
    }

    /// Whether a trace is sampled. That depends only on its id, so nodes with the same fraction agree.
    fn takes(self, trace_id: TraceId) -> bool {
        trace_id.0 & ((1 << RANDOM_BITS) - 1) < self.threshold.into()
    }
}

impl TraceContext {
    /// Length of the text format, version 00.
    pub const LEN: usize = 55;

    /// Parses a `traceparent` (W3C Trace Context level 1, sections 3.2 and 4.3). Of later versions, only the first four
    /// fields and the flag `sampled` are used.
    ///
    /// # Errors
    /// If it is invalid; a new trace is started then.
    pub fn parse(text: &[u8]) -> Result<Self, TraceParentError> {
        let fields = text.first_chunk::<{ Self::LEN }>().ok_or(TraceParentError::Shape)?;
        let rest = &text[Self::LEN..];
        if [fields[2], fields[35], fields[52]] != [b'-'; 3] {
            return Err(TraceParentError::Shape);
        }

        let version = hex(&fields[..2]).ok_or(TraceParentError::Shape)?;
        if version == 0xff {
            return Err(TraceParentError::Version);
        }

        let has_valid_end = rest.first().is_none_or(|byte| version > 0 && *byte == b'-');
        if !has_valid_end {
            return Err(TraceParentError::Shape);
        }

        let (high, low) = hex(&fields[3..19]).zip(hex(&fields[19..35])).ok_or(TraceParentError::Shape)?;
        let trace_id = u128::from(high) << 64 | u128::from(low);
        let span_id = hex(&fields[36..52]).ok_or(TraceParentError::Shape)?;
        let flags = hex(&fields[53..55]).ok_or(TraceParentError::Shape)?;
        if trace_id == 0 || span_id == 0 {
            return Err(TraceParentError::Zero);
        }

        Ok(Self { trace_id: TraceId(trace_id), span_id: SpanId(span_id), sampled: flags & 1 == 1, is_private: false })
    }

    /// Parses a private `traceparent` that a program has copied from the request that it serves.
    fn parse_private(text: &[u8]) -> Option<Self> {
        if !text.starts_with(PRIVATE_VERSION) {
            return None;
        }

        let mut public: [u8; Self::LEN] = text.try_into().ok()?;
        public[..2].copy_from_slice(b"00");

        let context = Self::parse(&public).ok()?;
        Some(Self { sampled: text.ends_with(PRIVATE_SAMPLED), is_private: true, ..context })
    }

    /// Length of the binary format.
    pub const SHORT: usize = 25;

    /// Binary format for connections between nodes: trace id, span id, flags.
    #[must_use]
    pub fn to_bytes(self) -> [u8; Self::SHORT] {
        let mut bytes = [0; Self::SHORT];
        bytes[..16].copy_from_slice(&self.trace_id.to_bytes());
        bytes[16..24].copy_from_slice(&self.span_id.to_bytes());
        bytes[24] = u8::from(self.sampled) | if self.is_private { PRIVATE_FLAG } else { 0 };
        bytes
    }

    /// The binary format, with the mode of the ingress that has received the request.
    #[must_use]
    pub fn to_bytes_with(self, ingress_mode: Option<TraceparentMode>) -> [u8; Self::SHORT] {
        let mut bytes = self.to_bytes();
        bytes[24] |= ingress_mode.map_or(0, mode_bits);
        bytes
    }

    /// The mode that was passed to [`Self::to_bytes_with`].
    #[must_use]
    pub fn ingress_mode(bytes: &[u8]) -> Option<TraceparentMode> {
        let bits = bytes.get(24)? & MODE_MASK;
        TraceparentMode::ALL.iter().copied().find(|mode| mode_bits(*mode) == bits)
    }

    /// Decodes the binary format.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; Self::SHORT] = bytes.try_into().ok()?;
        let trace_id = u128::from_be_bytes(*bytes.first_chunk()?);
        let span_id = u64::from_be_bytes(*bytes[16..].first_chunk()?);
        let flags = bytes[24];

        (trace_id != 0 && span_id != 0).then_some(Self {
            trace_id: TraceId(trace_id),
            span_id: SpanId(span_id),
            sampled: flags & 1 == 1,
            is_private: flags & PRIVATE_FLAG != 0,
        })
    }

    /// Starts a new trace.
    #[must_use]
    pub fn start(sampler: Sampler, rng: &mut impl Rng) -> Self {
        let high = u128::from(rng.next_u64());
        let low = u128::from(rng.next_u64());
        let trace_id = TraceId((high << 64 | low).max(1));
        Self { trace_id, span_id: SpanId::random(rng), sampled: sampler.takes(trace_id), is_private: true }
    }

    /// The context of B3 headers, whose ids must not be 0. If `sampled` is `None`, the sampler decides.
    fn of_b3(trace: u128, span: u64, sampled: Option<bool>, sampler: Sampler) -> Self {
        let trace_id = TraceId(trace);
        let sampled = sampled.unwrap_or_else(|| sampler.takes(trace_id));
        Self { trace_id, span_id: SpanId(span), sampled, is_private: true }
    }

    /// A new span of the same trace.
    #[must_use]
    pub fn child(self, rng: &mut impl Rng) -> Self {
        Self { span_id: SpanId::random(rng), ..self }
    }

    /// Trace id.
    #[must_use]
    pub const fn trace_id(self) -> TraceId {
        self.trace_id
    }

    /// Span id.
    #[must_use]
    pub const fn span_id(self) -> SpanId {
        self.span_id
    }

    /// Whether the trace is sampled.
    #[must_use]
    pub const fn is_sampled(self) -> bool {
        self.sampled
    }

    /// Whether the client sent no valid `traceparent`. What it sent in that header and in `tracestate` is then not forwarded.
    #[must_use]
    pub const fn is_private(self) -> bool {
        self.is_private
    }

    /// The `traceparent` for the recipient of a request with the headers `sent`, if this is the span of its node.
    ///
    /// This span becomes the parent if `sent` has no valid header. It also replaces a private context for a host outside of
    /// the mesh, which may refuse an invalid header.
    #[must_use]
    pub fn traceparent_for(
        self,
        sent: &HeaderList,
        mode: TraceparentMode,
        is_external: bool,
    ) -> Option<[u8; Self::LEN]> {
        if self.is_private {
            return match mode {
                TraceparentMode::Off => None,
                TraceparentMode::Private if !is_external => Some(self.private_text()),
                TraceparentMode::Start | TraceparentMode::Private => Some(self.text()),
            };
        }

        let valid =
            sent.get(Known::Traceparent).and_then(<[u8]>::first_chunk).filter(|text| Self::parse(*text).is_ok());
        Some(valid.copied().unwrap_or_else(|| self.text()))
    }

    fn private_text(self) -> [u8; Self::LEN] {
        let mut text = self.text();
        text[..2].copy_from_slice(PRIVATE_VERSION);
        text[53..].copy_from_slice(if self.sampled { PRIVATE_SAMPLED } else { PRIVATE_UNSAMPLED });
        text
    }

    /// Text format, version 00.
    #[must_use]
    pub fn text(self) -> [u8; Self::LEN] {
        let mut text = *b"00-00000000000000000000000000000000-0000000000000000-00";
        write_hex(&mut text[3..35], &self.trace_id.to_bytes());
        write_hex(&mut text[36..52], &self.span_id.to_bytes());
        text[54] += u8::from(self.sampled);
        text
    }
}

impl Hop {
    /// Continues the trace of a request, or starts a new one if it has no valid trace context.
    #[must_use]
    pub fn of_request(incoming: Option<&[u8]>, sampler: Sampler, rng: &mut impl Rng) -> Self {
        Self::below(incoming.and_then(|text| TraceContext::parse(text).ok()), sampler, rng)
    }

    /// Like [`Self::of_request`], for a parsed context.
    #[must_use]
    pub fn below(parent: Option<TraceContext>, sampler: Sampler, rng: &mut impl Rng) -> Self {
        match parent {
            Some(parent) => Self { context: parent.child(rng), parent: Some(parent.span_id) },
            None => Self { context: TraceContext::start(sampler, rng), parent: None },
        }
    }

    /// Like [`Self::of_request`], for a request's headers. A valid `traceparent` has precedence over B3, and B3 over a private one.
    pub fn of_headers(headers: &HeaderList, sampler: Sampler, rng: &mut impl Rng) -> Self {
        let mut values = headers.get_all(Known::Traceparent);
        // Several headers contradict each other, so none is used.
        let incoming = match (values.next(), values.next()) {
            (Some(value), None) => value,
            _ => &[],
        };
        if let Ok(parent) = TraceContext::parse(incoming) {
            return Self::below(Some(parent), sampler, rng);
        }

        let b3 = B3::of_headers(headers).unwrap_or_default();
        let parent = b3.context(sampler).or_else(|| TraceContext::parse_private(incoming));
        let mut hop = Self::below(parent, sampler, rng);
        hop.context.sampled = b3.sampled.unwrap_or(hop.context.sampled);
        hop
    }
}

impl SpanId {
    fn random(rng: &mut impl Rng) -> Self {
        Self(rng.next_u64().max(1))
    }

    /// Binary format for the collector.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }
}

impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Display for SpanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// At most 16 lower-case digits.
pub(crate) fn hex(digits: &[u8]) -> Option<u64> {
    let mut number = 0;
    let mut seen = 0;
    for digit in digits {
        let value = VALUES[usize::from(*digit)];
        seen |= value;
        number = number << 4 | u64::from(value);
    }
    // A single check for all digits: valid ones do not have this bit.
    (seen < 16).then_some(number)
}

/// Value of a lower-case hexadecimal digit; 16 for other bytes.
const VALUES: [u8; 256] = {
    let mut table = [16; 256];
    let digits = b"0123456789abcdef";
    let mut value = 0;
    while value < 16 {
        table[digits[value as usize] as usize] = value;
        value += 1;
    }
    table
};

/// Two digits for each byte.
fn write_hex(text: &mut [u8], bytes: &[u8]) {
    for (pair, byte) in text.as_chunks_mut::<2>().0.iter_mut().zip(bytes) {
        *pair = PAIRS[usize::from(*byte)];
    }
}

/// Digits of each byte.
static PAIRS: [[u8; 2]; 256] = {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut pairs = [[0; 2]; 256];
    let mut byte = 0;
    while byte < 256 {
        pairs[byte] = [DIGITS[byte >> 4], DIGITS[byte & 0xf]];
        byte += 1;
    }
    pairs
};

/// The headers with a trace id or a sampling decision.
const B3_HEADERS: KnownSet = KnownSet::of(&[Known::B3, Known::B3TraceId, Known::B3Sampled, Known::B3Flags]);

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
    pub(crate) fn of_headers(headers: &HeaderList) -> Option<Self> {
        headers.contains_any(B3_HEADERS).then(|| Self::parse(headers))
    }

    #[cold]
    fn parse(headers: &HeaderList) -> Self {
        let get = |name: Known| headers.get(name);
        let mut single = get(Known::B3).unwrap_or_default().split(|byte| *byte == b'-');
        let first = single.next();
        let span = single.next();
        let state = single.next();
        if let Some(ids) = ids(first, span) {
            return Self { ids: Some(ids), sampled: decision(state) };
        }

        let debug = get(Known::B3Flags).filter(|flags| *flags == b"1");
        let sampled = decision(first).or(decision(debug)).or(decision(get(Known::B3Sampled)));
        Self { ids: ids(get(Known::B3TraceId), get(Known::B3SpanId)), sampled }
    }

    pub(crate) fn context(&self, sampler: Sampler) -> Option<TraceContext> {
        self.ids.map(|(trace, span)| TraceContext::of_b3(trace, span, self.sampled, sampler))
    }
}

fn ids(trace: Option<&[u8]>, span: Option<&[u8]>) -> Option<(u128, u64)> {
    let span = hex(span.filter(|span| span.len() == 16)?).filter(|span| *span != 0)?;
    Some((trace_id(trace?)?, span))
}

/// 128 bits, or 64 that are padded with zeros.
fn trace_id(text: &[u8]) -> Option<u128> {
    if !matches!(text.len(), 16 | 32) {
        return None;
    }

    let (high, low) = text.split_at(text.len() - 16);
    Some(u128::from(hex(high)?) << 64 | u128::from(hex(low)?)).filter(|id| *id != 0)
}

fn decision(text: Option<&[u8]>) -> Option<bool> {
    match text? {
        b"1" | b"d" | b"true" => Some(true),
        b"0" | b"false" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

    const SAMPLED: &[u8] = b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn rng() -> SmallRng {
        SmallRng::seed_from_u64(1)
    }

    fn never() -> Sampler {
        Sampler::of_share(0.0)
    }

    #[test]
    fn traceparent_is_parsed_as_specified() {
        use TraceParentError::{Shape, Version, Zero};
        let ids = "0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331";
        for (text, expected) in [
            (format!("00-{ids}-01"), Ok(true)),
            (format!("00-{ids}-00"), Ok(false)),
            (format!("00-{ids}-ff"), Ok(true)),
            (format!("00-{ids}-02"), Ok(false)),
            (format!("01-{ids}-01"), Ok(true)),
            (format!("cc-{ids}-01-what-the-future-will-be-like"), Ok(true)),
            (format!("cc-{ids}-01."), Err(Shape)),
            (format!("00-{ids}-01-no-more-in-version-0"), Err(Shape)),
            (format!("00-{ids}-01 "), Err(Shape)),
            (format!("ff-{ids}-01"), Err(Version)),
            (format!("0-{ids}-01"), Err(Shape)),
            (format!("00-{ids}-1"), Err(Shape)),
            (format!("00_{ids}-01"), Err(Shape)),
            (format!("00-{}-01", ids.to_uppercase()), Err(Shape)),
            (format!("0X-{ids}-01"), Err(Shape)),
            ("00-00000000000000000000000000000000-b7ad6b7169203331-01".to_owned(), Err(Zero)),
            ("00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01".to_owned(), Err(Zero)),
            (String::new(), Err(Shape)),
        ] {
            let got = TraceContext::parse(text.as_bytes()).map(TraceContext::is_sampled);
            assert_eq!(got, expected, "'{text}'");
        }
    }

    #[test]
    fn trace_continues_with_a_new_span() {
        let hop = Hop::of_request(Some(SAMPLED), never(), &mut rng());
        let came = TraceContext::parse(SAMPLED).unwrap();
        assert_eq!((hop.context.trace_id(), hop.parent), (came.trace_id(), Some(came.span_id())));
        assert_ne!(hop.context.span_id(), came.span_id());
        assert!(hop.context.is_sampled(), "whoever started it has decided");
        assert!(!hop.context.is_private());
        let unsampled = b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
        assert!(!Hop::of_request(Some(unsampled), Sampler::of_share(1.0), &mut rng()).context.is_sampled());
    }

    #[test]
    fn trace_starts_without_a_valid_context() {
        for incoming in [None, Some(&b"00-garbage"[..])] {
            let hop = Hop::of_request(incoming, never(), &mut rng());
            assert!(hop.context.is_private() && hop.parent.is_none() && !hop.context.is_sampled());
        }
    }

    #[test]
    fn trace_continues_only_with_exactly_one_context() {
        let headers = |parents: &[&[u8]]| {
            let mut headers = HeaderList::default();
            for parent in parents {
                headers.append(Known::Traceparent, parent);
            }
            headers
        };
        for (name, headers, goes_on) in [
            ("valid", headers(&[SAMPLED]), true),
            ("absent", headers(&[]), false),
            ("invalid", headers(&[b"x"]), false),
            ("two", headers(&[SAMPLED, SAMPLED]), false),
        ] {
            let hop = Hop::of_headers(&headers, never(), &mut rng());
            assert_eq!((hop.parent.is_some(), hop.context.is_private()), (goes_on, !goes_on), "{name}");
        }
    }

    #[test]
    fn sampled_fraction_is_as_configured() {
        let mut rng = rng();
        for (share, low, high) in [(0.0, 0, 0), (0.01, 70, 130), (0.5, 4_800, 5_200), (1.0, 10_000, 10_000)] {
            let sampler = Sampler::of_share(share);
            let sampled = (0..10_000).filter(|_| TraceContext::start(sampler, &mut rng).is_sampled()).count();
            assert!((low..=high).contains(&sampled), "{sampled} of 10000 at {share}");
        }
    }

    proptest! {
        #[test]
        fn context_round_trips(seed: u64, share in 0.0f64..1.0) {
            let context = TraceContext::start(Sampler::of_share(share), &mut SmallRng::seed_from_u64(seed));
            prop_assert_eq!(TraceContext::parse(&context.text()), Ok(TraceContext { is_private: false, ..context }));
            prop_assert_eq!(TraceContext::parse_private(&context.private_text()), Some(context));
            prop_assert_eq!(TraceContext::from_bytes(&context.to_bytes()), Some(context));
            let text = std::str::from_utf8(&context.text()).unwrap().to_owned();
            prop_assert!(text.contains(&context.trace_id().to_string()) && text.contains(&context.span_id().to_string()));
        }

        #[test]
        fn arbitrary_text_never_panics(text in prop::collection::vec(any::<u8>(), 0..80), version: u8) {
            let _ = TraceContext::parse(&text);
            let mut near = SAMPLED.to_vec();
            near.truncate(usize::from(version) % 60);
            near.extend(text);
            let _ = TraceContext::parse(&near);
        }
    }

    const TRACE: &str = "80f198ee56343ba864fe8b2a57d3eff7";
    const SPAN: &str = "e457b5a2e4d86bd1";

    fn hop(headers: &[(&'static str, &str)], share: f64) -> Hop {
        let headers = headers.iter().copied().collect();
        Hop::of_headers(&headers, Sampler::of_share(share), &mut SmallRng::seed_from_u64(1))
    }

    #[test]
    fn sampling_decision_is_that_of_the_client_or_else_of_the_node() {
        let [deferred, debug, denied] = ["", "-d", "-0-05e3ac9a4f6e3b90"].map(|end| format!("{TRACE}-{SPAN}{end}"));
        for (headers, decision) in [
            (&[("b3", &*deferred)][..], None),
            (&[("b3", &debug)], Some(true)),
            (&[("b3", &denied), ("x-b3-sampled", "1")], Some(false)),
            (&[("b3", "0")], Some(false)),
            (&[("x-b3-sampled", "true")], Some(true)),
            (&[("x-b3-traceid", TRACE), ("x-b3-spanid", SPAN), ("x-b3-flags", "1")], Some(true)),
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
    fn b3_ranks_between_a_valid_and_a_private_traceparent() {
        let b3 = format!("{TRACE}-{SPAN}-1");
        let other = "0af7651916cd43dd8448eb211c80319c";
        for (version, expected) in [("00", other), ("ff", TRACE)] {
            let hop = hop(&[("b3", &b3), ("traceparent", &format!("{version}-{other}-{SPAN}-01"))], 0.0);
            assert_eq!(hop.context.trace_id().to_string(), expected);
        }
    }

    #[test]
    fn span_of_the_node_is_the_parent_for_released_callers_and_external_hosts() {
        let of_released = TraceContext::parse(SAMPLED).unwrap().child(&mut rng());
        let forged = HeaderList::from_iter([("traceparent", "x".repeat(60))]);
        assert_eq!(
            of_released.traceparent_for(HeaderList::EMPTY, TraceparentMode::Off, false),
            Some(of_released.text())
        );
        assert_eq!(of_released.traceparent_for(&forged, TraceparentMode::Off, false), Some(of_released.text()));

        let private = TraceContext::start(never(), &mut rng());
        assert_eq!(private.traceparent_for(HeaderList::EMPTY, TraceparentMode::Private, true), Some(private.text()));
        assert_eq!(private.traceparent_for(HeaderList::EMPTY, TraceparentMode::Off, true), None);
    }
}
