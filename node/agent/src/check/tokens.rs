//! Finds hosts that joined under one name with one token.

use std::collections::{BTreeMap, BTreeSet};

use starling_admin::CheckReport;
use starling_documents::Revocations;
use starling_proto::mesh::v1::TokenUse;
use starling_proto::{NodeId, POD_SUFFIX};

use crate::name_list::list;

/// Two hosts share a name and a token if two enrollers admit them during a partition, if a host is set up again, or if the token
/// is stolen. `uses` may have several copies of a use, from different enrollers.
pub(super) fn check(
    uses: &[TokenUse],
    now: u64,
    revoked: &Revocations,
    is_up: impl Fn(NodeId) -> bool,
) -> Option<CheckReport> {
    let key = |token_use: &TokenUse| NodeId::from_public_key(&token_use.gossip_key);
    // Ephemeral hosts are expected to be replaced. So is the key of a pod, which is lost in a reboot.
    let may_be_replaced =
        |token_use: &&TokenUse| token_use.removed || token_use.ephemeral || token_use.name.ends_with(POD_SUFFIX);
    let replaceable: BTreeSet<NodeId> = uses.iter().filter(may_be_replaced).map(key).collect();
    let is_gone = |id: NodeId| revoked.has_key(id) || (replaceable.contains(&id) && !is_up(id));

    let mut hosts: BTreeMap<_, BTreeSet<NodeId>> = BTreeMap::new();
    // Duplicate uses of an expired token were already reported.
    for token_use in uses.iter().filter(|token_use| token_use.expires > now && !is_gone(key(token_use))) {
        hosts.entry((&token_use.name, &token_use.token)).or_default().insert(key(token_use));
    }

    let describe = |id: &NodeId| format!("{id} is {}", if is_up(*id) { "up" } else { "not up" });
    let shared = hosts.iter().filter(|(_, ids)| ids.len() > 1);
    let names: Vec<String> = shared
        .map(|((node, _), ids)| format!("{node} ({})", ids.iter().map(describe).collect::<Vec<_>>().join(", ")))
        .collect();

    let hint = "if the host was replaced, remove the old one: `starling force-leave ID`; `token create --ephemeral` avoids that\n\
                if you do not know one of them, revoke it, which also ends the token: `starling revoke ID --dir CA`";
    (!names.is_empty())
        .then(|| CheckReport::failed("tokens", format!("two hosts joined with one token: {}", list(&names)), hint))
}

#[cfg(test)]
mod tests {
    use starling_documents::Revocation;

    use super::*;

    fn id(number: u8) -> NodeId {
        NodeId::from_public_key(&[number; 32])
    }

    fn used(token: u8, name: &str, key: u8) -> TokenUse {
        let [token, gossip_key] = [token, key].map(|byte| vec![byte; 32].into());
        TokenUse { token, gossip_key, name: name.to_owned(), expires: 10, ..TokenUse::default() }
    }

    /// The finding while only the keys in `up` are up.
    fn found(uses: &[TokenUse], up: &[u8]) -> Option<String> {
        let is_up = |node| up.iter().any(|key| id(*key) == node);
        check(uses, 0, &Revocations::default(), is_up).map(|report| report.found)
    }

    #[test]
    fn hosts_with_different_names_or_tokens_are_not_reported() {
        let uses = [used(1, "web-1", 1), used(1, "web-1", 1), used(1, "web-2", 2), used(2, "web-1", 3)];
        assert_eq!(found(&uses, &[1, 2, 3]), None);
    }

    #[test]
    fn only_the_hosts_that_share_a_name_are_reported() {
        let found = found(&[used(1, "web-1", 1), used(1, "web-2", 2), used(1, "web-2", 3)], &[1, 3]).unwrap();

        assert!(found.starts_with("two hosts joined with one token: web-2 ("), "{found}");
        assert!(
            found.contains(&format!("{} is not up", id(2))) && found.contains(&format!("{} is up", id(3))),
            "{found}"
        );
    }

    #[test]
    fn replaceable_host_is_reported_only_while_it_is_up() {
        let old = used(1, "web", 1);
        for uses in [
            vec![used(1, "web.shop.pod", 1), used(1, "web.shop.pod", 2)],
            vec![TokenUse { ephemeral: true, ..old.clone() }, used(1, "web", 2)],
            vec![old.clone(), TokenUse { removed: true, ..old }, used(1, "web", 2)],
        ] {
            assert_eq!(found(&uses, &[2]), None);
            assert!(found(&uses, &[1, 2]).is_some());
        }
    }

    #[test]
    fn revoked_host_and_expired_token_are_not_reported() {
        let uses = [used(1, "web", 1), used(1, "web", 2)];
        let revocation = Revocation { node: "web".to_owned(), reason: String::new(), expires: u64::MAX };

        assert_eq!(check(&uses, 0, &[(id(1), revocation)].into_iter().collect(), |_| false), None);
        assert_eq!(check(&uses, 10, &Revocations::default(), |_| false), None);
    }
}
