//! Refuses an agent through which a revocation or a new group key would not reach the mesh, or would reach only a thief.

use std::collections::BTreeSet;

use starling_admin::{MemberReport, MemberState};
use starling_documents::{Revocations, Store};
use starling_proto::{NodeId, node_list};

use crate::args::Global;
use crate::failure::{Exit, Failure};

const OTHER_AGENT: &str = "use the agent of another host: --admin ssh://HOST";

/// A member, as far as it matters here.
#[derive(Debug)]
struct Member {
    id: NodeId,
    name: String,
    is_up: bool,
}

/// The hosts that a command is about. The agent need not reach them.
#[derive(Debug, Default)]
pub(super) struct Targets {
    /// The keys that the command shuts out.
    pub(super) distrusted: BTreeSet<NodeId>,
    pub(super) others: BTreeSet<NodeId>,
}

/// Checks the agent in use. `store` has the revocations. `force` accepts any agent but a distrusted target.
pub(super) async fn check(global: &Global, targets: &Targets, store: &Store, force: bool) -> Result<(), Failure> {
    let client = global.client();
    let mut listed = client.members().await?;
    listed.retain(|member| member.state != MemberState::Left);

    let convert = |member: MemberReport| Member { id: member.id, is_up: member.state.is_up(), name: member.name };
    let Some(this) = listed.iter().position(|member| member.this) else { return Ok(()) };
    let agent = convert(listed.swap_remove(this));

    let missing = client.missing_members().await?.into_iter();
    let missing = missing.map(|member| Member { id: member.id, name: member.name, is_up: false });
    let others: Vec<_> = listed.into_iter().map(convert).chain(missing).collect();
    decide(&agent, &others, targets, &store.revocations(), force)
}

fn decide(
    agent: &Member,
    others: &[Member],
    targets: &Targets,
    revoked: &Revocations,
    force: bool,
) -> Result<(), Failure> {
    let refuse =
        |what: &str, hint: &str| Err(Failure::new(Exit::Denied, format!("the agent of {} {what}", agent.name), hint));
    let or_force = format!("{OTHER_AGENT}; --force uses this one anyway");

    if targets.distrusted.contains(&agent.id) {
        return refuse("is shut out by this command, so it cannot be trusted to pass it on", OTHER_AGENT);
    }
    if force {
        return Ok(());
    }
    if revoked.has_key(agent.id) {
        return refuse("is revoked, so no member would get this change", &or_force);
    }

    let is_target = |id| targets.distrusted.contains(id) || targets.others.contains(id);
    let relevant: Vec<_> =
        others.iter().filter(|member| !is_target(&member.id) && !revoked.has_key(member.id)).collect();
    if relevant.is_empty() || relevant.iter().any(|member| member.is_up) {
        return Ok(());
    }
    refuse(
        &format!("reaches none of its members: {}", node_list(relevant.iter().map(|member| &member.name))),
        &or_force,
    )
}

#[cfg(test)]
mod tests {
    use starling_documents::Revocation;

    use super::*;

    const TARGET: u8 = 1;
    const REVOKED: u8 = 2;

    fn member(number: u8, is_up: bool) -> Member {
        Member { id: NodeId::from_bytes([number; 16]), name: number.to_string(), is_up }
    }

    /// Whether the agent is accepted without and with `--force`.
    fn accepts(agent: u8, others: &[(u8, bool)]) -> [bool; 2] {
        let others: Vec<_> = others.iter().map(|(number, is_up)| member(*number, *is_up)).collect();
        let revocation = Revocation { node: String::new(), reason: String::new(), expires: u64::MAX };
        let revoked = [(member(REVOKED, true).id, revocation)].into_iter().collect();
        let targets = &Targets { distrusted: [member(TARGET, true).id].into(), ..Targets::default() };
        [false, true].map(|force| decide(&member(agent, true), &others, targets, &revoked, force).is_ok())
    }

    #[test]
    fn target_is_refused_even_with_force() {
        assert_eq!(accepts(TARGET, &[(3, true)]), [false, false]);
    }

    #[test]
    fn revoked_or_isolated_agent_needs_force() {
        assert_eq!(accepts(REVOKED, &[(3, true)]), [false, true]);
        assert_eq!(accepts(3, &[(4, false), (TARGET, true), (REVOKED, true)]), [false, true]);
    }

    #[test]
    fn agent_that_reaches_one_member_or_knows_none_is_accepted() {
        assert_eq!(accepts(3, &[(4, false), (5, true)]), [true, true]);
        assert_eq!(accepts(3, &[(TARGET, false), (REVOKED, false)]), [true, true]);
    }
}
