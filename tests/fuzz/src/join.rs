//! Hosts that join: their tokens, their requests for certificates, and the responses of enrollers.

use std::sync::LazyLock;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use prost::Message;
use rcgen::{BasicConstraints, CertificateParams, CustomExtension, IsCa, Issuer, KeyPair, SanType};
use rustls_pki_types::{CertificateDer, UnixTime};
use starling_documents::{Document, Hash, Signer};
use starling_identity::certificate::{
    GOSSIP_KEY_OID, SERVICES_OID, public_key, read_domain, read_name_and_services, validity, write_gossip_key,
    write_services,
};
use starling_identity::enrollment::{self, Binding, CHALLENGE, EnrollmentKeys, Proof};
use starling_identity::trust::Role;
use starling_identity::{JoinToken, Trust, pem};
use starling_proto::mesh::v1::{self, enroll_request, enroll_response, enrollment_content};
use starling_proto::{MemberIdentity, decode};

use crate::documents::{OWNER, domain, signer, store};
use crate::gossip;
use crate::target::{Run, Target};

/// Seed of the token's key.
const TOKEN_KEY: u8 = 20;

pub(crate) const TOKEN: Target =
    Target { name: "token", max_memory: 1 << 20, max_messages: 1, seeds: token_seeds, start: token_runner };

pub(crate) fn grant() -> v1::Grant {
    v1::Grant {
        key: Bytes::copy_from_slice(&signer(TOKEN_KEY).public_key().0),
        mesh: domain().to_string(),
        fingerprint: Bytes::copy_from_slice(&Hash::of(b"mesh").0),
        term: 1,
        revision: 2,
        seeds: vec!["10.0.0.1:7947".to_owned(), "dns:seed.example:7947".to_owned()],
        name: "web-*".to_owned(),
        services: vec!["shop/web".to_owned()],
        uses: 2,
        expires: 1_000,
        created: 0,
        forget_after: 0,
        enrollers: Vec::new(),
    }
}

/// The grant as an administrator signs it.
pub(crate) fn sign_grant(grant: &[u8]) -> v1::SignedGrant {
    let administrator = signer(OWNER);
    v1::SignedGrant {
        grant: Bytes::copy_from_slice(grant),
        key: Bytes::copy_from_slice(&administrator.public_key().0),
        signature: Bytes::copy_from_slice(&administrator.sign(&[b"starling/token/1\0", grant].concat())),
    }
}

fn text(grant: &[u8]) -> String {
    let token = v1::JoinToken { seed: Bytes::from_static(&[TOKEN_KEY; 32]), grant: Some(sign_grant(grant)) };
    format!("starling-join-v1.{}", BASE64_URL_SAFE_NO_PAD.encode(token.encode_to_vec()))
}

/// The first byte says what follows: even a text, odd a grant.
fn token_seeds() -> Vec<Vec<u8>> {
    let with_enroller = v1::Grant { enrollers: vec![Bytes::from_static(&[1; 16])], ..grant() }.encode_to_vec();
    let grant = grant().encode_to_vec();
    let text = text(&grant);
    vec![
        [b"0", text.as_bytes()].concat(),
        [b"0 ", &text.as_bytes()[..40]].concat(),
        [b"1", &grant[..]].concat(),
        [b"1", &with_enroller[..]].concat(),
    ]
}

fn token_runner() -> Run {
    static GOOD: LazyLock<JoinToken> = LazyLock::new(|| text(&grant().encode_to_vec()).parse().expect("a valid token"));

    Box::new(|input| {
        let Some((how, bytes)) = input.split_first() else { return false };
        let is_signed = how % 2 == 1;
        let text = if is_signed { text(bytes) } else { String::from_utf8_lossy(bytes).into_owned() };
        let Ok(token) = text.parse::<JoinToken>() else { return false };

        check_token(&token, &text);
        assert!(is_signed || token.grant() == GOOD.grant(), "a forged grant counts");
        true
    })
}

/// What is read can be written, and reads as the same.
fn check_token(token: &JoinToken, text: &str) {
    let written = token.to_text();
    let again: JoinToken = written.parse().expect("what is written can be read");
    assert_eq!((again.grant(), &*again.to_text()), (token.grant(), &*written));
    let broken: String = text.chars().flat_map(|letter| [letter, '\n']).collect();
    assert!(broken.parse::<JoinToken>().is_ok_and(|broken| broken.grant() == token.grant()), "lines break it");
    assert_eq!(token.key().public_key(), token.grant().key);
    let name = &token.grant().name;
    if name.matches('*').count() <= 1 {
        assert!(token.grant().allows_name(&name.replace('*', "1")), "'{name}' allows no name");
    }
}

/// Maximum size of a message, as nodes read it.
const MAX_MESSAGE: usize = 1 << 20;
/// Seeds of the keys: gossip, certificate, token.
const KEYS: [u8; 3] = [21, 22, 20];

