//! Installs and repairs the capture of one pod or container: its sockets, rules and address sets.
//!
//! The address sets are nftables sets with the cluster IPs and pod IPs that are redirected to the agent.

use std::io;
use std::sync::Arc;

use ipnet::Ipv4Net;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::pod::{DirectMonitor, DirectReading, PodRules, PodSockets, Redirects};
use super::table::Fingerprint;
use super::unanswered_syns;
use crate::netlink::netfilter::Netfilter;
use crate::netns::Netns;

/// The owner of a network namespace.
#[derive(Debug, Clone, Copy)]
pub enum NamespaceKind {
    /// A Kubernetes pod.
    Pod,
    /// A container of Docker or Podman.
    Container,
}

/// A network namespace whose traffic an agent serves. Its rules stay when this is dropped, so that policies keep their effect.
pub struct CapturedNamespace {
    netns: Arc<Netns>,
    sockets: PodSockets,
    /// `None` if there are no rules, or if they are unknown.
    rules: Option<PodRules>,
    table: Arc<PodTable>,
    _following: AbortOnDropHandle<()>,
}

impl CapturedNamespace {
    /// Binds the sockets, unless an earlier process has passed them on. Existing rules stay until the first [`Self::apply`]. From
    /// then on, a task writes each change of `redirects` to the address sets.
    pub async fn open(
        netns: Netns,
        kind: NamespaceKind,
        inherited: Option<PodSockets>,
        redirects: watch::Receiver<Arc<Redirects>>,
    ) -> io::Result<Self> {
        let sockets = match inherited {
            Some(sockets) => sockets,
            None => netns.run_async(PodSockets::bind).await??,
        };

        let netns = Arc::new(netns);
        let table = Arc::new(PodTable { kind, redirects, installed: Mutex::default(), direct: Mutex::default() });
        let following = tokio::spawn(follow_redirects(Arc::clone(&table), Arc::clone(&netns)));
        Ok(Self { netns, sockets, rules: None, table, _following: AbortOnDropHandle::new(following) })
    }

    /// The thread in the namespace.
    pub const fn netns(&self) -> &Arc<Netns> {
        &self.netns
    }

    /// The sockets that the rules redirect to.
    pub const fn sockets(&self) -> &PodSockets {
        &self.sockets
    }

    /// The applied rules, until [`Self::verify`] finds them changed.
    pub const fn rules(&self) -> Option<&PodRules> {
        self.rules.as_ref()
    }

    /// Replaces the rules atomically, unless they are already applied.
    pub async fn apply(&mut self, rules: &PodRules) -> io::Result<()> {
        if self.rules() == Some(rules) {
            return Ok(());
        }

        let rules = rules.clone();
        self.rules = None;
        self.rules = Some(self.run(move |table| table.install(&rules).map(|()| rules)).await??);
        Ok(())
    }

    /// Writes the current addresses, without waiting for the task that follows them.
    pub async fn flush(&self) {
        let _ = self.run(PodTable::update_sets).await;
    }

    /// Whether an update of the address sets has failed, so that [`Self::verify`] will fail, too.
    pub fn has_lost_sets(&self) -> bool {
        self.rules.is_some() && self.table.installed.lock().is_none()
    }

    /// False if another program has changed the rules or flushed a set. The next [`Self::apply`] then restores them. Takes
    /// one netlink request while nothing changes.
    pub async fn verify(&mut self) -> bool {
        match self.run(PodTable::is_intact).await {
            Ok(Ok(true)) => {}
            // A lack of memory or file descriptors says nothing about the rules.
            Ok(Err(error)) => tracing::debug!(netns = %self.netns.path().display(), %error, "cannot verify the rules"),
            Ok(Ok(false)) | Err(_) => self.rules = None,
        }
        self.rules.is_some()
    }

    /// The traffic around the mesh since the last call. Call it every few seconds.
    pub async fn direct_traffic(&self) -> DirectReading {
        let reading = self.run(|table| {
            let mut direct = table.direct.lock();
            direct.poll();
            direct.take()
        });
        reading.await.unwrap_or_default()
    }

