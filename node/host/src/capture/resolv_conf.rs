//! Parses `resolv.conf`, and adds or removes the marked lines that name the agent as the first DNS server.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use nix::net::if_::if_nametoindex;

use crate::dns::VirtualIpRange;

const BEGIN: &str = "# starling begin: `starling capture uninstall` removes these lines";
const END: &str = "# starling end";

const DNS_PORT: u16 = 53;
/// Server of a `resolv.conf` without a `nameserver` line (resolv.conf(5)).
const DEFAULT_SERVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), DNS_PORT);

/// Relevant content of `resolv.conf` (resolv.conf(5)).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ResolvConf {
    /// All nameservers in order, including ours. Link-local addresses keep their interface.
    pub nameservers: Vec<SocketAddr>,
    /// Search domains.
    pub search: Vec<String>,
    /// Whether the file contains our lines.
    pub has_our_lines: bool,
    /// Value of `options timeout:` in seconds.
    timeout: Option<u64>,
}

impl ResolvConf {
    /// Default timeout for one server (resolv.conf(5)).
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
    /// Maximum value of the timeout in seconds (resolv.conf(5)).
    const MAX_TIMEOUT: u64 = 30;

    /// Skips invalid lines, as the system's resolver does.
    pub fn parse(text: &str) -> Self {
        let mut parsed = Self { has_our_lines: our_lines(text).is_some(), ..Self::default() };
        for line in text.lines() {
            let mut words = line.split_ascii_whitespace();
            match words.next() {
                Some("nameserver") => parsed.nameservers.extend(words.next().and_then(nameserver)),
                // The last of these lines applies.
                Some("search" | "domain") => {
                    parsed.search = words.map(|domain| domain.trim_matches('.').to_ascii_lowercase()).collect();
                    parsed.search.retain(|domain| !domain.is_empty());
                }
                Some("options") => {
                    let mut timeouts = words.filter_map(|option| option.strip_prefix("timeout:")?.parse().ok());
                    parsed.timeout = timeouts.next_back().or(parsed.timeout);
                }
                _ => {}
            }
        }
        parsed
    }

    /// Timeout of programs on this host for one server.
    pub fn timeout(&self) -> Duration {
        self.timeout.map_or(Self::DEFAULT_TIMEOUT, |seconds| Duration::from_secs(seconds.clamp(1, Self::MAX_TIMEOUT)))
    }

    /// DNS servers of the host, without the agent's.
    pub fn servers(&self, range: VirtualIpRange) -> Vec<SocketAddr> {
        let is_ours = |server: &SocketAddr| matches!(server.ip(), IpAddr::V4(address) if range.contains(address));
        let others: Vec<_> = self.nameservers.iter().copied().filter(|server| !is_ours(server)).collect();
        if others.is_empty() { vec![DEFAULT_SERVER] } else { others }
    }

    /// Whether the first server is a stub listener of systemd-resolved.
    pub fn is_resolved_stub(&self) -> bool {
        self.nameservers.first().is_some_and(is_stub)
    }
}

/// Whether this is a stub listener of systemd-resolved.
pub fn is_stub(server: &SocketAddr) -> bool {
    [Ipv4Addr::new(127, 0, 0, 53), Ipv4Addr::new(127, 0, 0, 54)].map(IpAddr::V4).contains(&server.ip())
}

/// `10.0.0.2`, `fd00::2` or `fe80::1%eth0`.
fn nameserver(text: &str) -> Option<SocketAddr> {
    let (address, zone) = text.split_once('%').map_or((text, None), |(address, zone)| (address, Some(zone)));
    match (address.parse().ok()?, zone) {
        (IpAddr::V6(ip), Some(zone)) => {
            let index = zone.parse().ok().or_else(|| if_nametoindex(zone).ok()).unwrap_or(0);
            Some(SocketAddrV6::new(ip, DNS_PORT, 0, index).into())
        }
        (ip, _) => Some(SocketAddr::new(ip, DNS_PORT)),
    }
}

/// The text with our lines added at the beginning; the rest is unchanged.
///
/// A file without a nameserver implies 127.0.0.1, so this server is written explicitly.
pub(super) fn with_our_lines(text: &str, address: Ipv4Addr) -> String {
    let original = without_our_lines(text);
    let has_servers = original.lines().any(|line| line.split_ascii_whitespace().next() == Some("nameserver"));
    let default = if has_servers { String::new() } else { format!("nameserver {}\n", DEFAULT_SERVER.ip()) };
    format!("{BEGIN}\nnameserver {address}\n{default}{END}\n{original}")
}

