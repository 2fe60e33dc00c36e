//! The mesh's DNS zone: finds the entry at a name, and builds the response. No I/O.

mod cluster_names;
mod instances;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::SystemTime;

use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::rdata::{A, PTR, SOA, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use ipnet::IpNet;
use starling_proto::{MeshName, ServiceName};

use super::virtual_ip::MAX_SERVICES;
use super::{VirtualIpRange, VirtualIpTable};
use crate::capture::MAX_LISTENERS;

/// TTL in seconds of addresses and of missing record types. Both are stable; this limits how long a deleted name
/// survives in caches.
const TTL: u32 = 5;

/// Negative TTL in seconds (RFC 2308): zero, so that new services resolve at once.
const NO_NAME_TTL: u32 = 0;

/// Announced UDP payload size, and maximum of our responses (DNS flag day 2020).
const EDNS_PAYLOAD: u16 = 1232;

/// Maximum UDP payload for clients without EDNS (RFC 1035, section 4.2.1).
const PLAIN_PAYLOAD: u16 = 512;

/// Maximum number of ports listed for a service.
const MAX_PORTS: usize = 8;

const HEADER_LENGTH: usize = 12;

/// Label below the suffix that resolves to the agent's DNS server: a resolver that finds it also finds services. A
/// service of this name takes precedence.
pub const AGENT_NAME: &str = "starling-agent";

/// Extended DNS errors (RFC 8914): option number, and the code for other errors.
pub(super) const EXTENDED_ERROR: u16 = 15;
const OTHER_ERROR: [u8; 2] = [0, 0];

/// The mesh's DNS zone: services below the suffix, and the reverse zone of their addresses.
#[derive(Clone)]
pub struct Zone {
    suffix: Name,
    vips: Arc<VirtualIpTable>,
    aliases: Option<OutsideNames>,
}

/// Gets the labels of a name outside the zone, in lower case, and returns what it stands for.
pub type OutsideNames = Arc<dyn Fn(&[&str]) -> Option<AliasTarget> + Send + Sync>;

/// The target that a name outside the zone stands for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AliasTarget {
    /// The response has a CNAME record.
    Name(MeshName),
    /// The response has these addresses.
    Addresses(Vec<Ipv4Addr>),
}

/// How to respond to a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ZoneResponse {
    /// Send this response; the code is for the counters.
    Reply(Vec<u8>, ResponseCode),
    /// Send this response with a virtual IP, if that leads into the mesh.
    Address(Vec<u8>, MeshName),
    /// Send this response to a query for [`AGENT_NAME`], which is not counted.
    Agent(Vec<u8>),
    /// A name outside the mesh.
    Forward,
    /// Not a valid query; no response.
    Ignore,
}

/// The error for an invalid suffix.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a domain: write one or more labels such as mesh or mesh.internal")]
pub struct ZoneError(String);

