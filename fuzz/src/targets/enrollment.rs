//! Enrollment: what arrives from hosts without a certificate, and what an enroller may respond.

use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use rcgen::{BasicConstraints, CertificateParams, CustomExtension, IsCa, Issuer, KeyPair, SanType};
use rustls_pki_types::{CertificateDer, UnixTime};
use starling_documents::{Document, Signer};
use starling_identity::certificate::{
    GOSSIP_KEY_OID, SERVICES_OID, public_key, read_domain, read_name_and_services, validity, write_gossip_key,
    write_services,
};
use starling_identity::enrollment::{self, Binding, CHALLENGE, EnrollmentError, EnrollmentKeys, Proof};
use starling_identity::trust::Role;
use starling_identity::{TokenError, Trust, pem};
use starling_proto::mesh::v1::{self, enroll_request, enroll_response, enrollment_content};
use starling_proto::{MemberIdentity, decode};

use super::documents::{domain, signer, store};
use super::{Run, Target, letter, of_answer, people, token};

/// Maximum size of a message, as nodes read it.
const MAX_MESSAGE: usize = 1 << 20;
/// Seeds of the keys: gossip, certificate, token.
const KEYS: [u8; 3] = [21, 22, 20];

pub(super) const TARGET: Target = Target {
    name: "enrollment",
    about: "requests for certificates, signed or not, responses, and last certificates",
    memory: 1 << 20,
    least_answers: 20,
    seeds,
    start,
};

/// Certificates of an authority and of a node (DER).
static CERTIFICATES: LazyLock<[Vec<u8>; 2]> = LazyLock::new(|| {
    let pair = |seed| {
        let der = pem::private_key(&signer(seed).to_pem()).expect("a key");
        KeyPair::try_from(der.secret_der()).expect("a key")
    };
    let params = |name: &str| {
        let uri = SanType::URI(format!("spiffe://{name}").try_into().expect("a URI"));
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![uri];
        params
    };
    let (mut root, mut leaf) = (params("demo.example"), params("demo.example/node/web-1"));
    root.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let services = ["shop/web", "shop/cart"].map(|service| service.parse().expect("a service"));
    leaf.custom_extensions = vec![
        CustomExtension::from_oid_content(SERVICES_OID, write_services(&services)),
        CustomExtension::from_oid_content(GOSSIP_KEY_OID, write_gossip_key(&signer(KEYS[0]).public_key().0)),
    ];
    let root_der = root.self_signed(&pair(24)).expect("a certificate").der().to_vec();
    let leaf = leaf.signed_by(&pair(KEYS[1]), &Issuer::new(root, pair(24))).expect("a certificate");
    [root_der, leaf.der().to_vec()]
});

fn binding(challenge: u8) -> Binding {
    Binding { enroller: signer(23).public_key(), challenge: [challenge; CHALLENGE] }
}

fn content(proof: enrollment_content::Proof) -> v1::EnrollmentContent {
    let [gossip_key, certificate_key, _] = KEYS.map(|seed| Bytes::copy_from_slice(&signer(seed).public_key().0));
    v1::EnrollmentContent { name: "web-1".to_owned(), gossip_key, certificate_key, proof: Some(proof) }
}

fn sign(content: &v1::EnrollmentContent) -> v1::Enrollment {
    let [gossip, certificate, proof] = KEYS.map(signer);
    enrollment::sign(content, &EnrollmentKeys { gossip, certificate, proof: Some(proof) }, &binding(1))
}

/// The first byte says what follows: a request, the content of one to be signed, a certificate, or a response.
fn seeds() -> Vec<Vec<u8>> {
    let certificate = Bytes::copy_from_slice(&CERTIFICATES[1]);
    let contents = [
        enrollment_content::Proof::Grant(token::sign(&token::grant().encode_to_vec())),
        enrollment_content::Proof::Certificate(certificate.clone()),
        enrollment_content::Proof::ServiceAccountToken("header.claims.signature".to_owned()),
    ]
    .map(content);
    let documents: Vec<_> = store().mesh_documents().map(|document| document.signed().clone()).collect();
    let request = v1::MeshRequest { fingerprint: vec![1; 32].into(), documents: documents.clone() };
    let response = v1::MeshResponse {
        documents,
        enrollers: vec![(&people::identity(1)).into()],
        challenge: vec![1; CHALLENGE].into(),
        clock: 1_000,
    };
    let key = v1::GroupKey { epoch: 1, key: vec![1; 32].into() };
    let enrolled = v1::Enrolled { certificate: certificate.clone(), keys: vec![key], ..Default::default() };
    let error = v1::ControlError { code: "spent".to_owned(), detail: "used already".to_owned() };
    let requests = contents.iter().map(|content| enroll_request::Kind::Enrollment(sign(content)));
    let requests = requests.chain([enroll_request::Kind::Mesh(request)]);
    let responses = [
        enroll_response::Kind::Mesh(response),
        enroll_response::Kind::Enrolled(enrolled),
        enroll_response::Kind::Error(error),
    ];
    let mut seeds: Vec<_> = contents.iter().map(|content| (1, content.encode_to_vec())).collect();
    seeds.extend(requests.map(|kind| (0, v1::EnrollRequest { kind: Some(kind) }.encode_to_vec())));
    seeds.extend(responses.map(|kind| (3, v1::EnrollResponse { kind: Some(kind) }.encode_to_vec())));
    seeds.push((2, certificate.to_vec()));
    seeds.into_iter().map(|(kind, bytes)| [&[kind], &bytes[..]].concat()).collect()
}

