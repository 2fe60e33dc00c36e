//! A node's request for a certificate, to join with a token or to renew the last one, and the files of the issued identity.

use std::fmt;
use std::io;
use std::path::Path;

use bytes::Bytes;
use prost::Message;
use starling_documents::{Document, PublicKey, Signer};
use starling_proto::decode;
use starling_proto::mesh::v1;
use zeroize::Zeroizing;

use crate::ca::{CaError, Secret, directory, name, read, write};
use crate::group_key::{self, GroupKey};
use crate::{Grant, SigningKey, TokenError, pem};

/// Prefix of the signed bytes, so that the signatures are valid for enrollment only.
const DOMAIN: &[u8] = b"starling/enroll/1\0";
/// Maximum size of an encoded request, in bytes.
pub const MAX_ENROLLMENT: usize = 64 << 10;
/// Length of a challenge in bytes.
pub const CHALLENGE: usize = 32;

/// The context that a request is bound to. The request is invalid for another enroller or on another connection.
///
/// The exporter of TLS would do the same, but rustls does not offer it for connections over TCP (docs/decisions/0005).
#[derive(Debug, Clone, Copy)]
pub struct Binding {
    /// Gossip key of the enroller.
    pub enroller: PublicKey,
    /// Random bytes that the enroller chose for this connection.
    pub challenge: [u8; CHALLENGE],
}

/// Private keys of a new certificate.
#[derive(Debug)]
pub struct EnrollmentKeys {
    /// The node's gossip key.
    pub gossip: SigningKey,
    /// Key of the certificate.
    pub certificate: SigningKey,
    /// Key of the join token, or of the last certificate if that names no gossip key.
    pub proof: Option<SigningKey>,
}

/// A request with valid signatures.
#[derive(Debug, Clone, PartialEq)]
pub struct VerifiedEnrollment {
    /// Requested name of the node.
    pub name: String,
    /// The node's gossip key.
    pub gossip_key: PublicKey,
    /// Key of the new certificate.
    pub certificate_key: PublicKey,
    /// The node's proof that it may have a certificate.
    pub proof: Proof,
}

/// Why a node may have a certificate.
#[derive(Debug, Clone, PartialEq)]
pub enum Proof {
    /// A join token. Its signer's rights are not checked yet.
    Grant(Grant),
    /// The last certificate (DER), which is not verified yet.
    Certificate {
        /// The certificate.
        certificate: Bytes,
        /// Signature of the certificate's own key, and the signed bytes.
        signature: Option<(Bytes, Bytes)>,
    },
    /// The projected service account token of a pod.
    ServiceAccount(String),
}

