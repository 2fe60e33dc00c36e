//! Monitors whether the DNS queries and connections of local programs reach the agent, and keeps their redirects
//! active.
//!
//! A redirect is a set of nftables rules that sends such traffic to the agent. Registrations and leases switch rules on,
//! and expire unless the agent renews them.

use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{env, fs, io};

use nix::unistd;
use parking_lot::Mutex;
use starling_admin::{CheckReport, ListenerReport};
use starling_config::{Config, Listen, Loaded, default};
use starling_host::capture::{self, AddressFamilies, RedirectLease, Registrar, ResolvConf, node_sources};
use starling_host::dns::VirtualIpRange;
use tokio_util::sync::CancellationToken;

use crate::bind::BoundSockets;
use crate::listeners::BOUND;

pub(crate) const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The install command for the default configuration.
const DEFAULT_INSTALL_COMMAND: &str = "sudo starling capture install";
/// A registration expires after three seconds.
const REGISTER_INTERVAL: Duration = Duration::from_secs(1);
/// Every fifth registration first probes whether DNS queries arrive here.
const REGISTRATIONS_PER_PROBE: u32 = 5;
/// Interval of the test lookup for the metrics.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
/// Short, because a name of the mesh resolves without the network.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Whether local programs reach the agent: by service name, by virtual IP, and on its ports.
pub(crate) struct CaptureStatus {
    range: VirtualIpRange,
    suffix: String,
    /// The agent's own resolver is expected to find services.
    has_dns: AtomicBool,
    state: Mutex<Observations>,
    /// The `starling capture install` command for this agent.
    install: OnceLock<String>,
    /// The ports that the programs of a sidecar's pod may bind.
    pub(crate) pod_ports: OnceLock<Vec<u16>>,
    stop: CancellationToken,
}

#[derive(Default)]
struct Observations {
    /// Whether TCP to virtual IPs is redirected here; `None` before the first probe.
    redirected: Option<bool>,
    /// Consecutive probes that found rules missing.
    missed: u32,
    udp_redirected: bool,
    /// The kernel supports the optional rules.
    was_udp_redirected: bool,
    /// A table that is gone, apart from that of the redirect.
    lost_table: Option<&'static str>,
    /// Result of the last test lookup.
    names_resolve: Option<bool>,
    /// Virtual IPs that are not served because another program has the port, each with the reason.
    port_conflicts: Vec<String>,
    /// Names that get no address because of such a port, each with the reason.
    withheld_names: Vec<String>,
}

impl CaptureStatus {
    pub(crate) fn new(range: VirtualIpRange, suffix: &str, has_dns: bool) -> Arc<Self> {
        let suffix = suffix.to_owned();
        let state = Mutex::default();
        let install = OnceLock::new();
        Arc::new(Self {
            range,
            suffix,
            has_dns: has_dns.into(),
            state,
            install,
            pod_ports: OnceLock::new(),
            stop: CancellationToken::new(),
        })
    }

    /// Programs have another resolver than the agent, so its own lookups show nothing.
    pub(crate) fn skip_lookups(&self) {
        self.has_dns.store(false, Ordering::Relaxed);
    }

    pub(crate) fn set_install_command(&self, command: String) {
        let _ = self.install.set(command);
    }

    /// The command that installs the redirect for this agent. It leaves blocked ports blocked.
    pub(crate) fn install_command(&self) -> &str {
        self.install.get().map_or(DEFAULT_INSTALL_COMMAND, String::as_str)
    }

    /// Whether TCP is redirected here, and whether UDP can be.
    pub(crate) fn redirects(&self) -> (bool, bool) {
        let state = self.state.lock();
        (state.redirected.unwrap_or(false), state.udp_redirected)
    }

    /// Result of the last test lookup of a service name; `None` before the first.
    pub(crate) fn is_resolving(&self) -> Option<bool> {
        self.state.lock().names_resolve
    }

