//! Certificates from the running mesh: enrollers let new nodes join, and renew the certificates of others.
//!
//! An enroller is a member that the `Mesh` document authorizes to issue certificates.

mod client;
mod regrant;
pub(crate) mod rules;
mod token_exchange;
mod token_uses;

pub use self::client::{
    EnrollClient, EnrollError, Enrolled, JoinRequest, PodJoinRequest, RenewRequest, renew_own_certificate, stored_seeds,
};
pub use self::regrant::Regrant;
pub use self::rules::{PodRules, PodRulesSource};
pub(crate) use self::token_exchange::TokenExchange;
pub(crate) use self::token_uses::TokenUses;