impl Zone {
    /// A zone for the table's services below a suffix such as `mesh`.
    pub fn try_new(suffix: &str, vips: Arc<VirtualIpTable>) -> Result<Self, ZoneError> {
        let wrong = || ZoneError(suffix.to_owned());
        let mut name = Name::from_ascii(suffix).map_err(|_| wrong())?.to_lowercase();
        name.set_fqdn(true);
        let usable = |label: &[u8]| label.iter().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(b));
        if name.is_root() || !name.iter().all(usable) {
            return Err(wrong());
        }
        Ok(Self { suffix: name, vips, aliases: None })
    }

    /// Also answers these names.
    #[must_use]
    pub fn with_aliases(self, lookup: OutsideNames) -> Self {
        Self { aliases: Some(lookup), ..self }
    }

    /// Domain of the services.
    pub(super) const fn suffix(&self) -> &Name {
        &self.suffix
    }

    /// Addresses of the services.
    pub(super) fn range(&self) -> VirtualIpRange {
        self.vips.range()
    }

    /// Handles one message (RFC 1035, section 4), without the length prefix of TCP.
    pub fn handle(&self, bytes: &[u8], now: SystemTime) -> ZoneResponse {
        let (Some(&[high, low]), Some(flags)) = (bytes.first_chunk::<2>(), bytes.get(2)) else {
            return ZoneResponse::Ignore;
        };
        let is_response = flags & 0x80 != 0;
        if bytes.len() < HEADER_LENGTH || is_response {
            return ZoneResponse::Ignore;
        }

        let Ok(request) = Message::from_vec(bytes) else {
            return reply(&Message::error_msg(u16::from_be_bytes([high, low]), OpCode::Query, ResponseCode::FormErr));
        };
        if request.metadata.op_code != OpCode::Query {
            return reply(&response(&request, ResponseCode::NotImp));
        }
        let [query] = &request.queries[..] else { return reply(&response(&request, ResponseCode::FormErr)) };

        let Some(found) = self.find(query.name(), now) else {
            return self.answer_alias(&request, query, now).unwrap_or(ZoneResponse::Forward);
        };
        if request.edns.as_ref().is_some_and(|edns| edns.version() > 0) {
            return reply(&response(&request, ResponseCode::BADVERS));
        }
        if !matches!(query.query_class(), DNSClass::IN | DNSClass::ANY) {
            return reply(&response(&request, ResponseCode::Refused));
        }

        match (&found.entry, self.answer(&request, query, &found, now)) {
            (Entry::Unknown, _) => reply(&response(&request, ResponseCode::ServFail)),
            (Entry::Agent, answer) => answer.to_vec().map_or(ZoneResponse::Ignore, ZoneResponse::Agent),
            (Entry::Service { service, .. } | Entry::Transport { service, .. }, answer)
                if !answer.answers.is_empty() =>
            {
                answer
                    .to_vec()
                    .map_or(ZoneResponse::Ignore, |reply| ZoneResponse::Address(reply, service.clone().into()))
            }
            (Entry::Instance(name), answer) if !answer.answers.is_empty() => {
                answer.to_vec().map_or(ZoneResponse::Ignore, |reply| ZoneResponse::Address(reply, name.clone()))
            }
            (_, answer) => reply(&answer),
        }
    }

    /// Whether a message asks for a name below the suffix, or one that stands for it.
    pub(super) fn is_asked(&self, bytes: &[u8]) -> bool {
        let is_ours = |query: &Query| self.suffix.zone_of(query.name()) || self.alias(query.name()).is_some();
        Message::from_vec(bytes).is_ok_and(|request| request.queries.iter().any(is_ours))
    }

    /// Whether the query is for a name of the mesh with one of these search domains appended.
    pub fn is_expanded(&self, bytes: &[u8], search: &[String], now: SystemTime) -> bool {
        let Ok(request) = Message::from_vec(bytes) else { return false };
        let [query] = &request.queries[..] else { return false };
        let name = query.name().to_lowercase();
        search.iter().filter_map(|domain| Name::from_ascii(format!("{domain}.")).ok()).any(|domain| {
            let labels = usize::from(name.num_labels().saturating_sub(domain.num_labels()));
            let mut service = Name::from_labels(name.iter().take(labels)).unwrap_or_default();
            service.set_fqdn(true);
            domain.zone_of(&name)
                && self.find(&service, now).is_some_and(|found| {
                    matches!(found.entry, Entry::Service { .. } | Entry::Instance(_) | Entry::Instances(_))
                })
        })
    }

    /// A response without an address, for a service whose virtual IP does not lead into the mesh.
    pub fn without_address(bytes: &[u8]) -> Option<Vec<u8>> {
        let request = Message::from_vec(bytes).ok()?;
        let reason = format!(
            "a port of this service is taken on this host, or all {MAX_LISTENERS} sockets for services are in use: see `starling check`"
        );
        explained(&request, ResponseCode::NoError, &reason).to_vec().ok()
    }

    /// A response for a name outside the mesh that nobody resolved.
    pub fn refuse(bytes: &[u8], code: ResponseCode) -> Option<Vec<u8>> {
        let request = Message::from_vec(bytes).ok()?;
        response(&request, code).to_vec().ok()
    }

    /// Truncates a response if it exceeds the client's limit for UDP (RFC 2181, section 9).
    pub fn fit(reply: Vec<u8>, query: &[u8]) -> Vec<u8> {
        if reply.len() <= usize::from(PLAIN_PAYLOAD) {
            return reply;
        }
        let max_payload = Message::from_vec(query).ok().and_then(|query| Some(query.edns?.max_payload()));
        let max_payload =
            max_payload.map_or(PLAIN_PAYLOAD, |max_payload| max_payload.clamp(PLAIN_PAYLOAD, EDNS_PAYLOAD));
        if reply.len() <= usize::from(max_payload) {
            return reply;
        }

        let Ok(mut message) = Message::from_vec(&reply) else { return reply };
        message.metadata.truncation = true;
        message.answers.clear();
        message.authorities.clear();
        message.additionals.clear();
        message.to_vec().unwrap_or(reply)
    }

    fn answer(&self, request: &Message, query: &Query, found: &Found, now: SystemTime) -> Message {
        let mut answer = response(request, ResponseCode::NoError);
        answer.metadata.authoritative = true;
        let asks = |kind| query.query_type() == kind || query.query_type() == RecordType::ANY;
        let name = || query.name().clone();
        match &found.entry {
            Entry::Service { vip, .. } if asks(RecordType::A) => {
                answer.add_answer(Record::from_rdata(name(), TTL, RData::A(A(*vip))));
            }
            Entry::Instance(instance) if asks(RecordType::A) => {
                let Some(vip) = self.vips.look_up_instance(instance, now) else {
                    return explained(request, ResponseCode::ServFail, "this host has no address left for instances");
                };
                answer.add_answer(Record::from_rdata(name(), TTL, RData::A(A(vip))));
            }
            // No additional addresses: listing a service would assign one to each instance, and open its listeners.
            Entry::Instances(records) if asks(RecordType::SRV) => {
                for srv in records {
                    answer.add_answer(Record::from_rdata(name(), TTL, RData::SRV(srv.clone())));
                }
            }
            Entry::Agent if asks(RecordType::A) => {
                answer.add_answer(Record::from_rdata(name(), TTL, RData::A(A(self.vips.range().dns_address()))));
            }
            Entry::Service { vip, ports, .. } if query.query_type() == RecordType::SRV => {
                locate(&mut answer, &name(), &name(), *vip, ports);
            }
            Entry::Transport { target, vip, ports, .. } if asks(RecordType::SRV) => {
                locate(&mut answer, &name(), target, *vip, ports);
            }
            Entry::Address(target) if asks(RecordType::PTR) => {
                answer.add_answer(Record::from_rdata(name(), TTL, RData::PTR(PTR(target.clone()))));
            }
            Entry::Top if asks(RecordType::SOA) => {
                answer.add_answer(self.authority(&found.zone, TTL));
            }
            Entry::NoAddressLeft => {
                let reason =
                    format!("this host has no address left: the limit is dns.vip_range, or {MAX_SERVICES} services");
                return explained(request, ResponseCode::ServFail, &reason);
            }
            Entry::None => {
                answer.metadata.response_code = ResponseCode::NXDomain;
                answer.add_authority(self.authority(&found.zone, NO_NAME_TTL));
                return answer;
            }
            _ => {}
        }

        if answer.answers.is_empty() {
            answer.add_authority(self.authority(&found.zone, TTL));
        }
        answer
    }

    /// SOA record of the zone. Resolvers cache negative responses for the smaller of its TTL and its last field (RFC
    /// 2308, section 5).
    fn authority(&self, zone: &Name, ttl: u32) -> Record {
        let child = |label: &str| self.suffix.prepend_label(label).unwrap_or_else(|_| self.suffix.clone());
        let soa = SOA::new(child("ns"), child("hostmaster"), 1, 3600, 600, 86_400, ttl);
        Record::from_rdata(zone.clone(), ttl, RData::SOA(soa))
    }

    /// `None` for names outside our zones.
    fn find(&self, name: &Name, now: SystemTime) -> Option<Found> {
        if self.suffix.zone_of(name) {
            return Some(Found { zone: self.suffix.clone(), entry: self.forward(name, now) });
        }
        self.reverse(name, now)
    }

    /// Finds the entry of a name below the suffix. This is the opposite of a reverse lookup; no query is forwarded.
    fn forward(&self, name: &Name, now: SystemTime) -> Entry {
        let depth = usize::from(name.num_labels().saturating_sub(self.suffix.num_labels()));
        let labels: Option<Vec<String>> =
            name.iter().take(depth).map(|label| Some(std::str::from_utf8(label).ok()?.to_ascii_lowercase())).collect();
        let Some(labels) = labels else { return Entry::None };

        let (underscored, service): (Vec<&String>, Vec<&String>) =
            labels.iter().partition(|label| label.starts_with('_'));
        let in_front = labels.iter().take(underscored.len()).all(|label| label.starts_with('_'));
        if !in_front || service.is_empty() {
            return if labels.is_empty() { Entry::Top } else { Entry::None };
        }

        let found = self.service(&service, now);
        match (&underscored[..], found) {
            ([], found) => found,
            ([below @ .., last], Entry::Service { service, .. }) if *last == instances::LABEL => {
                self.instance_list(&service, below)
            }
            ([transport], Entry::Service { .. }) if is_transport(transport) => Entry::Between,
            ([_, transport], Entry::Service { service, vip, ports }) if is_transport(transport) => {
                let mut target = name.base_name().base_name();
                target.set_fqdn(true);
                Entry::Transport { target, service, vip, ports }
            }
            (_, entry @ (Entry::Unknown | Entry::NoAddressLeft)) => entry,
            _ => Entry::None,
        }
    }

    fn service(&self, labels: &[&String], now: SystemTime) -> Entry {
        let service = match labels {
            [name] => name.parse::<ServiceName>(),
            [name, namespace] => ServiceName::try_new(namespace, name),
            [instance, name, namespace] => return self.instance(instance, name, namespace, now),
            _ => return Entry::None,
        };
        let Ok(service) = service else { return Entry::None };

        if let Some(vip) = self.vips.look_up(&service, now) {
            let ports = self.vips.ports_of(&service);
            return Entry::Service { service, vip, ports };
        }
        if self.vips.is_offered(&service) {
            return Entry::NoAddressLeft;
        }
        if matches!(labels, [name] if **name == AGENT_NAME) {
            return Entry::Agent;
        }
        // `shop.mesh` exists if `orders.shop.mesh` does: NXDOMAIN would cover all names below it (RFC 8020).
        let below = labels.len() == 1 && self.vips.has_namespace(service.name(), now);
        match (below, self.vips.has_all_names()) {
            (true, _) => Entry::Between,
            (false, true) => Entry::None,
            (false, false) => Entry::Unknown,
        }
    }

    /// Reverse lookups such as `4.3.77.127.in-addr.arpa`, for addresses in the range only.
    fn reverse(&self, name: &Name, now: SystemTime) -> Option<Found> {
        let range = self.vips.range().net();
        let Ok(IpNet::V4(queried)) = name.parse_arpa_name() else { return None };
        if !range.contains(&queried) {
            return None;
        }
        // The zone is cut at the label boundary before the range; the remaining addresses belong to this host, too.
        let labels = usize::from(range.prefix_len() / 8) + 2;
        let zone = name.trim_to(labels);
        let entry = if name.num_labels() == zone.num_labels() {
            Entry::Top
        } else if queried.prefix_len() < 32 {
            Entry::Between
        } else {
            self.named(queried.addr(), now)
        };
        Some(Found { zone, entry })
    }

    fn named(&self, address: Ipv4Addr, now: SystemTime) -> Entry {
        let name = self.vips.name_of(address).filter(|name| self.vips.has_name(name, now));
        name.and_then(|name| self.host_name(&name)).map_or(Entry::None, Entry::Address)
    }

    /// `None` if the name is too long with the suffix.
    fn host_name(&self, name: &MeshName) -> Option<Name> {
        Name::from_ascii(name.to_string()).ok()?.append_domain(&self.suffix).ok()
    }
}

