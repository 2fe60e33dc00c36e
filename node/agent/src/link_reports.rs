//! Describes the links of the mesh, and this gateway's part in them.
//!
//! A link connects this mesh to another one, the partner. A gateway is a node that carries the calls of a link.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;

use starling_config::Config;
use starling_documents::{Document, MeshLink};
use starling_gossip::{Member, State as GossipState};
use starling_history::{GatewayReport, GatewayStatus, LinkProblem, LinkReport, LinkState, LinkedService, NodeLinks};
use starling_link::{LinkError, ServedLink};
use starling_proto::{Finding, Offer, ServiceName, joined};
use starling_proxy::links::{Session, Terms};

use crate::registry::{InstanceSource, Refusal, Registry};
use crate::state::State;

/// All links, as far as documents and gossip describe them.
pub(crate) fn known(state: &State) -> Vec<LinkReport> {
    let store = state.membership.documents().load();
    let view = state.membership.view().load();
    let mut owners: BTreeMap<_, _> = store.fingerprints().map(|own| (own, "this mesh".to_owned())).collect();

    let report = |(document, link): (&Document, Result<MeshLink, Finding>)| {
        let name = &document.name().name;
        let unserved = |state, cause: String, hint: &str| LinkReport {
            name: name.clone(),
            state,
            problem: Some(LinkProblem::new(cause, hint)),
            gateways: Vec::new(),
        };

        let link = match link {
            Ok(link) => link,
            Err(problem) => {
                let hint = "upgrade this host, or apply a corrected MeshLink";
                return unserved(LinkState::Invalid, format!("this version cannot read it: {problem}"), hint);
            }
        };
        if let Some(owner) = owners.get(&link.fingerprint) {
            return unserved(LinkState::Invalid, format!("it has the fingerprint of {owner}"), "correct or delete it");
        }
        owners.insert(link.fingerprint, format!("the link {name}"));

        let listed = view
            .by_name()
            .into_values()
            .filter(|member| member.state != GossipState::Left && link.lists_gateway(&member.name));
        let gateways: Vec<_> = listed.map(|member| listed_gateway(state, &link, member)).collect();
        if gateways.is_empty() {
            let hint = "start a gateway, or correct spec.gateways";
            return unserved(LinkState::Down, format!("no member matches {}", joined(&link.gateways)), hint);
        }
        LinkReport { name: name.clone(), state: LinkState::Unknown, problem: None, gateways }
    };
    MeshLink::all(&store).map(report).collect()
}

fn listed_gateway(state: &State, link: &MeshLink, member: &Member) -> GatewayReport {
    let certificate =
        if member.id == state.membership.id() { Some(state.own_certificate()) } else { member.certificate.clone() };
    if certificate.is_none_or(|certificate| link.is_gateway(&member.name, &certificate.services)) {
        return GatewayReport::unreported(&member.name, LinkState::Unknown, None);
    }

    let cause = format!("the gateway's certificate does not cover {}", link.name.pattern().short());
    let hint = "give it a certificate with that service pattern, or remove it from spec.gateways";
    GatewayReport::unreported(&member.name, LinkState::Down, Some(LinkProblem::new(cause, hint)))
}

/// The links for which this node is a gateway.
pub(crate) fn served(state: &State, registry: &Registry, caller: Option<&ServiceName>) -> NodeLinks {
    let config = state.config.load();
    let mut refusals = registry.refusals();
    refusals.retain(|refusal| refusal.source == InstanceSource::Links);

    let report = |link: &Arc<ServedLink>| {
        let status = status(link, &config, &refusals, caller);
        (link.name.to_string(), GatewayStatus { drained: state.gateway.is_drained(), ..status })
    };
    NodeLinks { served: state.gateway.links().iter().map(report).collect() }
}

fn status(link: &ServedLink, config: &Config, refusals: &[Refusal], caller: Option<&ServiceName>) -> GatewayStatus {
    let terms = link.terms();
    let (lost, live): (Vec<_>, Vec<_>) =
        link.link.sessions.borrow().iter().cloned().partition(|session| session.is_lost());
    let peer = |session: &Arc<Session>| session.connection.peer().spiffe.node().to_owned();

    let mut errors = link.errors.lock().clone();
    let problem = if live.is_empty() && link.link.partitions.is_cut() {
        Some(LinkProblem::new("an injected fault cuts it", "`starling chaos list` shows it"))
    } else if live.is_empty() {
        errors.extend(lost.iter().map(|session| (peer(session), LinkError::Silent)));
        Some(outage(&terms, config, &errors))
    } else {
        // Report only dialed addresses that have no session. A peer that has dialed this node may be gone for good.
        let connected: Vec<_> = live.iter().filter_map(|session| Some(session.dialed?.to_string())).collect();
        errors.retain(|peer, _| is_address(peer) && !connected.contains(peer));
        main_error(&errors, config)
    };

    let partner = if live.is_empty() { None } else { terms.partner.as_ref() };
    let down = || Some(LinkProblem::new("the link is down", ""));
    let import = |(foreign, local): (&ServiceName, &ServiceName)| {
        let refusal = refusals.iter().find(|refusal| refusal.service == *local);
        LinkedService {
            service: local.to_string(),
            problem: partner.map_or_else(down, |partner| import_problem(partner, foreign, &live, refusal)),
            lists_caller: terms
                .partner
                .as_ref()
                .zip(caller)
                .map(|(partner, caller)| partner.admit(Some(caller), foreign).is_ok()),
        }
    };
    let export = |service: &ServiceName| LinkedService {
        service: service.to_string(),
        problem: partner
            .map_or_else(down, |partner| export_problem(partner, service, link.exports.borrow().get(service))),
        lists_caller: None,
    };

    let best_phase = live.iter().map(|session| session.phase()).min();
    let preferred = live.iter().filter(|session| Some(session.phase()) == best_phase);
    GatewayStatus {
        peers: distinct(live.iter().map(peer)),
        carriers: distinct(preferred.map(|session| session.connection.protocol().to_string())),
        drained: false,
        drained_peers: distinct(live.iter().filter(|session| session.status.lock().drained).map(peer)),
        rtt: live.iter().map(|session| session.connection.rtt()).min().map(|rtt| rtt.as_secs_f64()),
        problem,
        imports: terms.own.imports.iter().map(import).collect(),
        exports: terms.own.exports.keys().map(export).collect(),
    }
}

