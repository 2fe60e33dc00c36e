//! Starts the data plane: the shard threads that serve requests.

use std::sync::Arc;
use std::thread::JoinHandle;

use starling_config::Config;
use starling_connection::{ConnectionPool, Incoming, Limits, Tls};
use starling_gossip::{Member, State, View};
use starling_host::fd_limit;
use starling_host::task::spawn;
use starling_link::Gateway;
use starling_membership::{EnrollmentServer, Membership};
use starling_proto::{Liveness, NodeStatus, ServiceDirectory};
use starling_proxy::ProxyState;
use starling_proxy::shard::{
    self, BoundListener, MembershipEvents, ShardConfig, ShardError, UdpSocketConfig, VipConnection,
};
use tokio::sync::mpsc::{self, Sender};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::bind::BoundSockets;

const MAX_QUEUED_UDP_SOCKETS: usize = 1024;
/// A reload waits if a shard's queue is full.
const MAX_QUEUED_LISTENERS: usize = 64;

/// The shard threads, and the channels to them.
#[derive(Default)]
pub(crate) struct Shards {
    pub(crate) threads: Vec<JoinHandle<()>>,
    pub(crate) pools: Vec<ConnectionPool>,
    /// Channels for connections that were accepted on virtual IPs.
    pub(crate) vip_senders: Vec<Sender<VipConnection>>,
    /// Channels for new UDP sockets.
    pub(crate) udp_senders: Vec<Sender<UdpSocketConfig>>,
    /// Channels for listeners that a reload adds.
    pub(crate) listener_senders: Vec<Sender<BoundListener>>,
}

impl Shards {
    /// Starts one thread per shard.
    #[allow(clippy::too_many_arguments, reason = "each is a part of the node that the shards use")]
    pub(crate) fn start(
        config: &Config,
        bound: &mut BoundSockets,
        proxy: &Arc<ProxyState>,
        tls: &Tls,
        membership: &Membership,
        enrollment: &Arc<EnrollmentServer>,
        gateway: &Gateway,
        stop: &CancellationToken,
    ) -> Result<Self, ShardError> {
        let mut started = Self::default();
        let directory = follow_directory(membership.subscribe());
        let max_connections = fd_limit::connections_per_shard(config.node.shards.get());

        for (index, sockets) in bound.take_shards().into_iter().enumerate() {
            let (vip_sender, vips) = mpsc::channel(fd_limit::max_waiting(config.node.shards.get()));
            started.vip_senders.push(vip_sender);
            let (udp_sender, new_udp) = mpsc::channel(MAX_QUEUED_UDP_SOCKETS);
            started.udp_senders.push(udp_sender);
            let (listener, new_listeners) = mpsc::channel(MAX_QUEUED_LISTENERS);
            started.listener_senders.push(listener);

            let (thread, shard) = shard::start(ShardConfig {
                index,
                max_connections,
                state: Arc::clone(proxy),
                tls: tls.clone(),
                limits: Limits {
                    mode: config.mesh.carriers,
                    outage_grace: config.mesh.outage_grace,
                    ..Limits::default()
                },
                quic: sockets.quic,
                local: config.mesh.bind,
                listeners: sockets.listeners,
                new_listeners,
                vips,
                udp: sockets.udp,
                new_udp,
                directory: directory.clone(),
                events: events(membership, enrollment),
                stop: stop.clone(),
            })?;

            started.threads.push(thread);
            started.pools.push(shard.pool);
            gateway.add_shard(index, &shard.runtime, shard.exporter, sockets.link);
        }
        Ok(started)
    }
}

/// Callbacks from the shards to the membership.
fn events(membership: &Membership, enrollment: &Arc<EnrollmentServer>) -> MembershipEvents {
    let control = membership.clone();
    let connections = membership.clone();
    let enrollment = Arc::clone(enrollment);
    MembershipEvents {
        on_connection: Box::new(move |incoming| match incoming {
            Incoming::Control(connection) | Incoming::Data(connection) => control.serve_control(connection),
            Incoming::Enroll(connection) => enrollment.serve(connection),
        }),
        on_link: Box::new(move |node, is_up| connections.on_data_connection(node, is_up)),
    }
}

/// Converts each membership view into the directory of the proxy. Ignores views that do not change it.
fn follow_directory(mut views: watch::Receiver<Arc<View>>) -> watch::Receiver<Arc<ServiceDirectory>> {
    let (sender, directory) = watch::channel(Arc::new(directory(&views.borrow_and_update())));
    spawn(async move {
        while views.changed().await.is_ok() {
            let newer = self::directory(&views.borrow_and_update());
            if **sender.borrow() != newer {
                sender.send_replace(Arc::new(newer));
            }
        }
    });
    directory
}

fn directory(view: &View) -> ServiceDirectory {
    let node = |member: &Member| NodeStatus {
        spiffe: member.spiffe.clone(),
        generation: member.generation,
        liveness: match member.state {
            State::Alive => Liveness::Up,
            State::Suspect => Liveness::Suspect,
            State::Down | State::Left => Liveness::Down,
        },
    };
    ServiceDirectory { nodes: view.members.iter().map(|(id, member)| (*id, node(member))).collect() }
}
