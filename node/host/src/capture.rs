//! Traffic capture: the redirects and the resolver entry that `starling capture install` creates, the original
//! destination of redirected connections, and listeners on virtual IPs for hosts without the redirect.
//!
//! - [`install`], [`uninstall`], [`status`]: a separate nftables table and a resolver entry; idempotent
//! - [`original_destination`], [`redirect_works`], [`answer_probe`]: used by the agent, without privileges
//! - [`CapturedNamespace`]: the capture of a pod or a container
//! - [`VirtualIpListeners`]: one listener for each virtual IP and port where the redirect is missing
//!
//! A port is *shut* if the rules reject connections from other hosts, so that these must use the mesh.

mod conntrack;
mod early_calls;
mod held_lookups;
mod namespace;
mod nftables;
pub mod node_sources;
mod pod;
mod range_filter;
mod range_route;
mod redirect;
mod redirect_lease;
mod registration;
mod resolv_conf;
mod resolver;
mod ruleset;
mod sets;
mod source_port;
mod syn_filter;
mod table;
mod unanswered_syns;
mod virtual_ip_listeners;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;

pub use conntrack::is_loopback_untracked;
pub use held_lookups::HeldLookups;
pub use namespace::{CapturedNamespace, NamespaceKind};
pub use nftables::NftError;
pub use pod::{
    BridgeRules, DirectFlow, DirectMonitor, DirectReading, DirectTraffic, InboundRules, IpProtocol, NodeRules,
    PodRules, PodSockets, Redirects, ReturnRoute, connect_as,
};
pub use range_route::overlapping_interface;
pub use redirect::{
    CAPTURE_PORT, DNS_PORT, answer_probe, is_probe, original_destination, redirect_covers, redirect_works,
    reserved_port,
};
pub use redirect_lease::{AddressFamilies, RedirectLease};
pub(crate) use registration::expect_tcp_query;
pub use registration::{Registrar, datagram_socket, mark_as_agent, register_datagrams, withdraw_datagrams};
pub use resolv_conf::{ResolvConf, is_stub};
pub use resolver::{ResolverError, ResolverKind, ResolverPaths, agent_name, answers_for_services, is_installed};
pub use ruleset::{InstalledRules, OptionalRules, Remembered, RememberedFile, Selection, is_shut, network};
pub use source_port::{SynSource, save_source_ports};
pub use syn_filter::{SynFilter, SynVerdict};
pub use table::Fingerprint;
pub use virtual_ip_listeners::{ListenerChanges, MAX_LISTENERS, VirtualIpBindError, VirtualIpListeners};

use self::range_filter::Redirected;
use crate::dns::VirtualIpRange;
pub use crate::loopback::is_own_address;
use crate::netns::Netns;
pub use crate::sock_diag::{PortOwner, find_port_owner};

/// Settings of the traffic capture.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CaptureConfig {
    /// TCP connections to these addresses are redirected.
    pub range: VirtualIpRange,
    /// Port of the node for captured connections, `127.0.0.1:4150`.
    pub listen: SocketAddrV4,
    /// DNS port of the node, `127.0.0.1:5391`.
    pub dns: SocketAddrV4,
    /// Users who run the agent, besides root: nobody else may receive its traffic.
    pub agents: BTreeSet<u32>,
    /// Domain of the mesh, `mesh`.
    pub suffix: String,
    /// Location of the resolver entry; `None` leaves the host's resolver unchanged.
    pub resolver: Option<ResolverPaths>,
    /// Traffic captured in addition to virtual IPs.
    pub selection: Selection,
    /// Network namespace; `None` for the current one. The resolver of another namespace is left unchanged.
    pub netns: Option<PathBuf>,
    /// File with the options of this installation, for its removal.
    pub remembered: Option<RememberedFile>,
    /// The `nft` program.
    pub nft: PathBuf,
}

impl Default for CaptureConfig {
    fn default() -> Self {
        Self {
            range: VirtualIpRange::default(),
            listen: SocketAddrV4::new(Ipv4Addr::LOCALHOST, 4150),
            dns: SocketAddrV4::new(Ipv4Addr::LOCALHOST, 5391),
            agents: BTreeSet::new(),
            suffix: "mesh".to_owned(),
            resolver: Some(ResolverPaths::default()),
            selection: Selection::default(),
            netns: None,
            remembered: None,
            nft: nftables::find_nft(),
        }
    }
}

impl CaptureConfig {
    /// Port that DNS is redirected to.
    const fn reserved_dns(&self) -> u16 {
        reserved_port(self.dns.port(), DNS_PORT)
    }