    pub(crate) fn set_redirects(&self, redirected: bool, udp_redirected: bool) {
        let has_lost_sources = node_sources::is_unguarded();
        let (before, missed) = {
            let mut state = self.state.lock();
            state.udp_redirected = udp_redirected;
            state.was_udp_redirected |= udp_redirected;
            state.lost_table = if has_lost_sources {
                Some("starling-sources")
            } else if redirected && state.was_udp_redirected && !udp_redirected {
                Some("starling-optional")
            } else {
                None
            };

            let is_complete = redirected && state.lost_table.is_none();
            state.missed = if is_complete { 0 } else { state.missed.saturating_add(1) };
            (state.redirected.replace(redirected), state.missed)
        };

        // Request the rules after 1, 2, 4, … failed probes, because there may be no service that restores them.
        if missed.is_power_of_two() && !self.stop.is_cancelled() && capture::is_installed() {
            request_rules();
        }

        match (before, redirected) {
            (Some(true), false) if !self.stop.is_cancelled() => tracing::warn!(
                "the redirect of service names and addresses is gone, possibly after a reload of nftables: run `{}`",
                self.install_command()
            ),
            (Some(false), true) => tracing::info!("service names and addresses are redirected here"),
            _ => {}
        }
    }

    pub(crate) fn set_port_conflicts(&self, port_conflicts: Vec<String>) {
        self.state.lock().port_conflicts = port_conflicts;
    }

    pub(crate) fn set_withheld_names(&self, withheld_names: Vec<String>) {
        self.state.lock().withheld_names = withheld_names;
    }

    pub(crate) fn port_conflict_hint(&self) -> String {
        let remedy = match self.pod_ports.get() {
            Some(_) => "the pod annotation starling.mesh/capture: nftables".to_owned(),
            None => format!("`{}`", self.install_command()),
        };
        format!("{remedy} lets the program and the service share the port")
    }

    /// Redirects queries for all DNS servers of this host here while the node runs, so that no other server resolves
    /// service names. `intercepts` passes the state to the DNS server. `has_ipv6`: that server also listens on `::1`.
    pub(crate) async fn intercept_dns(self: Arc<Self>, intercepts: Arc<AtomicBool>, has_ipv6: bool) {
        let Ok(registrar) = Registrar::open(self.range) else { return };
        let mut ticks = crate::ticks::every(REGISTER_INTERVAL);
        let mut registrations = 0_u32;
        let mut arrives = false;
        while let Some(_tick) = self.stop.run_until_cancelled(ticks.tick()).await {
            if !registrar.takes_nameservers() {
                registrations = 0;
                arrives = false;
                intercepts.store(false, Ordering::Relaxed);
                continue;
            }

            // Rules that were installed for another port would drop the queries.
            if registrations.is_multiple_of(REGISTRATIONS_PER_PROBE) {
                let lookup = capture::answers_for_services(self.range.dns_address(), &self.suffix);
                arrives = lookup.await.unwrap_or(false);
            }

            registrations = if arrives { registrations.wrapping_add(1) } else { 0 };
            intercepts.store(arrives, Ordering::Relaxed);
            if arrives {
                self.register(&registrar, has_ipv6, true);
            }
        }
        self.register(&registrar, has_ipv6, false);
    }

    fn register(&self, registrar: &Registrar, has_ipv6: bool, intercepts: bool) {
        if !registrar.takes_nameservers() {
            return;
        }
        let text = fs::read_to_string(Path::new(RESOLV_CONF)).unwrap_or_default();
        let servers = ResolvConf::parse(&text).servers(self.range);
        // systemd-resolved forwards the names of the mesh by itself.
        let intercepted = servers.iter().filter(|server| !capture::is_stub(server) && (has_ipv6 || server.is_ipv4()));
        intercepted.for_each(|server| registrar.set_nameserver(*server, intercepts));
    }

