//! Certificates of ingresses as users provide them.

use std::fs;
use std::path::PathBuf;

use rcgen::{BasicConstraints, Certificate, CertificateParams, IsCa, Issuer, KeyPair};
use starling_connection::edge::{EdgeProtocol, EdgeServer};

/// A root, and the certificate of `shop.example` with its key.
fn shop() -> (Certificate, Certificate, KeyPair) {
    let root_key = KeyPair::generate().unwrap();
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(["root.example".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let root = params.self_signed(&root_key).unwrap();
    let issuer = Issuer::from_params(&params, root_key);
    let leaf = CertificateParams::new(["shop.example".to_owned()]).unwrap().signed_by(&key, &issuer).unwrap();
    (root, leaf, key)
}

/// Error for a chain and a key.
fn said(chain: &str, key: &str) -> Result<(), String> {
    let dir = tempfile::tempdir().unwrap();
    let paths: (PathBuf, PathBuf) = (dir.path().join("shop.pem"), dir.path().join("shop.key"));
    fs::write(&paths.0, chain).unwrap();
    fs::write(&paths.1, key).unwrap();
    EdgeServer::load(&[paths], EdgeProtocol::Http).map(drop).map_err(|error| error.to_string())
}

#[test]
fn error_names_why_a_certificate_cannot_be_used() {
    let (root, leaf, key) = shop();
    let leaf = leaf.pem();
    let root = root.pem();
    let key_pem = key.serialize_pem();
    assert_eq!(said(&format!("\u{feff}{leaf}{root}"), &format!("\u{feff}{key_pem}")), Ok(()));
    let nameless = CertificateParams::default().self_signed(&key).unwrap().pem();
    let encrypted = key_pem.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY");
    let other = KeyPair::generate().unwrap().serialize_pem();
    for (chain, key, file, words) in [
        (&format!("{root}{leaf}"), &key_pem, "shop.pem", "certificate 2 belongs to the key and must be the first"),
        (&nameless, &key_pem, "shop.pem", "no subjectAltName"),
        (&leaf, &encrypted, "shop.key", "the key is encrypted"),
        (&leaf, &other, "shop.key", "does not belong to"),
        (&key_pem, &leaf, "shop.pem", "it holds a private key, no certificate"),
    ] {
        let error = said(chain, key).unwrap_err();
        assert!(error.contains(&format!("{file}: ")) && error.contains(words), "{error}");
    }
}
