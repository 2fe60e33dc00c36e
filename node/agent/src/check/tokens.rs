//! Finds hosts that joined under one name with one token.

use std::collections::BTreeMap;

use starling_admin::{CheckReport, TokenReport};
use starling_proto::{NodeId, POD_SUFFIX};

use crate::name_list::list;

/// Two hosts share a name and a token if two enrollers admit them during a partition, or if a host is set up again.
pub(super) fn check(uses: &[TokenReport], is_up: impl Fn(NodeId) -> bool) -> Option<CheckReport> {
    let mut hosts: BTreeMap<_, Vec<String>> = BTreeMap::new();
    // A pod that has lost its key in a reboot joins again, and its token does not show that.
    let is_replaced = |token_use: &&TokenReport| token_use.node.ends_with(POD_SUFFIX) && !is_up(token_use.id);
    for TokenReport { token, node, id, .. } in uses.iter().filter(|token_use| !is_replaced(token_use)) {
        let state = if is_up(*id) { "up" } else { "not up" };
        hosts.entry((node, token)).or_default().push(format!("{id} is {state}"));
    }

    let shared = hosts.iter().filter(|(_, ids)| ids.len() > 1);
    let names: Vec<String> = shared.map(|((node, _), ids)| format!("{node} ({})", ids.join(", "))).collect();

    let hint = "revoke the wrong one, or the old one of a host that was set up again: `starling revoke ID`";
    (!names.is_empty())
        .then(|| CheckReport::failed("tokens", format!("two hosts joined with one token: {}", list(&names)), hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u8) -> NodeId {
        NodeId::from_bytes([number; 16])
    }

    fn used(token: u8, node: &str, key: u8) -> TokenReport {
        let expires = jiff::Timestamp::MAX;
        TokenReport { token: id(token), node: node.to_owned(), id: id(key), expires, signer: String::new() }
    }

    #[test]
    fn hosts_with_different_names_or_tokens_are_not_reported() {
        let uses = [used(1, "web-1", 1), used(1, "web-2", 2), used(2, "web-1", 3)];
        assert_eq!(check(&uses, |_| true), None);
    }

    #[test]
    fn only_the_hosts_that_share_a_name_are_reported() {
        let uses = [used(1, "web-1", 1), used(1, "web-2", 2), used(1, "web-2", 3)];
        let report = check(&uses, |node| node != id(2)).unwrap();

        let expected = format!("two hosts joined with one token: web-2 ({} is not up, {} is up)", id(2), id(3));
        assert_eq!(report.found, expected);
    }

    #[test]
    fn pod_with_a_new_key_is_reported_only_while_the_old_one_is_in_use() {
        let uses = [used(1, "web.shop.pod", 1), used(1, "web.shop.pod", 2)];
        assert_eq!(check(&uses, |node| node == id(2)), None);
        assert!(check(&uses, |_| true).is_some());
    }
}
