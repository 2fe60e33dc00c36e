//! Notices: signed broadcasts of one member that all others forward.
//!
//! The signature covers the number of the kind, so that a node can also forward kinds that it does not know.

use bytes::{Bytes, BytesMut};
use prost::Message;
use starling_proto::mesh::v1;
use starling_proto::{EndpointKey, Generation, MemberIdentity, NodeId, ServiceName, decode};

use crate::{PublicKey, Rejection, SigningKey};

/// Maximum size of a notice's body, in bytes: with its signature it must fit into a datagram.
pub(crate) const MAX_BODY: usize = 900;
const DOMAIN: &[u8] = b"starling/notice/1\0";

/// The body of a notice whose signature was verified.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum NoticeBody {
    /// A probe of this identity failed. `clear`: the author's own network is unlikely to be the cause.
    Accusation { accused: MemberIdentity, incarnation: u16, clear: bool },
    /// The author leaves gracefully.
    Departure { identity: MemberIdentity, reason: String },
    /// The health of one of the author's service instances changed.
    Health(HealthChange),
    /// The author's overload state changed. `counter` is the author's packet counter at that time: only packets with a
    /// higher counter carry a newer load.
    Overload { load: v1::LoadSummary, counter: u64 },
    /// An operator of the author removes a member that is down.
    ForceLeave { identity: MemberIdentity, prune: bool, reason: String },
    /// A circuit breaker of the author opened.
    BreakerTripped(BreakerEvent),
    /// A kind that this version does not know: forwarded only.
    Unknown,
}

/// A change in the health of one service instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HealthChange {
    pub(crate) service: ServiceName,
    pub(crate) instance: u32,
    pub(crate) healthy: bool,
    /// Records with this sequence or a higher one are newer.
    pub(crate) sequence: u64,
}

/// A circuit breaker of one node opened for an endpoint. Other nodes use it as evidence; it never opens their breakers
/// alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BreakerEvent {
    /// The endpoint.
    pub endpoint: EndpointKey,
    /// Failed requests in the last ten seconds.
    pub failed: u32,
    /// All requests in the last ten seconds.
    pub observed: u32,
}

impl BreakerEvent {
    /// Reads the body of a notice. `None` without a node or service, or with more failures than requests.
    pub(crate) fn read(event: v1::Trip) -> Option<Self> {
        let v1::Trip { node, service, instance, failed, observed } = event;
        let node = NodeId::try_from(&node[..]).ok()?;
        let service = ServiceName::from_path(&service).ok()?;
        let event = Self { endpoint: EndpointKey { node, service, instance }, failed, observed };
        (failed > 0 && failed <= observed).then_some(event)
    }
}

impl From<&BreakerEvent> for v1::Trip {
    fn from(event: &BreakerEvent) -> Self {
        let BreakerEvent { endpoint, failed, observed } = event;
        Self {
            node: endpoint.node.to_bytes(),
            service: endpoint.service.path().to_owned(),
            instance: endpoint.instance,
            failed: *failed,
            observed: *observed,
        }
    }
}

/// The bytes covered by the signature.
pub(crate) fn signed_bytes(notice: &v1::Notice) -> Bytes {
    let mut bytes = BytesMut::with_capacity(DOMAIN.len() + 32 + notice.body.len());
    bytes.extend_from_slice(DOMAIN);
    bytes.extend_from_slice(&notice.kind.to_be_bytes());
    bytes.extend_from_slice(&notice.author);
    bytes.extend_from_slice(&notice.generation.to_be_bytes());
    bytes.extend_from_slice(&notice.seq.to_be_bytes());
    bytes.extend_from_slice(&notice.body);
    bytes.freeze()
}

/// Signs a notice. `None` if its body is too large.
pub(crate) fn sign(
    kind: v1::NoticeKind,
    generation: Generation,
    seq: u64,
    body: &impl Message,
    key: &SigningKey,
) -> Option<v1::Notice> {
    let mut notice = v1::Notice {
        kind: kind.into(),
        author: key.node_id().to_bytes(),
        generation: generation.0,
        seq,
        body: body.encode_to_vec().into(),
        signature: Bytes::new(),
    };
    if notice.body.len() > MAX_BODY {
        return None;
    }
    notice.signature = Bytes::copy_from_slice(&key.sign(&signed_bytes(&notice)));
    Some(notice)
}

/// The claimed author. Checks only sizes.
pub(crate) fn author(notice: &v1::Notice) -> Result<NodeId, Rejection> {
    if notice.body.len() > MAX_BODY || notice.signature.len() != 64 {
        return Err(Rejection::BadNotice);
    }
    NodeId::try_from(&notice.author[..]).map_err(|_| Rejection::BadNotice)
}

/// Whether a notice carries or announces a catalog record. 0.5.0 sends these, but also pushes each record.
pub(crate) const fn is_about_record(notice: &v1::Notice) -> bool {
    starling_proto::until_protocol!(6, "delete `is_about_record`");
    matches!(notice.kind, 5 | 6)
}