pub(crate) const ENROLLMENT: Target = Target {
    name: "enrollment",
    max_memory: 1 << 20,
    max_messages: 1,
    seeds: enrollment_seeds,
    start: enrollment_runner,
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
fn enrollment_seeds() -> Vec<Vec<u8>> {
    let certificate = Bytes::copy_from_slice(&CERTIFICATES[1]);
    let contents = [
        enrollment_content::Proof::Grant(sign_grant(&grant().encode_to_vec())),
        enrollment_content::Proof::Certificate(certificate.clone()),
        enrollment_content::Proof::ServiceAccountToken("header.claims.signature".to_owned()),
    ]
    .map(content);
    let documents: Vec<_> = store().mesh_documents().map(|document| document.signed().clone()).collect();
    let request = v1::MeshRequest { fingerprint: vec![1; 32].into(), documents: documents.clone() };
    let response = v1::MeshResponse {
        documents,
        enrollers: vec![(&gossip::identity(1)).into()],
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
    seeds
        .extend(requests.map(|kind| (0, v1::EnrollRequest { kind: Some(kind), ..Default::default() }.encode_to_vec())));
    seeds.extend(responses.map(|kind| (3, v1::EnrollResponse { kind: Some(kind) }.encode_to_vec())));
    seeds.push((2, certificate.to_vec()));
    seeds.into_iter().map(|(kind, bytes)| [&[kind], &bytes[..]].concat()).collect()
}

fn enrollment_runner() -> Run {
    let trust = Trust::try_new(domain(), &CERTIFICATES[..1]).expect("an authority");
    Box::new(move |input| {
        let Some((kind, bytes)) = input.split_first() else { return false };
        let bytes = Bytes::copy_from_slice(bytes);
        match kind % 4 {
            0 => decode::message("EnrollRequest", bytes, MAX_MESSAGE).is_ok_and(on_request),
            1 => v1::EnrollmentContent::decode(bytes).is_ok_and(|content| on_content(&content)),
            2 => on_certificate(&trust, &bytes),
            _ => decode::message("EnrollResponse", bytes, MAX_MESSAGE)
                .is_ok_and(|response| on_response(&trust, response)),
        }
    })
}

fn on_request(request: v1::EnrollRequest) -> bool {
    match request.kind {
        Some(enroll_request::Kind::Mesh(request)) => on_documents(request.documents),
        Some(enroll_request::Kind::Enrollment(request)) => on_enrollment(&request),
        None => false,
    }
}

/// A host signs any content with its own keys.
fn on_content(content: &v1::EnrollmentContent) -> bool {
    let request = sign(content);
    let is_valid = on_enrollment(&request);
    if let Ok(verified) = enrollment::verify(&request, &binding(1)) {
        assert_eq!((verified.name, &verified.gossip_key.0[..]), (content.name.clone(), &content.gossip_key[..]));
    }
    is_valid
}

fn on_enrollment(request: &v1::Enrollment) -> bool {
    assert!(enrollment::verify(request, &binding(2)).is_err(), "a request counts on another connection");
    let Ok(verified) = enrollment::verify(request, &binding(1)) else { return false };

    // Nobody but the fuzzer has the keys.
    let [gossip, certificate, proof] = KEYS.map(|seed| signer(seed).public_key());
    assert_eq!((verified.gossip_key, verified.certificate_key), (gossip, certificate));
    if let Proof::Grant(grant) = verified.proof {
        assert_eq!(grant.key, proof);
    }
    true
}

/// A host shows a last certificate, which an enroller reads before it knows who signed it.
fn on_certificate(trust: &Trust, der: &[u8]) -> bool {
    let readable = [
        validity(der).is_some(),
        public_key(der).is_some(),
        read_domain(der).is_ok(),
        read_name_and_services(der).is_ok(),
    ];

    let now = UnixTime::since_unix_epoch(Duration::from_secs(1_000_000_000));
    let checked = trust.check(&CertificateDer::from(der), &[], now, Role::Client);
    assert!(checked.is_err() || der == CERTIFICATES[1], "a forged certificate counts");
    !readable.contains(&false)
}

fn on_response(trust: &Trust, response: v1::EnrollResponse) -> bool {
    match response.kind {
        Some(enroll_response::Kind::Mesh(response)) => {
            let enrollers = response.enrollers.iter().filter_map(|one| MemberIdentity::try_from(one).ok());
            let has_enrollers = enrollers.count() > 0;
            on_documents(response.documents) && has_enrollers
        }
        Some(enroll_response::Kind::Enrolled(enrolled)) => on_certificate(trust, &enrolled.certificate),
        Some(enroll_response::Kind::Error(_)) => true,
        None => false,
    }
}

/// Who has no certificate changes nothing without a signature.
fn on_documents(documents: Vec<v1::SignedDocument>) -> bool {
    let mut store = store();
    let before = store.hash();
    let count = documents.len();
    let valid: Vec<_> =
        documents.into_iter().filter_map(|document| Document::verify(document, store.domain()).ok()).collect();
    let is_valid = valid.len() == count;
    store.merge(valid, 0);
    assert_eq!(store.hash(), before, "a forged document counts");
    is_valid
}
