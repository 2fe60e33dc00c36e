//! Responses for names outside the zone that stand for a mesh name, such as those of a Kubernetes cluster.

use std::net::Ipv4Addr;
use std::time::SystemTime;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, CNAME};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};

use super::{AliasTarget, Entry, TTL, Zone, ZoneResponse, reply, response};

impl Zone {
    /// Handles a mesh name with the first search domain of a pod, such as `web.mesh.shop.svc.cluster.local`. An address
    /// ends the client's search, so it never needs the cluster's DNS server. `None` for other names.
    pub(in crate::dns) fn handle_searched(&self, bytes: &[u8], now: SystemTime) -> Option<ZoneResponse> {
        let request = Message::from_vec(bytes).ok()?;
        let [query] = &request.queries[..] else { return None };
        self.answer_as(&request, query, self.without_search_domain(query.name())?, now)
    }

    pub(super) fn alias(&self, name: &Name) -> Option<AliasTarget> {
        let lookup = self.aliases.as_ref()?;
        let name = name.to_lowercase();
        let labels: Option<Vec<_>> = name.iter().map(|label| str::from_utf8(label).ok()).collect();
        lookup(&labels?)
    }

    pub(super) fn answer_alias(&self, request: &Message, query: &Query, now: SystemTime) -> Option<ZoneResponse> {
        match self.alias(query.name())? {
            AliasTarget::Name(name) => self.answer_as(request, query, self.host_name(&name)?, now),
            AliasTarget::Addresses(addresses) => Some(reply(&address_response(request, query, &addresses))),
        }
    }

    /// Answers with a CNAME record, and the records of `name`.
    fn answer_as(&self, request: &Message, query: &Query, name: Name, now: SystemTime) -> Option<ZoneResponse> {
        let found = self.find(&name, now)?;
        if matches!(found.entry, Entry::Unknown) {
            return Some(reply(&response(request, ResponseCode::ServFail)));
        }

        let mut canonical = query.clone();
        canonical.set_name(name.clone());
        let mut answer = self.answer(request, &canonical, &found, now);
        if !answer.answers.is_empty() {
            answer.answers.insert(0, Record::from_rdata(query.name().clone(), TTL, RData::CNAME(CNAME(name))));
        }
        Some(reply(&answer))
    }

    /// Strips `NAMESPACE.svc.DOMAIN` from a name. `None` unless the rest is below the mesh's suffix.
    fn without_search_domain(&self, name: &Name) -> Option<Name> {
        let labels: Vec<_> = name.iter().collect();
        let markers = (2..labels.len()).rev().filter(|index| labels[*index].eq_ignore_ascii_case(b"svc"));

        markers
            .filter_map(|index| Name::from_labels(labels[..index - 1].iter().copied()).ok())
            .find(|name| self.suffix.zone_of(name))
    }

    /// The name in a query for addresses: in lower case, with its final dot.
    pub(in crate::dns) fn queried_host(bytes: &[u8]) -> Option<String> {
        let request = Message::from_vec(bytes).ok()?;
        let [query] = &request.queries[..] else { return None };

        let is_for_address = matches!(query.query_type(), RecordType::A | RecordType::AAAA);
        (is_for_address && query.query_class() == DNSClass::IN).then(|| query.name().to_lowercase().to_ascii())
    }

    /// The response to such a query, if the host has only this address.
    pub(in crate::dns) fn with_address(bytes: &[u8], address: Ipv4Addr) -> Option<Vec<u8>> {
        let request = Message::from_vec(bytes).ok()?;
        let query = request.queries.first()?;
        address_response(&request, query, &[address]).to_vec().ok()
    }
}

fn address_response(request: &Message, query: &Query, addresses: &[Ipv4Addr]) -> Message {
    let mut answer = response(request, ResponseCode::NoError);
    answer.metadata.authoritative = true;
    if query.query_type() == RecordType::A {
        let record = |address: &Ipv4Addr| Record::from_rdata(query.name().clone(), TTL, RData::A(A(*address)));
        answer.add_answers(addresses.iter().map(record));
    }
    answer
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use hickory_proto::op::{MessageType, OpCode, Query};

    use super::*;
    use crate::dns::{VirtualIpRange, VirtualIpTable};

    fn query(name: &str, kind: RecordType) -> Vec<u8> {
        let mut message = Message::new(1, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        message.to_vec().unwrap()
    }

    fn record_types(reply: &[u8]) -> Vec<RecordType> {
        Message::from_vec(reply).unwrap().answers.iter().map(Record::record_type).collect()
    }

    #[test]
    fn mesh_name_with_the_first_search_domain_resolves() {
        let vips = Arc::new(VirtualIpTable::in_memory(VirtualIpRange::default()));
        vips.observe(&["web".parse().unwrap()], SystemTime::now());
        let zone = Zone::try_new("mesh", vips).unwrap();
        let look_up = |name, kind| match zone.handle_searched(&query(name, kind), SystemTime::now())? {
            ZoneResponse::Reply(reply, code) => Some((code, record_types(&reply))),
            other => panic!("{other:?}"),
        };

        let found = Some((ResponseCode::NoError, vec![RecordType::CNAME, RecordType::A]));
        assert_eq!(look_up("Web.Mesh.shop.SVC.cluster.local.", RecordType::A), found);
        assert_eq!(look_up("web.default.mesh.svc.svc.example.", RecordType::A), found);
        assert_eq!(
            look_up("web.mesh.shop.svc.cluster.local.", RecordType::AAAA),
            Some((ResponseCode::NoError, vec![]))
        );
        assert_eq!(look_up("no.mesh.shop.svc.cluster.local.", RecordType::A), Some((ResponseCode::NXDomain, vec![])));
        assert_eq!(look_up("web.mesh.svc.cluster.local.", RecordType::A), None, "a Service in the namespace mesh");
    }

    #[test]
    fn alias_has_no_ipv6_address_that_would_bypass_the_mesh() {
        for (kind, expected) in [(RecordType::A, vec![RecordType::A]), (RecordType::AAAA, vec![])] {
            let query = query("Web.shop.svc.example.", kind);
            assert_eq!(Zone::queried_host(&query).unwrap(), "web.shop.svc.example.");
            assert_eq!(record_types(&Zone::with_address(&query, Ipv4Addr::LOCALHOST).unwrap()), expected);
        }
    }
}
