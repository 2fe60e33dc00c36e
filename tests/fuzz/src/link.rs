//! What the gateway of a linked mesh sends.

use std::sync::LazyLock;
use std::time::SystemTime;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use prost::Message;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use serde_json::{Value, json};
use starling_documents::{
    Document, DocumentName, Draft, LINK_KIND, MAX_EXCHANGE, MeshDocument, Revocation, Signer, Store, to_text,
};
use starling_http::{RequestHead, headers};
use starling_link::Partner;
use starling_link::replication::{self, Side};
use starling_proto::hop_header::{DecodeHeader, Head, HeaderCompression};
use starling_proto::mesh::v1;
use starling_proto::mesh::v1::link_message::Kind;
use starling_proto::{Known, MAX_OFFERS, Offer, Offers, decode, frame};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::documents::{self, OWNER, domain, signer};
use crate::target::{Run, SEPARATOR, Target};

pub(crate) const OFFERS: Target =
    Target { name: "link_offers", max_memory: 8 << 20, max_messages: 8, seeds: offer_seeds, start: start_offers };
pub(crate) const REQUEST: Target = Target {
    name: "link_request",
    max_memory: 2 << 20,
    max_messages: 1,
    seeds: request_seeds,
    start: || Box::new(on_request),
};
pub(crate) const TRUST: Target =
    Target { name: "link_trust", max_memory: 8 << 20, max_messages: 4, seeds: trust_seeds, start: start_trust };

/// One side of a session, with the real chitchat behind it.
struct Replica {
    runtime: Runtime,
    task: JoinHandle<()>,
    inbox: mpsc::Sender<Bytes>,
    outbox: mpsc::Receiver<Bytes>,
}

impl Replica {
    fn new(side: Side) -> Self {
        let runtime = Builder::new_current_thread().enable_time().build().expect("a runtime");
        let (inbox, received) = mpsc::channel(8);
        let (sent, outbox) = mpsc::channel(8);
        let (own, subscribed) = watch::channel(Offers::from_iter(Offer::read(offer()).expect("a valid offer")));

        let task = runtime.spawn(async move {
            let _own = own;
            let _ =
                replication::run(side, subscribed, received, sent, |offers| assert!(offers.len() <= MAX_OFFERS)).await;
        });
        Self { runtime, task, inbox, outbox }
    }

    /// Returns the responses. Under libFuzzer, a panic of either task aborts the process.
    fn handle(&mut self, messages: Vec<Bytes>) -> Vec<Bytes> {
        for message in messages {
            let _ = self.inbox.try_send(message);
        }
        for _ in 0..4 {
            self.runtime.block_on(tokio::task::yield_now());
        }
        std::iter::from_fn(|| self.outbox.try_recv().ok()).collect()
    }
}

fn offer() -> v1::LinkOffer {
    let route = Some(v1::Route { timeout_ms: Some(500), retries: Some(1), ..Default::default() });
    let port =
        v1::LinkPort { name: "web".to_owned(), port: 80, protocol: v1::Protocol::Grpc.into(), route, healthy: true };
    v1::LinkOffer { service: "ns/shop/svc/orders".to_owned(), ports: vec![port] }
}

fn offer_seeds() -> Vec<Vec<u8>> {
    let mut dialer = Replica::new(Side::Dialer);
    let mut listener = Replica::new(Side::Listener);
    let first = dialer.handle(Vec::new());
    let second = dialer.handle(listener.handle(first.clone()));
    let honest = [first, second].concat();

    // Mutations hardly get through compression, so the Ack comes in a plain block too.
    let ack = honest.last().expect("a round has ended");
    let block = &ack[7..ack.len() - 1];
    let operations = zstd::decode_all(block).unwrap_or_else(|_| block.to_vec());
    let length = u16::try_from(operations.len()).expect("one block").to_le_bytes();
    let plain = [&honest[0], SEPARATOR, &ack[..4], &[2], &length, &operations, &[0]].concat();

    vec![honest.join(SEPARATOR), plain, offer().encode_to_vec()]
}

fn start_offers() -> Run {
    let mut listener = Replica::new(Side::Listener);
    Box::new(move |input| {
        if let Ok(Ok(Some((service, offer)))) = v1::LinkOffer::decode(input).map(Offer::read) {
            assert_eq!(Offer::read(offer.to_message(&service)), Ok(Some((service, offer))), "a stored offer is lost");
            return true;
        }

        listener.handle(vec![Bytes::copy_from_slice(input)]);
        !listener.task.is_finished()
    })
}

fn request_seeds() -> Vec<Vec<u8>> {
    let lines = [
        ("grpc-timeout", "1S"),
        ("starling-source", "a"),
        ("connection", "x"),
        ("te", "trailers"),
        ("content-length", "1"),
    ];
    let post = v1::StreamHeader {
        method: "POST".into(),
        target: "/a?b={c}".into(),
        authority: "orders.mesh".into(),
        headers: lines.map(|(name, value)| v1::Header { name: name.into(), value: value.into() }).into(),
        deadline_ms: 5,
        content_length: 3,
        has_content_length: true,
        ..Default::default()
    };
    vec![post.encode_to_vec(), v1::StreamHeader { upgrade: "websocket".into(), ..post }.encode_to_vec()]
}