    /// Periodically resolves a name of the mesh through the system resolver.
    pub(crate) async fn monitor_lookups(self: Arc<Self>) {
        let mut ticks = crate::ticks::every(LOOKUP_INTERVAL);
        while self.has_dns.load(Ordering::Relaxed) && self.stop.run_until_cancelled(ticks.tick()).await.is_some() {
            let finds = self.names_resolve().await;
            let before = self.state.lock().names_resolve.replace(finds);
            if before == Some(true) && !finds && !self.stop.is_cancelled() {
                tracing::warn!(
                    "programs of this host no longer find services by name: run `{}`",
                    self.install_command()
                );
            }
        }
    }

    async fn names_resolve(&self) -> bool {
        let lookup = tokio::net::lookup_host((capture::agent_name(&self.suffix), 0));
        let is_ours = |found: SocketAddr| matches!(found.ip(), IpAddr::V4(ip) if self.range.contains(ip));
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await;
        found.is_ok_and(|found| found.is_ok_and(|mut found| found.any(is_ours)))
    }

    /// Stops the interception: DNS queries go to their original server again.
    pub(crate) fn end(&self) {
        self.stop.cancel();
    }

    /// Results for `starling check`.
    pub(crate) async fn check(&self, listeners: Vec<ListenerReport>) -> Vec<CheckReport> {
        let mut reports = Vec::new();
        if self.has_dns.load(Ordering::Relaxed) {
            reports.push(self.check_redirect().await);
        }
        if let Some(table) = self.state.lock().lost_table {
            let found = format!("the nftables table `ip {table}` was removed");
            reports.push(CheckReport::warning("capture", found, self.install_command()));
        }

        let port_conflicts = {
            let state = self.state.lock();
            [&state.withheld_names[..], &state.port_conflicts[..]].concat()
        };
        let hint = self.port_conflict_hint();
        reports.extend(port_conflicts.into_iter().map(|found| CheckReport::warning("ports", found, &hint)));

        for ListenerReport { name, address, .. } in listeners.iter().filter(|listener| listener.state == BOUND) {
            if !address.ip().is_loopback() && !capture::is_own_address(address.ip()) {
                let found = format!("{name} listens at {address}, but this host does not have that address");
                reports.push(CheckReport::warning(
                    "ports",
                    found,
                    "start the containers of that bridge, or correct the address",
                ));
            }
        }

        for listener in listeners.iter().filter(|listener| listener.state != BOUND) {
            let address = listener.address;
            let owner = tokio::task::spawn_blocking(move || capture::find_port_owner(address)).await;
            let owner = owner.ok().flatten().map_or_default(|owner| format!(", by {owner}"));
            let found = format!("{} is not served at {}: {}{owner}", listener.name, listener.address, listener.state);
            let hint = format!("stop the program that has the port, or set {}; then restart the agent", listener.name);
            reports.push(CheckReport::warning("ports", found, hint));
        }
        reports
    }

    async fn check_redirect(&self) -> CheckReport {
        let redirected = capture::redirect_works(self.range).await;
        if redirected && !capture::redirect_covers(self.range).await {
            let found = format!("the redirect is installed for another range than dns.vip_range, {}", self.range);
            return CheckReport::warning("capture", found, self.install_command());
        }
        if !redirected && capture::is_loopback_untracked(self.range).await {
            let found = "the redirect has no effect: connection tracking is off for the loopback interface";
            let hint = "remove the firewall's notrack rules for lo: see `nft list ruleset` or `iptables -t raw -S`";
            return CheckReport::warning("capture", found, hint);
        }

        match check_names(&self.suffix, self.names_resolve().await, redirected, was_installed()) {
            Ok(found) => CheckReport::ok("capture", found),
            Err(found) => CheckReport::warning("capture", found, self.install_command()),
        }
    }

    /// Publishes the same results as metrics.
    pub(crate) fn publish(&self, reports: &[ListenerReport]) {
        let state = self.state.lock();
        let as_gauge = |yes: bool| if yes { 1.0 } else { 0.0 };
        for (part, works) in
            [("names", state.names_resolve), ("addresses", state.redirected), ("datagrams", Some(state.udp_redirected))]
        {
            metrics::gauge!("starling_capture_works", "part" => part).set(as_gauge(works.unwrap_or(false)));
        }
        metrics::gauge!("starling_service_ports_taken").set(state.port_conflicts.len() as f64);
        for report in reports {
            let labels = [("name", report.name.clone()), ("address", report.address.to_string())];
            metrics::gauge!("starling_listener_bound", &labels).set(as_gauge(report.state == BOUND));
        }
    }
}

