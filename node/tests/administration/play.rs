//! Runs the steps with the real commands, and updates the model after each successful one.

use std::fmt::Write as _;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;
use starling_documents::{DefaultAction, Hash, Signer as _};
use starling_identity::ca::RecoveryKey;
use starling_identity::{CertificateRequest, Enroller, JoinToken, SigningKey};
use starling_proto::{NodeId, SpiffeId};

use super::expected::{Basis, Expected, Fact, Value};
use super::mesh::Host;
use super::removal::Removal;
use super::step::{NAMESPACES, POLICIES, RIGHTS, Right, Signer, Step, document_name, policy_spec};
use super::world::{Failure, Output, STEP_SECONDS, SignedFile, World, copy, ensure, ids, recovery_key};

/// Runs the steps in order. The result and the error list the commands with their output, so that they can be repeated by hand.
pub(crate) fn play(steps: &[(usize, Step)]) -> Result<String, Failure> {
    let mut world = World::new();
    for (host, step) in steps {
        let done = world.run_step(*host, step).and_then(|()| world.check());
        done.map_err(|failure| format!("{failure}\n\nafter these commands:\n{}", world.log))?;
    }
    Ok(std::mem::take(&mut world.log))
}

/// Checks that the command has succeeded exactly if `may` is true, unless a pending removal has caused its refusal.
fn as_expected(may: bool, output: &Output) -> Result<bool, Failure> {
    if output.is_outdated_removal() {
        return Ok(false);
    }

    ensure(output.ok == may, || {
        format!("the command {}, and should not", if output.ok { "succeeded" } else { "failed" })
    })?;
    Ok(may)
}

impl World {
    /// The first member at or after this index.
    fn member(&self, number: usize) -> Option<NodeId> {
        let mesh = self.mesh.lock();
        let order = mesh.hosts.iter().cycle().skip(number % mesh.hosts.len()).take(mesh.hosts.len());
        order.filter(|host| self.expected[host.side].is_member(host.id)).map(|host| host.id).next()
    }

    /// Runs a command that signs documents.
    fn change(&mut self, at: NodeId, arguments: &str, stdin: &str) -> Result<Output, Failure> {
        if let Some(file) = &self.out {
            return Ok(self.run(at, &format!("{arguments} --out {file}"), stdin));
        }

        let side = self.side(at);
        let uses_directory = arguments.contains(&self.signer(side, Signer::Owner));
        let removals = if uses_directory { self.pending_removals(side) } else { Vec::new() };
        self.publish(at, arguments, stdin, &removals)
    }

    /// Runs a command that publishes documents. In a partition, it must warn of the hosts that lack them.
    fn publish(&mut self, at: NodeId, arguments: &str, stdin: &str, removals: &[Removal]) -> Result<Output, Failure> {
        let output = self.run_with_removals(at, arguments, stdin, removals)?;

        let mesh = self.mesh.lock();
        let this = mesh.hosts.iter().position(|host| host.id == at).unwrap();
        let is_partial = mesh.cut_off(this).next().is_some();
        ensure(!output.ok || !is_partial || output.stderr.contains("not yet known to"), || {
            "no warning of unreachable hosts".to_owned()
        })?;
        Ok(output)
    }

