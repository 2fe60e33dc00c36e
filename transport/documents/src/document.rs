//! One signed version of a document: its checks, and its form in text files.

use std::collections::BTreeSet;
use std::fmt;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use prost::Message;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use starling_proto::TrustDomain;
use starling_proto::decode::{self, DecodeError};
use starling_proto::mesh::v1;

use crate::mesh::MESH_KIND;
use crate::{Hash, PublicKey, Signer};

/// Maximum size of an encoded document, in bytes.
pub const MAX_DOCUMENT: usize = 16 << 10;
/// Maximum size of an encoded `Mesh` document, in bytes.
pub const MAX_MESH_DOCUMENT: usize = 256 << 10;
/// Highest revision that ranks by its number; see [`Document::order`].
pub(crate) const MAX_REVISION: u64 = 1 << 53;
/// Maximum length of kind, namespace and name, in bytes.
const MAX_NAME: usize = 253;
/// Prefix of the signed bytes, so that the signature is valid for documents only.
const DOMAIN: &[u8] = b"starling/document/1\0";

/// One version of a document, with a verified signature. Cheap to clone.
#[derive(Debug, Clone, PartialEq)]
pub struct Document {
    signed: v1::SignedDocument,
    content: v1::Document,
    name: DocumentName,
    signer: PublicKey,
    hash: Hash,
}

impl Document {
    /// Verifies a received document: size, mesh, names, body and signature. The signer's rights are not checked here.
    pub fn verify(signed: v1::SignedDocument, mesh: &TrustDomain) -> Result<Self, DocumentError> {
        let content: v1::Document = decode::message("Document", signed.document.clone(), MAX_MESH_DOCUMENT)?;
        if content.kind != MESH_KIND && signed.document.len() > MAX_DOCUMENT {
            let size = signed.document.len();
            let limit = MAX_DOCUMENT;
            return Err(DecodeError::TooLarge { what: "Document", size, limit }.into());
        }
        if content.mesh != mesh.as_str() {
            return Err(DocumentError::WrongMesh(content.mesh.escape_default().to_string()));
        }

        let [signature] = &signed.signatures[..] else {
            return Err(DocumentError::Signatures(signed.signatures.len()));
        };
        let signer = PublicKey(signature.key[..].try_into().map_err(|_| DocumentError::Forged)?);
        if !signer.verify(&signed_bytes(&signed.document), &signature.signature) {
            return Err(DocumentError::Forged);
        }

        let name = DocumentName {
            kind: content.kind.clone(),
            namespace: content.namespace.clone(),
            name: content.name.clone(),
        };
        name.check()?;
        if !matches!(content.fingerprint.len(), 0 | 32) {
            return Err(DocumentError::Malformed("a fingerprint has 32 bytes"));
        }
        if content.revision == 0 {
            return Err(DocumentError::Malformed("revisions begin with 1"));
        }
        match (content.deleted, content.body.is_empty()) {
            (true, true) => {}
            (true, false) => return Err(DocumentError::Malformed("a deletion has no body")),
            (false, _) => check_json(&content.body).map_err(DocumentError::Body)?,
        }

        Ok(Self { hash: Hash::of(&signed.document), signed, content, name, signer })
    }

    /// Decodes and verifies a document.
    pub fn read(bytes: Bytes, mesh: &TrustDomain) -> Result<Self, DocumentError> {
        Self::verify(decode::message("SignedDocument", bytes, MAX_MESH_DOCUMENT + 256)?, mesh)
    }

    /// Signs a draft.
    pub fn sign(draft: Draft, mesh: &TrustDomain, signer: &dyn Signer) -> Result<Self, DocumentError> {
        let Draft { name, revision, seen, signed_at, body, fingerprint, source } = draft;
        let content = v1::Document {
            mesh: mesh.as_str().to_owned(),
            kind: name.kind,
            namespace: name.namespace,
            name: name.name,
            revision,
            seen: seen.iter().map(|hash| Bytes::copy_from_slice(&hash.0)).collect(),
            signed_at,
            deleted: body.is_none(),
            body: body.unwrap_or_default().into(),
            fingerprint: fingerprint.map_or_default(|hash| Bytes::copy_from_slice(&hash.0)),
            source: source.unwrap_or_default(),
        };

        let document = Bytes::from(content.encode_to_vec());
        let signature = Bytes::copy_from_slice(&signer.sign(&signed_bytes(&document)));
        let key = Bytes::copy_from_slice(&signer.public_key().0);
        let signatures = vec![v1::DocumentSignature { key, signature }];
        Self::verify(v1::SignedDocument { document, signatures }, mesh)
    }

    /// Kind, namespace and name.
    #[must_use]
    pub const fn name(&self) -> &DocumentName {
        &self.name
    }

    /// The key that signed this version.
    #[must_use]
    pub const fn signer(&self) -> PublicKey {
        self.signer
    }

