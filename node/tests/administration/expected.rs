//! The model: the state that the last successful commands specify, on each side of a network partition.

use std::collections::{BTreeMap, BTreeSet};

use starling_documents::DefaultAction;
use starling_proto::NodeId;

use super::removal::Removal;
use super::step::{CALLERS, POLICIES, PolicyName, Right, SERVICES, Signer};

/// A part of the state that commands change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fact {
    /// The body of a policy.
    Policy(PolicyName),
    /// The action for a request that no policy selects.
    Default,
    /// Whether an administrator has a right.
    May(Signer, Right),
    /// Whether the key of a host is revoked.
    Revoked(NodeId),
    /// Whether the certificate of a host is valid for its service.
    Certificate(NodeId),
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Value {
    Policy(Option<serde_json::Value>),
    Default(DefaultAction),
    Flag(bool),
}

/// The signer or authority of a change. The change is void if the other side of a partition removes it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Basis {
    Signer(Signer),
    Authority(String),
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Expected {
    /// The values that each fact may have: one, unless two sides of a partition contradict each other.
    pub(crate) facts: BTreeMap<Fact, Vec<Value>>,
    /// All changes.
    changes: Vec<(Fact, Basis)>,
    /// Signers and authorities that lost their rights.
    ended: Vec<Basis>,
    /// The facts that each published [`Removal`] has ended, by its ID.
    removals: BTreeMap<usize, Vec<Fact>>,
}

impl Expected {
    pub(crate) fn set(&mut self, fact: Fact, value: Value, basis: Basis) {
        self.allow(fact, vec![value], basis);
    }

    /// Allows several values for a fact.
    pub(crate) fn allow(&mut self, fact: Fact, values: Vec<Value>, basis: Basis) {
        self.facts.insert(fact, values);
        self.changes.push((fact, basis));
    }

    pub(crate) fn end(&mut self, basis: Basis) {
        self.ended.push(basis);
    }

    pub(crate) fn add_removal(&mut self, removal: &Removal) {
        // No member sees a certificate that a revoked host gets, so the removal of its issuer may not keep it.
        if matches!(removal.target, Basis::Authority(_)) {
            let revoked = self.facts.keys().filter_map(|fact| match fact {
                Fact::Revoked(host) if self.is_true(*fact) => Some(Fact::Certificate(*host)),
                _ => None,
            });
            for certificate in revoked.collect::<Vec<_>>() {
                self.facts.entry(certificate).or_default().push(Value::Flag(false));
            }
        }

        for fact in &removal.ends {
            self.set(*fact, Value::Flag(false), Basis::Signer(Signer::Owner));
        }
        self.end(removal.target.clone());
        self.removals.insert(removal.id, removal.ends.clone());
    }

    pub(crate) fn has_removal(&self, removal: &Removal) -> bool {
        self.removals.contains_key(&removal.id)
    }

    pub(crate) fn value(&self, fact: Fact) -> Option<&Value> {
        self.facts.get(&fact).map(|values| &values[0])
    }

    pub(crate) fn is_true(&self, fact: Fact) -> bool {
        self.value(fact) == Some(&Value::Flag(true))
    }

    pub(crate) fn may(&self, signer: Signer, right: Right) -> bool {
        signer == Signer::Owner || self.is_true(Fact::May(signer, right))
    }

    pub(crate) fn is_member(&self, host: NodeId) -> bool {
        self.is_true(Fact::Certificate(host)) && !self.is_true(Fact::Revoked(host))
    }

    pub(crate) fn is_excluded(&self, host: NodeId) -> bool {
        self.is_true(Fact::Revoked(host)) || self.value(Fact::Certificate(host)) == Some(&Value::Flag(false))
    }

    pub(crate) fn policy(&self, name: PolicyName) -> Option<&serde_json::Value> {
        match self.value(Fact::Policy(name)) {
            Some(Value::Policy(spec)) => spec.as_ref(),
            _ => None,
        }
    }