/// Why a request is refused before its content counts.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum EnrollmentError {
    #[error("the request is malformed: {0}")]
    Malformed(String),
    #[error("the signature by the {0} is wrong")]
    Forged(&'static str),
    #[error(transparent)]
    Token(#[from] TokenError),
}

fn statement(binding: &Binding, content: &[u8]) -> Vec<u8> {
    [DOMAIN, &binding.enroller.0, &binding.challenge, content].concat()
}

/// Signs a request.
#[must_use]
pub fn sign(content: &v1::EnrollmentContent, keys: &EnrollmentKeys, binding: &Binding) -> v1::Enrollment {
    let content = Bytes::from(content.encode_to_vec());
    let statement = statement(binding, &content);
    let sign = |key: &SigningKey| Bytes::copy_from_slice(&key.sign(&statement));
    v1::Enrollment {
        by_gossip_key: sign(&keys.gossip),
        by_certificate_key: sign(&keys.certificate),
        by_proof_key: keys.proof.as_ref().map_or_default(sign),
        content,
    }
}

/// Verifies the signatures of a request.
///
/// # Errors
/// If one is invalid, or the request is malformed.
pub fn verify(enrollment: &v1::Enrollment, binding: &Binding) -> Result<VerifiedEnrollment, EnrollmentError> {
    let malformed = |error: &dyn std::fmt::Display| EnrollmentError::Malformed(error.to_string());
    let content: v1::EnrollmentContent =
        decode::message("EnrollmentContent", enrollment.content.clone(), MAX_ENROLLMENT)
            .map_err(|error| malformed(&error))?;
    let key = |bytes: &[u8]| bytes.try_into().map(PublicKey).map_err(|_| malformed(&"a key has not 32 bytes"));
    let gossip_key = key(&content.gossip_key)?;
    let certificate_key = key(&content.certificate_key)?;

    let statement = statement(binding, &enrollment.content);
    if !gossip_key.verify(&statement, &enrollment.by_gossip_key) {
        return Err(EnrollmentError::Forged("gossip key"));
    }
    if !certificate_key.verify(&statement, &enrollment.by_certificate_key) {
        return Err(EnrollmentError::Forged("certificate's key"));
    }

    let proof = match content.proof {
        Some(v1::enrollment_content::Proof::Grant(grant)) => {
            let grant = Grant::verify(&grant)?;
            if !grant.key.verify(&statement, &enrollment.by_proof_key) {
                return Err(EnrollmentError::Forged("token's key"));
            }
            Proof::Grant(grant)
        }
        Some(v1::enrollment_content::Proof::Certificate(certificate)) => {
            let signature = &enrollment.by_proof_key;
            let signature = (!signature.is_empty()).then(|| (signature.clone(), statement.into()));
            Proof::Certificate { certificate, signature }
        }
        Some(v1::enrollment_content::Proof::ServiceAccountToken(token)) => Proof::ServiceAccount(token),
        None => return Err(malformed(&"it gives no reason for a certificate")),
    };
    Ok(VerifiedEnrollment { name: content.name, gossip_key, certificate_key, proof })
}

/// A certificate with all that its node needs.
#[derive(Debug)]
pub struct NewIdentity<'a> {
    /// The certificate (DER).
    pub certificate: &'a [u8],
    /// The certificate's private key.
    pub key: &'a SigningKey,
    /// Certificates of all authorities (DER), the issuer among them.
    pub authorities: Vec<&'a [u8]>,
    /// Group keys.
    pub group_keys: &'a [v1::GroupKey],
    /// The encoded signed statement about the group keys, if there is one.
    pub group_statement: Option<Vec<u8>>,
    /// The key that may change the group keys on a new host. Other hosts keep the administrator keys that they know.
    pub owner: PublicKey,
    /// The `Mesh` document with its history.
    pub documents: Vec<&'a Document>,
    /// Nodes to join through; empty: the file stays as it is.
    pub seeds: &'a [String],
}

impl NewIdentity<'_> {
    /// Writes the gossip key of a new node, before it is shown to anybody.
    pub fn write_gossip_key(dir: &Path, key: &SigningKey) -> Result<(), CaError> {
        directory(dir)?;
        Ok(write(&dir.join(name::GOSSIP_KEY), &key.to_pem(), Secret::Yes)?)
    }

    /// Reads or creates the gossip key for a join under a new name.
    ///
    /// An interrupted join may have spent its token on this key, so the key file stays until [`Self::use_next_key`].
    pub fn next_gossip_key(dir: &Path) -> Result<SigningKey, CaError> {
        let path = dir.join(name::NEXT_GOSSIP_KEY);
        if !path.exists() {
            write(&path, &SigningKey::generate().to_pem(), Secret::Yes)?;
        }
        SigningKey::read(&path)
    }

    /// Makes the key of [`Self::next_gossip_key`] the node's gossip key, and writes the `files` that were issued for it.
    ///
    /// Deletes the files of an enroller, because the `Mesh` document gives that right to the previous key.
    pub fn use_next_key(dir: &Path, files: &IdentityFiles) -> Result<(), CaError> {
        let remove = |file: &str| match std::fs::remove_file(dir.join(file)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(CaError::Unusable { path: dir.join(file), reason: error.to_string(), hint: "delete it" })
            }
            _ => Ok(()),
        };

        remove(name::ENROLLER_KEY)?;
        remove(name::ENROLLER_CERTIFICATE)?;
        Self::write_gossip_key(dir, &Self::next_gossip_key(dir)?)?;
        files.write(dir)?;
        remove(name::NEXT_GOSSIP_KEY)
    }

    /// The files, as text.
    #[must_use]
    pub fn files(&self) -> IdentityFiles {
        let IdentityFiles(mut files) = IdentityFiles::default().with_authorities(&self.authorities);
        let keys: Vec<GroupKey> = self.group_keys.iter().filter_map(group_key).collect();
        if !keys.is_empty() {
            files.push((name::GROUP_KEYS, group_key::write(keys), Secret::Yes));
        }
        if let Some(statement) = &self.group_statement {
            files.push((name::GROUP_SIGNED, group_key::write_statement(statement).into(), Secret::No));
        }

        files.push((name::ADMIN_PUBLIC, pem::write_public_key(&self.owner.0).into(), Secret::No));
        let documents = starling_documents::to_text(self.documents.iter().copied());
        files.push((name::DOCUMENTS, documents.into(), Secret::No));
        if !self.seeds.is_empty() {
            files.push((name::SEEDS, (self.seeds.join("\n") + "\n").into(), Secret::No));
        }

        let IdentityFiles(certificate) = IdentityFiles::of_certificate(self.certificate, self.key);
        files.extend(certificate);
        IdentityFiles(files)
    }
}