    fn run_step(&mut self, number: usize, step: &Step) -> Result<(), Failure> {
        self.mesh.lock().now += STEP_SECONDS;
        let Some(at) = self.member(number) else { return Ok(()) };
        let side = self.side(at);
        let basis = |by| Basis::Signer(by);
        match step {
            Step::Apply { by, policy, service, action, from } => {
                let (namespace, name) = *policy;
                let spec = policy_spec(service, action, *from);
                let manifest = json!({
                    "apiVersion": "starling/v1", "kind": "AuthorizationPolicy",
                    "metadata": { "name": name, "namespace": namespace }, "spec": spec,
                });
                let signer = self.signer(side, *by);
                let is_new = self.expected[side].policy(*policy) != Some(&spec);
                // An unchanged document needs no signature, but a key without any right is refused.
                let has_right = |right| self.expected[side].may(*by, right);
                let may = if is_new { has_right(Right::Edit(namespace)) } else { RIGHTS.into_iter().any(has_right) };
                let output = self.change(at, &format!("apply -f - {signer}"), &manifest.to_string())?;
                if as_expected(may, &output)? && is_new {
                    self.policy_changes.push((*by, *policy, Some(spec.clone())));
                    self.expected[side].set(Fact::Policy(*policy), Value::Policy(Some(spec)), basis(*by));
                }
            }
            Step::Delete { by, policy } => {
                let (namespace, name) = *policy;
                let signer = self.signer(side, *by);
                let expected = &self.expected[side];
                let may = expected.policy(*policy).is_some() && expected.may(*by, Right::Edit(namespace));
                let output = self.change(at, &format!("delete AuthorizationPolicy {namespace}/{name} {signer}"), "")?;
                if as_expected(may, &output)? {
                    self.policy_changes.push((*by, *policy, None));
                    self.expected[side].set(Fact::Policy(*policy), Value::Policy(None), basis(*by));
                }
            }
            Step::Default(action) => {
                let signer = self.signer(side, Signer::Owner);
                let output = self.change(at, &format!("policy default {action} {signer}"), "")?;
                if as_expected(true, &output)? {
                    let action = if *action == "deny" { DefaultAction::Deny } else { DefaultAction::Allow };
                    self.expected[side].set(Fact::Default, Value::Default(action), basis(Signer::Owner));
                }
            }
            Step::Grant { to, right } => {
                let (name, signer) = (to.name(), self.signer(side, Signer::Owner));
                let role = match right {
                    Right::Edit(namespace) => format!("editor --namespace {namespace}"),
                    Right::Operate => "operator".to_owned(),
                };
                let output = self.change(at, &format!("admin add {name} {name}.key.pub --role {role} {signer}"), "")?;
                if as_expected(true, &output)? {
                    self.expected[side].set(Fact::May(*to, *right), Value::Flag(true), basis(Signer::Owner));
                }
            }
            Step::Remove { target, namespace, stolen } => self.remove(at, *target, *namespace, *stolen)?,
            Step::Revoke { by, host } => self.revoke(at, *by, *host)?,
            Step::Unrevoke { by, host } => self.unrevoke(at, *by, *host)?,
            Step::Enroller { host, services } => self.make_enroller(at, *host, services)?,
            Step::RemoveAuthority { name, since } => self.remove_authority(at, name, *since)?,
            Step::Rotate => {
                let signer = self.signer(side, Signer::Owner);
                let output = self.change(at, &format!("ca rotate {signer}"), "")?;
                as_expected(true, &output)?;
            }
            Step::Recover => self.recover(at)?,
            Step::Join { by, name, service } => self.join(at, *by, name, service)?,
            Step::Restart => {
                writeln!(self.log, "# the agent of {} restarts", at.short()).unwrap();
                let mut mesh = self.mesh.lock();
                mesh.hosts.iter_mut().find(|host| host.id == at).unwrap().restart();
                mesh.settle();
            }
            Step::Sign(step) => self.sign(number, at, step)?,
            Step::ApplyFile => self.apply_file(at)?,
            Step::Split => self.split(number),
            Step::Heal => self.heal()?,
        }
        Ok(())
    }

