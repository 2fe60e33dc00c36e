//! Certificate authority of a mesh, stored as files: created once by `starling ca init`, and used by `starling ca
//! issue`. Running nodes do not need it.

mod administrator;
pub(crate) mod enroller;
mod files;
mod issue;
mod mesh;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::Ed25519KeyPair;
use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType, IsCa, KeyPair, KeyUsagePurpose,
    SanType,
};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use starling_proto::{SpiffeIdError, TrustDomain};
use time::OffsetDateTime;

pub use self::administrator::{Administrator, read_public_key, write_key_pair};
pub use self::enroller::{EnrollerRequest, Promotion, enroller, prepare_enroller, promote};
pub use self::files::{FileError, Secret, check_permissions, read};
pub(crate) use self::files::{directory, write};
pub use self::issue::{IssueRequest, Issued, issue};
pub use self::mesh::{
    MeshChange, RecoveryKey, RemoveRequest, change_mesh, open_store, read_documents, recover, remove, rotate,
    write_documents,
};
use crate::certificate::TRACEPARENT_OFF_OID;
use crate::group_key;

/// File names in the directory of an authority or of an identity. `CA_KEY` and `ADMIN_KEY` exist only in that of an
/// authority.
pub mod name {
    /// Private key of the root.
    pub const CA_KEY: &str = "ca.key";
    /// Certificates of the root and of earlier roots.
    pub const CA_CERTIFICATE: &str = "ca.crt";
    /// Gossip encryption keys.
    pub const GROUP_KEYS: &str = "group.keys";
    /// Last signed change of these keys.
    pub const GROUP_SIGNED: &str = "group.signed";
    /// Private key that signs key changes.
    pub const ADMIN_KEY: &str = "admin.key";
    /// Public key of [`ADMIN_KEY`].
    pub const ADMIN_PUBLIC: &str = "admin.pub";
    /// Certificate of the node.
    pub const NODE_CERTIFICATE: &str = "node.crt";
    /// Private key of this certificate.
    pub const NODE_KEY: &str = "node.key";
    /// Private key that signs gossip and determines the node id.
    pub const GOSSIP_KEY: &str = "gossip.key";
    /// The gossip key for a new name, until a join has succeeded with it.
    pub const NEXT_GOSSIP_KEY: &str = "gossip.next";
    /// Signed documents: the `Mesh` document, which names the authorities.
    pub const DOCUMENTS: &str = "documents";
    /// Nodes to join through, one a line, if the identity was made by `starling join`.
    pub const SEEDS: &str = "seeds";
    /// Id of the token that the host joined with. Not secret.
    pub const TOKEN_ID: &str = "token.id";
    /// The machine's host name when it joined. It differs on a copy of the machine.
    pub const HOST_NAME: &str = "host.name";
    /// The [`Participation`](crate::Participation) of the node.
    pub const PARTICIPATION: &str = "participation";
    /// Private key of an enroller's own authority.
    pub const ENROLLER_KEY: &str = "enroller.key";
    /// Certificate of [`ENROLLER_KEY`].
    pub const ENROLLER_CERTIFICATE: &str = "enroller.crt";
}

const HINT: &str = "`starling ca init --dir DIR` makes an authority; with `--recover`, it replaces a lost one";

/// Validity of a root. Roots are rotated by hand with overlapping bundles.
const ROOT_LIFE: Duration = Duration::from_hours(10 * 365 * 24);
/// Certificates start this long in the past, to tolerate clocks that are slow.
pub const BACKDATE: Duration = Duration::from_mins(5);

