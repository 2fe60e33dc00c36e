//! `starling ca issue`: signs a node's certificate and writes its files. A renewal keeps gossip key and services.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{CertificateParams, CustomExtension, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls_pki_types::CertificateDer;
use starling_proto::{NodeId, ServicePattern, SpiffeId};
use time::OffsetDateTime;
use zeroize::Zeroizing;

use super::{CaError, HINT, ROOT_LIFE, Secret, common_name, files, name, new_key, uri, validity};
use crate::certificate::{
    GOSSIP_KEY_OID, MAX_SERVICES, SERVICES_OID, read_end, read_name_and_services, read_root, write_gossip_key,
    write_services,
};
use crate::group_key;
use crate::pem::{self, PemError};

/// Minimum validity of a certificate.
const MIN_TTL: Duration = Duration::from_mins(1);

/// Request for a node's certificate.
#[derive(Debug, Clone)]
pub struct IssueRequest {
    /// The authority's directory.
    pub dir: PathBuf,
    /// Node name, unique in the mesh.
    pub name: String,
    /// Services that it may offer. If empty, a renewed certificate keeps the services of the old one.
    pub services: Vec<ServicePattern>,
    /// Validity from now on; limited by that of the root.
    pub ttl: Duration,
    /// Output directory.
    pub out: PathBuf,
    /// Replace existing files. The gossip key of the same node is kept, since it is the node's permanent identity.
    pub force: bool,
}

/// Result of issuing a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issued {
    /// Name in the certificate.
    pub spiffe: SpiffeId,
    /// The id of its gossip key.
    pub node_id: NodeId,
    /// Expiry of the certificate.
    pub not_after: SystemTime,
    /// Is the validity shorter than requested because the root expires?
    pub ends_with_root: bool,
    /// Services that the node may offer.
    pub services: Vec<ServicePattern>,
    /// Services of the replaced certificate that the new one lacks.
    pub dropped: Vec<ServicePattern>,
    /// Name of another node whose files were replaced. The new node has a new gossip key.
    pub replaced_node: Option<String>,
}

/// Signs a certificate for one node and writes all its files: `node.crt`, `node.key`, `ca.crt`, `gossip.key`,
/// `group.keys`, `admin.pub`, and `group.signed` if the keys were ever rotated. Private ones get mode 0600.
///
/// # Errors
/// If the authority cannot be read, the request is invalid, or `out` contains an identity and `force` is not set.
pub fn issue(request: &IssueRequest) -> Result<Issued, CaError> {
    if request.ttl < MIN_TTL {
        return Err(CaError::TooShort);
    }
    if request.ttl > ROOT_LIFE {
        return Err(CaError::TooLong);
    }
    let out = |file| request.out.join(file);
    if !request.force && out(name::NODE_CERTIFICATE).exists() {
        let hint = "--force renews it and keeps its gossip key";
        return Err(CaError::Exists { path: out(name::NODE_CERTIFICATE), hint });
    }

    let replaced = replaced(request)?;
    let Replaced { services, .. } = &replaced;
    if services.len() > MAX_SERVICES {
        return Err(CaError::TooManyServices { limit: MAX_SERVICES, count: services.len() });
    }

    let root_path = request.dir.join(name::CA_CERTIFICATE);
    let unusable = |reason: String| CaError::Unusable { path: root_path.clone(), reason, hint: HINT };
    if !root_path.exists() {
        return Err(unusable("there is no such file".to_owned()));
    }
    let root_pem = files::read(&root_path)?;
    let (root, issuer) = authority(request, &root_pem)?;
    let domain = read_root(&root).map_err(|refused| unusable(refused.detail))?;
    let spiffe = SpiffeId::try_new(domain, &request.name)?;

    let now = SystemTime::now();
    let root_life = life_of_root(&root_path, &root, now)?;

    let ttl = request.ttl.min(root_life);
    let sign = |key: &KeyPair, gossip: &KeyPair| {
        let params = leaf_params(&spiffe, services, gossip.public_key_raw(), now, ttl)?;
        Ok(params.signed_by(key, &issuer)?.pem())
    };
    let gossip = write_files(request, &root_pem, &replaced, sign)?;

    Ok(Issued {
        node_id: NodeId::from_public_key(gossip.public_key_raw()),
        spiffe,
        not_after: validity(now, ttl).1.into(),
        ends_with_root: root_life + MIN_TTL < request.ttl,
        services: replaced.services,
        dropped: replaced.dropped,
        replaced_node: replaced.other_node,
    })
}

/// Remaining validity of the root.
fn life_of_root(path: &Path, root: &CertificateDer<'_>, now: SystemTime) -> Result<Duration, CaError> {
    let unusable = |reason: String| CaError::Unusable { path: path.to_owned(), reason, hint: HINT };
    let end = read_end(root).map_err(|refused| unusable(refused.detail))?;
    let left = end.duration_since(now).unwrap_or_default();
    if left < MIN_TTL {
        return Err(CaError::RootEnded { path: path.to_owned(), ended: OffsetDateTime::from(end).date() });
    }
    Ok(left)
}

