//! The older side of a takeover. Each request may come again, from a process that starts after the sender has failed.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use starling_connection::drain::STRAGGLER_TIME;
use starling_host::fd_store::FdStore;
use starling_host::parcel::Parcel;
use starling_host::task::spawn;
use starling_proto::mesh::v1::{TakeoverPort, TakeoverRefusedPeers, TakeoverStep, TakeoverStop, TakeoverWelcome};

use super::channel::{Channel, Kind, OwnSocket};
use super::{MAX_MISSED_REPORTS, REPORT_INTERVAL, TAKEOVER_FORMAT, Takeover};
use crate::successor::Successor;

const EMPTY_CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Takeover {
    pub(super) async fn accept_successors(self: Arc<Self>, socket: OwnSocket) {
        loop {
            match socket.accept().await {
                Ok(channel) => drop(spawn(Arc::clone(&self).serve_successor(Arc::new(channel)))),
                Err(_) => tokio::time::sleep(REPORT_INTERVAL).await,
            }
        }
    }

    async fn serve_successor(self: Arc<Self>, channel: Arc<Channel>) {
        let proxy = &self.state.proxy;
        let mut reports = crate::ticks::every(REPORT_INTERVAL);

        loop {
            let is_current = self.successor.lock().ptr_eq(&Arc::downgrade(&channel));
            tokio::select! {
                request = channel.receive() => {
                    let Ok((request, _)) = request else { break };
                    if let Err(error) = self.respond(&channel, request).await {
                        tracing::warn!(%error, "cannot respond to the next process");
                        break;
                    }
                }
                parcel = proxy.parking.next_parcel(), if is_current && proxy.drain.is_retired() => {
                    self.pass_on(parcel).await;
                }
                _ = reports.tick(), if is_current => {
                    let _ = channel.send(Kind::OpenCalls(self.drain.open_calls()), &[]).await;
                }
            }
        }
    }

    async fn respond(self: &Arc<Self>, channel: &Arc<Channel>, request: Kind) -> io::Result<()> {
        let (response, fds) = match request {
            Kind::Hello(_) => self.welcome()?,
            Kind::Release(_) => {
                if !self.control.stop.is_cancelled() {
                    tracing::info!("the next process takes over: this one serves until that is ready");
                    spawn(Arc::clone(self).require_successor());
                }
                self.control.release(&self.state.membership).await;
                (Kind::Done(TakeoverStep {}), Vec::new())
            }
            Kind::YieldPorts(_) => (Kind::Done(TakeoverStep {}), self.yield_ports()?),
            Kind::Retire(_) => {
                *self.successor.lock() = Arc::downgrade(channel);
                self.retire();
                (Kind::Done(TakeoverStep {}), Vec::new())
            }
            Kind::Stop(TakeoverStop { is_urgent, parks }) => {
                *self.successor.lock() = Arc::downgrade(channel);
                self.dismiss(if parks { Successor::Restart } else { Successor::Unknown }, is_urgent);
                return Ok(());
            }
            Kind::Documents(forwarded) => {
                self.state.membership.documents().merge(forwarded.documents).await;
                return Ok(());
            }
            Kind::RefusedPeers(TakeoverRefusedPeers { names }) => {
                self.missed_reports.store(0, Relaxed);
                let parsed = names.iter().filter_map(|(node, name)| node.parse().ok().zip(name.parse().ok()));
                self.state.tls.close_refused(&parsed.collect::<Vec<_>>());
                return Ok(());
            }
            Kind::Welcome(_) | Kind::Done(_) | Kind::Tunnels(_) | Kind::OpenCalls(_) => {
                return Ok(());
            }
        };
        channel.send(response, &fds.iter().map(AsFd::as_fd).collect::<Vec<_>>()).await
    }

    fn welcome(&self) -> io::Result<(Kind, Vec<OwnedFd>)> {
        let mut ports = Vec::new();
        let mut fds = Vec::new();
        for port in self.ports.lock().iter() {
            let sockets = port.sockets().map(|socket| socket.try_clone_to_owned()).collect::<io::Result<Vec<_>>>()?;
            ports.push(TakeoverPort { boot: port.boot().into(), sockets: sockets.len().try_into().unwrap_or(0) });
            fds.extend(sockets);
        }
        fds.extend(FdStore::copies()?);

        let is_retired = self.state.proxy.drain.is_retired();
        let welcome = TakeoverWelcome {
            format: TAKEOVER_FORMAT,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            is_retired,
            is_stopping: self.is_stopping.is_cancelled() && !is_retired,
            settings: self.settings.clone(),
            ports,
            bound_ports: self.state.bound_ports().into_iter().map(u32::from).collect(),
            members: self.state.others_up() as u64,
            nat_tunnels: self.state.membership.tunnel_count() as u64,
        };
        Ok((Kind::Welcome(welcome), fds))
    }

    /// Stops reading the ports. Returns the sockets on which the successor must forward this process's datagrams.
    fn yield_ports(&self) -> io::Result<Vec<OwnedFd>> {
        let mut outlets = Vec::new();
        for port in self.ports.lock().iter_mut() {
            for outlet in port.retire()? {
                outlets.push(outlet.try_clone()?);
            }
        }
        Ok(outlets)
    }

    /// Stops accepting connections, and sends clients and peers to the successor.
    fn retire(self: &Arc<Self>) {
        if self.state.proxy.drain.is_retired() {
            return;
        }

        tracing::info!(open_calls = self.drain.open_calls(), "retired: the next process takes all new calls");
        self.drain.retire();
        FdStore::close_copies();
        self.state.proxy.parking.pause_all();
        spawn(Arc::clone(self).finish_calls());
    }

    /// Stops this process if no successor runs for long. Only a successor can tell it of new policies and revocations.
    async fn require_successor(self: Arc<Self>) {
        let mut ticks = crate::ticks::every(REPORT_INTERVAL);
        while self.missed_reports.fetch_add(1, Relaxed) <= MAX_MISSED_REPORTS {
            ticks.tick().await;
        }

        tracing::error!(
            "stopping: no later process has run for {MAX_MISSED_REPORTS} s, so the policies may be outdated"
        );
        self.dismiss(Successor::Unknown, true);
    }

    async fn finish_calls(self: Arc<Self>) {
        let finished = async {
            tokio::time::sleep(STRAGGLER_TIME).await;
            self.drain.refuse();
            while !self.drain.is_empty() {
                tokio::time::sleep(EMPTY_CHECK_INTERVAL).await;
            }
        };

        let grace = self.state.config.load().node.upgrade_grace;
        if tokio::time::timeout(grace, finished).await.is_err() {
            tracing::warn!(open_calls = self.drain.open_calls(), "node.upgrade_grace has ended after {grace:?}");
        }
        self.dismiss(Successor::Restart, true);
    }

    /// Sends parked connections to the successor. Returns them if none waits for them.
    pub(crate) async fn pass_on(&self, parcel: Parcel) -> Option<Parcel> {
        let successor = self.successor.lock().upgrade();
        match successor {
            Some(channel) if channel.send(Kind::Tunnels(TakeoverStep {}), &[parcel.as_fd()]).await.is_ok() => None,
            _ => Some(parcel),
        }
    }
}