/// Files of an identity as text. They can be used before they are on disk, which may be full or read-only.
#[derive(Clone, Default)]
pub struct IdentityFiles(Vec<(&'static str, Zeroizing<String>, Secret)>);

impl IdentityFiles {
    /// A certificate (DER) and its key.
    #[must_use]
    pub fn of_certificate(certificate: &[u8], key: &SigningKey) -> Self {
        Self(vec![
            (name::NODE_KEY, key.to_pem(), Secret::Yes),
            (name::NODE_CERTIFICATE, pem::write_certificate(certificate).into(), Secret::No),
        ])
    }

    /// Adds the certificates (DER) of the authorities. The issuer must be among them.
    #[must_use]
    pub fn with_authorities(mut self, authorities: &[&[u8]]) -> Self {
        let text: String = authorities.iter().map(|der| pem::write_certificate(der)).collect();
        self.0.push((name::CA_CERTIFICATE, text.into(), Secret::No));
        self
    }

    /// Adds the id of the token that the host joins with.
    #[must_use]
    pub fn with_token_id(mut self, id: starling_proto::NodeId) -> Self {
        self.0.push((name::TOKEN_ID, format!("{id}\n").into(), Secret::No));
        self
    }

    /// Adds the name that the machine has when it joins.
    #[must_use]
    pub fn with_host_name(mut self, host_name: Option<&str>) -> Self {
        self.0.extend(host_name.map(|host_name| (name::HOST_NAME, format!("{host_name}\n").into(), Secret::No)));
        self
    }

    /// Adds the gossip key, which is the identity of the node.
    #[must_use]
    pub fn with_gossip_key(mut self, key: &SigningKey) -> Self {
        self.0.push((name::GOSSIP_KEY, key.to_pem(), Secret::Yes));
        self
    }

    /// Content of a file; `None` if the file on disk counts.
    pub(crate) fn get(&self, file: &str) -> Option<&Zeroizing<String>> {
        self.0.iter().find(|(name, ..)| *name == file).map(|(_, text, _)| text)
    }

    /// Whether there are no files.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Writes the files. A crash or a full disk at any moment leaves a usable identity: the old one or the new one.
    ///
    /// # Errors
    /// If a file cannot be written, or the directory has the gossip key of another node, which is to run here next.
    pub fn write(&self, dir: &Path) -> Result<(), CaError> {
        directory(dir)?;
        let has_gossip_key = self.has_gossip_key(&dir.join(name::GOSSIP_KEY))?;
        for (file, text, secret) in &self.0 {
            let path = dir.join(file);
            match *file {
                // These two files are written below, in an order that survives a crash.
                name::NODE_KEY | name::NODE_CERTIFICATE => {}
                name::GOSSIP_KEY if has_gossip_key => {}
                // An administrator may have added keys.
                name::ADMIN_PUBLIC if path.exists() => {}
                _ => write(&path, text, *secret)?,
            }
        }

        let (Some(key), Some(certificate)) = (self.get(name::NODE_KEY), self.get(name::NODE_CERTIFICATE)) else {
            return Ok(());
        };
        // Until the new certificate is in place, the key file also holds the old key.
        let path = dir.join(name::NODE_KEY);
        let old = read(&path).map_or_default(Zeroizing::new);
        write(&path, &Zeroizing::new(format!("{}{}", **key, *old)), Secret::Yes)?;
        write(&dir.join(name::NODE_CERTIFICATE), certificate, Secret::No)?;
        Ok(write(&path, key, Secret::Yes)?)
    }

    /// Is the gossip key on disk? A damaged one is replaced.
    fn has_gossip_key(&self, path: &Path) -> Result<bool, CaError> {
        let Some(own) = self.get(name::GOSSIP_KEY) else { return Ok(false) };
        if !path.exists() {
            return Ok(false);
        }

        let found = match SigningKey::read(path) {
            Err(CaError::Unusable { .. }) => return Ok(false),
            found => found?.public_key(),
        };
        let own = pem::private_key(own).ok().and_then(|key| SigningKey::from_pkcs8(key.secret_der()).ok());
        if own.is_none_or(|own| own.public_key() == found) {
            return Ok(true);
        }

        let reason = format!("it belongs to another node, with the id {}, so the files stay as they are", found.id());
        Err(CaError::Unusable { path: path.to_owned(), reason, hint: "restart the agent to run as that node" })
    }
}

impl fmt::Debug for IdentityFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|(file, ..)| file)).finish()
    }
}