pub(crate) fn describe_capture_metrics() {
    metrics::describe_gauge!(
        "starling_capture_works",
        "Whether programs of this host reach the agent by service names, by their addresses over TCP, and by redirected datagrams."
    );
    metrics::describe_gauge!(
        "starling_service_ports_taken",
        "Addresses of services that are not served on this host, since another program has the port."
    );
    metrics::describe_gauge!(
        "starling_listener_bound",
        "Whether the agent listens on an address of its configuration."
    );
}

/// Asks systemd to reinstall the rules: starling-capture-restore.path watches this file.
pub(crate) fn request_rules() {
    let Some(directory) = env::var_os("RUNTIME_DIRECTORY") else { return };
    if let Err(error) = fs::write(Path::new(&directory).join("rules-missing"), "") {
        tracing::warn!(%error, "cannot request that the capture rules are restored");
    }
}

/// Redirects traffic to the configured ports while the node runs. `listen` is the capture port.
pub(crate) async fn keep_configured_ports(registrars: Vec<Registrar>, listen: u16) {
    let mut ticks = crate::ticks::every(REGISTER_INTERVAL);
    loop {
        ticks.tick().await;
        for registrar in &registrars {
            registrar.use_configured_ports(listen);
        }
    }
}

/// The command that installs the redirect for the agent with this configuration.
pub(crate) fn install_command(loaded: &Loaded) -> String {
    let mut command = DEFAULT_INSTALL_COMMAND.to_owned();
    let main = loaded.files.first().filter(|file| file.parent().is_none_or(|parent| !parent.ends_with("conf.d")));
    if let Some(file) = main.filter(|file| *file != Path::new(default::FILE)) {
        let _ = write!(command, " -c {}", file.display());
    }

    // Without the option, the command takes the owner of the key as the agent's user.
    let user = unistd::geteuid();
    let key = loaded.config.identity.dir.join("node.key");
    if !user.is_root() && !fs::metadata(key).is_ok_and(|key| key.uid() == user.as_raw()) {
        let _ = write!(command, " --agent-user {user}");
    }
    command
}

/// Whether `starling capture install` has added the agent to `resolv.conf`.
fn was_installed() -> bool {
    fs::read_to_string(RESOLV_CONF).is_ok_and(|text| ResolvConf::parse(&text).has_our_lines)
}

/// Returns `Err` if service names do not resolve to the agent.
fn check_names(suffix: &str, names_resolve: bool, redirected: bool, was_installed: bool) -> Result<String, String> {
    let why = match (names_resolve, redirected) {
        (true, _) => return Ok(format!("*.{suffix} leads here")),
        (false, true) => ": this host's resolver does not query the agent",
        (false, false) if was_installed => ": the redirect is gone, possibly after a reload of nftables",
        (false, false) => "",
    };
    Err(format!("*.{suffix} does not lead here{why}"))
}

struct Lease {
    redirect: RedirectLease,
    families: AddressFamilies,
    /// The reserved capture port is bound.
    is_reserved: bool,
}

/// Keeps the redirects of ports, users and namespaces active while the node serves, with one lease per network
/// namespace.
pub(crate) struct Redirects {
    leases: Vec<Lease>,
    /// The last logged state of each lease. Locked during a renewal or release.
    logged: Mutex<Vec<Option<Result<bool, io::ErrorKind>>>>,
    stop: CancellationToken,
}