/// Writes all files of a node and returns its gossip key. `sign` makes the certificate from the node key and the gossip
/// key.
///
/// The certificate is written last: without it, the identity is incomplete.
fn write_files(
    request: &IssueRequest,
    root: &str,
    replaced: &Replaced,
    sign: impl FnOnce(&KeyPair, &KeyPair) -> Result<String, CaError>,
) -> Result<KeyPair, CaError> {
    let group_keys = Zeroizing::new(files::read(&request.dir.join(name::GROUP_KEYS))?);
    let admin = files::read(&request.dir.join(name::ADMIN_PUBLIC))?;
    let signed = request.dir.join(name::GROUP_SIGNED);
    let signed = signed.exists().then(|| files::read(&signed)).transpose()?;
    check_copied(request, &group_keys, &admin, signed.as_deref())?;

    let out = |file| request.out.join(file);
    files::directory(&request.out)?;
    files::write(&out(name::CA_CERTIFICATE), root, Secret::No)?;
    files::write(&out(name::GROUP_KEYS), &group_keys, Secret::Yes)?;
    files::write(&out(name::ADMIN_PUBLIC), &admin, Secret::No)?;
    if let Some(signed) = signed {
        files::write(&out(name::GROUP_SIGNED), &signed, Secret::No)?;
    }

    let documents = request.dir.join(name::DOCUMENTS);
    if documents.exists() {
        files::write(&out(name::DOCUMENTS), &files::read_documents(&documents)?, Secret::No)?;
    }

    let key = new_key()?;
    files::write(&out(name::NODE_KEY), &key.serialize_pem(), Secret::Yes)?;
    let gossip = gossip_key(&out(name::GOSSIP_KEY), replaced.other_node.is_some())?;
    files::write(&out(name::NODE_CERTIFICATE), &sign(&key, &gossip)?, Secret::No)?;
    Ok(gossip)
}

/// Refuses to copy a damaged file to a node, where the cause would be hard to find.
fn check_copied(request: &IssueRequest, keys: &str, admin: &str, signed: Option<&str>) -> Result<(), CaError> {
    let unusable = |file, reason: String, hint| CaError::Unusable { path: request.dir.join(file), reason, hint };
    group_key::parse(keys).map_err(|reason| {
        unusable(name::GROUP_KEYS, reason, "restore it from a backup, or from the group.keys of any node")
    })?;
    group_key::parse_administrators(admin).map_err(|reason| {
        unusable(name::ADMIN_PUBLIC, reason, "make it again: `openssl pkey -in admin.key -pubout -out admin.pub`")
    })?;
    if signed.is_some_and(|signed| group_key::parse_statement(signed).is_none()) {
        let hint = "remove it: the running mesh tells what it is";
        return Err(unusable(name::GROUP_SIGNED, "no signed statement".to_owned(), hint));
    }
    Ok(())
}

/// Loads the first root of `ca.crt`, and an issuer that signs with `ca.key`.
fn authority(
    request: &IssueRequest,
    root_pem: &str,
) -> Result<(CertificateDer<'static>, Issuer<'static, KeyPair>), CaError> {
    let unusable = |file, reason: String| CaError::Unusable { path: request.dir.join(file), reason, hint: HINT };
    let bad_pem = |file, error: PemError| CaError::Unusable {
        path: request.dir.join(file),
        reason: error.reason,
        hint: if error.hint.is_empty() { HINT } else { error.hint },
    };

    let mut roots = pem::certificates(root_pem).map_err(|error| bad_pem(name::CA_CERTIFICATE, error))?;
    let key_pem = Zeroizing::new(files::read(&request.dir.join(name::CA_KEY))?);
    let der = pem::private_key(&key_pem).map_err(|error| bad_pem(name::CA_KEY, error))?;
    let signing_key = any_supported_type(&der)
        .map_err(|error| unusable(name::CA_KEY, format!("a key that cannot be used ({error})")))?;

    match pem::leaf_index(&roots, &signing_key) {
        Some(0) => {}
        // Nodes refuse a certificate that names one root as its issuer and is signed by another.
        other => {
            let (reason, hint) = wrong_root(other);
            return Err(CaError::Unusable { path: request.dir.join(name::CA_KEY), reason, hint });
        }
    }

    let root = roots.swap_remove(0);
    let key = KeyPair::try_from(der.secret_der())
        .map_err(|error| unusable(name::CA_KEY, format!("a key that cannot be used ({error})")))?;
    let issuer = Issuer::from_ca_cert_der(&root, key)
        .map_err(|error| unusable(name::CA_CERTIFICATE, format!("no certificate of an authority ({error})")))?;
    Ok((root, issuer))
}