pub(crate) fn is_signed_by(notice: &v1::Notice, public_key: &impl PublicKey) -> bool {
    public_key.has_signed(&signed_bytes(notice), &notice.signature)
}

/// Decodes and validates the body.
pub(crate) fn parse(notice: &v1::Notice) -> Result<NoticeBody, Rejection> {
    let identity = |wire: &Option<v1::NodeIdentity>| {
        wire.as_ref().and_then(|wire| MemberIdentity::try_from(wire).ok()).ok_or(Rejection::BadNotice)
    };
    match v1::NoticeKind::try_from(notice.kind) {
        Ok(v1::NoticeKind::Accusation) => {
            let body: v1::Accusation = body("Accusation", notice)?;
            let incarnation = u16::try_from(body.incarnation).map_err(|_| Rejection::BadNotice)?;
            let clear = body.reason() == v1::AccusationReason::ProbeFailed;
            Ok(NoticeBody::Accusation { accused: identity(&body.accused)?, incarnation, clear })
        }
        Ok(v1::NoticeKind::Departure) => {
            let body: v1::Departure = body("Departure", notice)?;
            let identity = identity(&body.identity)?;
            // A member can only announce its own departure, and only that of the current process.
            let is_own = identity.node_id.as_bytes()[..] == notice.author[..];
            if !is_own || identity.generation.0 != notice.generation {
                return Err(Rejection::BadNotice);
            }
            Ok(NoticeBody::Departure { identity, reason: printable(&body.reason) })
        }
        Ok(v1::NoticeKind::Health) => {
            let body: v1::HealthFlip = body("HealthFlip", notice)?;
            let service = ServiceName::from_path(&body.service).map_err(|_| Rejection::BadNotice)?;
            let v1::HealthFlip { instance, healthy, sequence, .. } = body;
            Ok(NoticeBody::Health(HealthChange { service, instance, healthy, sequence }))
        }
        Ok(v1::NoticeKind::Overload) => {
            let body: v1::Overload = body("Overload", notice)?;
            Ok(NoticeBody::Overload { load: body.load.ok_or(Rejection::BadNotice)?, counter: body.counter })
        }
        Ok(v1::NoticeKind::Dismissal) => {
            let body: v1::Dismissal = body("Dismissal", notice)?;
            let identity = identity(&body.identity)?;
            // A member leaves by a departure, not by a `force-leave` of itself.
            if identity.node_id.as_bytes()[..] == notice.author[..] {
                return Err(Rejection::BadNotice);
            }
            Ok(NoticeBody::ForceLeave { identity, prune: body.prune, reason: printable(&body.reason) })
        }
        Ok(v1::NoticeKind::Trip) => {
            let trip = BreakerEvent::read(body("Trip", notice)?).ok_or(Rejection::BadNotice)?;
            // An author may not report its own endpoints: their health is in its records.
            if trip.endpoint.node.as_bytes()[..] == notice.author[..] {
                return Err(Rejection::BadNotice);
            }
            Ok(NoticeBody::BreakerTripped(trip))
        }
        _ => Ok(NoticeBody::Unknown),
    }
}

fn body<M: Message + Default>(what: &'static str, notice: &v1::Notice) -> Result<M, Rejection> {
    decode::message(what, notice.body.clone(), MAX_BODY).map_err(|_| Rejection::BadNotice)
}

/// Text of a peer for logs: at most 200 characters, no control characters.
fn printable(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(200).collect()
}

#[cfg(test)]
mod tests {
    use starling_proto::EndpointKey;

    use super::*;
    use crate::sim::key;

    fn identity(n: usize) -> MemberIdentity {
        MemberIdentity { generation: Generation(9), ..crate::sim::identity(key(n).node_id()) }
    }

    fn departure(of: usize) -> v1::Departure {
        v1::Departure { identity: Some((&identity(of)).into()), reason: "up\u{1b}date".into() }
    }

    fn accusation() -> v1::Accusation {
        v1::Accusation {
            accused: Some((&identity(2)).into()),
            incarnation: 3,
            reason: v1::AccusationReason::ProbeFailed.into(),
            failed: 1,
            observed: 1,
        }
    }

    #[test]
    fn accusation_round_trips() {
        let notice = sign(v1::NoticeKind::Accusation, Generation(9), 1, &accusation(), &key(1)).unwrap();
        assert_eq!(author(&notice), Ok(key(1).node_id()));
        assert!(is_signed_by(&notice, &key(1).public_key()));
        assert_eq!(parse(&notice), Ok(NoticeBody::Accusation { accused: identity(2), incarnation: 3, clear: true }));
        let unclear = v1::Accusation { reason: v1::AccusationReason::ProbeUnclear.into(), ..accusation() };
        let notice = sign(v1::NoticeKind::Accusation, Generation(9), 2, &unclear, &key(1)).unwrap();
        assert_eq!(parse(&notice), Ok(NoticeBody::Accusation { accused: identity(2), incarnation: 3, clear: false }));
    }

