//! The releases of a running agent and its members, which decide whether this program can replace that agent.

use serde::Deserialize;
use starling_proto::{node_list, release};

/// The fields of `/v1/members` that every release sends.
#[derive(Debug, Default, Deserialize)]
pub struct MemberRelease {
    name: String,
    state: String,
    /// Empty until the member's record has arrived.
    version: String,
    this: bool,
}

impl MemberRelease {
    /// The running agent itself.
    pub fn of_agent(version: &str) -> Self {
        Self { version: version.to_owned(), this: true, ..Self::default() }
    }

    fn is_outdated(&self) -> bool {
        let is_up = self.this || matches!(&*self.state, "alive" | "suspect");
        is_up && !self.version.is_empty() && !release::is_supported_version(&self.version)
    }
}

/// Why this program cannot replace a running agent.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Outdated {
    /// The version of the agent itself.
    #[error("the running agent is {0}")]
    Agent(String),
    /// The members that this program would refuse, each with its version.
    #[error("{0}")]
    Members(String),
}

/// Fails if this program would refuse the running agent, or a member that is up.
pub fn check_releases(members: &[MemberRelease]) -> Result<(), Outdated> {
    let outdated: Vec<_> = members.iter().filter(|member| member.is_outdated()).collect();
    if let Some(agent) = outdated.iter().find(|member| member.this) {
        return Err(Outdated::Agent(agent.version.clone()));
    }
    if outdated.is_empty() {
        return Ok(());
    }

    Err(Outdated::Members(node_list(outdated.iter().map(|member| format!("{} runs {}", member.name, member.version)))))
}

#[cfg(test)]
mod tests {
    use starling_proto::release::PREVIOUS_RELEASE;

    use super::*;

    fn member(name: &str, state: &str, version: &str) -> MemberRelease {
        MemberRelease { name: name.to_owned(), state: state.to_owned(), version: version.to_owned(), this: false }
    }

    #[test]
    fn outdated_agent_is_named_before_its_members() {
        let members = [member("b", "alive", "0.4.0"), MemberRelease::of_agent("0.3.0")];

        assert_eq!(check_releases(&members), Err(Outdated::Agent("0.3.0".to_owned())));
    }

    #[test]
    fn only_outdated_members_that_are_up_are_named() {
        let members = [
            MemberRelease::of_agent(PREVIOUS_RELEASE),
            member("b", "alive", "0.4.0"),
            member("c", "suspect", "0.3.0"),
            member("d", "down", "0.3.0"),
            member("e", "left", "0.3.0"),
            member("f", "alive", ""),
        ];

        assert_eq!(check_releases(&members), Err(Outdated::Members("b runs 0.4.0, c runs 0.3.0".to_owned())));
        assert_eq!(check_releases(&members[3..]), Ok(()));
    }
}
