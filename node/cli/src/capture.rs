//! `starling capture`: installs, shows and removes the redirects that send local traffic to the agent.
//!
//! A "shut" or "blocked" port rejects traffic from other hosts, so that they must use the mesh. The "selection" is the
//! traffic that is captured in addition to the virtual IPs. Its redirects are active only while a lease is renewed, so they
//! end when the agent stops. The options of `install` are remembered in a file beside the configuration.

mod host_setup;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use ipnet::IpNet;
use nix::sched::{CloneFlags, setns};
use nix::unistd;
use serde_json::json;
use starling_config::{self as config, Config, Host, Listen, Loaded, User, default};
use starling_host::capture::{
    self, AddressFamilies, CaptureConfig, CaptureError, NftError, OptionalRules, RedirectLease, Remembered,
    RememberedFile, ResolverError, ResolverKind, Selection,
};
use starling_proto::joined;
use tokio::net::TcpStream;
use tokio::time::MissedTickBehavior;

use crate::args::{Configuration, Global, MainFile, path};
use crate::failure::{Exit, Failure};
use crate::output::{print_result, write_stdout};
use crate::runtime::{ShutdownSignals, block_on};
use host_setup::HostSetup;

/// User that the packages run the agent as.
const AGENT_USER: &str = "starling";
/// Private key of the node, which belongs to the user who runs the agent.
const NODE_KEY: &str = "node.key";
/// A lease expires after five seconds.
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "one exists in a process")]
pub(super) enum Verb {
    /// Redirect DNS names and virtual IPs of the mesh to the agent of this host; needs root, once. On request also
    /// TCP to ports, of users, or of a network namespace. Without options, those of the last call apply
    Install {
        #[command(flatten)]
        configuration: Configuration,
        #[command(flatten)]
        namespace: NetnsArguments,
        #[command(flatten)]
        options: SelectionArguments,
        /// Do not change the DNS resolver of the host
        #[arg(long)]
        no_resolver: bool,
        /// Only block ports and install hosts entries and source addresses, for use at boot before the network is up;
        /// redirects are unchanged
        #[arg(long)]
        only_shut: bool,
        /// Change nothing, and print the rules as `nft -j -f -` reads them
        #[arg(long)]
        dry_run: bool,
    },
    /// Remove the redirects, and open all ports
    Uninstall {
        #[command(flatten)]
        main: MainFile,
        #[command(flatten)]
        namespace: NetnsArguments,
        /// Keep blocked ports, hosts entries and source addresses, and let calls to virtual IPs wait for the next `install`
        #[arg(long)]
        keep_shut: bool,
    },
    /// Show which redirects are in place; needs root
    Status {
        #[command(flatten)]
        namespace: NetnsArguments,
    },
    /// Keep the redirects of ports, users and namespaces active while the agent responds, for an unprivileged agent. Runs until
    /// it is stopped; needs root
    Keep {
        #[command(flatten)]
        configuration: Configuration,
        #[command(flatten)]
        namespace: NetnsArguments,
    },
}

/// The network namespace of the redirects.
#[derive(Debug, Args)]
pub(super) struct NetnsArguments {
    /// Another network namespace, such as /run/netns/web
    #[arg(long, value_name = "PATH", value_parser = path())]
    netns: Option<PathBuf>,
}

