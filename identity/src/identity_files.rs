//! The files of an identity that an enroller issued.

use std::fmt;
use std::path::Path;

use starling_documents::{Document, PublicKey, Signer};
use starling_proto::mesh::v1;
use zeroize::Zeroizing;

use crate::ca::{CaError, Secret, directory, name, read, write};
use crate::group_key::{self, GroupKey};
use crate::{SigningKey, pem};

/// A certificate with all that its node needs.
#[derive(Debug)]
pub struct NewIdentity<'a> {
    /// The certificate (DER).
    pub certificate: &'a [u8],
    /// Its private key.
    pub key: &'a SigningKey,
    /// Certificates of all authorities (DER), the issuer among them.
    pub authorities: Vec<&'a [u8]>,
    /// Group keys.
    pub group_keys: &'a [v1::GroupKey],
    /// The signed statement about them (encoded), if there is one.
    pub group_statement: Option<Vec<u8>>,
    /// The key that may change them on a new host. Others keep the keys that they know.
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

    /// The files, as text.
    #[must_use]
    pub fn files(&self) -> IdentityFiles {
        let authorities: String = self.authorities.iter().map(|der| pem::write_certificate(der)).collect();
        let mut files = vec![(name::CA_CERTIFICATE, authorities.into(), Secret::No)];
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

    /// Are there none?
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
        // Until the certificate is in place, the file of the key has the old one, too.
        let path = dir.join(name::NODE_KEY);
        let old = read(&path).map(Zeroizing::new).unwrap_or_default();
        write(&path, &Zeroizing::new(format!("{}{}", **key, *old)), Secret::Yes)?;
        write(&dir.join(name::NODE_CERTIFICATE), certificate, Secret::No)?;
        Ok(write(&path, key, Secret::Yes)?)
    }

    /// Is the gossip key on disk? A damaged one is replaced.
    fn has_gossip_key(&self, path: &Path) -> Result<bool, CaError> {
        let Some(own) = self.get(name::GOSSIP_KEY).filter(|_| path.exists()) else { return Ok(false) };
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
