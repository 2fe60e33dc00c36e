//! Removals that are signed, but not published: they are in a file, or the mesh has refused them.
//!
//! The CA directory keeps such a removal, and each later change from there publishes it. The rules are those of "Sign on
//! another machine" in `docs/reference/cli.md`:
//!
//! - An ordinary removal ends no document and no certificate. If it would, the command is refused.
//! - An urgent removal is refused only if it would end a document that the owner has kept. Otherwise the command warns about
//!   everything that it ends.

use std::collections::BTreeSet;

use starling_documents::{Document, Hash};
use starling_proto::NodeId;

use super::expected::{Basis, Fact, Value};
use super::step::{POLICIES, Signer, document_name};
use super::world::{Failure, Output, World, ensure};

pub(crate) const LOSS_WARNING: &str = "warning: this removal ends ";

/// The removal of an administrator's rights, or of an authority.
#[derive(Debug, Clone)]
pub(crate) struct Removal {
    /// Unique within a sequence.
    pub(crate) id: usize,
    /// The rights and certificates that become invalid.
    pub(crate) ends: Vec<Fact>,
    pub(crate) target: Basis,
    pub(crate) is_urgent: bool,
}

impl World {
    /// The removals in the CA directory of a side that its hosts do not have.
    pub(crate) fn pending_removals(&self, side: usize) -> Vec<Removal> {
        let is_pending = |removal: &&Removal| !self.expected[side].has_removal(removal);
        self.removals[side].iter().filter(is_pending).cloned().collect()
    }

    /// Runs a command that publishes `removals` if it publishes anything, and adds their effects to the model.
    pub(crate) fn run_with_removals(
        &mut self,
        at: NodeId,
        arguments: &str,
        stdin: &str,
        removals: &[Removal],
    ) -> Result<Output, Failure> {
        let before = self.mesh_versions(at);
        let output = self.run(at, arguments, stdin);
        let has_published = self.mesh_versions(at) != before;

        let is_urgent_command = arguments.contains("--stolen") || arguments.contains("--since");
        let is_urgent = is_urgent_command || removals.iter().any(|removal| removal.is_urgent);
        if output.is_outdated_removal() {
            ensure(!removals.is_empty(), || "a change is refused although no removal is pending".to_owned())?;
            ensure(!is_urgent || output.lacks_replacements(), || "an urgent removal is refused".to_owned())?;
            ensure(!has_published, || "a refused removal is in effect".to_owned())?;
        }

        if !has_published || removals.is_empty() {
            return Ok(output);
        }

        let side = self.side(at);
        for loss in output.stderr.lines().filter_map(|line| line.strip_prefix(LOSS_WARNING)) {
            // The revocation of an enroller is an urgent removal, too.
            ensure(is_urgent || arguments.starts_with("revoke"), || format!("an ordinary removal ends {loss}"))?;
            self.allow_loss(side, loss);
        }
        for removal in removals {
            self.expected[side].add_removal(removal);
        }
        Ok(output)
    }

    fn mesh_versions(&self, at: NodeId) -> BTreeSet<Hash> {
        let mesh = self.mesh.lock();
        let host = mesh.hosts.iter().find(|host| host.id == at).unwrap();
        host.store.mesh_documents().map(Document::hash).collect()
    }

    /// Lets the document or certificate that a warning names fall back to any earlier value.
    fn allow_loss(&mut self, side: usize, loss: &str) {
        let expected = &mut self.expected[side];
        let owner = || Basis::Signer(Signer::Owner);

        for policy in POLICIES.into_iter().filter(|policy| loss.ends_with(&document_name(*policy).to_string())) {
            let versions = self.policy_changes.iter().filter(|(_, name, _)| *name == policy);
            let earlier = versions.map(|(_, _, spec)| spec.clone()).chain([None]);
            let values = [expected.policy(policy).cloned()].into_iter().chain(earlier).map(Value::Policy).collect();
            expected.allow(Fact::Policy(policy), values, owner());
        }

        for host in &self.mesh.lock().hosts {
            let fact = if loss.contains(&host.id.to_string()) {
                Fact::Revoked(host.id)
            } else if loss.strip_prefix("the certificate of ") == Some(&host.name) {
                Fact::Certificate(host.id)
            } else {
                continue;
            };

            let current = expected.is_true(fact);
            expected.allow(fact, vec![Value::Flag(current), Value::Flag(!current)], owner());
        }
    }
}
