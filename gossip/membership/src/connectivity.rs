//! Checks the connectivity between this node and others, for `starling check`: gossip in both directions, QUIC and TCP.
//! Also compares clocks and group keys.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use rand::seq::IteratorRandom;
use starling_connection::ConnectError;
use starling_gossip::{HeldKey, Input, Member, State, View};
use starling_identity::Refusal;
use starling_proto::mesh::v1;
use starling_proto::{Generation, MemberIdentity, NodeAddress, NodeId, clock};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::command::{Command, MembershipError, Observations};
use crate::control_protocol::RequestError;
use crate::peers::Peers;
use crate::shared::Shared;

/// Number of datagrams sent to each member, so that a single loss is not reported as a blocked port.
const HEARTBEATS: u32 = 3;
/// Time between these datagrams.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// Time for datagrams of other members to arrive after their responses over QUIC.
const DATAGRAM_DELAY: Duration = Duration::from_millis(300);
/// Time for a member that has just started to accept this node as a member.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of probed members that are down. One that responds is not really down.
const MAX_DOWN_MEMBERS: usize = 8;
/// Time for the mesh to suspect a member that was killed just before.
const SUSPICION_TIMEOUT: Duration = Duration::from_secs(2);
/// A suspicion normally ends within this time: the member refutes it or is declared down. A longer suspicion does not
/// indicate a restart.
const SUSPECT_MAX: Duration = Duration::from_secs(15);

/// Which members this node reaches, and how.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectivityReport {
    /// This node.
    pub own: MemberIdentity,
    /// Group keys of this node, the one in use first.
    pub keys: Vec<HeldKey>,
    /// Number of other members that are up.
    pub up: usize,
    /// The probed members.
    pub members: Vec<MemberProbe>,
}

/// Result of the probe of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberProbe {
    /// Node id.
    pub id: NodeId,
    /// Node name.
    pub name: String,
    /// Node address.
    pub address: NodeAddress,
    /// State before the probe.
    pub state: State,
    /// Generation before the probe.
    pub generation: Generation,
    /// The member stopped or restarted during the probe, or announced that it stops. Errors do not indicate a network
    /// problem then.
    pub restarts: bool,
    /// A gossip datagram of the member arrived during the probe.
    pub gossip_received: bool,
    /// The member's datagrams come from this source instead of its address, and are dropped.
    pub wrong_source: Option<SocketAddr>,
    /// The response over QUIC.
    pub response: Result<ProbeResponse, ProbeError>,
    /// The error if the member is not reachable by TCP, the fallback for blocked UDP. `None` if it is reachable or was
    /// not tried.
    pub tcp_error: Option<String>,
}

impl MemberProbe {
    /// True if neither gossip nor a response over QUIC or TCP arrived.
    fn is_unresponsive(&self) -> bool {
        let is_unreachable = self
            .response
            .as_ref()
            .is_err_and(|error| matches!(error.kind, ProbeErrorKind::Unreachable | ProbeErrorKind::Busy));
        self.state.is_up() && !self.gossip_received && is_unreachable
    }

    /// Whether the member stopped or restarted during the probe. `member` is its current state.
    fn has_restarted(&self, member: Option<&Member>, now: Instant) -> bool {
        let Some(member) = member else { return true };
        let is_suspect = member.state == State::Suspect && now.saturating_duration_since(member.since) < SUSPECT_MAX;
        member.generation != self.generation
            || member.state.is_up() != self.state.is_up()
            || (is_suspect && self.is_unresponsive())
    }
}

/// A member did not respond over QUIC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeError {
    /// Kind of the error.
    pub kind: ProbeErrorKind,
    /// The error message.
    pub text: String,
}

