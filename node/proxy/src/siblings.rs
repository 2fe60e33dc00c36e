//! The containers of this host whose version a split has superseded. Their Compose names follow the split (decision 85).

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use starling_proto::MeshName;

/// A container that other containers call at its own address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sibling {
    /// The container's label `version`.
    pub version: Option<String>,
    /// Unix time in milliseconds at which the container was created.
    pub created_ms: u64,
    /// The host names that mean this container, and never its service.
    pub own_names: Vec<String>,
    /// The container has ended, but its callers may still use its address.
    pub is_gone: bool,
}

impl Sibling {
    /// Whether the authority of a request means this very container. A reverse proxy may send any other host name.
    pub(crate) fn is_meant_by(&self, authority: &str) -> bool {
        let host = authority.split(':').next().unwrap_or_default();
        let first_label = host.split('.').next().unwrap_or_default();
        host.parse::<Ipv4Addr>().is_ok()
            || self
                .own_names
                .iter()
                .any(|name| name.eq_ignore_ascii_case(host) || name.eq_ignore_ascii_case(first_label))
    }
}

/// The containers whose version a split has superseded, by instance name.
#[derive(Debug, Default)]
pub struct SupersededSiblings(ArcSwap<BTreeMap<MeshName, Arc<Sibling>>>);

impl SupersededSiblings {
    /// Replaces all siblings.
    pub fn set(&self, siblings: BTreeMap<MeshName, Arc<Sibling>>) {
        self.0.store(Arc::new(siblings));
    }

    /// The sibling with this instance name, if a split has superseded it.
    pub fn get(&self, instance: &MeshName) -> Option<Arc<Sibling>> {
        self.0.load().get(instance).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_address_and_its_own_names_mean_the_container() {
        let sibling =
            Sibling { version: None, created_ms: 0, own_names: vec!["shop-api-1".to_owned()], is_gone: false };

        for authority in ["172.18.0.2:8080", "shop-api-1", "Shop-Api-1.shop_default:8080"] {
            assert!(sibling.is_meant_by(authority), "{authority}");
        }
        for authority in ["api:8080", "shop.example.com", ""] {
            assert!(!sibling.is_meant_by(authority), "{authority}");
        }
    }
}
