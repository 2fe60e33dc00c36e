//! The check of `validate --restart` that this program works with the running agent and its members.

use serde::Deserialize;
use starling_proto::node_list;
use starling_proto::release::{self, PREVIOUS_RELEASE};

/// The fields of `/v1/members` that every release sends, and the protocol number.
#[derive(Debug, Deserialize)]
pub(super) struct MemberRelease {
    name: String,
    state: String,
    /// Empty until the member's record has arrived.
    version: String,
    #[serde(default)]
    protocol: u32,
    this: bool,
}

impl MemberRelease {
    fn is_outdated(&self) -> bool {
        let is_up = matches!(&*self.state, "alive" | "suspect");
        (is_up || self.this) && !self.version.is_empty() && !release::is_supported(self.protocol, &self.version)
    }
}

/// The cause and the hint, if this program would refuse the running agent or a member that is up.
pub(super) fn find_outdated(members: &[MemberRelease]) -> Option<(String, String)> {
    let outdated: Vec<_> = members.iter().filter(|member| member.is_outdated()).collect();
    if outdated.is_empty() {
        return None;
    }

    let names = outdated.iter().map(|member| {
        let name = if member.this { "the running agent" } else { &member.name };
        format!("{name} ({})", member.version)
    });
    let cause = format!("this release works only with {PREVIOUS_RELEASE} or later, and not with {}", node_list(names));
    let hint = format!("upgrade every host to {PREVIOUS_RELEASE} first, or stop the agents of earlier releases");
    Some((cause, hint))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn cause(members: &[(&str, &str, &str)]) -> Option<String> {
        let member = |(name, state, version): &(&str, &str, &str)| {
            let report = json!({"name": name, "state": state, "version": version, "this": *name == "self"});
            serde_json::from_value(report).unwrap()
        };
        find_outdated(&members.iter().map(member).collect::<Vec<_>>()).map(|(cause, _)| cause)
    }

    #[test]
    fn outdated_agent_and_members_that_are_up_are_named() {
        let cause = cause(&[("self", "alive", "0.4.0"), ("b", "suspect", "0.3.0"), ("c", "alive", PREVIOUS_RELEASE)]);
        assert!(cause.unwrap().ends_with("not with the running agent (0.4.0), b (0.3.0)"));
    }

    #[test]
    fn members_that_are_gone_or_of_an_unknown_release_do_not_block() {
        let members =
            [("self", "alive", PREVIOUS_RELEASE), ("b", "down", "0.3.0"), ("c", "left", "0.4.0"), ("d", "alive", "")];
        assert_eq!(cause(&members), None);
    }
}