/// Why `ca init` or `ca issue` failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum CaError {
    /// Another process has locked the directory.
    #[error("{}: another `starling` command signs with this directory; try again when it has ended", .0.display())]
    Busy(PathBuf),
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{} exists already; {hint}", .path.display())]
    Exists { path: PathBuf, hint: &'static str },
    /// The directory contains no usable authority.
    #[error("{}: {reason}; {hint}", .path.display())]
    Unusable { path: PathBuf, reason: String, hint: &'static str },
    #[error(transparent)]
    Name(#[from] SpiffeIdError),
    #[error("a certificate can list {limit} services, not {count}; use globs such as 'shop/*'")]
    TooManyServices { limit: usize, count: usize },
    #[error("a certificate must last at least a minute; give a longer --ttl")]
    TooShort,
    #[error("a certificate lasts at most ten years (3650d), as its root does; give a shorter --ttl")]
    TooLong,
    #[error("{}: the root of this mesh ended on {ended}, and no certificate lasts longer; make a new root with `starling ca init`, and issue all identities from it", .path.display())]
    RootEnded { path: PathBuf, ended: time::Date },
    /// A change of the `Mesh` document is impossible.
    #[error("{0}")]
    Mesh(String),
    #[error("making a certificate: {0}")]
    Make(#[from] rcgen::Error),
}

/// Creates the authority of a new mesh in `dir`: root key and certificate, the group key (epoch 1) and an
/// administrator's key. Private files get mode 0600. Existing files are never overwritten.
///
/// # Errors
/// If `dir` already contains an authority, or a file cannot be written.
pub fn init(dir: &Path, trust_domain: &TrustDomain) -> Result<(), CaError> {
    const DER_NULL: [u8; 2] = [5, 0];

    files::directory(dir)?;

    for file in [name::CA_KEY, name::CA_CERTIFICATE, name::GROUP_KEYS, name::ADMIN_KEY] {
        if dir.join(file).exists() {
            let hint = "one directory holds one authority: choose another, or remove it if no node uses it";
            return Err(CaError::Exists { path: dir.join(file), hint });
        }
    }
    let key = new_key()?;
    let mut params = root_params(trust_domain, "Starling mesh", 1)?;
    params.custom_extensions.push(CustomExtension::from_oid_content(TRACEPARENT_OFF_OID, DER_NULL.into()));
    let certificate = params.self_signed(&key)?;

    let admin = new_key()?;
    // The key first: a concurrent `ca init` fails here before it changes anything.
    files::create(&dir.join(name::CA_KEY), &key.serialize_pem(), Secret::Yes)?;
    files::create(&dir.join(name::CA_CERTIFICATE), &certificate.pem(), Secret::No)?;
    files::create(&dir.join(name::GROUP_KEYS), &group_key::first(), Secret::Yes)?;
    files::create(&dir.join(name::ADMIN_KEY), &admin.serialize_pem(), Secret::Yes)?;
    files::write(&dir.join(name::ADMIN_PUBLIC), &admin.public_key_pem(), Secret::No)?;
    Ok(())
}

/// A self-signed certificate of a TLS server outside the mesh, and its key, both as PEM.
pub fn self_signed(host: &str, lifetime: Duration) -> Result<(String, String), CaError> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name = common_name(host);
    (params.not_before, params.not_after) = validity(SystemTime::now(), lifetime);
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

/// A certificate that nobody trusts, with its key.
pub(crate) fn temporary_root(
    domain: &TrustDomain,
) -> Result<(CertificateDer<'static>, Arc<dyn rustls::sign::SigningKey>), CaError> {
    let key = new_key()?;
    let certificate = root_params(domain, "temporary", 0)?.self_signed(&key)?;
    let der = PrivatePkcs8KeyDer::from(key.serialize_der());
    let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&der.into())
        .map_err(|error| CaError::Mesh(error.to_string()))?;
    Ok((certificate.der().clone(), key))
}

/// A new Ed25519 key in PKCS#8 version 1. OpenSSL 3.0 does not read version 2, which rcgen writes.
fn new_key() -> Result<KeyPair, CaError> {
    let der = Ed25519KeyPair::generate_pkcs8v1(&SystemRandom::new()).map_err(|_| rcgen::Error::RingUnspecified)?;
    Ok(KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(der.as_ref()), &rcgen::PKCS_ED25519)?)
}

/// Parameters of an authority's certificate. `what` begins its common name. `path_length` is the maximum number of
/// authorities below it in a chain.
fn root_params(trust_domain: &TrustDomain, what: &str, path_length: u8) -> Result<CertificateParams, CaError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = common_name(&format!("{what} {trust_domain}"));
    params.subject_alt_names = vec![uri(&format!("spiffe://{trust_domain}"))?];
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(path_length));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    (params.not_before, params.not_after) = validity(SystemTime::now(), ROOT_LIFE);
    Ok(params)
}

fn common_name(text: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    // RFC 5280 limits a common name to 64 characters; it is informational only.
    name.push(DnType::CommonName, text.chars().take(64).collect::<String>());
    name
}

fn uri(text: &str) -> Result<SanType, CaError> {
    Ok(SanType::URI(Ia5String::try_from(text)?))
}

fn validity(now: SystemTime, life: Duration) -> (OffsetDateTime, OffsetDateTime) {
    (OffsetDateTime::from(now - BACKDATE), OffsetDateTime::from(now + life))
}