    /// The state after a partition that began at `base`, or after a file is applied that was signed at `base`. `is_lost`: the other
    /// side has excluded all hosts of this side. Also returns the conflicts that `starling get` shows: facts that both sides
    /// changed differently, with rights that still exist.
    pub(crate) fn merge(base: &Self, sides: [&Self; 2], is_lost: [bool; 2]) -> (Self, Vec<Fact>) {
        let (mut merged, mut conflicts) = (Self::default(), Vec::new());
        let facts: BTreeSet<Fact> = sides.iter().flat_map(|side| side.facts.keys()).copied().collect();
        for fact in facts {
            // A host that joined later has no fact in `base`.
            let before = base.facts.get(&fact).cloned().unwrap_or_else(|| vec![Value::Flag(false)]);
            let bases_of = |this: usize| -> Vec<&Basis> {
                let changes = sides[this].changes[base.changes.len()..].iter().filter(|(changed, _)| *changed == fact);
                changes.map(|(_, basis)| basis).collect()
            };
            let changed = |this: usize| {
                let (side, other) = (sides[this], sides[1 - this]);
                let bases = bases_of(this);
                let is_ended = |basis: &&Basis| other.ended[base.ended.len()..].contains(basis);
                let is_void = is_lost[this] || bases.iter().any(is_ended);
                (!bases.is_empty()).then(|| (side.facts[&fact].clone(), is_void))
            };
            let values = match (changed(0), changed(1)) {
                (None, None) => before,
                (Some((values, false)), None) | (None, Some((values, false))) => values,
                (Some((values, true)), None) | (None, Some((values, true))) => [values, before].concat(),
                (Some((left, false)), Some((right, false))) => {
                    // Hosts keep one version of each signer, so two versions of the same key are no conflict.
                    let shares_signer = bases_of(0).iter().any(|basis| bases_of(1).contains(basis));
                    if left != right && !shares_signer && matches!(fact, Fact::Policy(_)) {
                        conflicts.push(fact);
                    }
                    safer(fact, [left, right].concat())
                }
                (Some((left, _)), Some((right, _))) => [left, right, before].concat(),
            };
            merged.facts.insert(fact, values);
        }

        // A removal that both sides have published does not conflict with a change that followed it on one side.
        let is_shared = |id: &usize| !base.removals.contains_key(id) && sides[1].removals.contains_key(id);
        for fact in sides[0].removals.iter().filter(|(id, _)| is_shared(id)).flat_map(|(_, facts)| facts) {
            let values = sides.iter().filter_map(|side| side.facts.get(fact)).flatten().cloned();
            merged.facts.entry(*fact).or_default().extend(values);
        }
        merged.removals = sides.iter().flat_map(|side| side.removals.clone()).collect();

        let new = |this: usize| sides[this].changes[base.changes.len()..].iter().cloned();
        merged.changes = base.changes.iter().cloned().chain(new(0)).chain(new(1)).collect();
        let new = |this: usize| sides[this].ended[base.ended.len()..].iter().cloned();
        merged.ended = base.ended.iter().cloned().chain(new(0)).chain(new(1)).collect();
        (merged, conflicts)
    }

    /// Whether a request is allowed.
    fn allows(&self, caller: &str, (service, namespace): (&str, &str)) -> bool {
        let selecting = POLICIES.iter().filter(|name| name.0 == namespace).filter_map(|name| self.policy(*name));
        let selecting = selecting.filter(|spec| spec["services"][0] == service || spec["services"][0] == "*");
        let (deny, allow): (Vec<_>, Vec<_>) = selecting.partition(|spec| spec["action"] == "Deny");
        let names = |spec: &&serde_json::Value| spec["rules"][0]["from"][0]["service"] == caller;
        if deny.iter().any(names) {
            return false;
        }
        if allow.is_empty() {
            self.value(Fact::Default) != Some(&Value::Default(DefaultAction::Deny))
        } else {
            allow.iter().any(names)
        }
    }

    /// Each caller and service, and whether requests are served.
    pub(crate) fn decisions(&self) -> impl Iterator<Item = (&'static str, (&'static str, &'static str), bool)> {
        let pairs = CALLERS.iter().flat_map(|caller| SERVICES.iter().map(|service| (*caller, *service)));
        pairs.map(|(caller, service)| (caller, service, self.allows(caller, service)))
    }
}

/// If two changes conflict, the more restrictive one applies.
fn safer(fact: Fact, values: Vec<Value>) -> Vec<Value> {
    let refusal = match fact {
        Fact::Policy(_) => return values,
        Fact::Default => Value::Default(DefaultAction::Deny),
        Fact::May(..) | Fact::Certificate(_) => Value::Flag(false),
        Fact::Revoked(_) => Value::Flag(true),
    };
    if values.contains(&refusal) { vec![refusal] } else { values }
}