    /// Identifies this version.
    #[must_use]
    pub const fn hash(&self) -> Hash {
        self.hash
    }

    /// Revision, from 1.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.content.revision
    }

    /// The signing time by the signer's clock, in Unix seconds. For display only.
    #[must_use]
    pub const fn signed_at(&self) -> i64 {
        self.content.signed_at
    }

    /// JSON; `None` in a deletion.
    #[must_use]
    pub fn body(&self) -> Option<&[u8]> {
        (!self.content.deleted).then_some(&self.content.body)
    }

    /// Hashes of the versions that the signer knew.
    pub fn seen(&self) -> impl Iterator<Item = Hash> + '_ {
        self.content.seen.iter().filter_map(|hash| Some(Hash(hash[..].try_into().ok()?)))
    }

    /// Hash of the first `Mesh` document of the mesh that it is for; `None` in documents of older versions.
    #[must_use]
    pub fn fingerprint(&self) -> Option<Hash> {
        Some(Hash(self.content.fingerprint[..].try_into().ok()?))
    }

    /// Name of the set of files that it was applied from. An invalid name counts as none, because older nodes accept it.
    #[must_use]
    pub fn source(&self) -> Option<&str> {
        Some(self.content.source.as_str()).filter(|source| !source.is_empty() && check_name(source).is_ok())
    }

    /// Did the signer know this version?
    #[must_use]
    pub fn has_seen(&self, other: Hash) -> bool {
        self.content.seen.iter().any(|seen| seen[..] == other.0)
    }

    /// Builds a read-only version of the document `name` from content that this document carries for it. The signature
    /// stays that of this document.
    pub(crate) fn as_version_of(&self, name: DocumentName, revision: u64, body: Option<Vec<u8>>) -> Self {
        let deleted = body.is_none();
        let body = Bytes::from(body.unwrap_or_default());
        let DocumentName { kind, namespace, name: short_name } = name.clone();
        let content =
            v1::Document { kind, namespace, name: short_name, revision, deleted, body, ..self.content.clone() };
        Self { content, name, ..self.clone() }
    }

    /// The bytes that are stored and forwarded.
    #[must_use]
    pub const fn signed(&self) -> &v1::SignedDocument {
        &self.signed
    }

    /// The sort key of concurrent versions: the highest is in effect.
    ///
    /// A revision above `MAX_REVISION` cannot result from counting, and ranks as 0. Otherwise one such document could block
    /// all later changes of its signer.
    pub(crate) const fn order(&self) -> (u64, Hash) {
        (if self.content.revision > MAX_REVISION { 0 } else { self.content.revision }, self.hash)
    }
}

/// The identity of a document. Versions with the same name replace each other.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DocumentName {
    /// Kind, such as `Revocation`.
    pub kind: String,
    /// Namespace; empty for kinds without one.
    pub namespace: String,
    /// Name.
    pub name: String,
}

impl DocumentName {
    /// A name without a namespace.
    #[must_use]
    pub fn cluster_wide(kind: &str, name: &str) -> Self {
        Self { kind: kind.to_owned(), namespace: String::new(), name: name.to_owned() }
    }

    fn check(&self) -> Result<(), DocumentError> {
        if self.kind.is_empty() || self.name.is_empty() {
            return Err(DocumentError::Name("a document needs a kind and a name".to_owned()));
        }
        [&self.kind, &self.namespace, &self.name].into_iter().try_for_each(|text| check_name(text))
    }
}

/// Checks a kind, a namespace, a name or a source.
pub fn check_name(text: &str) -> Result<(), DocumentError> {
    if text.len() <= MAX_NAME && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)) {
        return Ok(());
    }

    Err(DocumentError::Name(format!(
        "'{}' is no name: letters, digits, '-', '.' and '_' are allowed, at most {MAX_NAME}",
        text.escape_default()
    )))
}

impl fmt::Display for DocumentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, namespace, name } = self;
        if namespace.is_empty() { write!(f, "{kind} {name}") } else { write!(f, "{kind} {namespace}/{name}") }
    }
}

/// Content of a new version, to be signed.
#[derive(Debug, Clone)]
pub struct Draft {
    /// Kind, namespace and name.
    pub name: DocumentName,
    /// Higher than that of all known versions.
    pub revision: u64,
    /// Known versions.
    pub seen: Vec<Hash>,
    /// Unix seconds.
    pub signed_at: i64,
    /// JSON; `None` deletes the document.
    pub body: Option<Vec<u8>>,
    /// Hash of the first `Mesh` document of the mesh: two meshes may have the same name and administrator.
    pub fingerprint: Option<Hash>,
    /// Name of the set of files that the document is applied from; see [`Document::source`].
    pub source: Option<String>,
}