impl From<&RequestError> for ProbeError {
    fn from(error: &RequestError) -> Self {
        let kind = match error {
            RequestError::Connect(ConnectError::Untrusted(refused)) => match refused.reason {
                Refusal::Expired | Refusal::NotYetValid => ProbeErrorKind::Expired,
                _ => ProbeErrorKind::Untrusted,
            },
            RequestError::Connect(ConnectError::Refused(_) | ConnectError::CertificateRefused(_)) => {
                ProbeErrorKind::Untrusted
            }
            RequestError::Connect(ConnectError::Revoked) => ProbeErrorKind::Revoked,
            RequestError::Connect(ConnectError::Busy) => ProbeErrorKind::Busy,
            RequestError::Connect(ConnectError::WrongPeer { .. }) => ProbeErrorKind::Replaced,
            error if error.is_not_admitted() => ProbeErrorKind::NotAdmitted,
            _ => ProbeErrorKind::Unreachable,
        };
        Self { kind, text: error.to_string() }
    }
}

/// Reason why a member did not respond.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeErrorKind {
    /// The member's certificate has expired or is not valid yet.
    Expired,
    /// One of the two nodes rejects the other's certificate.
    Untrusted,
    /// The member refuses this node's key as revoked.
    Revoked,
    /// The member accepts no new connections: it stops, or is at its limit.
    Busy,
    /// Another node responds at its address.
    Replaced,
    /// The member does not accept this node as a member.
    NotAdmitted,
    /// No response.
    Unreachable,
}

/// Response of a member over QUIC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeResponse {
    /// Round-trip time.
    pub round_trip_time: Duration,
    /// Difference between the member's clock and this node's.
    pub clock_skew: ClockSkew,
    /// Group keys of the member, the one in use first.
    pub keys: Vec<HeldKey>,
    /// Whether a gossip datagram of this node arrived at the member during the probe.
    pub received_gossip: bool,
    /// This node's datagrams arrive at the member from this source instead of its address, and are dropped.
    pub wrong_source: Option<SocketAddr>,
    /// This node's identity as the member knows it. `None` if unknown.
    pub known_identity: Option<MemberIdentity>,
}

/// Difference between the clock of a member and this node's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockSkew {
    /// Milliseconds that the other clock is ahead. Negative if it is behind.
    pub ahead_ms: i64,
    /// Maximum error in milliseconds: half of the round-trip time.
    pub max_error_ms: i64,
}

/// Probes up to `max_members` random members that are up, and some that are down.
pub(crate) async fn probe_members(
    shared: &Shared,
    views: watch::Receiver<Arc<View>>,
    max_members: usize,
) -> Result<ConnectivityReport, MembershipError> {
    let (targets, up) = choose_targets(shared, max_members);
    let nodes: Vec<NodeId> = targets.iter().map(|member| member.id).collect();

    let started = Instant::now();
    for _ in 0..HEARTBEATS {
        for node in &nodes {
            shared.commands.send(Command::Input(Input::SendHeartbeat { node: *node }.into())).await?;
        }
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }

    let mut probes = JoinSet::new();
    for member in &targets {
        let peers = Arc::clone(&shared.peers);
        let at = member.address.quic();
        let node = member.id;
        let pool = Arc::clone(&shared.pool);
        let can_dial = member.state.is_up() && !pool.tunnels.is_behind_nat(node);
        probes.spawn(async move {
            let tcp = async { if can_dial { pool.tcp_error(at).await } else { None } };
            (node, tokio::join!(ping_member(&peers, at, node, started), tcp))
        });
    }

    let mut responses = std::collections::BTreeMap::new();
    let collect_responses = async {
        while let Some(finished) = probes.join_next().await {
            responses.extend(finished.ok());
        }
    };
    tokio::join!(collect_responses, shared.pool.retry_quic(max_members));

    tokio::time::sleep(DATAGRAM_DELAY).await;
    let Observations { last, wrong_sources, stopping, keys, own } =
        shared.commands.ask(|reply| Command::Observations { nodes, reply }).await?;

    let observed = last.into_iter().zip(wrong_sources);
    let members = targets.into_iter().zip(observed).filter_map(|(member, (last_heard, wrong_source))| {
        let (response, tcp_error) = responses.remove(&member.id)?;
        Some(MemberProbe {
            gossip_received: last_heard.is_some_and(|at| at >= started),
            wrong_source,
            // If nothing reaches the member, TCP is not reported separately.
            tcp_error: if response.is_ok() { tcp_error } else { None },
            response,
            id: member.id,
            name: member.name,
            address: member.address,
            state: member.state,
            generation: member.generation,
            restarts: false,
        })
    });

    let mut members: Vec<MemberProbe> = members.collect();
    mark_restarts(views, &mut members, &stopping).await;
    Ok(ConnectivityReport { own, keys, up, members })
}

