//! Enrollers: nodes with an authority of their own, which admit other nodes and renew certificates while the mesh runs.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{CustomExtension, Issuer, KeyPair, SubjectPublicKeyInfo};
use serde_json::Map;
use starling_documents::{Authority, Document, MeshSpec, PublicKey, Signer, Store};
use starling_proto::{ServicePattern, SpiffeId, TrustDomain};
use zeroize::Zeroizing;

use super::issue::{issue, leaf_params};
use super::{
    Administrator, CaError, IssueRequest, Issued, MeshChange, ROOT_LIFE, Secret, change_mesh, files, name, new_key,
    open_store, root_params,
};
use crate::certificate::{EPHEMERAL_OID, SERVICE_ACCOUNT_OID, write_forget_after, write_service_account};
use crate::pem::{self, PemError};
use crate::service_account::ServiceAccount;
use crate::{SigningKey, group_key};

/// Shortest and longest lifetime of certificates of an enroller.
const LIFETIMES: std::ops::RangeInclusive<Duration> = Duration::from_hours(1)..=Duration::from_hours(90 * 24);
const DEFAULT_LIFETIME: Duration = Duration::from_hours(7 * 24);

/// Signs certificates of nodes with the key that `starling ca enroller` made.
pub struct Enroller {
    issuer: Issuer<'static, KeyPair>,
    certificate: Vec<u8>,
}

impl Enroller {
    /// Loads `enroller.key` and `enroller.crt`; `None` if this node is no enroller.
    pub fn load(dir: &Path) -> Result<Option<Self>, CaError> {
        let key_path = dir.join(name::ENROLLER_KEY);
        let certificate_path = dir.join(name::ENROLLER_CERTIFICATE);
        if !key_path.exists() {
            return Ok(None);
        }

        let hint = "make it again: `starling ca enroller`";
        let unusable = |path: &Path, reason: String| CaError::Unusable { path: path.to_owned(), reason, hint };
        let text = Zeroizing::new(files::read(&key_path)?);
        let key = pem::private_key(&text).map_err(|PemError { reason, .. }| unusable(&key_path, reason))?;
        let key = KeyPair::try_from(key.secret_der()).map_err(|error| unusable(&key_path, error.to_string()))?;
        let certificates = pem::certificates(&files::read(&certificate_path)?)
            .map_err(|PemError { reason, .. }| unusable(&certificate_path, reason))?;
        let certificate = certificates[0].to_vec();
        let issuer = Issuer::from_ca_cert_der(&certificates[0], key)
            .map_err(|error| unusable(&certificate_path, error.to_string()))?;
        Ok(Some(Self { issuer, certificate }))
    }

    /// The enroller's own certificate (DER), as the `Mesh` document names it.
    #[must_use]
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// Issues a certificate (DER).
    ///
    /// # Errors
    /// If the name cannot stand in a certificate.
    pub fn issue(&self, request: &CertificateRequest) -> Result<Vec<u8>, CaError> {
        let CertificateRequest { spiffe, services, gossip_key, key, lifetime, account, forget_after } = request;
        let mut params = leaf_params(spiffe, services, &gossip_key.0, SystemTime::now(), *lifetime)?;
        if let Some(account) = account {
            let extension = CustomExtension::from_oid_content(SERVICE_ACCOUNT_OID, write_service_account(account));
            params.custom_extensions.push(extension);
        }
        if let Some(time) = forget_after {
            params.custom_extensions.push(CustomExtension::from_oid_content(EPHEMERAL_OID, write_forget_after(*time)));
        }

        let key = SubjectPublicKeyInfo::from_der(&group_key::public_key_info(&key.0))?;
        Ok(params.signed_by(&key, &self.issuer)?.der().to_vec())
    }
}

impl fmt::Debug for Enroller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Enroller").finish_non_exhaustive()
    }
}

/// A certificate to issue.
#[derive(Debug, Clone)]
pub struct CertificateRequest {
    /// Name of the node.
    pub spiffe: SpiffeId,
    /// Services that it may run.
    pub services: Vec<ServicePattern>,
    /// The node's gossip key.
    pub gossip_key: PublicKey,
    /// Key of the certificate.
    pub key: PublicKey,
    /// Validity from now on.
    pub lifetime: Duration,
    /// The service account of a pod, for later renewals.
    pub account: Option<ServiceAccount>,
    /// Set for an ephemeral node: members forget it once it has not been up for this time.
    pub forget_after: Option<Duration>,
}

/// Request for an enroller.
#[derive(Debug, Clone)]
pub struct EnrollerRequest {
    /// The authority's directory.
    pub dir: PathBuf,
    /// Name of the node.
    pub name: String,
    /// Services that it may grant, and run itself.
    pub services: Vec<ServicePattern>,
    /// Longest lifetime of a certificate that it issues; `None`: as before, or 7 days.
    pub lifetime: Option<Duration>,
    /// Output directory: that of the node, or a new one.
    pub out: PathBuf,
    /// Take rights away that an existing enroller has. Certificates that need them are refused at once.
    pub force: bool,
}

