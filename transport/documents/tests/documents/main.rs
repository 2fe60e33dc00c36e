//! Stores of several nodes that exchange signed documents.

mod convergence;
mod signer;
mod trial;

// For `signer`, which the unit tests of the store share.
use starling_documents::{Document, PublicKey, Signer, Store};
use starling_proto::TrustDomain;