/// Milliseconds that this node's clock is ahead of each responding member, for up to `max_members` random members.
pub(crate) async fn clock_offsets(shared: &Shared, max_members: usize) -> Vec<i64> {
    let (targets, _) = choose_targets(shared, max_members);
    let mut ahead = Vec::new();
    for member in targets.iter().filter(|member| member.state.is_up()) {
        let response = ping_member(&shared.peers, member.address.quic(), member.id, Instant::now()).await;
        if let Ok(response) = response {
            ahead.push(response.clock_skew.ahead_ms.saturating_neg());
        }
    }
    ahead
}

/// The members to probe, sorted by name, and the number of other members that are up.
fn choose_targets(shared: &Shared, max_members: usize) -> (Vec<Member>, usize) {
    let view = shared.view.load_full();
    let others = || view.members.values().filter(|member| member.id != view.this);
    let up = others().filter(|member| member.state.is_up()).count();
    let mut rng = rand::rng();
    let mut targets = others().filter(|member| member.state.is_up()).cloned().sample(&mut rng, max_members);
    targets.extend(others().filter(|member| member.state == State::Down).cloned().sample(&mut rng, MAX_DOWN_MEMBERS));
    targets.sort_by(|a, b| a.name.cmp(&b.name));
    (targets, up)
}

/// Marks members that stopped or restarted since the probe began, or announced that they stop. Waits up to
/// [`SUSPICION_TIMEOUT`] until silent members are suspected.
async fn mark_restarts(
    mut views: watch::Receiver<Arc<View>>,
    members: &mut [MemberProbe],
    stopping: &BTreeSet<NodeId>,
) {
    let restarts = |probe: &MemberProbe, view: &View| {
        stopping.contains(&probe.id) || probe.has_restarted(view.members.get(&probe.id), Instant::now())
    };

    let noticed = views
        .wait_for(|view| members.iter().filter(|probe| probe.is_unresponsive()).all(|probe| restarts(probe, view)));
    tokio::time::timeout(SUSPICION_TIMEOUT, noticed).await.ok();
    let view = Arc::clone(&views.borrow());
    for probe in members {
        probe.restarts = restarts(probe, &view);
    }
}

/// The median of the clock differences, in milliseconds. If the number of other clocks is even, this node's clock
/// counts as one more, so that one wrong clock of three does not matter. `None` if there are no other clocks.
pub fn median_offset(others: impl IntoIterator<Item = i64>) -> Option<i64> {
    let mut ahead: Vec<i64> = others.into_iter().collect();
    if !ahead.is_empty() && ahead.len().is_multiple_of(2) {
        ahead.push(0);
    }
    ahead.sort_unstable();
    ahead.get(ahead.len() / 2).copied()
}

async fn ping_member(
    peers: &Peers,
    at: SocketAddr,
    node: NodeId,
    started: Instant,
) -> Result<ProbeResponse, ProbeError> {
    // Connect first: a dial would count as round-trip time.
    await_admission(peers, at, node).await.map_err(|error| ProbeError::from(&error))?;
    let sent_at = Instant::now();
    let clock = SystemTime::now();
    let pong = peers.probe(at, node).await.map_err(|error| ProbeError::from(&error))?;

    let responder = pong.identity.as_ref().and_then(|identity| NodeId::try_from(&identity.node_id[..]).ok());
    if let Some(other) = responder.filter(|responder| *responder != node) {
        let text = format!("another node responds there: {}", other.short());
        return Err(ProbeError { kind: ProbeErrorKind::Replaced, text });
    }
    Ok(evaluate_response(&pong, sent_at.elapsed(), clock, sent_at.duration_since(started)))
}