    #[test]
    fn departure_of_another_member_is_refused() {
        let sign = |of, generation| {
            sign(v1::NoticeKind::Departure, Generation(generation), 1, &departure(of), &key(1)).unwrap()
        };
        assert_eq!(parse(&sign(1, 9)), Ok(NoticeBody::Departure { identity: identity(1), reason: "update".into() }));
        assert_eq!(parse(&sign(2, 9)), Err(Rejection::BadNotice));
        assert_eq!(parse(&sign(1, 8)), Err(Rejection::BadNotice));
    }

    #[test]
    fn signature_covers_every_field_of_a_notice() {
        let good = sign(v1::NoticeKind::Departure, Generation(9), 1, &departure(1), &key(1)).unwrap();
        let public = key(1).public_key();
        let changed: [fn(&mut v1::Notice); 5] = [
            |notice| notice.kind = 2,
            |notice| notice.author = key(2).node_id().to_bytes(),
            |notice| notice.generation = 10,
            |notice| notice.seq = 2,
            |notice| notice.body = Bytes::new(),
        ];
        for change in changed {
            let mut notice = good.clone();
            change(&mut notice);
            assert!(!is_signed_by(&notice, &public), "{notice:?}");
        }
    }

    #[test]
    fn signature_of_unknown_kind_is_verified() {
        let mut notice = sign(v1::NoticeKind::Health, Generation(9), 1, &v1::HealthFlip::default(), &key(1)).unwrap();
        notice.kind = 77;
        notice.signature = Bytes::copy_from_slice(&key(1).sign(&signed_bytes(&notice)));
        assert!(is_signed_by(&notice, &key(1).public_key()));
        assert_eq!(parse(&notice), Ok(NoticeBody::Unknown));
    }

    #[test]
    fn health_and_overload_notices_round_trip() {
        let flip =
            v1::HealthFlip { service: "ns/shop/svc/orders".to_owned(), instance: 2, healthy: false, sequence: 7 };
        let signed = |body: &v1::HealthFlip| sign(v1::NoticeKind::Health, Generation(9), 1, body, &key(1)).unwrap();
        let notice = signed(&flip);
        let service = "orders.shop".parse().unwrap();
        assert_eq!(
            parse(&notice),
            Ok(NoticeBody::Health(HealthChange { service, instance: 2, healthy: false, sequence: 7 }))
        );
        let nameless = v1::HealthFlip { service: "orders".to_owned(), ..flip };
        assert_eq!(parse(&signed(&nameless)), Err(Rejection::BadNotice));

        let load = v1::LoadSummary { overload: 90, ..Default::default() };
        let overload = |load| {
            let body = v1::Overload { load, counter: 5 };
            sign(v1::NoticeKind::Overload, Generation(9), 1, &body, &key(1)).unwrap()
        };
        assert_eq!(parse(&overload(Some(load))), Ok(NoticeBody::Overload { load, counter: 5 }));
        assert_eq!(parse(&overload(None)), Err(Rejection::BadNotice));
    }

    #[test]
    fn breaker_event_about_own_endpoint_is_refused() {
        let trip = |of, failed| BreakerEvent {
            endpoint: EndpointKey { node: key(of).node_id(), service: "orders".parse().unwrap(), instance: 0 },
            failed,
            observed: 9,
        };
        let signed =
            |trip: &BreakerEvent| sign(v1::NoticeKind::Trip, Generation(9), 1, &v1::Trip::from(trip), &key(1)).unwrap();
        assert_eq!(parse(&signed(&trip(2, 5))), Ok(NoticeBody::BreakerTripped(trip(2, 5))));
        for bad in [trip(1, 5), trip(2, 10), trip(2, 0)] {
            assert_eq!(parse(&signed(&bad)), Err(Rejection::BadNotice), "{bad:?}");
        }
    }

    #[test]
    fn force_leave_of_the_author_itself_is_refused() {
        let dismissal = |of| {
            let body = v1::Dismissal { identity: Some((&identity(of)).into()), prune: true, reason: "gone\n".into() };
            sign(v1::NoticeKind::Dismissal, Generation(9), 1, &body, &key(1)).unwrap()
        };
        let said = NoticeBody::ForceLeave { identity: identity(2), prune: true, reason: "gone".into() };
        assert_eq!(parse(&dismissal(2)), Ok(said));
        assert_eq!(parse(&dismissal(1)), Err(Rejection::BadNotice));
    }

    #[test]
    fn notice_above_the_maximum_size_is_refused() {
        let large = v1::Departure { identity: None, reason: "x".repeat(MAX_BODY) };
        assert!(sign(v1::NoticeKind::Departure, Generation(9), 1, &large, &key(1)).is_none());
        let mut notice = sign(v1::NoticeKind::Departure, Generation(9), 1, &departure(1), &key(1)).unwrap();
        notice.body = vec![0; MAX_BODY + 1].into();
        assert_eq!(author(&notice), Err(Rejection::BadNotice));
    }
}
