//! The services and pods that a node knew before its start.

use std::collections::BTreeMap;
use std::sync::Arc;

use starling_proto::{Endpoint, NodeId, Pod, ServiceName, Services, SpiffeId, TrustDomain};

use crate::SnapshotMember;
use crate::catalog::{Content, Record, RecordsByOwner};

/// The services and pods that other members offered when they were last seen.
#[derive(Debug, Default)]
pub struct PreviousCatalog {
    /// The services of other members.
    pub services: Arc<Services>,
    /// The pods of other members.
    pub pods: Vec<Arc<Pod>>,
}

impl PreviousCatalog {
    /// Reads stored records. Unreadable ones are left out.
    #[must_use]
    pub fn new(members: &[SnapshotMember], records: &RecordsByOwner, trust_domain: &TrustDomain) -> Self {
        let members: BTreeMap<NodeId, &SnapshotMember> = members.iter().map(|member| (member.id, member)).collect();
        let mut services: BTreeMap<ServiceName, Vec<Endpoint>> = BTreeMap::new();
        let mut pods = Vec::new();

        for (owner, records) in records {
            let Some(member) = members.get(owner) else { continue };
            let Ok(spiffe) = SpiffeId::try_new(trust_domain.clone(), &member.name) else { continue };

            for content in records.iter().map(Record::content) {
                let is_instance = matches!(content, Content::Service(_));
                let (Content::Service(mut entry) | Content::Pod(mut entry)) = content else { continue };
                if let Some(other) = services.get(&entry.service).and_then(|endpoints| endpoints.first()) {
                    entry.share_with(other);
                }

                let endpoint = entry.endpoint(*owner, &spiffe, member.address.quic());
                pods.extend(entry.pod(&endpoint).map(Arc::new));
                if is_instance {
                    services.entry(entry.service).or_default().push(endpoint);
                }
            }
        }

        let services = services.into_iter().map(|(name, endpoints)| (name, endpoints.into())).collect();
        Self { services: Arc::new(services), pods }
    }

    /// The part that these owners offered.
    #[must_use]
    pub fn of_owners(&self, is_kept: impl Fn(NodeId) -> bool) -> Self {
        let mut services = Services::new();
        for (name, endpoints) in self.services.iter() {
            let kept: Arc<[Endpoint]> =
                endpoints.iter().filter(|endpoint| is_kept(endpoint.key.node)).cloned().collect();
            if !kept.is_empty() {
                services.insert(name.clone(), kept);
            }
        }

        let pods = self.pods.iter().filter(|pod| is_kept(pod.endpoint.key.node)).cloned().collect();
        Self { services: Arc::new(services), pods }
    }
}