/// Pings a member until it accepts this node, which takes a moment after its start.
async fn await_admission(peers: &Peers, at: SocketAddr, node: NodeId) -> Result<(), RequestError> {
    let until = Instant::now() + ADMISSION_TIMEOUT;
    let mut result = peers.probe(at, node).await;
    while result.as_ref().is_err_and(RequestError::is_not_admitted) && Instant::now() < until {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        result = peers.probe(at, node).await;
        // The member dropped all datagrams until it admitted this node, so send another one.
        peers.report(Command::Input(Input::SendHeartbeat { node }.into())).await;
        if result.is_ok() {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    }
    result.map(drop)
}

/// Evaluates a response that arrived `round_trip_time` after `sent_at`. The probe began `since` before `sent_at`.
fn evaluate_response(
    pong: &v1::Pong,
    round_trip_time: Duration,
    sent_at: SystemTime,
    since: Duration,
) -> ProbeResponse {
    let millis = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
    let ours = millis(clock::since_epoch(sent_at) + round_trip_time / 2);
    let theirs = i64::try_from(pong.clock).unwrap_or(i64::MAX);
    // Both clocks and half the round-trip time are rounded down to milliseconds, so 2 ms are added to the error.
    let clock_skew = ClockSkew { ahead_ms: theirs.saturating_sub(ours), max_error_ms: millis(round_trip_time / 2) + 2 };

    let received_gossip = pong.heard_ago_ms.is_some_and(|ago| u128::from(ago) <= (since + round_trip_time).as_millis());
    ProbeResponse {
        round_trip_time,
        clock_skew,
        keys: HeldKey::from_lists(&pong.key_epochs, &pong.key_prints).collect(),
        received_gossip,
        wrong_source: pong.wrong_source.parse().ok(),
        known_identity: pong.asker.as_ref().and_then(|wire| MemberIdentity::try_from(wire).ok()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    #[test]
    fn clock_is_compared_with_the_middle_of_the_round_trip() {
        let sent_at = std::time::UNIX_EPOCH + MS(1_000_000);
        for (clock, round_trip_time, ahead_ms) in [(1_000_010, 20, 0), (1_005_010, 20, 5_000), (970_050, 100, -30_000)]
        {
            let pong = v1::Pong { clock, ..Default::default() };
            let clock_skew = evaluate_response(&pong, MS(round_trip_time), sent_at, MS(300)).clock_skew;
            assert_eq!(clock_skew.ahead_ms, ahead_ms);
            assert!(clock_skew.max_error_ms >= i64::try_from(round_trip_time / 2).unwrap());
        }
        let absurd = v1::Pong { clock: u64::MAX, ..Default::default() };
        assert!(evaluate_response(&absurd, MS(20), sent_at, MS(300)).clock_skew.ahead_ms > 1 << 60);
    }

    #[test]
    fn one_wrong_clock_of_three_does_not_move_the_median() {
        let table: [(&[i64], Option<i64>); 8] = [
            (&[], None),
            (&[7], Some(7)),
            (&[0, 200], Some(0)),
            (&[-200, 0], Some(0)),
            (&[200, -200], Some(0)),
            (&[-200, -201], Some(-200)),
            (&[200, 3, 200], Some(200)),
            (&[200, 1, 200, -1], Some(1)),
        ];
        for (others, median) in table {
            assert_eq!(median_offset(others.iter().copied()), median, "{others:?}");
        }
    }

    #[test]
    fn datagrams_before_the_probe_do_not_count() {
        let sent_at = std::time::UNIX_EPOCH + MS(1_000_000);
        let received_gossip = |heard_ago_ms| {
            let pong = v1::Pong { clock: 1, heard_ago_ms, ..Default::default() };
            evaluate_response(&pong, MS(20), sent_at, MS(300)).received_gossip
        };
        assert_eq!((received_gossip(None), received_gossip(Some(5)), received_gossip(Some(320))), (false, true, true));
        assert!(!received_gossip(Some(5_000)));
    }
}