/// The reason and the hint for a `ca.key` that does not belong to the first certificate of `ca.crt`. `index` is the
/// position of the key's certificate, if the file has it.
fn wrong_root(index: Option<usize>) -> (String, &'static str) {
    match index {
        Some(index) => (
            format!("this key belongs to certificate {} of {}, not to the first", index + 1, name::CA_CERTIFICATE),
            "put the certificate of the key first in ca.crt",
        ),
        None => (
            format!("this key does not belong to {}", name::CA_CERTIFICATE),
            "restore ca.key and ca.crt from the same backup",
        ),
    }
}

/// Parameters of a node's certificate. `gossip_key`: its Ed25519 public key.
pub(super) fn leaf_params(
    spiffe: &SpiffeId,
    services: &[ServicePattern],
    gossip_key: &[u8],
    now: SystemTime,
    ttl: Duration,
) -> Result<CertificateParams, CaError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = common_name(spiffe.node());
    params.subject_alt_names = vec![uri(&spiffe.to_string())?];
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    // Not critical: other tools may ignore it; only our own verifier evaluates it.
    params.custom_extensions = vec![
        CustomExtension::from_oid_content(SERVICES_OID, write_services(services)),
        CustomExtension::from_oid_content(GOSSIP_KEY_OID, write_gossip_key(gossip_key)),
    ];
    (params.not_before, params.not_after) = validity(now, ttl);
    Ok(params)
}

/// The node's permanent gossip key: the existing one or a new one. The key of another node is replaced, since two nodes
/// with one key would exclude each other.
fn gossip_key(path: &Path, of_other_node: bool) -> Result<KeyPair, CaError> {
    if of_other_node {
        let key = new_key()?;
        files::write(path, &key.serialize_pem(), Secret::Yes)?;
        return Ok(key);
    }

    if path.exists() {
        let hint = "it is the node's identity: restore it, or move it away to make a new node of this one";
        let unusable = |reason: String| CaError::Unusable { path: path.to_owned(), reason, hint };
        let text = Zeroizing::new(files::read(path)?);
        let der = pem::private_key(&text).map_err(|error| unusable(error.reason))?;
        return KeyPair::try_from(der.secret_der())
            .map_err(|error| unusable(format!("a key that cannot be used ({error})")));
    }
    let key = new_key()?;
    files::create(path, &key.serialize_pem(), Secret::Yes)?;
    Ok(key)
}

/// Existing files that a new identity replaces.
#[derive(Debug, Default)]
pub(super) struct Replaced {
    /// The services of the new certificate.
    pub(super) services: Vec<ServicePattern>,
    /// Services of the node's old certificate that the new one lacks.
    pub(super) dropped: Vec<ServicePattern>,
    /// Name of the node that the files belong to, if it is not the requested one.
    pub(super) other_node: Option<String>,
}

/// Reads the certificate in `request.out`. Services come from the request, or from the node's old certificate.
pub(super) fn replaced(request: &IssueRequest) -> Result<Replaced, CaError> {
    let old = request.out.join(name::NODE_CERTIFICATE);
    let services = request.services.clone();
    if !old.exists() {
        check_no_gossip_key(&request.out)?;
        return Ok(Replaced { services, ..Replaced::default() });
    }

    let (name, old_services) = match read_certificate(&old) {
        Ok(read) => read,
        Err(_) if !services.is_empty() => return Ok(Replaced { services, ..Replaced::default() }),
        Err(reason) => {
            let hint = "name the node's services with --service; if it has none, remove the file and gossip.key";
            return Err(CaError::Unusable { path: old, reason, hint });
        }
    };

    if name != request.name {
        return Ok(Replaced { services, dropped: Vec::new(), other_node: Some(name) });
    }
    if services.is_empty() {
        return Ok(Replaced { services: old_services, ..Replaced::default() });
    }
    let dropped = old_services.into_iter().filter(|service| !services.contains(service)).collect();
    Ok(Replaced { services, dropped, other_node: None })
}

/// Fails if `out` has a gossip key. Without a certificate, the owner of that key is unknown, and it may be in use on
/// another host.
fn check_no_gossip_key(out: &Path) -> Result<(), CaError> {
    let path = out.join(name::GOSSIP_KEY);
    if !path.exists() {
        return Ok(());
    }
    let reason = "a key without node.crt, which names its node".to_owned();
    let hint =
        "remove it to make a new key, or put node.crt of the same node beside it and use --force to keep the node's id";
    Err(CaError::Unusable { path, reason, hint })
}

fn read_certificate(path: &Path) -> Result<(String, Vec<ServicePattern>), String> {
    let text = files::read(path).map_err(|error| error.to_string())?;
    let chain = pem::certificates(&text).map_err(|error| error.reason)?;
    read_name_and_services(&chain[0]).map_err(|refused| refused.detail)
}
