//! Enrollers: nodes with an authority of their own, which admit other nodes and renew certificates while the mesh runs.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{CustomExtension, Issuer, KeyPair, SubjectPublicKeyInfo};
use serde_json::Map;
use starling_documents::{Authority, Document, PublicKey, Signer};
use starling_proto::{ServicePattern, SpiffeId};
use zeroize::Zeroizing;

use super::issue::{issue, leaf_params};
use super::{
    Administrator, CaError, IssueRequest, Issued, MeshChange, ROOT_LIFE, Secret, change_mesh, files, name, new_key,
    open_store, root_params,
};
use crate::certificate::{SERVICE_ACCOUNT_OID, write_service_account};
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
        let (key_path, path) = (dir.join(name::ENROLLER_KEY), dir.join(name::ENROLLER_CERTIFICATE));
        if !key_path.exists() {
            return Ok(None);
        }
        let hint = "make it again: `starling ca enroller`";
        let bad = |path: &Path, reason: String| CaError::Unusable { path: path.to_owned(), reason, hint };
        let text = Zeroizing::new(files::read(&key_path)?);
        let key = pem::private_key(&text).map_err(|PemError { reason, .. }| bad(&key_path, reason))?;
        let key = KeyPair::try_from(key.secret_der()).map_err(|error| bad(&key_path, error.to_string()))?;
        let certificates =
            pem::certificates(&files::read(&path)?).map_err(|PemError { reason, .. }| bad(&path, reason))?;
        let certificate = certificates[0].to_vec();
        let issuer = Issuer::from_ca_cert_der(&certificates[0], key).map_err(|error| bad(&path, error.to_string()))?;
        Ok(Some(Self { issuer, certificate }))
    }

    /// Its own certificate (DER), as the `Mesh` document names it.
    #[must_use]
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// Issues a certificate (DER).
    ///
    /// # Errors
    /// If the name cannot stand in a certificate.
    pub fn issue(&self, request: &CertificateRequest) -> Result<Vec<u8>, CaError> {
        self.issue_with_account(request, None)
    }

    /// Like [`Self::issue`]. The certificate of a pod also names its service account, for later renewals.
    pub fn issue_with_account(
        &self,
        request: &CertificateRequest,
        account: Option<&ServiceAccount>,
    ) -> Result<Vec<u8>, CaError> {
        let CertificateRequest { spiffe, services, gossip_key, key, lifetime } = request;
        let mut params = leaf_params(spiffe, services, &gossip_key.0, SystemTime::now(), *lifetime)?;
        if let Some(account) = account {
            let extension = CustomExtension::from_oid_content(SERVICE_ACCOUNT_OID, write_service_account(account));
            params.custom_extensions.push(extension);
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
    /// Its gossip key.
    pub gossip_key: PublicKey,
    /// Key of the certificate.
    pub key: PublicKey,
    /// Validity from now on.
    pub lifetime: Duration,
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
    if request.lifetime.is_some_and(|lifetime| !LIFETIMES.contains(&lifetime)) {
        return Err(CaError::Mesh("certificates of an enroller last 1 hour to 90 days".to_owned()));
    }
    if request.services.is_empty() {
        return Err(CaError::Mesh(
            "an enroller needs the services that it may grant, such as --service '*'".to_owned(),
        ));
    }
    let administrator = Administrator::open(&request.dir)?;
    let (store, recovery_key) = open_store(&administrator, known)?;
    let authorities = store.mesh().map(|mesh| mesh.spec.authorities.clone()).unwrap_or_default();
    let existing = existing(request, &authorities)?;
    let issued = issue(&IssueRequest {
        dir: request.dir.clone(),
        name: request.name.clone(),
        services: request.services.clone(),
        ttl: ROOT_LIFE.min(Duration::from_hours(365 * 24)),
        out: request.out.clone(),
        force: is_same_node(request)?,
    })?;
    let (certificate, key) = if let Some(authority) = existing {
        (authority.certificate.clone(), None)
    } else {
        let key = new_key()?;
        let what = format!("Starling enroller {} of", request.name);
        let certificate = root_params(administrator.trust_domain(), &what, 0)?.self_signed(&key)?;
        (certificate.der().to_vec(), Some((key, certificate.pem())))
    };
    let before = existing.and_then(|authority| authority.enroller.as_ref());
    let before = before.map(|entry| Duration::from_secs(entry.max_lifetime_seconds));
    let entry = starling_documents::Enroller {
        gossip_key: SigningKey::read(&request.out.join(name::GOSSIP_KEY))?.public_key(),
        services: request.services.clone(),
        max_lifetime_seconds: request.lifetime.or(before).unwrap_or(DEFAULT_LIFETIME).as_secs(),
    };
    let documents = store.documents().cloned().collect();
    let mut change = change_mesh(&administrator, documents, |spec| {
        match spec.authorities.iter_mut().find(|authority| authority.certificate == certificate) {
            Some(authority) => authority.enroller = Some(entry),
            None => spec.authorities.push(Authority {
                name: request.name.clone(),
                certificate,
                enroller: Some(entry),
                removed: None,
                other: Map::new(),
            }),
        }
        Ok(())
    })?;
    change.recovery_key = recovery_key;
    let out = |file| request.out.join(file);
    if let Some((key, certificate)) = key {
        files::write(&out(name::ENROLLER_KEY), &key.serialize_pem(), Secret::Yes)?;
        files::write(&out(name::ENROLLER_CERTIFICATE), &certificate, Secret::No)?;
    }
    let documents = starling_documents::to_text(change.store.documents());
    files::write(&out(name::DOCUMENTS), &documents, Secret::No)?;
    Ok((issued, change))
}

/// The authority of an existing enroller, if it may go on as it is.
fn existing<'a>(request: &EnrollerRequest, authorities: &'a [Authority]) -> Result<Option<&'a Authority>, CaError> {
    let EnrollerRequest { name, out, .. } = request;
    let active = authorities.iter().find(|authority| authority.name == *name && authority.removed.is_none());
    let Some(authority) = active else { return Ok(None) };
    let Some(entry) = &authority.enroller else {
        return Err(CaError::Mesh(format!("'{name}' is the name of a root; give the node another one")));
    };
    let path = out.join(name::ENROLLER_CERTIFICATE);
    let own = path.exists().then(|| files::read(&path)).transpose()?;
    let own = own.and_then(|text| pem::certificates(&text).ok()).unwrap_or_default();
    if own.first().is_none_or(|own| own[..] != authority.certificate[..]) {
        return Err(CaError::Mesh(format!(
            "'{name}' is an enroller already, and its key is not in {}; use the identity directory of its host, or \
             first remove it: `starling ca remove {name}` keeps the certificates that it has issued",
            out.display()
        )));
    }
    let is_granted = |service: &&ServicePattern| !request.services.contains(service);
    // `shop/*`, as administrators write it.
    let short = |service: &ServicePattern| service.to_string().replacen("ns/", "", 1).replacen("/svc/", "/", 1);
    let lost: Vec<String> = entry.services.iter().filter(is_granted).map(short).collect();
    let everything = request.services.iter().any(|service| short(service) == "*/*");
    if !lost.is_empty() && !everything && !request.force {
        return Err(CaError::Mesh(format!(
            "'{name}' may also grant {0}, and hosts have certificates for them: add --service {0}, or --force to end that",
            lost.join(" --service ")
        )));
    }
    let lifetime = Duration::from_secs(entry.max_lifetime_seconds);
    if request.lifetime.is_some_and(|requested| requested < lifetime) && !request.force {
        return Err(CaError::Mesh(format!(
            "'{name}' has issued certificates of up to {} hours, which would be refused; keep its lifetime, or add --force",
            lifetime.as_secs() / 3_600
        )));
    }
    Ok(Some(authority))
}

/// An existing identity is renewed if it belongs to this node. Otherwise `issue` refuses to replace it.
fn is_same_node(request: &EnrollerRequest) -> Result<bool, CaError> {
    let path = request.out.join(name::NODE_CERTIFICATE);
    if !path.exists() {
        return Ok(false);
    }
    let certificates = pem::certificates(&files::read(&path)?).ok();
    let known = certificates.and_then(|all| crate::certificate::read_name_and_services(&all[0]).ok());
    Ok(known.is_some_and(|(name, _)| name == request.name))
}