    fn remove(
        &mut self,
        at: NodeId,
        target: Signer,
        namespace: Option<&'static str>,
        stolen: bool,
    ) -> Result<(), Failure> {
        let side = self.side(at);
        let (name, signer) = (target.name(), self.signer(side, Signer::Owner));
        let is_meant = |right: &Right| namespace.is_none_or(|namespace| *right == Right::Edit(namespace));
        let rights: Vec<Right> = RIGHTS.into_iter().filter(is_meant).collect();
        let may = rights.iter().any(|right| self.expected[side].may(target, *right));
        let mut arguments = format!("admin remove {name} {signer}");
        if let Some(namespace) = namespace {
            write!(arguments, " --namespace {namespace}").unwrap();
        }
        if stolen {
            arguments.push_str(" --stolen");
        }
        let of_target: Vec<_> = POLICIES.into_iter().filter(|name| self.signed_by(at, *name, target)).collect();

        let output = self.change(at, &arguments, "")?;
        if !as_expected(may, &output)? && !output.is_outdated_removal() {
            return Ok(());
        }

        let ends = rights.iter().map(|right| Fact::May(target, *right)).collect();
        self.record_removal(side, &output, Basis::Signer(target), ends, stolen);
        if !output.ok {
            return Ok(());
        }

        let expected = &mut self.expected[side];
        for policy in of_target.into_iter().filter(|(namespace, _)| rights.contains(&Right::Edit(namespace))) {
            let mut values = vec![Value::Policy(expected.policy(policy).cloned())];
            if stolen {
                let others = self.policy_changes.iter().filter(|(by, name, _)| *by != target && *name == policy);
                values.extend(others.map(|(_, _, spec)| spec.clone()).chain([None]).map(Value::Policy));
            }

            // The owner signs the policy again, and in a file that version may conflict with a later one.
            if stolen || self.out.is_some() {
                expected.allow(Fact::Policy(policy), values, Basis::Signer(Signer::Owner));
            }
        }
        Ok(())
    }

    /// Adds a signed removal to the model if its command has published it, and otherwise to the CA directory.
    fn record_removal(&mut self, side: usize, output: &Output, target: Basis, ends: Vec<Fact>, is_urgent: bool) {
        let removal = Removal { id: self.log.len(), ends, target, is_urgent };
        if output.ok && self.out.is_none() {
            self.expected[side].add_removal(&removal);
        } else {
            self.removals[side].push(removal);
        }
    }

    fn signed_by(&self, at: NodeId, policy: super::step::PolicyName, signer: Signer) -> bool {
        let mesh = self.mesh.lock();
        let host = mesh.hosts.iter().find(|host| host.id == at).unwrap();
        host.store.effective(&document_name(policy)).is_some_and(|found| found.document.signer() == self.key(signer))
    }

    fn revoke(&mut self, at: NodeId, by: Signer, host: usize) -> Result<(), Failure> {
        let side = self.side(at);
        let (target, name) = {
            let mesh = self.mesh.lock();
            let Some(host) = mesh.hosts.get(host) else { return Ok(()) };
            // At least two members must remain.
            let members = mesh.hosts.iter().filter(|other| self.expected[other.side].is_member(other.id));
            let left = members.filter(|other| other.side == side && other.name != host.name).count();
            if left < 2 {
                return Ok(());
            }
            (host.id, host.name.clone())
        };
        // Nothing is signed for keys that are revoked already.
        let may = self.expected[side].may(by, Right::Operate) || self.expected[side].is_true(Fact::Revoked(target));
        let signer = self.signer(side, by);
        let output = self.change(at, &format!("revoke {name} {signer}"), "")?;
        // An agent is not trusted to pass on its own revocation.
        if at == target {
            return as_expected(false, &output).map(drop);
        }
        // A host that joined on the other side of a partition is not known here.
        if !output.ok
            && output.stderr.contains("no host of the mesh knows")
            && self.expected[side].value(Fact::Revoked(target)).is_none()
        {
            return Ok(());
        }
        // A refused removal does not delay a revocation.
        if output.is_outdated_removal() {
            self.expected[side].set(Fact::Revoked(target), Value::Flag(true), Basis::Signer(by));
        }
        if as_expected(may, &output)? {
            let keys = ids(&output.json["keys"]);
            ensure(keys.contains(&target) || self.expected[side].value(Fact::Revoked(target)).is_none(), || {
                format!("the key {target} of {name} is not revoked")
            })?;
            let expected = &mut self.expected[side];
            for key in keys {
                expected.set(Fact::Revoked(key), Value::Flag(true), Basis::Signer(by));
            }
            if by == Signer::Owner {
                expected.end(Basis::Authority(name));
            }
        }
        Ok(())
    }