pub(super) fn run(global: &Global, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Install { configuration, namespace, options, no_resolver, only_shut, dry_run } => {
            let file = RememberedFile::beside(configuration.main.path());
            let before = file.read(namespace.netns.as_deref()).map_err(|error| unreadable(&file, &error))?;
            let configured = match AgentSettings::load(configuration, &global.admin) {
                Err(error) if !dry_run => return Err(block_remembered_ports(before, namespace.netns, error)),
                configured => configured?,
            };

            let blocked_ports = options.shut(&before.selection.blocked_ports, &configured)?;
            // `--only-shut` keeps the previous selection: it runs before the network is up, when some users may be unknown.
            let selection = if only_shut {
                before.selection
            } else {
                options.selection(before.selection, namespace.netns.is_some())?
            };
            let is_blocked = |port: &u16| blocked_ports.contains(port) || configured.shut.contains(port);
            let mesh_udp_ports = configured.mesh_ports.into_iter().filter(is_blocked).collect();
            let selection = Selection { blocked_ports, mesh_udp_ports, ..selection };
            let remembered = Remembered { selection, configured: configured.shut.clone() };

            let mut settings = configured.select(&remembered.selection);
            settings.netns = namespace.netns;
            settings.remembered = Some(file);
            if no_resolver {
                settings.resolver = None;
            }

            match (dry_run, only_shut) {
                (true, _) => Ok(write_stdout(&(capture::rules(&settings) + "\n"))?),
                (false, true) => shut(global, &settings, &remembered, configured.config),
                (false, false) => install(global, &settings, &remembered, configured.config),
            }
        }
        Verb::Uninstall { main, namespace, keep_shut } => {
            let remembered = Some(RememberedFile::beside(main.path()));
            let settings = CaptureConfig { netns: namespace.netns, remembered, ..CaptureConfig::default() };
            let rules = capture::uninstall(&settings, keep_shut).map_err(|error| failed(&error));
            let setup = if keep_shut || settings.netns.is_some() { Ok(()) } else { host_setup::remove() };
            rules.and(setup)?;

            let removed = if keep_shut { "redirects, resolver entry" } else { "redirects, shut ports, resolver entry" };
            let range = settings.range.to_string();
            print_result(global.output, &range, &json!({ "uninstalled": true }), &[("removed", removed.to_owned())])
        }
        Verb::Status { namespace } => {
            status(global, &CaptureConfig { netns: namespace.netns, ..CaptureConfig::default() })
        }
        Verb::Keep { configuration, namespace } => {
            let settings = AgentSettings::load(configuration, &global.admin)?.settings;
            keep(&CaptureConfig { netns: namespace.netns, ..settings })
        }
    }
}

/// Blocks the previously blocked ports, so that a configuration error does not open them.
fn block_remembered_ports(before: Remembered, netns: Option<PathBuf>, error: Failure) -> Failure {
    let mut selection = before.selection;
    selection.blocked_ports.extend(before.configured);
    if selection.blocked_ports.is_empty() {
        return error;
    }
    let settings = CaptureConfig { selection, netns, ..CaptureConfig::default() };
    capture::shut_ports(&settings).map_or_else(|error| failed(&error), |()| error)
}

/// Blocks the selected ports without changing the redirects.
fn shut(
    global: &Global,
    settings: &CaptureConfig,
    remembered: &Remembered,
    host_config: Option<Config>,
) -> Result<(), Failure> {
    let ports = &settings.selection.blocked_ports;
    match capture::shut_ports(settings) {
        // Without nftables, there is nothing to unblock.
        Err(CaptureError::Redirect(NftError::Missing(_))) if ports.is_empty() => {}
        // A namespace that does not exist yet has no ports.
        Err(CaptureError::Namespace { source, .. }) if source.kind() == ErrorKind::NotFound => {}
        done => done.map_err(|error| failed(&error))?,
    }
    let forgotten = remember(settings, remembered);
    let setup = set_up_host(settings, host_config);

    let value = json!({ "netns": settings.netns, "shut": ports, "forgotten": forgotten, "host": setup });
    let mut lines = vec![("shut", describe_blocked(ports))];
    lines.extend(setup.lines());
    lines.extend(forgotten.map(|why| ("forgotten", why)));
    print_result(global.output, &joined(ports), &value, &lines)
}

fn describe_blocked(ports: &BTreeSet<u16>) -> String {
    if ports.is_empty() { "no port".to_owned() } else { format!("to other hosts: TCP port {}", joined(ports)) }
}