fn on_request(input: &[u8]) -> bool {
    let head = Head::read(Bytes::copy_from_slice(input), frame::MAX_HEAD, &mut HeaderCompression::default());
    let Ok(head) = head else { return false };
    let Some(request) = RequestHead::from_link(&head) else { return false };

    assert_eq!(request.target(), &head.target[..]);
    assert_eq!(request.content_length(), head.has_content_length.then_some(head.content_length));
    assert_eq!(request.headers.get_all(Known::Host).count(), 1);
    assert!(
        !request.headers.iter().any(|field| headers::is_source_header(field.name()) || field.is("transfer-encoding"))
    );
    true
}

/// The other mesh.
struct Fixture {
    own: Store,
    documents: Vec<Document>,
    leaf: Bytes,
    partner: Partner,
}

static FIXTURE: LazyLock<Fixture> = LazyLock::new(|| {
    let key = || KeyPair::generate().expect("a key");
    let mut root = CertificateParams::default();
    root.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let root = CertifiedIssuer::self_signed(root, key()).expect("a root");
    let leaf = CertificateParams::default().signed_by(&key(), &root).expect("a certificate").der().to_vec().into();

    let own = documents::store();
    let owner = signer(OWNER).public_key();
    let enroller = json!({ "gossipKey": owner, "services": ["*/*"], "maxLifetimeSeconds": u64::MAX });
    let authority = json!({ "name": "a", "certificate": BASE64_STANDARD.encode(root.der()), "enroller": enroller });
    let mesh = |term: u64| json!({ "term": term, "owner": owner, "recovery": owner, "authorities": [authority] });
    let link = json!({
        "fingerprint": own.fingerprint(), "gateways": ["gw-*"], "dial": ["gw.example:7948", "[fd00::1]:1"],
        "exports": [{ "service": "orders.shop", "from": ["shop/*", "unknown"] }], "imports": ["cart"],
    });

    let sign = |name, revision, body: Value| {
        let body = Some(body.to_string().into_bytes());
        let draft =
            Draft { name, revision, seen: Vec::new(), signed_at: i64::MAX, body, fingerprint: None, source: None };
        Document::sign(draft, &domain(), &signer(OWNER)).expect("a valid document")
    };
    let documents = vec![
        sign(MeshDocument::name(), 1, mesh(1)),
        sign(MeshDocument::name(), 2, mesh(1)),
        sign(MeshDocument::name(), 1, mesh(2)),
        sign(MeshDocument::name(), 1, mesh(u64::MAX)),
        sign(DocumentName::cluster_wide(LINK_KIND, "west"), 1, link),
        sign(Revocation::name(owner.id()), 1, json!({ "node": "gw-1", "expires": u64::MAX })),
    ];

    let partner = Partner::new(documents[0].hash()).merged(&to_text(&documents[..1]), &own, 0);
    Fixture { partner: partner.ok().flatten().expect("the first version counts"), own, documents, leaf }
});

/// The first byte says what follows: a hello, a later message, or a document that the other owner will sign.
fn trust_seeds() -> Vec<Vec<u8>> {
    let Fixture { documents, leaf, .. } = &*FIXTURE;
    let hello = v1::LinkHello {
        mesh_documents: to_text(&documents[..2]),
        certificates: vec![leaf.clone()],
        ..Default::default()
    };
    let trust = v1::LinkTrust { documents: to_text(&documents[4..]), certificates: vec![leaf.clone()] };
    let message = v1::LinkMessage { kind: Some(Kind::Trust(trust)) };

    let unsigned = documents.iter().map(|document| [&[2], &document.signed().document[..]].concat());
    unsigned.chain([[vec![0], hello.encode_to_vec()].concat(), [vec![1], message.encode_to_vec()].concat()]).collect()
}

fn read_trust(input: &[u8]) -> Option<v1::LinkTrust> {
    let (kind, bytes) = input.split_first()?;
    let bytes = Bytes::copy_from_slice(bytes);
    match kind % 3 {
        0 => {
            let hello: v1::LinkHello = decode::message("LinkHello", bytes, MAX_EXCHANGE).ok()?;
            Some(v1::LinkTrust { documents: hello.mesh_documents, certificates: hello.certificates })
        }
        1 => match decode::message::<v1::LinkMessage>("LinkMessage", bytes, MAX_EXCHANGE).ok()?.kind? {
            Kind::Trust(trust) => Some(trust),
            _ => None,
        },
        _ => {
            let documents = BASE64_STANDARD.encode(documents::sign(OWNER, bytes).encode_to_vec());
            Some(v1::LinkTrust { documents, certificates: vec![FIXTURE.leaf.clone()] })
        }
    }
}

fn start_trust() -> Run {
    let mut partner = FIXTURE.partner.clone();
    Box::new(move |input| {
        let Some(trust) = read_trust(input) else { return false };
        let stranger = Partner::new(starling_documents::Hash([0; 32])).merged(&trust.documents, &FIXTURE.own, 0);
        assert!(!matches!(stranger, Ok(Some(_))), "a document counts without its fingerprint");

        let Ok(Some(merged)) = partner.merged(&trust.documents, &FIXTURE.own, 0) else { return false };
        assert!(
            merged.verify(&trust.certificates, SystemTime::now()).is_err(),
            "a certificate without a node name counts"
        );
        partner = merged;
        true
    })
}