    fn unrevoke(&mut self, at: NodeId, by: Signer, host: usize) -> Result<(), Failure> {
        let side = self.side(at);
        let (named, name) = {
            let mesh = self.mesh.lock();
            let Some(host) = mesh.hosts.get(host) else { return Ok(()) };
            let named = mesh.hosts.iter().filter(|other| other.name == host.name).map(|other| other.id);
            (named.collect::<Vec<_>>(), host.name.clone())
        };
        let is_revoked = named.iter().any(|id| self.expected[side].is_true(Fact::Revoked(*id)));
        let may = is_revoked && self.expected[side].may(by, Right::Operate);
        let signer = self.signer(side, by);
        let output = self.change(at, &format!("unrevoke {name} {signer}"), "")?;
        if as_expected(may, &output)? {
            let keys = ids(&output.json["keys"]);
            ensure(!keys.is_empty() && keys.iter().all(|key| named.contains(key)), || {
                "wrong keys were restored".to_owned()
            })?;
            for key in keys {
                self.expected[side].set(Fact::Revoked(key), Value::Flag(false), Basis::Signer(by));
            }
        }
        Ok(())
    }

    fn make_enroller(&mut self, at: NodeId, host: usize, services: &[&str]) -> Result<(), Failure> {
        let side = self.side(at);
        let (id, name) = {
            let mesh = self.mesh.lock();
            // The new files are copied to the host.
            if mesh.hosts[host].side != side {
                return Ok(());
            }
            (mesh.hosts[host].id, mesh.hosts[host].name.clone())
        };
        let services: String =
            services.iter().flat_map(|service| [" --service ".to_owned(), service.to_string()]).collect();
        let directory = self.authority[side].clone();
        let arguments = format!("ca enroller --dir {directory} --name {name} --out {name}{services}");
        if self.change(at, &arguments, "")?.ok {
            // Its agent reads the new files.
            let new = self.read_host(&name);
            let mut mesh = self.mesh.lock();
            let host = mesh.hosts.iter_mut().find(|host| host.id == id).unwrap();
            ensure(new.id == id, || format!("{name} has another key"))?;
            (host.certificate, host.identity) = (new.certificate, new.identity);
            mesh.settle();
            drop(mesh);
            self.expected[side].set(Fact::Certificate(id), Value::Flag(true), Basis::Authority("root".to_owned()));
            // If both sides of a partition change the limits of an enroller, only one change applies.
            self.expected[side].end(Basis::Authority(name));
        }
        Ok(())
    }

    fn remove_authority(&mut self, at: NodeId, name: &str, since: Option<i64>) -> Result<(), Failure> {
        let side = self.side(at);
        let since = since.map(|steps| Timestamp::from_second(self.mesh.lock().now - steps * STEP_SECONDS).unwrap());
        let signer = self.signer(side, Signer::Owner);
        let option = since.map_or_default(|since| format!(" --since {since}"));
        let refused = since.map_or_default(|since| self.first_seen_after(at, name, since));

        let output = self.change(at, &format!("ca remove {name} {signer}{option}"), "")?;
        if output.ok || output.is_outdated_removal() {
            let ends = refused.into_iter().map(Fact::Certificate).collect();
            self.record_removal(side, &output, Basis::Authority(name.to_owned()), ends, since.is_some());
        }
        Ok(())
    }

    /// Hosts whose certificate from this authority was first seen after `since`. Reports of the authority's own host do not count.
    fn first_seen_after(&self, at: NodeId, authority: &str, since: Timestamp) -> Vec<NodeId> {
        let mesh = self.mesh.lock();
        let this = mesh.hosts.iter().position(|host| host.id == at).unwrap();
        let witnesses = || mesh.peers(this).chain([&mesh.hosts[this]]).filter(|host| host.name != authority);
        let hosts = mesh.hosts.iter().filter(|host| {
            let certificate = Hash::of(&host.certificate).to_string();
            let mut seen = witnesses().filter_map(|one| one.seen.get(&certificate)).peekable();
            let is_issued = seen.peek().is_some_and(|one| one.issuer == authority);
            is_issued && seen.all(|one| one.seen >= since)
        });
        hosts.map(|host| host.id).collect()
    }

