//! `starling check` on a host whose agent does not run.

use std::fs;
use std::net::UdpSocket;
use std::time::Duration;

use starling_documents::Signer as _;
use starling_identity::{CertificateRequest, Enroller, Identity, IdentityFiles, SigningKey};
use starling_launcher::{Node, wait_until};

use super::agents::{check, exits_with};
use super::owner::Owner;
use crate::wait::DEADLINE;

fn explanation(node: &Node) -> String {
    exits_with(3, node.command(&["check", "-c"]).arg(node.config()))
}

#[test]
fn check_names_the_error_in_the_configuration_or_the_occupied_port() {
    let owner = Owner::new();
    let mut host = owner.add_host("web");
    assert!(check(&host.node).contains("no member reports a problem"));
    host.process.kill9();
    assert!(explanation(&host.node).contains("are in order"));

    let other_program = UdpSocket::bind((host.node.ip, 7946)).unwrap();
    assert!(explanation(&host.node).contains("mesh.gossip_port"));
    drop(other_program);

    fs::remove_dir_all(owner.mesh.path("web/identity")).unwrap();
    assert!(explanation(&host.node).contains("has no identity"));

    fs::write(host.node.config(), "node.zoen = 1").unwrap();
    assert!(explanation(&host.node).contains("zoen"));
}

#[test]
fn check_says_that_an_expired_certificate_needs_an_enroller() {
    let mut owner = Owner::new();
    let mut host = owner.add_host("web");
    host.process.kill9();

    let dir = owner.mesh.path("web/identity");
    let identity = Identity::load(&dir).unwrap();
    let key = SigningKey::generate();
    let request = CertificateRequest {
        spiffe: identity.spiffe().clone(),
        services: Vec::new(),
        gossip_key: SigningKey::from_seed(identity.gossip_seed()).public_key(),
        key: key.public_key(),
        lifetime: Duration::ZERO,
        account: None,
        forget_after: None,
    };
    let issuer = Enroller::load(&owner.mesh.path("seed/identity")).unwrap().unwrap();
    IdentityFiles::of_certificate(&issuer.issue(&request).unwrap(), &key).write(&dir).unwrap();
    wait_until(DEADLINE, "the certificate has expired", || Identity::load(&dir).is_err());

    assert!(explanation(&host.node).contains("start it, so that it renews"));
    owner.seed.process.kill9();
    assert!(explanation(&host.node).contains("start an enroller"));
}
