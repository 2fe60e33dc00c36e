use std::time::{Duration, SystemTime};

use bytes::Bytes;
use prost::Message;
use starling_identity::{CredentialError, MAX_CREDENTIAL, Refusal};
use starling_proto::NodeId;
use starling_proto::mesh::v1;

use crate::fixture::Mesh;

fn spoiled(credential: &Bytes, spoil: impl FnOnce(&mut v1::Credential)) -> Vec<u8> {
    let mut credential = v1::Credential::decode(credential.clone()).unwrap();
    spoil(&mut credential);
    credential.encode_to_vec()
}

fn flipped(bytes: &Bytes) -> Bytes {
    let mut bytes = bytes.to_vec();
    bytes[10] ^= 1;
    bytes.into()
}

#[test]
fn credential_is_verified_with_the_roots() {
    let mesh = Mesh::new();
    let identity = mesh.identity("web-1", &["web"]);
    let trust = mesh.identity("web-2", &[]).trust().clone();
    let verified = trust.verify_credential(&identity.credential(), SystemTime::now()).unwrap();
    assert_eq!(verified.spiffe, Mesh::spiffe("web-1"));
    assert_eq!(verified.node_id, identity.node_id());
    assert_eq!(verified.node_id, NodeId::from_public_key(&verified.gossip_key));
    assert_eq!(&verified.services, identity.services());
    assert_eq!(verified.not_after, identity.not_after());
}

#[test]
fn modified_credential_is_refused() {
    let mesh = Mesh::new();
    let identity = mesh.identity("web-1", &["web"]);
    let other = v1::Credential::decode(mesh.identity("web-2", &[]).credential()).unwrap();
    let good = identity.credential();
    let check = |bytes: &[u8]| identity.trust().verify_credential(bytes, SystemTime::now()).unwrap_err();
    let spoil = |change: &dyn Fn(&mut v1::Credential)| check(&spoiled(&good, change));

    assert_eq!(spoil(&|c| c.issued_at -= 1), CredentialError::GossipSignature);
    assert_eq!(spoil(&|c| c.gossip_key = other.gossip_key.clone()), CredentialError::OtherKey);
    assert_eq!(spoil(&|c| c.certificates = other.certificates.clone()), CredentialError::OtherKey);
    assert_eq!(spoil(&|c| c.by_gossip_key = flipped(&c.by_gossip_key)), CredentialError::GossipSignature);
    assert_eq!(
        spoil(&|c| c.by_certificate_key = flipped(&c.by_certificate_key)),
        CredentialError::CertificateSignature
    );
    assert_eq!(spoil(&|c| c.by_certificate_key = c.by_gossip_key.clone()), CredentialError::CertificateSignature);
    assert_eq!(spoil(&|c| c.certificate_scheme = 0x0401), CredentialError::Scheme(0x0401));
    assert_eq!(spoil(&|c| c.certificate_scheme = 0x1_0807), CredentialError::Scheme(0x1_0807));
    assert_eq!(spoil(&|c| c.certificate_scheme = 0x0403), CredentialError::CertificateSignature);
    assert_eq!(spoil(&|c| c.certificates.clear()), CredentialError::Chain(0));
    assert_eq!(spoil(&|c| c.certificates = vec![c.certificates[0].clone(); 5]), CredentialError::Chain(5));
    assert_eq!(spoil(&|c| c.gossip_key = Bytes::from_static(&[1; 31])), CredentialError::GossipKey(31));
    assert!(matches!(check(&[0xff; 8]), CredentialError::Decode(_)));
    assert!(matches!(check(&vec![0; MAX_CREDENTIAL + 1]), CredentialError::Decode(_)));
}

#[test]
fn credential_expires_with_its_certificate_and_is_valid_in_one_mesh() {
    let mesh = Mesh::new();
    let other = Mesh::new();
    let identity = mesh.identity("web-1", &[]);
    let refused = |trust: &starling_identity::Trust, now| match trust.verify_credential(&identity.credential(), now) {
        Err(CredentialError::Certificate(refused)) => refused.reason,
        outcome => panic!("{outcome:?}"),
    };
    let later = identity.not_after() + Duration::from_secs(1);
    assert_eq!(refused(identity.trust(), later), Refusal::Expired);
    assert_eq!(refused(other.identity("web-1", &[]).trust(), SystemTime::now()), Refusal::UnknownIssuer);
}

#[test]
fn credential_that_is_not_valid_yet_is_refused() {
    let mesh = Mesh::new();
    let identity = mesh.identity("web-1", &[]);
    // Certificates begin some minutes before they are made.
    let past = SystemTime::now() - Duration::from_hours(1);
    let error = identity.trust().verify_credential(&identity.credential(), past).unwrap_err();
    assert!(matches!(error, CredentialError::Future(3250..=3350)), "{error}");
}

/// The clock of a starting node may be hours ahead.
#[test]
fn credential_age_does_not_depend_on_the_clock() {
    let identity = Mesh::new().identity("web-1", &[]);
    let issued = identity.trust().verify_credential(&identity.credential(), SystemTime::now()).unwrap().issued_at;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    assert!((now - 330..=now - 299).contains(&issued), "{issued} at {now}");
}