/// Issues a node's identity with an authority of its own, and names that in the `Mesh` document. An existing enroller
/// keeps its authority, so that the certificates that it has issued stay valid. `known`: documents of the running mesh.
///
/// # Errors
/// As [`issue`] and [`change_mesh`]; if an existing enroller would lose rights, or its key is not in `request.out`.
pub fn enroller(request: &EnrollerRequest, known: Vec<Document>) -> Result<(Issued, MeshChange), CaError> {
    let EnrollerRequest { dir, name, services, lifetime, out, force } = request;
    let rights = Rights { name, services, lifetime: *lifetime, force: *force };
    rights.check()?;

    let administrator = Administrator::open(dir)?;
    let (store, recovery_key) = open_store(&administrator, known)?;
    let own = own_certificate(out)?;
    let existing = rights.existing(&store, own.as_deref(), &out.display())?;
    let issued = issue(&IssueRequest {
        dir: dir.clone(),
        name: name.clone(),
        services: services.clone(),
        ttl: ROOT_LIFE.min(Duration::from_hours(365 * 24)),
        out: out.clone(),
        force: is_same_node(request)?,
    })?;

    let (certificate, key) = if let Some(authority) = existing {
        (authority.certificate.clone(), None)
    } else {
        let (certificate, key) = new_authority(administrator.trust_domain(), name)?;
        (certificate, Some(key))
    };
    let gossip_key = SigningKey::read(&out.join(name::GOSSIP_KEY))?.public_key();
    let mut change = rights.grant(&administrator, &store, &certificate, gossip_key)?;
    change.recovery_key = recovery_key;

    if let Some(key) = key {
        write_authority(out, &certificate, &key)?;
    }
    let documents = starling_documents::to_text(change.store.documents());
    files::write(&out.join(name::DOCUMENTS), &documents, Secret::No)?;
    Ok((issued, change))
}

/// Request to make a running node an enroller. The node keeps its certificate, and its keys stay on its host.
#[derive(Debug, Clone)]
pub struct Promotion {
    /// Name of the node.
    pub name: String,
    /// The node's gossip key.
    pub gossip_key: PublicKey,
    /// The result of [`prepare_enroller`] on its host.
    pub certificate: Vec<u8>,
    /// Services that it may grant.
    pub services: Vec<ServicePattern>,
    /// Longest lifetime of a certificate that the enroller issues; `None` keeps the present limit, or sets 7 days.
    pub lifetime: Option<Duration>,
    /// Allows taking rights away from an existing enroller. Certificates that need those rights are refused at once.
    pub force: bool,
}

/// Gives the identity in `dir` an authority, unless it has one that `mesh` has not removed. Returns its certificate (DER).
pub fn prepare_enroller(dir: &Path, node: &SpiffeId, mesh: Option<&MeshSpec>) -> Result<Vec<u8>, CaError> {
    let is_removed = |certificate: &[u8]| {
        mesh.iter()
            .flat_map(|mesh| &mesh.authorities)
            .any(|authority| authority.certificate == certificate && authority.removed.is_some())
    };
    if let Some(own) = own_certificate(dir)?.filter(|own| !is_removed(own)) {
        return Ok(own);
    }

    let (certificate, key) = new_authority(node.trust_domain(), node.node())?;
    write_authority(dir, &certificate, &key)?;
    Ok(certificate)
}

/// Names a running node as an enroller in the `Mesh` document. `known`: documents of the running mesh.
///
/// # Errors
/// As [`change_mesh`]; if an existing enroller would lose rights, or has another key.
pub fn promote(
    administrator: &Administrator,
    request: &Promotion,
    known: Vec<Document>,
) -> Result<MeshChange, CaError> {
    let Promotion { name, gossip_key, certificate, services, lifetime, force } = request;
    let rights = Rights { name, services, lifetime: *lifetime, force: *force };
    rights.check()?;

    let (store, recovery_key) = open_store(administrator, known)?;
    rights.existing(&store, Some(certificate), &"the identity of this host")?;
    let mut authorities = store.mesh().into_iter().flat_map(|mesh| &mesh.spec.authorities);
    let is_other = |authority: &&Authority| {
        authority.certificate == *certificate && (authority.name != *name || authority.removed.is_some())
    };
    if let Some(other) = authorities.find(is_other) {
        return Err(CaError::Mesh(format!(
            "this host has the key of the authority '{}'; delete {} and {} from its identity",
            other.name,
            name::ENROLLER_KEY,
            name::ENROLLER_CERTIFICATE
        )));
    }

    Ok(MeshChange { recovery_key, ..rights.grant(administrator, &store, certificate, *gossip_key)? })
}

fn new_authority(domain: &TrustDomain, node: &str) -> Result<(Vec<u8>, KeyPair), CaError> {
    let key = new_key()?;
    let certificate = root_params(domain, &format!("Starling enroller {node} of"), 0)?.self_signed(&key)?;
    Ok((certificate.der().to_vec(), key))
}