    /// Removes the rules and routes. The sockets stay bound.
    pub async fn release(&mut self) -> io::Result<()> {
        self.rules = None;
        self.run(PodTable::remove).await?
    }

    async fn run<R: Send + 'static>(&self, job: impl FnOnce(&PodTable) -> R + Send + 'static) -> io::Result<R> {
        let table = Arc::clone(&self.table);
        self.netns.run_async(move || job(&table)).await
    }
}

async fn follow_redirects(table: Arc<PodTable>, netns: Arc<Netns>) {
    let mut redirects = table.redirects.clone();
    while redirects.changed().await.is_ok() {
        let table = Arc::clone(&table);
        let _ = netns.run_async(move || table.update_sets()).await;
    }
}

/// The nftables table of the namespace. Its methods run only on the namespace's thread, so they never overlap.
struct PodTable {
    kind: NamespaceKind,
    redirects: watch::Receiver<Arc<Redirects>>,
    /// `None` if the content is unknown. Never locked during a system call.
    installed: Mutex<Option<Installed>>,
    direct: Mutex<DirectMonitor>,
}

#[derive(Clone)]
struct Installed {
    fingerprint: Fingerprint,
    redirects: Arc<Redirects>,
    /// The last generation of the namespace's rule set in which the table was intact.
    verified: Option<u32>,
}

impl PodTable {
    fn install(&self, rules: &PodRules) -> io::Result<()> {
        // New rules reset the counters.
        self.direct.lock().poll();
        *self.installed.lock() = None;

        let redirects = Arc::clone(&self.redirects.borrow());
        let fingerprint = match self.kind {
            NamespaceKind::Pod => rules.install_with(&redirects)?,
            NamespaceKind::Container => rules.install_in_container(&redirects)?,
        };

        *self.installed.lock() = Some(Installed { fingerprint, redirects, verified: None });
        self.direct.lock().on_installed(rules.inbound.clone());
        self.redirect_early_calls();
        Ok(())
    }

    /// Redirects the connections that a container began before its capture. A pod has none, because it starts only after its
    /// capture.
    fn redirect_early_calls(&self) {
        if matches!(self.kind, NamespaceKind::Container) {
            // The default is 0.0.0.0/0: calls to siblings are redirected too.
            unanswered_syns::redirect(Ipv4Net::default());
        }
    }

    fn update_sets(&self) {
        let Some(installed) = self.installed.lock().clone() else { return };
        let redirects = Arc::clone(&self.redirects.borrow());

        let result = redirects.replace(&installed.redirects);
        if let Err(error) = &result {
            tracing::debug!(%error, "cannot update the address sets");
        }
        *self.installed.lock() = result.is_ok().then_some(Installed { redirects, ..installed });
        self.redirect_early_calls();
    }

    fn is_intact(&self) -> io::Result<bool> {
        let Some(installed) = self.installed.lock().clone() else { return Ok(false) };
        let generation = Netfilter::open()?.generation()?;
        if installed.verified == Some(generation) {
            return Ok(true);
        }

        let is_intact = match Redirects::verify() {
            Ok(()) => installed.fingerprint.is_current()?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(error),
        };
        *self.installed.lock() = is_intact.then_some(Installed { verified: Some(generation), ..installed });
        Ok(is_intact)
    }

    fn remove(&self) -> io::Result<()> {
        *self.installed.lock() = None;
        PodRules::remove()
    }
}

#[cfg(test)]
mod tests {
    mod needs_root {
        use std::net::{Ipv4Addr, TcpStream};
        use std::process::Command;
        use std::time::{Duration, Instant};

        use super::super::*;
        use crate::capture::InboundRules;
        use crate::capture::nftables::find_nft;
        use crate::dns::VirtualIpRange;

        const LIST: &str = "list table inet starling-pod";
        const TIMEOUT: Duration = Duration::from_secs(30);

        fn rules() -> PodRules {
            let node = [[10, 0, 0, 1].into()].into();
            let inbound = InboundRules { shut_ports: [80, 443].into(), node, ..InboundRules::default() };
            let search_namespace = Some("shop".to_owned());
            PodRules { search_namespace, inbound, ..PodRules::new(VirtualIpRange::default(), "mesh") }
        }