impl Redirects {
    /// Opens the leases without activating them.
    pub(crate) fn new(bound: &BoundSockets, config: &Config) -> Arc<Self> {
        let mut leases = Vec::new();
        let mut add = |lease: io::Result<RedirectLease>, ipv6, is_reserved| match lease {
            Ok(lease) => {
                leases.push(Lease { redirect: lease, families: AddressFamilies { ipv4: true, ipv6 }, is_reserved });
            }
            Err(error) => tracing::debug!(%error, "this kernel has no nftables: only virtual IPs are captured"),
        };

        let listens = |Listen { address, .. }: Listen| address.is_ipv4() && bound.is_bound(address);
        if bound.captures_reserved || config.capture.listen.is_some_and(listens) {
            add(RedirectLease::open(), bound.captures_ipv6, bound.captures_reserved);
        }
        for namespace in &bound.namespaces {
            let lease = namespace.netns.run(RedirectLease::open).and_then(|lease| lease);
            add(lease, namespace.captures_ipv6, namespace.is_reserved);
        }

        let logged = Mutex::new(vec![None; leases.len()]);
        Arc::new(Self { leases, logged, stop: CancellationToken::new() })
    }

    /// Renews the leases until [`Redirects::end`]. Uses another thread, because the kernel may take 20 ms.
    pub(crate) async fn keep_active(self: Arc<Self>) {
        let mut ticks = crate::ticks::every(LEASE_RENEWAL_INTERVAL);
        while !self.leases.is_empty() && self.stop.run_until_cancelled(ticks.tick()).await.is_some() {
            let this = Arc::clone(&self);
            let _renewed = tokio::task::spawn_blocking(move || this.renew()).await;
        }
    }

    fn renew(&self) {
        let mut logged = self.logged.lock();
        if self.stop.is_cancelled() {
            return;
        }
        for (entry, logged) in self.leases.iter().zip(logged.iter_mut()) {
            let state = entry.redirect.renew(entry.families, entry.is_reserved).map_err(|error| error.kind());
            if *logged != Some(state) {
                match state {
                    Ok(true) => tracing::info!("selected ports, users or a namespace are captured"),
                    Ok(false) => {}
                    // Most nodes are unprivileged and need no lease.
                    Err(error) => tracing::debug!(%error, "cannot renew the redirect lease"),
                }
            }
            *logged = Some(state);
        }
    }

    /// Ends the redirects: new connections go to their original destination.
    pub(crate) fn end(&self) {
        self.stop.cancel();
        // Wait for a running renewal, which would reactivate them.
        let _logged = self.logged.lock();
        for entry in &self.leases {
            if let Err(error) = entry.redirect.release() {
                tracing::debug!(%error, "cannot release the redirect lease");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_admin::CheckState;

    use super::*;

    #[tokio::test]
    async fn port_conflicts_are_reported_with_owner_and_key() {
        let owner = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = owner.local_addr().unwrap();
        let captured = CaptureStatus::new(VirtualIpRange::default(), "mesh", false);
        captured.set_port_conflicts(vec!["127.0.0.1:80 is taken".to_owned()]);
        let report =
            |name: &str, state: &str| ListenerReport { name: name.to_owned(), address, state: state.to_owned() };
        let reports = vec![report("proxy.socks5", BOUND), report("proxy.http", "Address already in use")];
        let reports = captured.check(reports).await;
        let [service, listener] = &reports[..] else { panic!("{reports:?}") };
        for report in [service, listener] {
            assert_eq!((report.check.as_str(), report.state), ("ports", CheckState::Warning));
        }
        assert_eq!(service.found, "127.0.0.1:80 is taken");
        let expected = format!("proxy.http is not served at {address}: Address already in use, by ");
        assert!(listener.found.starts_with(&expected), "{listener:?}");
        assert!(listener.hint.contains("set proxy.http"), "{listener:?}");
    }

    #[test]
    fn unresolved_names_are_reported_with_the_reason() {
        let missing = |redirected, installed| check_names("mesh", false, redirected, installed).unwrap_err();
        assert_eq!(check_names("mesh", true, false, false).as_deref(), Ok("*.mesh leads here"));
        assert_eq!(missing(false, false), "*.mesh does not lead here");
        assert!(missing(false, true).contains("nftables"));
        assert!(missing(true, true).contains("resolver"));
    }
}