fn install(
    global: &Global,
    settings: &CaptureConfig,
    remembered: &Remembered,
    host_config: Option<Config>,
) -> Result<(), Failure> {
    let report = capture::install(settings).map_err(|error| failed(&error))?;
    let forgotten = remember(settings, remembered);
    let setup = set_up_host(settings, host_config);

    let resolver = report.resolver.map(|kind| match kind {
        ResolverKind::SystemdResolved => "systemd-resolved",
        ResolverKind::ResolvConf => "/etc/resolv.conf",
    });
    let range = report.range.to_string();
    let listen = settings.listen.to_string();
    let shut = &settings.selection.blocked_ports;
    let captured = describe_selection(&settings.selection);
    let limits = report.skipped.get(&OptionalRules::Registrations);
    let value = json!({
        "range": range, "listen": listen, "suffix": settings.suffix, "nameserver": report.nameserver,
        "resolver": resolver, "netns": settings.netns, "captured": captured, "shut": shut, "limits": limits,
        "skipped": report.skipped, "forgotten": forgotten, "host": setup,
    });

    let mut lines = vec![
        ("redirect", format!("TCP to {range} goes to the agent")),
        ("names", format!("*.{} are resolved at {}", settings.suffix, report.nameserver)),
        ("resolver", resolver.map_or_else(|| "unchanged".to_owned(), |name| format!("{name} is configured"))),
    ];
    lines.extend(captured.map(|what| ("captured", format!("{what}, while the agent runs"))));
    if !shut.is_empty() {
        lines.push(("shut", describe_blocked(shut)));
    }
    lines.extend(setup.lines());
    lines.extend(limits.map(|why| ("limits", format!("programs linked with musl may not find services: {why}"))));
    lines.extend(report.skipped.iter().map(|(rules, why)| ("skipped", format!("{rules}: {why}"))));
    lines.extend(forgotten.map(|why| ("forgotten", why)));
    print_result(global.output, &range, &value, &lines)
}

/// Changes nothing if the capture is for another network namespace.
fn set_up_host(settings: &CaptureConfig, config: Option<Config>) -> HostSetup {
    if settings.netns.is_none() { host_setup::install(config) } else { HostSetup::default() }
}

/// Saves the options for later calls. Returns a message if that fails.
fn remember(settings: &CaptureConfig, remembered: &Remembered) -> Option<String> {
    let file = settings.remembered.as_ref()?;
    let error = file.write(settings.netns.as_deref(), remembered).err()?;
    Some(format!("repeat the options of this call in the next one: {}: {error}", file.path().display()))
}

fn unreadable(file: &RememberedFile, error: &io::Error) -> Failure {
    let denied = error.kind() == ErrorKind::PermissionDenied;
    let hint = if denied { "run this as root" } else { "remove the file, and repeat all options" };
    let message = format!("{}: the options of earlier calls cannot be read: {error}", file.path().display());
    Failure::new(if denied { Exit::Denied } else { Exit::Failed }, message, hint)
}

fn status(global: &Global, settings: &CaptureConfig) -> Result<(), Failure> {
    let found = capture::status(settings);
    let redirect = found.redirect.map_err(|error| failed(&error.into()))?;
    let resolver = found.resolver.transpose().map_err(|error| failed(&error.into()))?;
    let standing = found.standing;
    let value = json!({
        "redirect": redirect, "resolver": resolver, "captures": standing.captures, "active": standing.active,
        "shut": standing.blocked_ports,
    });

    let installed = |is_installed: bool| if is_installed { "installed" } else { "not installed" }.to_owned();
    let captured = match (standing.captures, standing.active) {
        (false, _) => "only virtual IPs".to_owned(),
        (true, true) => "the selected traffic".to_owned(),
        (true, false) => {
            "nothing now: no agent keeps it active (it needs CAP_NET_ADMIN, or `starling capture keep`)".to_owned()
        }
    };
    let shut = if standing.blocked_ports.is_empty() { "no port".to_owned() } else { joined(&standing.blocked_ports) };
    let lines = [
        ("redirect", installed(redirect)),
        ("resolver", resolver.map_or_else(|| "unchanged".to_owned(), installed)),
        ("captured", captured),
        ("shut", shut),
    ];
    print_result(global.output, if redirect { "installed" } else { "not installed" }, &value, &lines)
}