        fn redirects_to(last_byte: u8) -> Arc<Redirects> {
            Arc::new(Redirects { pod_ips: [Ipv4Addr::new(10, 0, 0, last_byte)].into(), ..Redirects::default() })
        }

        async fn capture(kind: NamespaceKind) -> (CapturedNamespace, watch::Sender<Arc<Redirects>>) {
            let (sender, redirects) = watch::channel(redirects_to(2));
            let mut namespace = CapturedNamespace::open(Netns::temporary(), kind, None, redirects).await.unwrap();
            namespace.apply(&rules()).await.unwrap();
            (namespace, sender)
        }

        fn nft(namespace: &CapturedNamespace, command: &'static str) -> String {
            let output = namespace.netns.run(move || Command::new(find_nft()).arg(command).output()).unwrap().unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        }

        async fn until(condition: impl Fn() -> bool) {
            let started = Instant::now();
            while !condition() {
                assert!(started.elapsed() < TIMEOUT);
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }

        #[tokio::test]
        #[ignore = "needs root and nft"]
        async fn changed_rules_are_restored() {
            for kind in [NamespaceKind::Container, NamespaceKind::Pod] {
                let (mut namespace, _redirects) = capture(kind).await;
                let installed = nft(&namespace, LIST);

                for change in [
                    "flush table inet starling-pod",
                    "flush chain inet starling-pod input",
                    "flush set inet starling-pod pod_ips",
                    "flush ruleset",
                    "insert rule inet starling-pod direct accept",
                    "add chain inet starling-pod input { policy drop; }",
                    "add table inet starling-pod { flags dormant; }",
                ] {
                    assert!(namespace.verify().await, "{kind:?} before {change}");
                    nft(&namespace, change);
                    assert!(!namespace.verify().await, "{kind:?} after {change}");

                    namespace.apply(&rules()).await.unwrap();
                    assert_eq!(nft(&namespace, LIST), installed, "{kind:?} after {change}");
                }
            }
        }

        #[tokio::test]
        #[ignore = "needs root and nft"]
        async fn intact_rules_are_not_rewritten() {
            let (mut namespace, redirects) = capture(NamespaceKind::Container).await;
            let netns = Arc::clone(namespace.netns());
            let generation = || netns.run(|| Netfilter::open()?.generation()).unwrap().unwrap();

            netns.run(|| TcpStream::connect((rules().range.address_at(9), 80))).unwrap().unwrap();
            nft(&namespace, "add table inet other; add chain inet other input; add rule inet other input counter");
            redirects.send_replace(redirects_to(3));
            until(|| nft(&namespace, LIST).contains("{ 0.0.0.0, 10.0.0.3 }")).await;

            let before = generation();
            assert!(namespace.verify().await);
            namespace.apply(&rules()).await.unwrap();
            assert_eq!(generation(), before);
        }

        #[tokio::test]
        #[ignore = "needs root and nft"]
        async fn failed_update_of_a_set_is_repaired() {
            let (mut namespace, redirects) = capture(NamespaceKind::Pod).await;
            nft(&namespace, "delete element inet starling-pod pod_ips { 10.0.0.2 }");
            redirects.send_replace(redirects_to(3));
            until(|| namespace.has_lost_sets()).await;
            assert!(!namespace.verify().await);

            namespace.apply(&rules()).await.unwrap();
            assert!(namespace.verify().await);
        }

        #[tokio::test]
        #[ignore = "needs root and nft"]
        async fn successor_takes_over_sockets_and_rules() {
            let (first, redirects) = capture(NamespaceKind::Pod).await;
            let installed = nft(&first, LIST);
            let netns = first.netns.run(|| Netns::enter("/proc/thread-self/ns/net".as_ref())).unwrap().unwrap();
            let sockets = PodSockets::from_fds(first.sockets.fds().iter().map(|fd| fd.try_clone_to_owned().unwrap()));
            drop(first);

            let mut next =
                CapturedNamespace::open(netns, NamespaceKind::Pod, sockets, redirects.subscribe()).await.unwrap();
            assert_eq!(nft(&next, LIST), installed);

            next.release().await.unwrap();
            assert_eq!(nft(&next, "list ruleset"), "");
        }
    }
}