/// Adds SRV records for the ports (RFC 2782), and the target's address.
fn locate(answer: &mut Message, name: &Name, target: &Name, vip: Ipv4Addr, ports: &[u16]) {
    for port in ports.iter().take(MAX_PORTS) {
        let srv = SRV::new(0, 1, *port, target.clone());
        answer.add_answer(Record::from_rdata(name.clone(), TTL, RData::SRV(srv)));
    }
    if !ports.is_empty() {
        answer.add_additional(Record::from_rdata(target.clone(), TTL, RData::A(A(vip))));
    }
}

fn response(request: &Message, code: ResponseCode) -> Message {
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata = Metadata::response_from_request(&request.metadata);
    response.metadata.message_type = MessageType::Response;
    response.metadata.response_code = code;
    response.metadata.recursion_available = request.metadata.recursion_desired;
    response.queries.clone_from(&request.queries);
    if let Some(client_edns) = &request.edns {
        let mut edns = Edns::new();
        edns.set_max_payload(EDNS_PAYLOAD);
        // The DNSSEC OK bit is copied (RFC 3225, section 3).
        edns.set_dnssec_ok(client_edns.flags().dnssec_ok);
        response.set_edns(edns);
    }
    response
}

/// A response without records. Clients with EDNS also get the reason.
fn explained(request: &Message, code: ResponseCode, reason: &str) -> Message {
    let mut response = response(request, code);
    if let Some(edns) = &mut response.edns {
        edns.options_mut().insert(EdnsOption::Unknown(EXTENDED_ERROR, [&OTHER_ERROR[..], reason.as_bytes()].concat()));
    }
    response
}

