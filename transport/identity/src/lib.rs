//! Identities and trust.
//!
//! - [`ca`]: certificate authority of a mesh, as files
//! - [`Identity`]: files of one node; [`IdentityStore`]: the identity in use, replaced when its files are renewed
//! - [`Participation`]: what an identity has seen of its mesh
//! - [`Trust`]: verifies certificates of other nodes; [`Refusal`]: why one is refused
//! - [`JoinToken`]: lets a new node join; [`Enroller`]: issues its certificate; [`enrollment`]: the request for it
//! - [`service_account`]: verifies the tokens of Kubernetes pods
//! - [`SigningKey`]: signs documents, tokens and requests
//! - [`pem`]: parser for certificates and keys

pub mod ca;
pub mod certificate;
pub mod credential;
pub mod enrollment;
mod group_key;
mod join_token;
mod node_identity;
mod participation;
pub mod pem;
pub mod service_account;
mod signing_key;
pub mod trust;

pub use ca::enroller::{CertificateRequest, Enroller};
pub use certificate::{PeerIdentity, Refusal, Refusals, RefusedCertificate, certificate_end, certificate_name};
pub use credential::{CredentialError, MAX_CREDENTIAL, VerifiedCredential};
pub use enrollment::{IdentityFiles, NewIdentity};
pub use join_token::{Grant, JoinToken, TokenError, TokenRequest};
pub use node_identity::{Identity, IdentityError, IdentityMismatch, IdentityStore};
pub use participation::Participation;
pub use signing_key::SigningKey;
pub use trust::{Trust, TrustError};
