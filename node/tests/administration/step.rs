//! The steps of a test case, and their random generation.

use proptest::prelude::*;
use serde_json::{Value, json};
use starling_documents::DocumentName;
use starling_policy::KIND;

/// The holder of a signing key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Signer {
    Owner,
    Alice,
    Bob,
    Carol,
}

/// A right of an administrator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Right {
    /// Documents of this namespace.
    Edit(&'static str),
    /// Revocations and join tokens.
    Operate,
}

/// Namespace and name of a policy.
pub(crate) type PolicyName = (&'static str, &'static str);

/// One step. It runs against the agent of one host.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    Apply {
        by: Signer,
        policy: PolicyName,
        service: &'static str,
        action: &'static str,
        from: Option<&'static str>,
    },
    Delete {
        by: Signer,
        policy: PolicyName,
    },
    Default(&'static str),
    Grant {
        to: Signer,
        right: Right,
    },
    Remove {
        target: Signer,
        namespace: Option<&'static str>,
        stolen: bool,
    },
    Revoke {
        by: Signer,
        host: usize,
    },
    Unrevoke {
        by: Signer,
        host: usize,
    },
    Enroller {
        host: usize,
        services: &'static [&'static str],
    },
    /// `since`: the number of steps since the theft of the key.
    RemoveAuthority {
        name: &'static str,
        since: Option<i64>,
    },
    Rotate,
    Recover,
    Join {
        by: Signer,
        name: &'static str,
        service: &'static str,
    },
    Restart,
    /// Signs a document or a removal into a file.
    Sign(Box<Step>),
    /// Applies the last signed file.
    ApplyFile,
    /// Cuts this host and all before it off from the others.
    Split,
    Heal,
}

pub(crate) const NAMESPACES: [&str; 2] = ["shop", "bank"];
pub(crate) const ADMINISTRATORS: [Signer; 3] = [Signer::Alice, Signer::Bob, Signer::Carol];
pub(crate) const RIGHTS: [Right; 3] = [Right::Edit("shop"), Right::Edit("bank"), Right::Operate];
pub(crate) const POLICIES: [PolicyName; 3] = [("shop", "first"), ("shop", "second"), ("bank", "first")];
/// Services with their namespaces, and callers.
pub(crate) const SERVICES: [(&str, &str); 3] = [("orders", "shop"), ("stock", "shop"), ("ledger", "bank")];
pub(crate) const CALLERS: [&str; 3] = ["web.shop", "batch.bank", "stranger.street"];

impl Signer {
    /// Name of the administrator, and of the key file.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Owner => "owner",
            Self::Alice => "alice",
            Self::Bob => "bob",
            Self::Carol => "carol",
        }
    }
}

impl Step {
    /// Whether the command of a step that can be signed into a file uses the CA directory.
    pub(crate) const fn is_signed_by_owner(&self) -> bool {
        match self {
            Self::Apply { by, .. } | Self::Delete { by, .. } | Self::Revoke { by, .. } | Self::Unrevoke { by, .. } => {
                matches!(by, Signer::Owner)
            }
            _ => true,
        }
    }
}

pub(crate) fn document_name((namespace, name): PolicyName) -> DocumentName {
    DocumentName { kind: KIND.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
}

/// The body of a policy for one service (`*`: all of the namespace) and one caller. `Allow` without a caller allows nobody.
pub(crate) fn policy_spec(service: &str, action: &str, from: Option<&str>) -> Value {
    let rules: Vec<Value> = from.into_iter().map(|from| json!({ "from": [{ "service": from }] })).collect();
    json!({ "services": [service], "action": action, "rules": rules })
}

fn signer() -> impl Strategy<Value = Signer> {
    prop_oneof![3 => Just(Signer::Owner), 2 => Just(Signer::Alice), 2 => Just(Signer::Bob), 1 => Just(Signer::Carol)]
}

fn operator() -> impl Strategy<Value = Signer> {
    prop_oneof![3 => Just(Signer::Owner), 3 => Just(Signer::Bob), 1 => Just(Signer::Alice)]
}

fn administrator() -> impl Strategy<Value = Signer> {
    prop_oneof![3 => Just(Signer::Alice), 2 => Just(Signer::Bob), 1 => Just(Signer::Carol)]
}

fn one_of<T: Copy + std::fmt::Debug + 'static>(all: &'static [T]) -> impl Strategy<Value = T> {
    proptest::sample::select(all)
}

/// Hosts that exist from the start, and some that may join.
fn host() -> impl Strategy<Value = usize> {
    0..6_usize
}

/// A step, and the number of the host on which it runs.
pub(crate) fn step() -> impl Strategy<Value = (usize, Step)> {
    let apply =
        (signer(), one_of(&POLICIES), 0..3_usize, any::<bool>(), proptest::option::weighted(0.8, one_of(&CALLERS)));
    let apply = apply.prop_map(|(by, policy, service, denies, from)| Step::Apply {
        by,
        policy,
        service: match (policy.0, service) {
            (_, 0) => "*",
            ("bank", _) => "ledger",
            (_, 1) => "orders",
            _ => "stock",
        },
        action: if denies && from.is_some() { "Deny" } else { "Allow" },
        from,
    });
    let apply = apply.boxed();
    let delete = (signer(), one_of(&POLICIES)).prop_map(|(by, policy)| Step::Delete { by, policy }).boxed();
    let revoke = (operator(), host()).prop_map(|(by, host)| Step::Revoke { by, host }).boxed();
    let unrevoke = (operator(), host()).prop_map(|(by, host)| Step::Unrevoke { by, host }).boxed();
    let remove = (administrator(), proptest::option::weighted(0.3, one_of(&NAMESPACES)), any::<bool>())
        .prop_map(|(target, namespace, stolen)| Step::Remove {
            target,
            namespace,
            stolen: stolen && namespace.is_none(),
        })
        .boxed();
    let remove_authority = (one_of(&["a", "b", "root", "root-2"]), proptest::option::of(1..10_i64))
        .prop_map(|(name, since)| Step::RemoveAuthority { name, since })
        .boxed();
    let signed = prop_oneof![
        apply.clone(),
        delete.clone(),
        revoke.clone(),
        unrevoke.clone(),
        remove.clone(),
        remove_authority.clone(),
    ];

    let services: &'static [&'static [&'static str]] = &[&["shop/*"], &["shop/*", "bank/*"], &["*/*"]];
    let step = prop_oneof![
        8 => apply,
        5 => delete,
        2 => one_of(&["allow", "deny"]).prop_map(Step::Default),
        4 => (administrator(), one_of(&RIGHTS)).prop_map(|(to, right)| Step::Grant { to, right }),
        4 => remove,
        4 => revoke,
        3 => unrevoke,
        6 => signed.prop_map(|step| Step::Sign(Box::new(step))),
        4 => Just(Step::ApplyFile),
        2 => (0..3_usize, one_of(services)).prop_map(|(host, services)| Step::Enroller { host, services }),
        2 => remove_authority,
        1 => Just(Step::Rotate),
        1 => Just(Step::Recover),
        4 => (operator(), one_of(&["d", "e"]), one_of(&["web.shop", "batch.bank"]))
            .prop_map(|(by, name, service)| Step::Join { by, name, service }),
        2 => Just(Step::Restart),
        3 => Just(Step::Split),
        2 => Just(Step::Heal),
    ];
    (host(), step)
}