/// The capture settings in the configuration of this host's agent.
struct AgentSettings {
    settings: CaptureConfig,
    /// The gossip port and the QUIC port, in this order.
    mesh_ports: [u16; 2],
    /// `capture.shut`
    shut: BTreeSet<u16>,
    /// `None` on a host without a configuration.
    config: Option<Config>,
}

impl AgentSettings {
    /// `admin`: socket of the agent, which belongs to the user who runs it. Defaults apply if nothing is configured.
    fn load(configuration: Configuration, admin: &Path) -> Result<Self, Failure> {
        let owner = |path: &Path| fs::metadata(path).ok().map(|file| file.uid());
        let is_unconfigured = configuration.main.config.is_none() && configuration.set.is_empty();
        if is_unconfigured && !Path::new(default::FILE).exists() {
            let settings = CaptureConfig { agents: owner(admin).into_iter().collect(), ..CaptureConfig::default() };
            let mesh_ports = [default::GOSSIP_PORT, default::QUIC_PORT];
            return Ok(Self { settings, mesh_ports, shut: BTreeSet::new(), config: None });
        }

        let mut host = Host::detect();
        // Rules do not depend on the address of the host, which may have none yet. The placeholder is from RFC 5737.
        host.address = host.address.or(Some(Ipv4Addr::new(192, 0, 2, 1).into()));
        let loaded = config::load(&configuration.sources(), &host)?;
        let Config { capture, dns, mesh, identity, .. } = &loaded.config;

        let settings = CaptureConfig {
            range: dns.vip_range,
            listen: address(&loaded, "capture.listen", capture.listen)?,
            dns: address(&loaded, "dns.listen", dns.listen)?,
            suffix: dns.suffix.clone(),
            agents: [owner(&identity.dir.join(NODE_KEY)), owner(admin)].into_iter().flatten().collect(),
            ..CaptureConfig::default()
        };
        let mesh_ports = [mesh.gossip_port, mesh.quic_port];
        Ok(Self { settings, mesh_ports, shut: capture.shut.clone(), config: Some(loaded.config) })
    }

    /// Combines the configuration with the selection of the options.
    fn select(&self, options: &Selection) -> CaptureConfig {
        let mut selection = options.clone();
        selection.exclude_ports.extend(self.mesh_ports);
        selection.blocked_ports.extend(&self.shut);
        if selection.agent_users.is_empty() {
            selection.agent_users.extend(User::Name(AGENT_USER.to_owned()).uid());
        }
        CaptureConfig { selection, ..self.settings.clone() }
    }
}

fn address(loaded: &Loaded, key: &str, listen: Option<Listen>) -> Result<SocketAddrV4, Failure> {
    let what = match listen.map(|listen| listen.address) {
        Some(SocketAddr::V4(address)) => return Ok(address),
        Some(SocketAddr::V6(address)) => format!("{address} cannot be redirected to"),
        None => "is off, but capture redirects to it".to_owned(),
    };
    let problem = loaded.key(key).problem(what, "write an IPv4 loopback address, such as \"127.0.0.1:PORT\"");
    Err(starling_config::ConfigError::from(problem).into())
}

fn failed(error: &CaptureError) -> Failure {
    let denied = match error {
        CaptureError::Redirect(NftError::NoPrivilege(_)) => true,
        CaptureError::Resolver(ResolverError::File { source, .. }) | CaptureError::Namespace { source, .. } => {
            source.kind() == ErrorKind::PermissionDenied
        }
        _ => false,
    };
    Failure::new(if denied { Exit::Denied } else { Exit::Failed }, error.to_string(), "")
}