fn reply(message: &Message) -> ZoneResponse {
    match message.to_vec() {
        Ok(bytes) => ZoneResponse::Reply(bytes, message.metadata.response_code),
        Err(_) => ZoneResponse::Ignore,
    }
}

/// The entry at a name, and the zone of that name.
struct Found {
    zone: Name,
    entry: Entry,
}

enum Entry {
    /// A service.
    Service { service: ServiceName, vip: Ipv4Addr, ports: Vec<u16> },
    /// `_anything._tcp` below a service, `target` (RFC 2782).
    Transport { target: Name, service: ServiceName, vip: Ipv4Addr, ports: Vec<u16> },
    /// An instance, which may have no address yet.
    Instance(MeshName),
    /// One port of each instance of a service.
    Instances(Vec<SRV>),
    /// The agent itself.
    Agent,
    /// Reverse entry of a virtual IP.
    Address(Name),
    /// Apex of a zone.
    Top,
    /// No records, but names below it exist.
    Between,
    /// The name does not exist.
    None,
    /// A service that cannot get a virtual IP.
    NoAddressLeft,
    /// Unknown, because the node has not joined the mesh yet.
    Unknown,
}

/// Whether this is the protocol label of an SRV name (RFC 2782).
fn is_transport(label: &str) -> bool {
    matches!(label, "_tcp" | "_udp")
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use proptest::prelude::*;

    use super::*;
    use crate::dns::virtual_ip::tests::offered;

    pub(super) fn now() -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(1000)
    }

    pub(super) fn zone() -> Zone {
        let vips = Arc::new(VirtualIpTable::in_memory(VirtualIpRange::default()));
        let services: Vec<ServiceName> =
            ["orders", "orders.shop", "web"].iter().map(|name| name.parse().unwrap()).collect();
        vips.observe(&services, now());
        vips.set_services(offered(&[("orders", &[80]), ("orders.shop", &[5433, 5432])]), now());
        Zone::try_new("mesh", vips).unwrap()
    }

    pub(super) fn query(name: &str, kind: RecordType) -> Message {
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = true;
        message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        message
    }

    pub(super) fn ask(zone: &Zone, message: &Message) -> Message {
        match zone.handle(&message.to_vec().unwrap(), now()) {
            ZoneResponse::Reply(bytes, code) => {
                let answer = Message::from_vec(&bytes).unwrap();
                // Two response codes have the number 16.
                assert_eq!(u16::from(answer.metadata.response_code), u16::from(code));
                assert_eq!(answer.metadata.id, message.metadata.id);
                assert_eq!(answer.queries, message.queries);
                answer
            }
            ZoneResponse::Address(bytes, _) | ZoneResponse::Agent(bytes) => Message::from_vec(&bytes).unwrap(),
            other => panic!("no reply but {other:?}"),
        }
    }

    pub(super) fn code_of(zone: &Zone, name: &str, kind: RecordType) -> ResponseCode {
        ask(zone, &query(name, kind)).metadata.response_code
    }

    pub(super) fn addresses(answer: &Message) -> Vec<Ipv4Addr> {
        answer
            .answers
            .iter()
            .filter_map(|record| match &record.data {
                RData::A(A(address)) => Some(*address),
                _ => None,
            })
            .collect()
    }

    #[test]
    fn service_resolves_case_insensitively() {
        let zone = zone();
        let vip = |name: &str| zone.vips.address_of(&name.parse().unwrap()).unwrap();
        for (name, service) in [
            ("orders.mesh.", "orders"),
            ("ORders.MESH.", "orders"),
            ("orders.default.mesh.", "orders"),
            ("orders.Shop.mesh.", "orders.shop"),
        ] {
            let answer = ask(&zone, &query(name, RecordType::A));
            assert_eq!(addresses(&answer), [vip(service)], "{name}");
            assert!(answer.metadata.authoritative);
            assert_eq!(answer.answers[0].ttl, 5);
            // The response keeps the case of the query, which some resolvers check.
            assert!(answer.answers[0].name.eq_case(&Name::from_ascii(name).unwrap()));
        }
    }

    #[test]
    fn other_record_types_of_a_service_are_empty() {
        let zone = zone();
        for kind in [RecordType::AAAA, RecordType::TXT, RecordType::HTTPS, RecordType::PTR] {
            let answer = ask(&zone, &query("orders.mesh.", kind));
            assert_eq!(answer.metadata.response_code, ResponseCode::NoError, "{kind}");
            assert!(answer.answers.is_empty());
            // Names never get an address of the other family, so this may be cached like an address.
            assert!(matches!(&answer.authorities[0].data, RData::SOA(soa) if soa.minimum == 5));
            assert_eq!(answer.authorities[0].ttl, 5);
        }
    }

    /// Port and target of each SRV record.
    pub(super) fn located(answer: &Message) -> Vec<(u16, String)> {
        let srv = |record: &Record| match &record.data {
            RData::SRV(srv) => Some((srv.port, srv.target.to_ascii())),
            _ => None,
        };
        answer.answers.iter().filter_map(srv).collect()
    }

    #[test]
    fn srv_record_contains_ports_and_address() {
        let zone = zone();
        for (name, target) in [
            ("orders.mesh.", "orders.mesh."),
            ("_http._tcp.orders.mesh.", "orders.mesh."),
            ("_Whatever._UDP.Orders.mesh.", "Orders.mesh."),
            ("_http._tcp.orders.default.mesh.", "orders.default.mesh."),
        ] {
            let answer = ask(&zone, &query(name, RecordType::SRV));
            assert_eq!(located(&answer), [(80, target.to_owned())], "{name}");
            let RData::A(A(address)) = answer.additionals[0].data else { panic!("{name}: no address") };
            assert_eq!(Some(address), zone.vips.address_of(&"orders".parse().unwrap()));
            assert_eq!(answer.additionals[0].name.to_ascii(), target);
        }
        let two = located(&ask(&zone, &query("_postgresql._tcp.orders.shop.mesh.", RecordType::SRV)));
        assert_eq!(two.iter().map(|(port, _)| *port).collect::<Vec<_>>(), [5432, 5433]);
        assert_eq!(located(&ask(&zone, &query("web.mesh.", RecordType::SRV))), [], "nobody offers it now");
    }

    #[test]
    fn underscore_names_exist_only_for_srv_lookups() {
        let zone = zone();
        for (name, code) in [
            ("_tcp.orders.mesh.", ResponseCode::NoError),
            ("_http._tcp.orders.mesh.", ResponseCode::NoError),
            ("_sctp.orders.mesh.", ResponseCode::NXDomain),
            ("_http._tcp.nobody.mesh.", ResponseCode::NXDomain),
            ("_a._http._tcp.orders.mesh.", ResponseCode::NXDomain),
            ("orders._tcp.mesh.", ResponseCode::NXDomain),
            ("_tcp.mesh.", ResponseCode::NXDomain),
        ] {
            let answer = ask(&zone, &query(name, RecordType::A));
            assert_eq!((answer.metadata.response_code, answer.answers.len()), (code, 0), "{name}");
        }
    }

    #[test]
    fn reverse_lookup_returns_the_service() {
        let zone = zone();
        for (service, name) in [("orders", "orders.mesh."), ("orders.shop", "orders.shop.mesh.")] {
            let [a, b, c, d] = zone.vips.address_of(&service.parse().unwrap()).unwrap().octets();
            let answer = ask(&zone, &query(&format!("{d}.{c}.{b}.{a}.in-addr.arpa."), RecordType::PTR));
            let RData::PTR(pointer) = &answer.answers[0].data else { panic!("no name for {service}") };
            assert_eq!(pointer.0.to_ascii(), name);
        }
        let of = |name: &str| ask(&zone, &query(name, RecordType::PTR));
        let answer = of("53.0.77.127.in-addr.arpa.");
        assert_eq!(answer.metadata.response_code, ResponseCode::NXDomain, "no service has it");
        assert_eq!(answer.authorities[0].name.to_ascii(), "77.127.in-addr.arpa.");
        assert_eq!(of("77.127.in-addr.arpa.").metadata.response_code, ResponseCode::NoError);
        assert_eq!(
            of("3.77.127.in-addr.arpa.").metadata.response_code,
            ResponseCode::NoError,
            "there are names below it"
        );
        for others in ["1.0.0.127.in-addr.arpa.", "127.in-addr.arpa.", "1.0.0.10.in-addr.arpa.", "1.ip6.arpa."] {
            assert_eq!(
                zone.handle(&query(others, RecordType::PTR).to_vec().unwrap(), now()),
                ZoneResponse::Forward,
                "{others}"
            );
        }
    }

    #[test]
    fn oversized_response_is_truncated() {
        let zone = zone();
        let long = format!("{}.{}", "a".repeat(63), "b".repeat(63));
        let service: ServiceName = long.parse().unwrap();
        zone.vips.observe([&service], now());
        zone.vips.set_services(offered(&[(&long, &[1, 2, 3, 4, 5, 6, 7, 8])]), now());
        let fitted = |message: &Message| {
            let bytes = message.to_vec().unwrap();
            let ZoneResponse::Address(reply, _) = zone.handle(&bytes, now()) else { panic!("no reply") };
            let fitted = Zone::fit(reply.clone(), &bytes);
            (reply.len(), fitted.len(), Message::from_vec(&fitted).unwrap())
        };
        let mut message = query(&format!("{long}.mesh."), RecordType::SRV);
        let (whole, cut, answer) = fitted(&message);
        assert!(whole > 512 && cut <= 512, "{whole} {cut}");
        assert!(answer.metadata.truncation && answer.answers.is_empty() && answer.queries == message.queries);
        let mut edns = Edns::new();
        edns.set_max_payload(4096);
        message.set_edns(edns);
        let (whole, _, answer) = fitted(&message);
        assert_eq!(answer.metadata.truncation, whole > 1232, "no more than passes any path in one piece");
    }

    #[test]
    fn unknown_name_does_not_exist_and_is_not_cached() {
        let zone = zone();
        for name in ["nobody.mesh.", "orders.nobody.mesh.", "a.b.c.mesh.", "under_score.mesh."] {
            let answer = ask(&zone, &query(name, RecordType::A));
            assert_eq!(answer.metadata.response_code, ResponseCode::NXDomain, "{name}");
            let RData::SOA(soa) = &answer.authorities[0].data else { panic!("no SOA for {name}") };
            assert_eq!((soa.minimum, answer.authorities[0].ttl), (0, 0));
            assert_eq!(answer.authorities[0].name, Name::from_ascii("mesh.").unwrap());
        }
    }

    #[test]
    fn namespace_and_suffix_exist_without_an_address() {
        let zone = zone();
        assert_eq!(code_of(&zone, "shop.mesh.", RecordType::A), ResponseCode::NoError);
        assert_eq!(code_of(&zone, "mesh.", RecordType::A), ResponseCode::NoError);
        assert_eq!(ask(&zone, &query("mesh.", RecordType::SOA)).answers.len(), 1);
    }

    #[test]
    fn names_outside_the_suffix_are_forwarded() {
        let zone = zone();
        for name in ["example.com.", "notmesh.", "mesh.example.com.", "."] {
            assert_eq!(
                zone.handle(&query(name, RecordType::A).to_vec().unwrap(), now()),
                ZoneResponse::Forward,
                "{name}"
            );
        }
    }

    #[test]
    fn unsupported_query_gets_a_matching_error() {
        let zone = zone();
        let code = |bytes: &[u8]| match zone.handle(bytes, now()) {
            ZoneResponse::Reply(_, code) => Some(code),
            _ => None,
        };
        let good = query("orders.mesh.", RecordType::A);
        let bytes = good.to_vec().unwrap();
        assert_eq!(code(&bytes[..bytes.len() - 3]), Some(ResponseCode::FormErr));
        assert_eq!(code(&bytes[..11]), None, "shorter than a header");
        let mut response = bytes.clone();
        response[2] |= 0x80;
        assert_eq!(code(&response), None, "a response must never be answered");
        let mut two = good.clone();
        two.add_query(Query::query(Name::from_ascii("web.mesh.").unwrap(), RecordType::A));
        assert_eq!(code(&two.to_vec().unwrap()), Some(ResponseCode::FormErr));
        let mut update = good.clone();
        update.metadata.op_code = OpCode::Status;
        assert_eq!(code(&update.to_vec().unwrap()), Some(ResponseCode::NotImp));
        let mut chaos = good;
        chaos.queries[0].query_class = DNSClass::CH;
        assert_eq!(code(&chaos.to_vec().unwrap()), Some(ResponseCode::Refused));
    }

    #[test]
    fn edns_query_gets_an_edns_response() {
        let zone = zone();
        let mut with = query("orders.mesh.", RecordType::A);
        assert!(ask(&zone, &with).edns.is_none());
        with.set_edns(Edns::new());
        assert_eq!(ask(&zone, &with).edns.unwrap().max_payload(), 1232);
        let mut later = Edns::new();
        later.set_version(1).set_dnssec_ok(true);
        with.set_edns(later);
        let answer = ask(&zone, &with);
        assert_eq!(u16::from(answer.metadata.response_code), 16, "BADVERS: RFC 6891, section 6.1.3");
        assert!(answer.edns.is_some_and(|edns| edns.version() == 0 && edns.flags().dnssec_ok));
    }

    #[test]
    fn suffix_may_have_several_labels() {
        let vips = || Arc::new(VirtualIpTable::in_memory(VirtualIpRange::default()));
        let zone = Zone::try_new("Mesh.Internal", vips()).unwrap();
        zone.vips.observe(&["orders".parse().unwrap()], now());
        assert_eq!(addresses(&ask(&zone, &query("orders.mesh.internal.", RecordType::A))).len(), 1);
        for bad in ["", ".", "a..b", "a b", &"x".repeat(64)] {
            assert!(Zone::try_new(bad, vips()).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
            if let ZoneResponse::Reply(reply, _) = zone().handle(&bytes, now()) {
                prop_assert!(reply.len() <= bytes.len() + 256);
            }
        }

        #[test]
        fn damaged_query_never_panics(at in 0_usize..29, to in any::<u8>()) {
            let mut bytes = query("orders.mesh.", RecordType::A).to_vec().unwrap();
            let at = at % bytes.len();
            bytes[at] = to;
            zone().handle(&bytes, now());
        }
    }

    #[test]
    fn agent_resolves_by_its_own_name() {
        let answer = ask(&zone(), &query("starling-agent.mesh.", RecordType::A));
        assert_eq!(addresses(&answer), [Ipv4Addr::new(127, 77, 0, 53)]);
    }

    #[test]
    fn unknown_name_gets_an_error_before_the_node_has_joined() {
        let zone = zone();
        zone.vips.set_complete(false);
        assert_eq!(code_of(&zone, "new.mesh.", RecordType::A), ResponseCode::ServFail);
        assert_eq!(code_of(&zone, "_http._tcp.new.mesh.", RecordType::SRV), ResponseCode::ServFail);
        assert_eq!(code_of(&zone, "orders.mesh.", RecordType::A), ResponseCode::NoError);
        zone.vips.set_complete(true);
        assert_eq!(code_of(&zone, "new.mesh.", RecordType::A), ResponseCode::NXDomain);

        zone.vips.set_joining(true);
        assert_eq!(code_of(&zone, "new.mesh.", RecordType::A), ResponseCode::ServFail, "a seed has responded late");
    }

    #[test]
    fn service_name_with_a_search_domain_is_recognized() {
        let zone = zone();
        let search = ["svc.cluster.local".to_owned(), "corp.example".to_owned()];
        let is_expanded = |name| zone.is_expanded(&query(name, RecordType::A).to_vec().unwrap(), &search, now());
        assert!(is_expanded("orders.mesh.svc.cluster.local.") && is_expanded("Orders.Shop.mesh.corp.example."));
        for other in ["nobody.mesh.corp.example.", "orders.mesh.example.", "orders.corp.example.", "corp.example."] {
            assert!(!is_expanded(other), "{other}");
        }
    }
}