fn start() -> Run {
    let trust = Trust::try_new(domain(), &CERTIFICATES[..1]).expect("an authority");
    Box::new(move |input| {
        let Some((kind, bytes)) = input.split_first() else { return 0 };
        let bytes = Bytes::copy_from_slice(bytes);
        let answer = match kind % 4 {
            0 => decode::message("EnrollRequest", bytes, MAX_MESSAGE).map_or_else(|_| "malformed".into(), on_request),
            1 => {
                v1::EnrollmentContent::decode(bytes).map_or_else(|_| "malformed".into(), |content| on_content(&content))
            }
            2 => on_certificate(&trust, &bytes),
            _ => decode::message("EnrollResponse", bytes, MAX_MESSAGE)
                .map_or_else(|_| "malformed".into(), |response| on_response(&trust, response)),
        };
        of_answer(&format!("{} {answer}", char::from(b'a' + kind % 4)))
    })
}

fn on_request(request: v1::EnrollRequest) -> String {
    match request.kind {
        Some(enroll_request::Kind::Mesh(request)) => on_documents(request.documents),
        Some(enroll_request::Kind::Enrollment(request)) => on_enrollment(&request),
        None => "nothing".to_owned(),
    }
}

/// A host signs any content with its own keys.
fn on_content(content: &v1::EnrollmentContent) -> String {
    let request = sign(content);
    let answer = on_enrollment(&request);
    if let Ok(verified) = enrollment::verify(&request, &binding(1)) {
        assert_eq!((verified.name, &verified.gossip_key.0[..]), (content.name.clone(), &content.gossip_key[..]));
    }
    answer
}

fn on_enrollment(request: &v1::Enrollment) -> String {
    assert!(enrollment::verify(request, &binding(2)).is_err(), "a request counts on another connection");
    match enrollment::verify(request, &binding(1)) {
        Ok(verified) => {
            // Nobody but the fuzzer has the keys.
            let [gossip, certificate, proof] = KEYS.map(|seed| signer(seed).public_key());
            assert_eq!((verified.gossip_key, verified.certificate_key), (gossip, certificate));
            match verified.proof {
                Proof::Grant(grant) => {
                    assert_eq!(grant.key, proof);
                    "grant".to_owned()
                }
                Proof::Certificate { signature, .. } => format!("certificate {}", signature.is_some()),
                Proof::ServiceAccount(_) => "account".to_owned(),
            }
        }
        Err(EnrollmentError::Malformed(reason) | EnrollmentError::Token(TokenError::Malformed(reason))) => {
            token::begin(&reason)
        }
        Err(error) => format!("{error:?}"),
    }
}

/// A host shows a last certificate, which an enroller reads before it knows who signed it.
fn on_certificate(trust: &Trust, der: &[u8]) -> String {
    let read = (validity(der).is_some(), public_key(der).is_some(), read_domain(der).is_ok());
    let services = read_name_and_services(der).map(|(_, services)| letter(services.len()));
    let now = UnixTime::since_unix_epoch(Duration::from_secs(1_000_000_000));
    let checked = trust.check(&CertificateDer::from(der), &[], now, Role::Client);
    assert!(checked.is_err() || der == CERTIFICATES[1], "a forged certificate counts");
    let reasons = (services.map_err(|error| error.reason), checked.err().map(|error| error.reason));
    format!("{read:?} {reasons:?}")
}

fn on_response(trust: &Trust, response: v1::EnrollResponse) -> String {
    match response.kind {
        Some(enroll_response::Kind::Mesh(response)) => {
            let enrollers = response.enrollers.iter().filter_map(|one| MemberIdentity::try_from(one).ok());
            format!("{} {}", letter(enrollers.count()), on_documents(response.documents))
        }
        Some(enroll_response::Kind::Enrolled(enrolled)) => {
            format!("{} {}", letter(enrolled.keys.len()), on_certificate(trust, &enrolled.certificate))
        }
        Some(enroll_response::Kind::Error(_)) => "error".to_owned(),
        None => "nothing".to_owned(),
    }
}

/// Who has no certificate changes nothing without a signature.
fn on_documents(documents: Vec<v1::SignedDocument>) -> String {
    let mut store = store();
    let before = store.hash();
    let count = documents.len();
    let valid: Vec<_> =
        documents.into_iter().filter_map(|document| Document::verify(document, store.domain()).ok()).collect();
    let answer = format!("documents {} {}", letter(count), letter(valid.len()));
    store.merge(valid, 0);
    assert_eq!(store.hash(), before, "a forged document counts");
    answer
}