/// Traffic to capture in addition to the virtual IPs.
#[derive(Debug, Args)]
pub(super) struct SelectionArguments {
    /// Redirect TCP to this port; with --user, only of that user
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    port: Vec<u16>,
    /// Redirect TCP of this user, by name or number
    #[arg(long, value_name = "USER")]
    user: Vec<String>,
    /// Redirect TCP of this group, by name or number
    #[arg(long, value_name = "GROUP")]
    group: Vec<String>,
    /// Redirect all TCP that leaves the host; the default with --netns
    #[arg(long, conflicts_with_all = ["port", "user", "group"])]
    all: bool,
    /// Do not redirect TCP to this port
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    exclude_port: Vec<u16>,
    /// Do not redirect TCP to this network or address
    #[arg(long, value_name = "CIDR", value_parser = capture::network)]
    exclude_cidr: Vec<IpNet>,
    /// User that an unprivileged agent runs as; its connections are not redirected [default: starling, if
    /// that user exists]
    #[arg(long, value_name = "USER")]
    agent_user: Option<String>,
    /// Reject TCP and UDP traffic from other hosts to this port, so that they must use the mesh; until --open or `uninstall`
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    shut: Vec<u16>,
    /// Accept traffic from other hosts to this port again
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    open: Vec<u16>,
}

impl SelectionArguments {
    /// The selection of this call, or the previous one if it has no options. A namespace defaults to all traffic.
    fn selection(self, before: Selection, of_namespace: bool) -> Result<Selection, Failure> {
        let has_no_selector = self.port.is_empty() && self.user.is_empty() && self.group.is_empty();
        let has_options =
            !has_no_selector || self.all || !self.exclude_port.is_empty() || !self.exclude_cidr.is_empty();
        let mut selection = if has_options || (of_namespace && !before.captures()) {
            Selection {
                all: self.all || (of_namespace && has_no_selector),
                ports: self.port.into_iter().collect(),
                users: self.user.iter().map(|name| uid(name)).collect::<Result<_, _>>()?,
                groups: self.group.iter().map(|name| gid(name)).collect::<Result<_, _>>()?,
                exclude_ports: self.exclude_port.into_iter().collect(),
                exclude_nets: self.exclude_cidr,
                agent_users: before.agent_users,
                blocked_ports: before.blocked_ports,
                mesh_udp_ports: before.mesh_udp_ports,
            }
        } else {
            before
        };

        if let Some(name) = &self.agent_user {
            selection.agent_users = [uid(name)?].into();
        }
        if selection.agent_users.contains(&0) {
            let what = "the agent's user is root, so no program of root would be captured";
            return Err(Failure::new(
                Exit::Failed,
                what,
                "leave --agent-user out: an agent of root marks its connections",
            ));
        }
        Ok(selection)
    }

    /// The ports to block. A port stays blocked until `--open` names it.
    fn shut(&self, before: &BTreeSet<u16>, configured: &AgentSettings) -> Result<BTreeSet<u16>, Failure> {
        // `mesh_ports[1]` is the QUIC port.
        if let Some(port) = self.shut.iter().find(|port| configured.mesh_ports[1] == **port) {
            let what = format!("other nodes need port {port}, which belongs to the mesh");
            return Err(Failure::new(Exit::Failed, what, "shut ports of programs only"));
        }
        if let Some(port) = self.open.iter().find(|port| configured.shut.contains(port)) {
            let what = format!("port {port} is shut by the configuration");
            return Err(Failure::new(Exit::Failed, what, "remove it from capture.shut"));
        }
        Ok(before.iter().chain(&self.shut).copied().filter(|port| !self.open.contains(port)).collect())
    }
}

fn uid(text: &str) -> Result<u32, Failure> {
    let user = text.parse().map_or_else(|_| User::Name(text.to_owned()), User::Id);
    user.uid().ok_or_else(|| Failure::new(Exit::NotFound, format!("this host has no user '{text}'"), ""))
}