    fn recover(&mut self, at: NodeId) -> Result<(), Failure> {
        let side = self.side(at);
        let wanted = {
            let mesh = self.mesh.lock();
            let host = mesh.hosts.iter().find(|host| host.id == at).unwrap();
            host.store.mesh().unwrap().spec.recovery
        };
        let is_wanted = |text: &&String| text.parse::<RecoveryKey>().unwrap().public_key() == wanted;
        let key = self.recovery_keys.iter().find(is_wanted).unwrap().clone();
        let directory = format!("ca-{}", self.recovery_keys.len());
        let output = self.publish(at, &format!("ca init --recover --dir {directory}"), &key, &[])?;
        as_expected(true, &output)?;
        self.recovery_keys.extend(recovery_key(&output.stderr));
        self.authority[side] = directory;
        self.removals[side].clear();
        self.expected[side].end(Basis::Signer(Signer::Owner));
        Ok(())
    }

    fn join(&mut self, at: NodeId, by: Signer, name: &str, service: &str) -> Result<(), Failure> {
        let side = self.side(at);
        let enroller = {
            let mesh = self.mesh.lock();
            let this = mesh.hosts.iter().position(|host| host.id == at).unwrap();
            let up: Vec<&Host> = mesh.peers(this).chain([&mesh.hosts[this]]).collect();
            if up.iter().any(|host| host.name == name) {
                return Ok(());
            }
            let spec = &mesh.hosts[this].store.mesh().unwrap().spec;
            let covers = |patterns: &[starling_proto::ServicePattern]| {
                patterns.iter().any(|pattern| pattern.matches(&service.parse().unwrap()))
            };
            let mut enrollers = spec.enrollers().filter(|(_, entry)| covers(&entry.services));
            let found = enrollers.find_map(|(authority, entry)| {
                let host = up.iter().find(|host| host.id == entry.gossip_key.id())?;
                Some((host.name.clone(), authority.name.clone()))
            });
            let Some(found) = found else { return Ok(()) };
            found
        };
        let signer = self.signer(side, by);
        let arguments = format!("token create --name {name} --service {service} --seed 127.0.0.1:7947 {signer}");
        let output = self.run(at, &arguments, "");
        if !as_expected(self.expected[side].may(by, Right::Operate), &output)? {
            return Ok(());
        }
        let token: JoinToken = output.json["token"].as_str().unwrap().parse().unwrap();
        writeln!(self.log, "# {name} joins with it, and gets its certificate from {}", enroller.0).unwrap();
        let mut host = self.read_host(&enroller.0);
        let key = SigningKey::generate();
        let request = CertificateRequest {
            spiffe: SpiffeId::try_new(host.store.domain().clone(), name).unwrap(),
            services: token.grant().services.clone(),
            gossip_key: key.public_key(),
            key: SigningKey::generate().public_key(),
            lifetime: Duration::from_hours(24),
            account: None,
            forget_after: None,
        };
        host.certificate = Enroller::load(&self.path(&enroller.0)).unwrap().unwrap().issue(&request).unwrap();
        (host.name, host.id, host.service, host.side) =
            (name.to_owned(), key.public_key().id(), service.parse().unwrap(), side);
        self.add(host, &enroller.1);
        self.mesh.lock().settle();
        Ok(())
    }

    fn sign(&mut self, number: usize, at: NodeId, step: &Step) -> Result<(), Failure> {
        // The owner's revocation of an enroller changes the Mesh document, too, and later changes of it build on that.
        if matches!(step, Step::Revoke { by: Signer::Owner, .. }) {
            return Ok(());
        }
        let (side, name) = (self.side(at), format!("signed-{}", self.log.len()));
        let base = self.expected[side].clone();
        self.out = Some(name.clone());
        let signed = self.run_step(number, step);
        self.out = None;
        let expected = std::mem::replace(&mut self.expected[side], base.clone());
        if self.path(&name).exists() {
            let removals = if step.is_signed_by_owner() { self.pending_removals(side) } else { Vec::new() };
            self.file = Some(SignedFile { name, side, base, expected, removals });
        }
        signed
    }

