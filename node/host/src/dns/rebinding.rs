//! DNS rebinding: the owner of a name outside the mesh gives it an address that leads into the mesh, and a web page of
//! that name then reads services in the name of this host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hickory_proto::op::Message;
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::rdata::svcb::{IpHint, SVCB, SvcParamValue};
use hickory_proto::rr::{Name, RData, Record};

use super::zone::EXTENDED_ERROR;

/// Extended DNS error 17, "Filtered" (RFC 8914, section 4.18).
const FILTERED: [u8; 2] = [0, 17];

/// Returns whether an address of this host leads to a service of the mesh.
pub type LeadsIntoMesh = Box<dyn Fn(IpAddr) -> bool + Send + Sync>;

/// Removes addresses that lead into the mesh from responses of the host's DNS servers.
pub struct RebindingGuard {
    /// Domains whose names may have such addresses.
    exempt: Vec<Name>,
    leads_into_mesh: LeadsIntoMesh,
}

impl RebindingGuard {
    /// Names in the `exempt` domains are left alone.
    pub fn new(exempt: &[String], leads_into_mesh: LeadsIntoMesh) -> Self {
        let domain =
            |name: &String| Some(Name::from_ascii(format!("{}.", name.trim_end_matches('.'))).ok()?.to_lowercase());
        // Some hosts look up `localhost` in DNS (RFC 6761, section 6.3).
        let localhost = "localhost".to_owned();
        Self { exempt: exempt.iter().chain([&localhost]).filter_map(domain).collect(), leads_into_mesh }
    }

    /// The response without such addresses, and whether it had any. `None` if it has to be withheld: it is malformed, and
    /// programs may read an address there. `suffix`: domain of the mesh.
    pub(super) fn filter(&self, reply: Vec<u8>, suffix: &Name) -> Option<(Vec<u8>, bool)> {
        let Ok(mut message) = Message::from_vec(&reply) else {
            // A malformed response passes only if no byte is 127, so that it cannot hold an IPv4 loopback address.
            return (!reply.contains(&Ipv4Addr::LOCALHOST.octets()[0])).then_some((reply, false));
        };

        let is_exempt = |name: &Name| self.exempt.iter().any(|domain| domain.zone_of(&name.to_lowercase()));
        if message.queries.iter().any(|query| is_exempt(query.name())) {
            return Some((reply, false));
        }

        let mut removed = false;
        for section in [&mut message.answers, &mut message.authorities, &mut message.additionals] {
            let before = section.len();
            section.retain(|record| !self.is_harmful(record, suffix));
            removed |= section.len() < before;
        }
        if !removed {
            return Some((reply, false));
        }

        if let Some(edns) = &mut message.edns {
            let text = b"an address of the service mesh: see dns.private_domains of Starling";
            edns.options_mut().insert(EdnsOption::Unknown(EXTENDED_ERROR, [&FILTERED[..], text].concat()));
        }
        Some((message.to_vec().ok()?, true))
    }

    fn is_harmful(&self, record: &Record, suffix: &Name) -> bool {
        match &record.data {
            RData::A(address) => self.leads(address.0.into()),
            RData::AAAA(address) => self.leads(address.0.into()),
            RData::SVCB(service) => self.points(service, suffix),
            RData::HTTPS(service) => self.points(&service.0, suffix),
            _ => false,
        }
    }

    /// Whether an SVCB or HTTPS record leads into the mesh. Browsers connect to its address hints, or to the address of its
    /// target.
    fn points(&self, service: &SVCB, suffix: &Name) -> bool {
        let hinted = |value: &SvcParamValue| match value {
            SvcParamValue::Ipv4Hint(IpHint(hints)) => hints.iter().any(|hint| self.leads(hint.0.into())),
            SvcParamValue::Ipv6Hint(IpHint(hints)) => hints.iter().any(|hint| self.leads(hint.0.into())),
            _ => false,
        };
        suffix.zone_of(&service.target_name.to_lowercase()) || service.svc_params.iter().any(|(_, value)| hinted(value))
    }