/// Why a document is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error texts describe the variants")]
pub enum DocumentError {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("it is for the mesh '{0}'")]
    WrongMesh(String),
    #[error("it has {0} signatures, not one")]
    Signatures(usize),
    #[error("the signature is wrong")]
    Forged,
    /// Kind, namespace or name is invalid.
    #[error("{0}")]
    Name(String),
    /// The revision is 0, or a deletion has a body.
    #[error("{0}")]
    Malformed(&'static str),
    /// The body is no JSON object, or does not fit its kind.
    #[error("its body: {0}")]
    Body(String),
    #[error("{signer} may not sign {document}")]
    NoRight { signer: String, document: String },
    #[error("{signer} may not sign it: another key owns the mesh, so this is not its current CA directory")]
    NotOwner { signer: String },
    /// A `Mesh` document whose term is unknown, or which changes the keys of its term.
    #[error("it does not continue the history of this mesh: {0}")]
    History(&'static str),
    #[error("it has expired")]
    Expired,
}

impl DocumentError {
    /// Stable name for metrics and logs.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Decode(_) | Self::Signatures(_) | Self::Name(_) | Self::Malformed(_) | Self::Body(_) => "malformed",
            Self::WrongMesh(_) => "wrong-mesh",
            Self::Forged => "forged",
            Self::NoRight { .. } | Self::NotOwner { .. } => "no-right",
            Self::History(_) => "history",
            Self::Expired => "expired",
        }
    }
}

fn signed_bytes(document: &[u8]) -> Vec<u8> {
    [DOMAIN, document].concat()
}

/// A text file of these documents: one a line, in Base64, with `#` comments.
#[must_use]
pub fn to_text<'d>(documents: impl IntoIterator<Item = &'d Document>) -> String {
    let mut text = String::from("# Signed documents of the mesh. No secret.\n");
    for document in documents {
        BASE64_STANDARD.encode_string(document.signed().encode_to_vec(), &mut text);
        text.push('\n');
    }
    text
}

/// The mesh that the first document of a file is for; `None` if the text is no such file.
#[must_use]
pub fn mesh_of(text: &str) -> Option<TrustDomain> {
    let first = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'))?;
    let signed = v1::SignedDocument::decode(&*BASE64_STANDARD.decode(first).ok()?).ok()?;
    v1::Document::decode(signed.document).ok()?.mesh.parse().ok()
}

/// Reads a file. Also returns the numbers of damaged lines with the errors.
#[must_use]
pub fn parse(text: &str, mesh: &TrustDomain) -> (Vec<Document>, Vec<(usize, DocumentError)>) {
    let mut documents = Vec::new();
    let mut errors = Vec::new();

    let lines = text.lines().map(str::trim).enumerate();
    for (index, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
        let bytes = BASE64_STANDARD.decode(line).map_err(|_| DocumentError::Malformed("no Base64"));
        match bytes.and_then(|bytes| Document::read(bytes.into(), mesh)) {
            Ok(document) => documents.push(document),
            Err(error) => errors.push((index + 1, error)),
        }
    }
    (documents, errors)
}

/// Checks that a text is one JSON object without duplicate keys, on any level: parsers differ in which one counts.
pub(crate) fn check_json(text: &[u8]) -> Result<(), String> {
    if text.iter().find(|byte| !byte.is_ascii_whitespace()) != Some(&b'{') {
        return Err("it must be a JSON object".to_owned());
    }
    let mut parser = serde_json::Deserializer::from_slice(text);
    Unique.deserialize(&mut parser).and_then(|()| parser.end()).map_err(|error| error.to_string())
}

/// A serde visitor that accepts any JSON value in which no object has a duplicate key.
#[derive(Clone, Copy)]
struct Unique;

impl<'de> DeserializeSeed<'de> for Unique {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

macro_rules! accept {
    ($($visit:ident($value:ty))*) => {
        $(fn $visit<E: Error>(self, _: $value) -> Result<(), E> {
            Ok(())
        })*
    };
}

impl<'de> Visitor<'de> for Unique {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    accept! { visit_bool(bool) visit_i64(i64) visit_u64(u64) visit_f64(f64) visit_str(&str) }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        while list.next_element_seed(self)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut keys = BTreeSet::new();
        while let Some(key) = map.next_key::<String>()? {
            map.next_value_seed(self)?;
            if let Some(twice) = keys.replace(key) {
                return Err(A::Error::custom(format!("the key '{twice}' appears twice")));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_keys_are_refused_on_any_level() {
        assert_eq!(check_json(br#" {"a": [1, {"b": null, "c": -1.5}], "b": "x"} "#), Ok(()));
        for text in [r#"{"a": 1, "a": 2}"#, r#"{"x": [{"a": 1, "\u0061": 2}]}"#] {
            assert!(check_json(text.as_bytes()).unwrap_err().contains("'a' appears twice"), "{text}");
        }
    }

    #[test]
    fn anything_but_one_object_is_refused() {
        for text in ["", "[]", "1", "{} {}", "{", "{\"a\": }"] {
            assert!(check_json(text.as_bytes()).is_err(), "{text}");
        }
    }
}