    fn apply_file(&mut self, at: NodeId) -> Result<(), Failure> {
        let side = self.side(at);
        let Some(SignedFile { name, base, expected, mut removals, .. }) = self.file.take_if(|file| file.side == side)
        else {
            return Ok(());
        };
        removals.retain(|removal| !self.expected[side].has_removal(removal));

        // The command fails if the mesh has a later version.
        if self.publish(at, &format!("apply -f {name}"), "", &removals)?.ok {
            let is_in_effect = removals.iter().all(|removal| self.expected[side].has_removal(removal));
            ensure(is_in_effect, || "the command succeeded, but its removal is not in effect".to_owned())?;

            let (merged, conflicts) = Expected::merge(&base, [&self.expected[side], &expected], [false; 2]);
            self.expected[side] = merged;
            self.check_conflicts(at, &conflicts)?;
        }
        Ok(())
    }

    /// `starling get` and `starling check` show these conflicts.
    fn check_conflicts(&self, at: NodeId, facts: &[Fact]) -> Result<(), Failure> {
        let mesh = self.mesh.lock();
        let host = mesh.hosts.iter().find(|host| host.id == at).unwrap();
        for fact in facts {
            let Fact::Policy(name) = fact else { continue };
            let is_shown = host.store.conflicts().any(|found| *found.document.name() == document_name(*name));
            ensure(is_shown, || format!("the conflict of {name:?} is not shown"))?;
        }
        Ok(())
    }

    fn split(&mut self, number: usize) {
        if self.base.is_some() {
            return;
        }
        self.file = None;
        let mut mesh = self.mesh.lock();
        let names: Vec<_> = mesh.hosts.iter().map(|host| host.name.clone()).collect();
        let (left, right) = names.split_at((number + 1).min(names.len()));
        writeln!(self.log, "# {} | {} cannot reach each other any more", left.join(" "), right.join(" ")).unwrap();
        for host in mesh.hosts.iter_mut().skip(number + 1) {
            host.side = 1;
        }
        self.expected[1] = self.expected[0].clone();
        self.base = Some(self.expected[0].clone());
        // Administrators on both sides have a copy.
        let copied = format!("{}-copy", self.authority[0]);
        copy(&self.path(&self.authority[0]), &self.path(&copied));
        self.authority[1] = copied;
        let [first, second] = &mut self.removals;
        second.clone_from(first);
    }

    fn heal(&mut self) -> Result<(), Failure> {
        let Some(base) = self.base.take() else { return Ok(()) };
        self.file = None;
        writeln!(self.log, "# all reach each other again").unwrap();
        let mesh = std::sync::Arc::clone(&self.mesh);
        let mut mesh = mesh.lock();
        let is_lost = [0, 1].map(|side| {
            let mut hosts = mesh.hosts.iter().filter(|host| host.side == side);
            !hosts.any(|host| self.expected.iter().all(|expected| !expected.is_excluded(host.id)))
        });
        let (merged, conflicts) = Expected::merge(&base, [&self.expected[0], &self.expected[1]], is_lost);
        self.expected = [merged, Expected::default()];
        mesh.hosts.iter_mut().for_each(|host| host.side = 0);
        mesh.settle();
        let Some(host) = mesh.hosts.iter().find(|host| self.expected[0].is_member(host.id)) else { return Ok(()) };
        // Keep the copy of the CA directory that has the key of the owner.
        let (at, owner) = (host.id, host.store.mesh().unwrap().spec.owner);
        drop(mesh);
        self.check_conflicts(at, &conflicts)?;
        let is_owner = |directory: &String| {
            SigningKey::read(&self.path(directory).join("admin.key")).unwrap().public_key() == owner
        };
        let kept = self.authority.iter().position(is_owner).ok_or("no directory has the key of the owner")?;
        self.authority.swap(0, kept);
        self.removals.swap(0, kept);
        Ok(())
    }
}

/// Namespaces of policies have editors.
const _: () = assert!(NAMESPACES.len() + 1 == RIGHTS.len());