    /// Port that connections are redirected to.
    const fn reserved_listen(&self) -> u16 {
        reserved_port(self.listen.port(), CAPTURE_PORT)
    }

    fn resolver(&self) -> Option<&ResolverPaths> {
        if self.netns.is_none() { self.resolver.as_ref() } else { None }
    }
}

/// Result of [`install`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// TCP connections to this range are redirected.
    pub range: VirtualIpRange,
    /// Address of the DNS server, port 53.
    pub nameserver: Ipv4Addr,
    /// Resolver that uses it; `None` if left unchanged.
    pub resolver: Option<ResolverKind>,
    /// The rules that the kernel or `nft` has refused, each with its error.
    pub skipped: BTreeMap<OptionalRules, String>,
}

/// Result of [`status`].
#[derive(Debug)]
pub struct Status {
    /// Whether the redirect is installed. Listing it requires privileges; [`redirect_works`] does not.
    pub redirect: Result<bool, NftError>,
    /// Other installed rules, if visible.
    pub standing: InstalledRules,
    /// Whether the resolver entry is installed; `None` if the resolver is left unchanged.
    pub resolver: Option<Result<bool, ResolverError>>,
}

/// The cause of a failed installation. Partial changes are undone.
#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    /// The node must listen on 127.0.0.1, where redirects of local traffic end.
    #[error("{key}: the redirect ends at 127.0.0.1, and {address} does not listen there")]
    Address {
        /// Configuration key.
        key: &'static str,
        /// The configured value.
        address: SocketAddrV4,
    },
    /// The redirect could not be installed.
    #[error(transparent)]
    Redirect(#[from] NftError),
    /// The virtual IPs would hide a network of the host.
    #[error("dns.vip_range: {range} overlaps the network of {interface}")]
    Overlap {
        /// The configured range.
        range: VirtualIpRange,
        /// Name and network of the interface.
        interface: String,
    },
    /// The route of the virtual IPs could not be changed.
    #[error("the route of dns.vip_range cannot be changed: {0}")]
    Route(io::Error),
    /// The filter of the virtual IPs could not be removed.
    #[error("the tc filter of dns.vip_range cannot be removed from lo: {0}")]
    Filter(io::Error),
    /// The resolver entry could not be installed.
    #[error(transparent)]
    Resolver(#[from] ResolverError),
    /// The network namespace cannot be entered.
    #[error("the namespace '{}' cannot be entered: {source}", path.display())]
    Namespace {
        /// Path.
        path: PathBuf,
        /// Error of the system.
        source: io::Error,
    },
}

/// Installs the redirect and the resolver entry. Requires privileges; the node itself does not. Idempotent: other
/// settings replace the earlier ones. The redirect is lost on reboot.
pub fn install(config: &CaptureConfig) -> Result<Report, CaptureError> {
    for (key, address) in [("capture.listen", config.listen), ("dns.listen", config.dns)] {
        if ![Ipv4Addr::LOCALHOST, Ipv4Addr::UNSPECIFIED].contains(address.ip()) || address.port() == 0 {
            return Err(CaptureError::Address { key, address });
        }
    }

    let skipped = within(config, |config| {
        if let Some(interface) = overlapping_interface(config.range) {
            return Err(CaptureError::Overlap { range: config.range, interface });
        }

        // The rules come first: without them, other machines could use the route.
        let mut skipped = ruleset::load(&config.nft, config)?;
        let redirected = if skipped.contains_key(&OptionalRules::Registrations) {
            Redirected::OnlyTcp
        } else {
            Redirected::TcpAndUdp
        };
        range_route::install(config.range, redirected).map_err(CaptureError::Route)?;
        if let Err(error) = range_filter::install(config.range, redirected) {
            skipped.insert(OptionalRules::RangeFilter, error.to_string());
        }

        // Calls may be waiting since a firewall reload removed the rules.
        unanswered_syns::redirect(config.range.net());
        Ok(skipped)
    })??;

    let nameserver = config.range.dns_address();
    match config.resolver().map(|resolver| resolver.install(&config.suffix, nameserver)).transpose() {
        Ok(resolver) => Ok(Report { range: config.range, nameserver, resolver, skipped }),
        Err(error) => {
            // An error of the rollback is ignored, so that the caller sees why the installation failed.
            let _undone = uninstall(config, true);
            let _released = within(config, |_| release_range());
            Err(error.into())
        }
    }
}

/// Shuts the ports of the selection, and changes nothing else: for the time before the network is up.
pub fn shut_ports(config: &CaptureConfig) -> Result<(), CaptureError> {
    Ok(within(config, |config| ruleset::load_shut(&config.nft, config))??)
}

/// Removes everything that [`install`] created, from any state. The rules are removed even if the resolver entry cannot be.
/// With `keep_shut`, shut ports stay shut, and calls to virtual IPs wait for the next installation.
pub fn uninstall(config: &CaptureConfig, keep_shut: bool) -> Result<(), CaptureError> {
    if let Err(error) = forget(config, keep_shut) {
        tracing::warn!(%error, "the options of earlier installations are still remembered");
    }

    // The resolver entry first, so that no queries are sent to a missing server.
    let resolver = config.resolver().map_or(Ok(()), ResolverPaths::uninstall);

    let unload = move |config: &CaptureConfig| {
        ruleset::unload(&config.nft, keep_shut)?;
        if keep_shut { Ok(()) } else { release_range() }
    };
    match within(config, unload) {
        // The rules of a deleted namespace are gone.
        Err(CaptureError::Namespace { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
        unloaded => unloaded??,
    }
    Ok(resolver?)
}

/// Removes the route and the filter of the virtual IPs, so that an agent can listen on those of a loopback range.
fn release_range() -> Result<(), CaptureError> {
    range_route::remove().map_err(CaptureError::Route)?;
    range_filter::remove().map_err(CaptureError::Filter)
}

/// Removes the options of this installation from its file, which may not be that of the current configuration.
fn forget(config: &CaptureConfig, keep_shut: bool) -> io::Result<()> {
    let files: BTreeSet<PathBuf> =
        config.remembered.iter().map(|file| file.path().to_owned()).chain(status(config).standing.remembered).collect();
    for file in files.into_iter().map(RememberedFile::at) {
        let mut left = Remembered::default();
        if keep_shut {
            let before = file.read(config.netns.as_deref())?;
            left.selection.blocked_ports = before.selection.blocked_ports;
            left.selection.mesh_udp_ports = before.selection.mesh_udp_ports;
            left.configured = before.configured;
        }
        file.write(config.netns.as_deref(), &left)?;
    }
    Ok(())
}

/// Installed parts on this host.
pub fn status(config: &CaptureConfig) -> Status {
    let found = within(config, |config| ruleset::installed(&config.nft));
    let found = found.map_err(|error| NftError::Failed(error.to_string())).and_then(|found| found);
    let (redirect, standing) = match found {
        Ok((redirect, standing)) => (Ok(redirect), standing),
        Err(error) => (Err(error), InstalledRules::default()),
    };
    Status { redirect, standing, resolver: config.resolver().map(ResolverPaths::is_installed) }
}

/// The rules that [`install`] would load, as input for `nft -j -f -`.
pub fn rules(config: &CaptureConfig) -> String {
    ruleset::text(config)
}

/// Runs `work` in the configured namespace.
fn within<R: Send + 'static>(
    config: &CaptureConfig,
    work: impl FnOnce(&CaptureConfig) -> R + Send + 'static,
) -> Result<R, CaptureError> {
    let Some(path) = &config.netns else { return Ok(work(config)) };
    let failed = |source| CaptureError::Namespace { path: path.clone(), source };
    let config = config.clone();
    Netns::enter(path).and_then(|netns| netns.run(move || work(&config))).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_listen_address_is_refused_before_any_change() {
        for (listen, dns, key) in [
            ("10.0.0.1:4150", "127.0.0.1:5391", "capture.listen"),
            ("127.0.0.1:4150", "127.0.0.2:5391", "dns.listen"),
            ("127.0.0.1:0", "127.0.0.1:5391", "capture.listen"),
        ] {
            let config = CaptureConfig {
                listen: listen.parse().unwrap(),
                dns: dns.parse().unwrap(),
                resolver: None,
                nft: "/nonexistent/nft".into(),
                ..CaptureConfig::default()
            };
            let error = install(&config).unwrap_err();
            assert!(matches!(error, CaptureError::Address { key: found, .. } if found == key), "{error}");
        }
    }

    #[test]
    fn missing_nft_is_reported_and_the_resolver_stays_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let resolv_conf = directory.path().join("resolv.conf");
        std::fs::write(&resolv_conf, "nameserver 10.0.0.2\n").unwrap();
        let resolver = ResolverPaths { resolv_conf: resolv_conf.clone(), ..ResolverPaths::default() };
        let config =
            CaptureConfig { resolver: Some(resolver), nft: "/nonexistent/nft".into(), ..CaptureConfig::default() };
        let error = install(&config).unwrap_err().to_string();
        assert!(error.contains("nftables"), "{error}");
        assert_eq!(std::fs::read_to_string(&resolv_conf).unwrap(), "nameserver 10.0.0.2\n");
    }
}