/// The text without our lines, otherwise unchanged.
pub(super) fn without_our_lines(text: &str) -> String {
    let mut text = text.to_owned();
    while let Some(lines) = our_lines(&text) {
        text.replace_range(lines, "");
    }
    text
}

fn our_lines(text: &str) -> Option<std::ops::Range<usize>> {
    let start = text.find(BEGIN).filter(|start| *start == 0 || text.as_bytes()[start - 1] == b'\n')?;
    let end = start + text[start..].find(END)? + END.len();
    let newline = usize::from(text.as_bytes().get(end) == Some(&b'\n'));
    Some(start..end + newline)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const OURS: Ipv4Addr = Ipv4Addr::new(127, 77, 0, 53);

    fn servers(text: &str) -> Vec<String> {
        ResolvConf::parse(text).servers(VirtualIpRange::default()).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn our_server_is_added_before_the_original_ones() {
        let original =
            "# by dhcp\nnameserver 10.0.0.2\nnameserver fd00::1\nsearch example.com Corp.example.\noptions ndots:2";
        let text = with_our_lines(original, OURS);
        let parsed = ResolvConf::parse(&text);
        assert_eq!(parsed.nameservers[0], "127.77.0.53:53".parse().unwrap());
        assert_eq!(servers(&text), ["10.0.0.2:53", "[fd00::1]:53"]);
        assert_eq!(parsed.search, ["example.com", "corp.example"]);
        assert!(parsed.has_our_lines && !ResolvConf::parse(original).has_our_lines);
        assert_eq!(with_our_lines(&text, OURS), text, "twice is once");
        assert_eq!(without_our_lines(&text), original);
    }

    #[test]
    fn last_timeout_option_applies() {
        for (text, seconds) in [
            ("nameserver 10.0.0.2\n", 5),
            ("options timeout:1\noptions edns0\n", 1),
            ("options rotate timeout:3 attempts:1 timeout:2\n", 2),
            ("options timeout:0\n", 1),
            ("options timeout:900\n", 30),
            ("options timeout:x timeout\n", 5),
        ] {
            assert_eq!(ResolvConf::parse(text).timeout(), Duration::from_secs(seconds), "{text}");
        }
    }

    #[test]
    fn link_local_nameserver_keeps_its_interface() {
        let index = if_nametoindex("lo").unwrap();
        assert_eq!(servers("nameserver fe80::1%lo"), [format!("[fe80::1%{index}]:53")]);
        assert_eq!(servers("nameserver fe80::1%7"), ["[fe80::1%7]:53"]);
        assert_eq!(servers("nameserver fe80::1%gone0"), ["[fe80::1]:53"]);
    }

    #[test]
    fn missing_nameserver_means_localhost() {
        let original = "search example.com\n";
        assert_eq!(servers(original), ["127.0.0.1:53"]);
        let text = with_our_lines(original, OURS);
        assert_eq!(
            ResolvConf::parse(&text).nameservers.len(),
            2,
            "programs find other names while the agent is stopped"
        );
        assert_eq!(servers(&text), ["127.0.0.1:53"]);
        assert_eq!(without_our_lines(&text), original);
    }

    #[test]
    fn stub_of_systemd_resolved_is_recognized() {
        assert!(ResolvConf::parse("nameserver 127.0.0.53\noptions edns0\n").is_resolved_stub());
        assert!(!ResolvConf::parse("nameserver 10.0.0.2\nnameserver 127.0.0.53\n").is_resolved_stub());
        assert!(!ResolvConf::parse("").is_resolved_stub());
    }

    #[test]
    fn invalid_lines_are_skipped() {
        assert_eq!(
            ResolvConf::parse("nameserver\nnameserver x\n nameserver 1.1.1.1 # a\n;nameserver 2.2.2.2\n").nameservers,
            [SocketAddr::from(([1, 1, 1, 1], 53))]
        );
    }

    proptest! {
        #[test]
        fn removing_our_lines_restores_the_file(original in "[ -~\\n]{0,200}") {
            prop_assert_eq!(without_our_lines(&with_our_lines(&original, OURS)), original);
        }
    }
}
