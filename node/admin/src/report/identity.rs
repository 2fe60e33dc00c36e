//! Reports on certificates, join tokens, signed documents and group keys. Their JSON fields are a public interface.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use starling_documents::{Authority, Hash, PublicKey};
use starling_gossip::StatementError;
use starling_proto::{NodeId, ServicePattern};

use super::state::KeyState;

/// `starling identity`
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityReport {
    /// Name in the certificate (SPIFFE id).
    pub spiffe: String,
    /// Id of the gossip key.
    pub id: NodeId,
    /// Services that the node may run.
    pub services: Vec<ServicePattern>,
    /// Name of the authority that signed the certificate.
    pub issuer: String,
    /// Expiry of the certificate.
    pub not_after: Timestamp,
    /// When the node renews it; missing if no enroller is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renews: Option<Timestamp>,
    /// Why the files of the identity cannot be used or written, or why the certificate is not renewed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Set for an ephemeral node: the seconds after which members forget it while it is not up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ephemeral_seconds: Option<u64>,
    /// Whether this node issues certificates.
    pub enroller: bool,
    /// Fingerprint of the mesh; missing without a `Mesh` document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh: Option<String>,
    /// The same value as `mesh`, under the name of the option `--fingerprint`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
}

/// The data that the owner needs to make a running node an enroller. Contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrollerReport {
    /// Gossip key of the node.
    pub gossip_key: PublicKey,
    /// Certificate of its authority (DER), in Base64.
    pub certificate: String,
}

/// Certificate of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateReport {
    /// Name of the authority that signed it.
    pub issuer: String,
    /// Expiry of the certificate.
    pub not_after: Timestamp,
    /// SHA-256, in hexadecimal digits.
    pub sha256: String,
    /// When the reporting node first saw it.
    pub seen: Timestamp,
    /// Services that it allows the node to run.
    pub services: Vec<ServicePattern>,
    /// Set for an ephemeral node: the seconds after which members forget it while it is not up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ephemeral_seconds: Option<u64>,
}

/// A certificate that a node has seen, possibly of a former member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenCertificateReport {
    /// Name of the member.
    pub name: String,
    /// Id of its gossip key.
    pub id: NodeId,
    /// Name of the authority that signed it.
    pub issuer: String,
    /// Expiry of the certificate.
    pub not_after: Timestamp,
    /// SHA-256, in hexadecimal digits.
    pub sha256: String,
    /// When the reporting node first saw it.
    pub seen: Timestamp,
    /// SHA-256 of the authority's certificate; missing in stored data of 0.4.0 and earlier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authority: Option<Hash>,
    /// The reporting node has issued it for a token.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub admitted: bool,
}

impl SeenCertificateReport {
    /// Whether this authority has signed it. Without the authority's hash, only the name can be compared.
    pub fn is_from(&self, authority: &Authority) -> bool {
        self.authority.map_or_else(|| self.issuer == authority.name, |id| id == authority.id())
    }
}

/// A member of the agent's last run that has not returned since its start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingMemberReport {
    /// Name of the member.
    pub name: String,
    /// Id of the member.
    pub id: NodeId,
}

/// Selects the content of a [`DocumentsReport`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DocumentsPart {
    /// Everything.
    #[default]
    All,
    /// The signed versions, and which members have them.
    Signed,
    /// Only which members have them. The node asks the other members, and later reports include their responses.
    Spread,
    /// Only the state of the trials. No member is asked.
    #[serde(skip)]
    Trials,
}

/// The signed documents of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentsReport {
    /// The trust domain.
    pub mesh: String,
    /// Documents in effect.
    pub documents: Vec<DocumentReport>,
    /// All signed versions, in Base64, as other nodes receive them.
    pub signed: Vec<String>,
    /// Members that are up and have other documents than the reporting node.
    pub behind: Vec<String>,
    /// Always empty. Commands of 0.5.0 cannot parse a report without it.
    #[serde(default)]
    pub unsupported: Vec<String>,
    /// Members that are down, which get the documents when they are back.
    pub unreachable: Vec<String>,
    /// The last trial of each document.
    pub trials: Vec<TrialReport>,
}
starling_proto::until_protocol!(6, "delete `DocumentsReport::unsupported`");