fn distinct(names: impl Iterator<Item = String>) -> Vec<String> {
    names.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Why a gateway has no session.
fn outage(terms: &Terms, config: &Config, errors: &BTreeMap<String, LinkError>) -> LinkProblem {
    let waits = terms.own.dial.is_empty();
    let hint = "one mesh needs mesh.link_port on its gateways, and the other their addresses in spec.dial";

    if waits && config.mesh.link_port.is_none() {
        LinkProblem::new("the gateway neither dials nor has mesh.link_port", hint)
    } else if waits && terms.partner.as_ref().is_some_and(|partner| partner.dial.is_empty()) {
        LinkProblem::new("neither mesh dials", hint)
    } else if let Some(problem) = main_error(errors, config) {
        problem
    } else if waits {
        let hint = "the other mesh needs a MeshLink with this gateway in spec.dial; compare both fingerprints, and run `starling check` there";
        LinkProblem::new("no gateway of the other mesh has connected", hint)
    } else {
        LinkProblem::new("the gateway is connecting", "")
    }
}

/// Picks the error to report. Errors of dialed addresses come first, because they are current. Then a refusal comes before
/// a network error, because it says more.
fn main_error(errors: &BTreeMap<String, LinkError>, config: &Config) -> Option<LinkProblem> {
    let is_network_error =
        |error: &LinkError| matches!(error, LinkError::Connect(_) | LinkError::Silent | LinkError::Closed);
    let (peer, error) = errors.iter().min_by_key(|(peer, error)| (!is_address(peer), is_network_error(error)))?;

    if is_network_error(error)
        && let Some(source) = other_source(peer, config.mesh.link_bind)
    {
        let hint = format!(
            "this host reaches that address from {source}, but dials from {}: set mesh.link_bind; or is the other gateway down?",
            config.mesh.link_bind
        );
        return Some(LinkProblem::new(format!("{peer}: {error}"), hint));
    }

    let hint = match error {
        LinkError::Unresolved => "correct spec.dial, or the DNS record",
        LinkError::WrongFingerprint => {
            "set spec.fingerprint to the output of `starling identity --fingerprint` in the other mesh"
        }
        LinkError::NoCounterpart => {
            "the other owner must apply a MeshLink that has this mesh's fingerprint and lists that gateway"
        }
        LinkError::Outdated => "the link comes up by itself after that upgrade",
        _ if is_network_error(error) => {
            "is the other gateway running, and is the dialed mesh.link_port open for UDP or TCP?"
        }
        _ => "run `starling check` in the other mesh too",
    };
    let subject = if is_address(peer) { "" } else { "the last connection from " };
    Some(LinkProblem::new(format!("{subject}{peer}: {error}"), hint))
}

/// The address from which this host's routes reach `peer`, if `bind` is another one.
fn other_source(peer: &str, bind: IpAddr) -> Option<IpAddr> {
    let peer: SocketAddr = peer.parse().ok()?;
    if bind.is_unspecified() || peer.ip().is_loopback() {
        return None;
    }

    // Connecting a UDP socket sends nothing.
    let any: IpAddr = if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|source| *source != bind)
}

/// Whether a key of the errors is a dialed address, and not the name of a node that dialed this one. Node names have no
/// colon.
fn is_address(peer: &str) -> bool {
    peer.contains(':')
}

fn import_problem(
    partner: &MeshLink,
    service: &ServiceName,
    sessions: &[Arc<Session>],
    refusal: Option<&Refusal>,
) -> Option<LinkProblem> {
    if !partner.exports.contains_key(service) {
        return Some(LinkProblem::new(
            "not exported by the other mesh",
            "correct the name, or ask the other owner to list it in spec.exports",
        ));
    }
    if let Some(Refusal { cause, .. }) = refusal {
        let hint = "import fewer services, or give each link its own gateways";
        return Some(LinkProblem::new(format!("refused by the gateway: {cause}"), hint));
    }

    let cause = match sessions.iter().filter_map(|session| session.offers.load().get(service).map(is_healthy)).max() {
        Some(true) => return None,
        Some(false) => "no healthy instance in the other mesh",
        None => "no instance in the other mesh",
    };
    Some(LinkProblem::new(cause, "run `starling check` there"))
}

fn export_problem(partner: &MeshLink, service: &ServiceName, offer: Option<&Offer>) -> Option<LinkProblem> {
    if !partner.imports.contains_key(service) {
        let hint = "correct the name, or ask the other owner to list it in spec.imports";
        return Some(LinkProblem::new("not imported by the other mesh", hint));
    }

    let (cause, hint) = match offer {
        Some(offer) if is_healthy(offer) => return None,
        Some(_) => ("no healthy instance", "`starling why SERVICE` shows details"),
        None => (
            "not offered",
            "an export needs an instance with a TCP port in this mesh, and all offers must fit into 64 KiB",
        ),
    };
    Some(LinkProblem::new(cause, hint))
}

fn is_healthy(offer: &Offer) -> bool {
    offer.ports.iter().any(|port| port.is_healthy)
}