fn group_key(key: &v1::GroupKey) -> Option<GroupKey> {
    let secret: [u8; 32] = key.key[..].try_into().ok()?;
    Some((key.epoch, Zeroizing::new(secret)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys() -> EnrollmentKeys {
        let [gossip, certificate] = [[1; 32], [2; 32]].map(|seed| SigningKey::from_seed(&seed));
        EnrollmentKeys { gossip, certificate, proof: None }
    }

    fn request(keys: &EnrollmentKeys, binding: &Binding) -> v1::Enrollment {
        let content = v1::EnrollmentContent {
            name: "web-1".into(),
            gossip_key: Bytes::copy_from_slice(&keys.gossip.public_key().0),
            certificate_key: Bytes::copy_from_slice(&keys.certificate.public_key().0),
            proof: Some(v1::enrollment_content::Proof::Certificate(Bytes::from_static(b"last"))),
        };
        sign(&content, keys, binding)
    }

    #[test]
    fn request_counts_only_for_its_enroller_and_connection() {
        let enroller = SigningKey::from_seed(&[3; 32]).public_key();
        let binding = Binding { enroller, challenge: [4; CHALLENGE] };
        let request = request(&keys(), &binding);
        assert_eq!(verify(&request, &binding).unwrap().name, "web-1");
        let other = PublicKey([5; 32]);
        for relayed in [Binding { enroller: other, ..binding }, Binding { challenge: [6; CHALLENGE], ..binding }] {
            assert_eq!(verify(&request, &relayed), Err(EnrollmentError::Forged("gossip key")));
        }
    }

    #[test]
    fn both_new_keys_must_sign() {
        let binding = Binding { enroller: PublicKey([0; 32]), challenge: [4; CHALLENGE] };
        let good = request(&keys(), &binding);
        let without = |change: &dyn Fn(&mut v1::Enrollment)| {
            let mut request = good.clone();
            change(&mut request);
            verify(&request, &binding).unwrap_err()
        };
        assert_eq!(without(&|enrollment| enrollment.by_gossip_key.clear()), EnrollmentError::Forged("gossip key"));
        assert_eq!(
            without(&|enrollment| enrollment.by_certificate_key.clear()),
            EnrollmentError::Forged("certificate's key")
        );
        assert!(matches!(without(&|enrollment| enrollment.content.clear()), EnrollmentError::Malformed(_)));
    }

    #[test]
    fn written_key_can_be_read() {
        let dir = tempfile::tempdir().unwrap();
        let key = SigningKey::from_seed(&[7; 32]);
        write(&dir.path().join("a.key"), &key.to_pem(), Secret::Yes).unwrap();
        assert_eq!(SigningKey::read(&dir.path().join("a.key")).unwrap().public_key(), key.public_key());
    }

    #[test]
    fn identity_of_another_node_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let [own, other] = [[1; 32], [2; 32]].map(|seed| SigningKey::from_seed(&seed));
        let files = IdentityFiles::of_certificate(b"renewed", &own).with_gossip_key(&own);
        files.write(dir.path()).unwrap();
        files.write(dir.path()).unwrap();
        let gossip_key = dir.path().join(name::GOSSIP_KEY);
        NewIdentity::write_gossip_key(dir.path(), &other).unwrap();
        std::fs::write(dir.path().join(name::NODE_CERTIFICATE), "of the other node").unwrap();
        assert!(files.write(dir.path()).unwrap_err().to_string().contains("belongs to another node"));
        assert_eq!(read(&dir.path().join(name::NODE_CERTIFICATE)).unwrap(), "of the other node");
        std::fs::write(&gossip_key, "damaged").unwrap();
        files.write(dir.path()).unwrap();
        assert_eq!(SigningKey::read(&gossip_key).unwrap().public_key(), own.public_key());
    }
}