/// A change on trial.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrialReport {
    /// SHA-256 of the trial, in hexadecimal digits.
    pub id: String,
    /// Kind of the tried document; `Mesh` for the default of authorization.
    pub kind: String,
    /// Namespace of the tried document; empty for kinds without one.
    pub namespace: String,
    /// Name of the tried document.
    pub name: String,
    /// Whether it is running, possibly on other hosts only.
    pub running: bool,
    /// Whether the reporting node uses it.
    pub here: bool,
    /// End of the trial, by the clock of the signer.
    pub until: Timestamp,
    /// Names of the hosts that use it; all if empty.
    pub hosts: Vec<String>,
    /// Public key of its signer, in Base64.
    pub signer: String,
    /// Requests to local services that the trial applied to, since the start of the agent.
    pub requests: u64,
    /// The tried body; missing if the document is deleted, and in the report for editors.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<Value>,
}

/// A document in effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentReport {
    /// Kind, such as `Mesh` or `Revocation`.
    pub kind: String,
    /// Namespace; empty for kinds without one.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Revision.
    pub revision: u64,
    /// Public key of its signer, in Base64.
    pub signer: String,
    /// When it was signed, by the signer's clock.
    pub signed_at: Timestamp,
    /// Number of conflicting versions of other signers.
    pub conflicts: usize,
    /// The name that `apply --source` gave it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// Body of the document.
    pub spec: Value,
}

/// Why documents were not applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{document}: {reason}")]
pub struct RefusedDocument {
    /// Kind and name, or the line.
    pub document: String,
    /// The reason.
    pub reason: String,
}

/// A used join token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenReport {
    /// Id of the token.
    pub token: NodeId,
    /// Name of the node that joined with it.
    pub node: String,
    /// Id of that node.
    pub id: NodeId,
    /// Expiry of the token.
    pub expires: Timestamp,
    /// Public key of the administrator who signed it, in Base64; empty for pods, and if the stored use does not name one.
    pub signer: String,
    /// When the node joined; missing if the stored use has no time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joined: Option<Timestamp>,
}

/// The certificate was not renewed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RenewalError(pub String);

/// `starling keyring list`. Contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyringReport {
    /// The trust domain.
    pub mesh: String,
    /// Revision of the statement in effect; 0 if no administrator has signed one yet.
    pub revision: u64,
    /// When it was signed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issued_at: Option<Timestamp>,
    /// The epoch that packets are encrypted with.
    pub in_use: u32,
    /// All accepted keys. A removed key stays listed for a few seconds.
    pub keys: Vec<KeyReportLine>,
    /// The reporting node and all members that are up, sorted by name.
    pub members: Vec<HolderReport>,
    /// The statement as it was signed, in hexadecimal digits of `mesh.v1.SignedKeyring`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed: Option<String>,
}

/// One key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyReportLine {
    /// Epoch of the key.
    pub epoch: u32,
    /// State on this node.
    pub state: KeyState,
    /// The revision that installed it; 0 if it came with the identity files.
    pub since: u64,
    /// Hash of the key, in hexadecimal digits; empty for a removed key.
    pub digest: String,
    /// Names of members that are up and are not known to accept it.
    pub missing: Vec<String>,
}

/// A group key. Secret.
#[derive(Clone, Serialize, Deserialize)]
pub struct GroupKeyReport {
    /// Epoch of the key.
    pub epoch: u32,
    /// The key, in hexadecimal digits.
    pub key: String,
}

/// The keyring revision of a member, as the reporting node knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderReport {
    /// Name of the member.
    pub name: String,
    /// Id of the member.
    pub id: NodeId,
    /// The member's revision; missing if it has not reported one yet.
    pub revision: Option<u64>,
    /// Whether it has the same statement as the reporting node.
    pub current: bool,
}

/// Why the group keys could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum KeyringError {
    /// The body is not a signed statement with keys.
    #[error("this is no change of group keys")]
    Malformed,
    /// The statement fails verification.
    #[error(transparent)]
    Refused(#[from] StatementError),
    /// The mesh has a newer statement.
    #[error("the mesh has revision {0} already")]
    Stale(u64),
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopped,
}
