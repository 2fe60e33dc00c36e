//! A regrant records the services that a host got when it joined again with a known key.
//!
//! It limits the renewal of earlier certificates, so that a certificate from a backup cannot bring back other services.

use starling_proto::mesh::v1::TokenUse;
use starling_proto::{NodeId, ServicePattern};

/// The result of a join with a key that the mesh knew already.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Regrant {
    /// Unix milliseconds.
    at: u64,
    services: Vec<ServicePattern>,
}

impl Regrant {
    /// The latest regrant of a node. The name counts too, because a clone with another name may have the same key.
    pub fn latest(uses: &[TokenUse], key: NodeId, name: &str) -> Option<Self> {
        let own = uses
            .iter()
            .filter(|token_use| token_use.name == name && NodeId::from_public_key(&token_use.gossip_key) == key);
        let latest = own.filter_map(|token_use| token_use.regrant.as_ref()).max_by_key(|regrant| regrant.at)?;

        let services = latest.services.iter().filter_map(|service| service.parse().ok()).collect();
        Some(Self { at: latest.at, services })
    }

    /// The services of a certificate that remain allowed. `None` if all remain, or if the certificate is newer than this
    /// regrant. `issued` is in Unix seconds.
    pub fn narrow(&self, services: &[ServicePattern], issued: u64) -> Option<Vec<ServicePattern>> {
        let is_in =
            |all: &[ServicePattern], service: &ServicePattern| all.iter().any(|pattern| pattern.covers(service));
        if issued > self.at / 1_000 || services.iter().all(|service| is_in(&self.services, service)) {
            return None;
        }

        // Intersect the two lists of patterns: keep each pattern that the other list covers.
        let own = services.iter().filter(|service| is_in(&self.services, service));
        let granted = self.services.iter().filter(|service| is_in(services, service));
        let mut remaining: Vec<_> = own.chain(granted).cloned().collect();
        remaining.sort();
        remaining.dedup();
        Some(remaining)
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::mesh::v1;

    use super::*;

    fn patterns(text: &str) -> Vec<ServicePattern> {
        text.split_whitespace().map(|service| service.parse().unwrap()).collect()
    }

    fn joined(name: &str, at_seconds: u64, services: &str) -> TokenUse {
        let services = patterns(services).iter().map(ToString::to_string).collect();
        let regrant = Some(v1::Regrant { at: at_seconds * 1_000, services });
        TokenUse { name: name.to_owned(), gossip_key: vec![1; 32].into(), regrant, ..TokenUse::default() }
    }

    #[test]
    fn only_earlier_certificates_of_the_same_name_and_key_are_narrowed() {
        let uses = [joined("web-1", 20, "web shop/*"), joined("web-1", 10, "db"), joined("clone", 30, "")];
        let key = NodeId::from_public_key(&[1; 32]);
        let regrant = Regrant::latest(&uses, key, "web-1").unwrap();

        for (services, issued, left) in [
            ("*/*", 20, Some("web shop/*")),
            ("db shop/cart", 5, Some("shop/cart")),
            ("db", 5, Some("")),
            ("web", 5, None),
            ("*/*", 21, None),
        ] {
            assert_eq!(regrant.narrow(&patterns(services), issued), left.map(patterns), "{services} at {issued}");
        }
        assert_eq!(Regrant::latest(&uses, key, "web-2"), None);
        assert_eq!(Regrant::latest(&uses, NodeId::from_public_key(&[2; 32]), "web-1"), None);
    }
}