fn write_authority(dir: &Path, certificate: &[u8], key: &KeyPair) -> Result<(), CaError> {
    files::write(&dir.join(name::ENROLLER_KEY), &key.serialize_pem(), Secret::Yes)?;
    Ok(files::write(&dir.join(name::ENROLLER_CERTIFICATE), &pem::write_certificate(certificate), Secret::No)?)
}

/// The certificate of the authority in an identity directory.
fn own_certificate(dir: &Path) -> Result<Option<Vec<u8>>, CaError> {
    let path = dir.join(name::ENROLLER_CERTIFICATE);
    let text = path.exists().then(|| files::read(&path)).transpose()?;
    Ok(text.and_then(|text| Some(pem::certificates(&text).ok()?.first()?.to_vec())))
}

/// The requested rights of an enroller.
struct Rights<'r> {
    name: &'r str,
    services: &'r [ServicePattern],
    lifetime: Option<Duration>,
    force: bool,
}

impl Rights<'_> {
    fn check(&self) -> Result<(), CaError> {
        if self.lifetime.is_some_and(|lifetime| !LIFETIMES.contains(&lifetime)) {
            return Err(CaError::Mesh("certificates of an enroller last 1 hour to 90 days".to_owned()));
        }
        if self.services.is_empty() {
            return Err(CaError::Mesh(
                "an enroller needs the services that it may grant, such as --service '*'".to_owned(),
            ));
        }
        Ok(())
    }

    /// The active authority with this name; `None` if there is none. `own` is the certificate that was found in `location`.
    ///
    /// Fails if the authority is a root, has another certificate than `own`, or would lose rights without `force`.
    fn existing<'s>(
        &self,
        store: &'s Store,
        own: Option<&[u8]>,
        location: &dyn fmt::Display,
    ) -> Result<Option<&'s Authority>, CaError> {
        let name = self.name;
        let mut authorities = store.mesh().into_iter().flat_map(|mesh| &mesh.spec.authorities);
        let Some(authority) = authorities.find(|authority| authority.name == name && authority.removed.is_none())
        else {
            return Ok(None);
        };
        let Some(entry) = &authority.enroller else {
            return Err(CaError::Mesh(format!("'{name}' is the name of a root; give the node another one")));
        };
        if own != Some(&authority.certificate) {
            return Err(CaError::Mesh(format!(
                "'{name}' is an enroller already, and its key is not in {location}; use the identity directory of its host, or \
                 first remove it: `starling ca remove {name}` keeps the certificates that it has issued"
            )));
        }

        let is_lost = |service: &&ServicePattern| !self.services.contains(service);
        let lost: Vec<String> = entry.services.iter().filter(is_lost).map(ServicePattern::short).collect();
        let grants_all = self.services.iter().any(ServicePattern::is_any);
        if !lost.is_empty() && !grants_all && !self.force {
            return Err(CaError::Mesh(format!(
                "'{name}' may also grant {0}, and hosts have certificates for them: add --service {0}, or --force to end that",
                lost.join(" --service ")
            )));
        }

        let lifetime = Duration::from_secs(entry.max_lifetime_seconds);
        if self.lifetime.is_some_and(|requested| requested < lifetime) && !self.force {
            return Err(CaError::Mesh(format!(
                "'{name}' has issued certificates of up to {} hours, which would be refused; keep its lifetime, or add --force",
                lifetime.as_secs() / 3_600
            )));
        }
        Ok(Some(authority))
    }

    /// Signs a `Mesh` document in which the authority with this certificate has these rights.
    fn grant(
        &self,
        administrator: &Administrator,
        store: &Store,
        certificate: &[u8],
        gossip_key: PublicKey,
    ) -> Result<MeshChange, CaError> {
        change_mesh(administrator, store.documents().cloned().collect(), |spec| {
            let known = spec.authorities.iter_mut().find(|authority| authority.certificate == certificate);
            let before = known.as_ref().and_then(|authority| authority.enroller.as_ref());
            let before = before.map(|entry| Duration::from_secs(entry.max_lifetime_seconds));
            let enroller = Some(starling_documents::Enroller {
                gossip_key,
                services: self.services.to_vec(),
                max_lifetime_seconds: self.lifetime.or(before).unwrap_or(DEFAULT_LIFETIME).as_secs(),
            });

            match known {
                Some(authority) => authority.enroller = enroller,
                None => spec.authorities.push(Authority {
                    name: self.name.to_owned(),
                    certificate: certificate.to_vec(),
                    enroller,
                    removed: None,
                    other: Map::new(),
                }),
            }
            Ok(())
        })
    }
}

/// Whether `request.out` already holds a certificate of this node. Only then may `issue` replace the identity.
fn is_same_node(request: &EnrollerRequest) -> Result<bool, CaError> {
    let path = request.out.join(name::NODE_CERTIFICATE);
    if !path.exists() {
        return Ok(false);
    }
    let certificates = pem::certificates(&files::read(&path)?).ok();
    let known = certificates.and_then(|all| crate::certificate::read_name_and_services(&all[0]).ok());
    Ok(known.is_some_and(|(name, _)| name == request.name))
}