    fn leads(&self, address: IpAddr) -> bool {
        // Linux connects to the loopback address instead of the unspecified one.
        let address = match address.to_canonical() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            address => address,
        };
        (self.leads_into_mesh)(address)
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Edns, MessageType, OpCode, Query};
    use hickory_proto::rr::RecordType;
    use hickory_proto::rr::rdata::svcb::SvcParamKey;
    use hickory_proto::rr::rdata::{A, AAAA, HTTPS};

    use super::*;
    use crate::dns::VirtualIpRange;

    fn guard(exempt: &[&str]) -> RebindingGuard {
        let range = VirtualIpRange::default();
        let leads = move |address| match address {
            IpAddr::V4(address) => range.contains(address) || address == Ipv4Addr::LOCALHOST,
            IpAddr::V6(_) => false,
        };
        RebindingGuard::new(&exempt.iter().map(ToString::to_string).collect::<Vec<_>>(), Box::new(leads))
    }

    fn a(address: &str) -> RData {
        RData::A(A(address.parse().unwrap()))
    }

    fn aaaa(address: &str) -> RData {
        RData::AAAA(AAAA(address.parse().unwrap()))
    }

    fn https(target: &str, hint: &str) -> RData {
        let hint = SvcParamValue::Ipv4Hint(IpHint(vec![A(hint.parse().unwrap())]));
        RData::HTTPS(HTTPS(SVCB::new(1, Name::from_ascii(target).unwrap(), vec![(SvcParamKey::Ipv4Hint, hint)])))
    }

    /// Records that are left of a response for this name.
    fn left(guard: &RebindingGuard, name: &str, records: &[RData]) -> usize {
        let name = Name::from_ascii(name).unwrap();
        let mut message = Message::new(7, MessageType::Response, OpCode::Query);
        message.add_query(Query::query(name.clone(), RecordType::A));
        message.set_edns(Edns::new());
        for record in records {
            message.add_answer(Record::from_rdata(name.clone(), 60, record.clone()));
        }
        let suffix = Name::from_ascii("mesh.").unwrap();
        let (filtered, removed) = guard.filter(message.to_vec().unwrap(), &suffix).unwrap();
        let filtered = Message::from_vec(&filtered).unwrap();
        assert_eq!(removed, filtered.answers.len() < records.len());
        let reason = filtered.edns.unwrap().options().as_ref().len();
        assert_eq!(reason, usize::from(removed), "the reason is in the response");
        filtered.answers.len()
    }

    #[test]
    fn outside_name_never_has_an_address_that_leads_into_the_mesh() {
        for harmful in [
            a("127.77.3.4"),
            aaaa("::ffff:127.77.3.4"),
            a("127.0.0.1"),
            a("0.0.0.0"),
            https("page.example.", "127.77.3.4"),
            https("orders.mesh.", "192.0.2.1"),
        ] {
            assert_eq!(left(&guard(&[]), "page.example.", &[a("192.0.2.1"), harmful.clone()]), 1, "{harmful}");
            assert_eq!(left(&guard(&["Example"]), "page.example.", &[a("192.0.2.1"), harmful]), 2, "exempt");
        }
    }

    #[test]
    fn other_loopback_addresses_are_passed_on() {
        // DNS blocklists respond with such addresses (RFC 5782).
        let harmless = [a("127.0.0.2"), a("10.0.0.1"), aaaa("::1"), https("page.example.", "192.0.2.1")];
        assert_eq!(left(&guard(&["other.example"]), "2.0.0.127.list.example.", &harmless), harmless.len());
    }

    #[test]
    fn malformed_response_that_may_hold_an_address_is_withheld() {
        let suffix = Name::from_ascii("mesh.").unwrap();
        let malformed = [0, 7, 0x80, 0, 0, 0, 0, 9, 0, 0, 0, 0, 127, 77, 3, 4];
        assert!(guard(&[]).filter(malformed.to_vec(), &suffix).is_none());
        assert!(guard(&[]).filter(malformed[..12].to_vec(), &suffix).is_some());
    }
}