fn gid(text: &str) -> Result<u32, Failure> {
    if let Ok(gid) = text.parse() {
        return Ok(gid);
    }

    match unistd::Group::from_name(text) {
        Ok(Some(group)) => Ok(group.gid.as_raw()),
        Ok(None) | Err(_) => Err(Failure::new(Exit::NotFound, format!("this host has no group '{text}'"), "")),
    }
}

/// Describes the traffic that is captured in addition to the virtual IPs.
fn describe_selection(selection: &Selection) -> Option<String> {
    if !selection.captures() {
        return None;
    }
    if selection.all {
        return Some("all TCP".to_owned());
    }

    let mut owners = Vec::new();
    if !selection.users.is_empty() {
        owners.push(format!("user {}", joined(&selection.users)));
    }
    if !selection.groups.is_empty() {
        owners.push(format!("group {}", joined(&selection.groups)));
    }

    let ports = (!selection.ports.is_empty()).then(|| format!(" to port {}", joined(&selection.ports)));
    let owners = (!owners.is_empty()).then(|| format!(" of {}", owners.join(" or ")));
    Some(format!("TCP{}{}", ports.unwrap_or_default(), owners.unwrap_or_default()))
}

/// `starling capture keep`: renews the redirect lease while the agent responds. Runs until a signal.
fn keep(settings: &CaptureConfig) -> Result<(), Failure> {
    if let Some(path) = &settings.netns {
        let entered = File::open(path).and_then(|file| Ok(setns(file, CloneFlags::CLONE_NEWNET)?));
        entered.map_err(|error| lease_failure(&format!("'{}' cannot be entered", path.display()), &error))?;
    }
    let lease = RedirectLease::open().map_err(|error| lease_failure("this kernel has no nftables", &error))?;
    block_on(renew_lease(settings, &lease))
}

async fn renew_lease(settings: &CaptureConfig, lease: &RedirectLease) -> Result<(), Failure> {
    let mut signals = ShutdownSignals::listen()?;
    let mut ticks = tokio::time::interval(LEASE_RENEWAL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = signals.next() => break,
            _ = ticks.tick() => {}
        }

        let done = if capture::redirect_works(settings.range).await {
            // Probe on which ports and address families the agent listens.
            let reserved = capture::reserved_port(settings.listen.port(), capture::CAPTURE_PORT);
            let is_reserved = TcpStream::connect((Ipv4Addr::LOCALHOST, reserved)).await.is_ok();
            let port = if is_reserved { reserved } else { settings.listen.port() };
            let ipv6 = TcpStream::connect((Ipv6Addr::LOCALHOST, port)).await.is_ok();
            lease.renew(AddressFamilies { ipv4: true, ipv6 }, is_reserved)
        } else {
            lease.release()
        };
        done.map_err(|error| lease_failure("cannot renew the redirect lease", &error))?;
    }
    lease.release().map(drop).map_err(|error| lease_failure("cannot release the redirect lease", &error))
}

fn lease_failure(what: &str, error: &io::Error) -> Failure {
    let denied = error.kind() == ErrorKind::PermissionDenied;
    let hint = if denied { "run this as root" } else { "" };
    Failure::new(if denied { Exit::Denied } else { Exit::Failed }, format!("{what}: {error}"), hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selection_is_described() {
        let ports = Selection { ports: [80, 5432].into(), ..Selection::default() };
        assert_eq!(describe_selection(&ports).as_deref(), Some("TCP to port 80, 5432"));
        let users = Selection { users: [7].into(), groups: [9].into(), ..ports };
        assert_eq!(describe_selection(&users).as_deref(), Some("TCP to port 80, 5432 of user 7 or group 9"));
        assert_eq!(describe_selection(&Selection { all: true, ..users }).as_deref(), Some("all TCP"));
        assert_eq!(describe_selection(&Selection { blocked_ports: [1].into(), ..Selection::default() }), None);
    }
}
