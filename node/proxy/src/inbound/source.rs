//! The address from which the agent connects to a program (decision 76).

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use starling_config::SourceAddress;
use starling_host::capture::node_sources;
use starling_host::loopback::{default_route_addresses, is_on_this_host};

/// The source of one connection to a program.
#[derive(Debug, Clone, Copy)]
pub(super) struct Source {
    /// `None` leaves the choice to the kernel.
    pub(super) setting: Option<SourceAddress>,
    /// The per-node address of the calling node, if the connection belongs to one.
    pub(super) caller: Option<Ipv4Addr>,
}

/// The host has no address from which the agent may connect to a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum NoSourceAddress {
    /// The configured address is missing.
    #[error("this host does not have the source_address {0}")]
    Fixed(IpAddr),
    /// The range of the per-node addresses has no route.
    #[error("per-node source addresses cannot be used: {} has no local route", node_sources::RANGE)]
    PerNode,
    /// Callers would have to appear as this loopback address.
    #[error("this host has no address but {0} to connect from, and the program may trust that one")]
    OnlyLoopback(IpAddr),
}

impl NoSourceAddress {
    /// How to get an address.
    #[must_use]
    pub fn hint(self) -> String {
        match self {
            Self::Fixed(_) => "write an address of this host, or remove source_address".to_owned(),
            Self::PerNode => "run `sudo starling capture install`, or remove source_address".to_owned(),
            Self::OnlyLoopback(ip) => format!(
                "let the program listen on another address; or write source_address = \"{ip}\" if it may trust all callers"
            ),
        }
    }
}

impl Source {
    /// Calls `connect` with each candidate, until the host has one of them.
    ///
    /// The choice is not cached, so that it follows `capture install` and changes of the host's addresses at once.
    pub(super) async fn connect<T, F>(self, target: SocketAddr, connect: impl Fn(Option<IpAddr>) -> F) -> io::Result<T>
    where
        F: Future<Output = io::Result<T>>,
    {
        let Some(setting @ SourceAddress::Automatic { .. }) = self.setting else {
            return connect(self.candidates(target).next()).await;
        };

        for candidate in self.candidates(target) {
            match connect(Some(candidate)).await {
                Err(error) if is_missing_address(&error) => {
                    tracing::debug!(%candidate, %target, %error, "skipping a source address");
                }
                result => return result,
            }
        }

        if !is_loopback(target) {
            return connect(None).await;
        }

        let missing = missing(setting, target);
        Err(io::Error::new(io::ErrorKind::AddrNotAvailable, format!("{missing}: {}", missing.hint())))
    }

    /// Checks that the host has an address to connect from. Sends no packet.
    pub(super) fn check(self, target: SocketAddr) -> Result<(), NoSourceAddress> {
        let Some(setting) = self.setting else { return Ok(()) };
        if matches!(setting, SourceAddress::Automatic { .. }) && !is_loopback(target) {
            return Ok(());
        }

        let is_usable = |ip| UdpSocket::bind((ip, 0)).and_then(|socket| socket.connect(target)).is_ok();
        if self.candidates(target).any(is_usable) { Ok(()) } else { Err(missing(setting, target)) }
    }

    /// The addresses to connect from, in the order of preference.
    fn candidates(self, target: SocketAddr) -> impl Iterator<Item = IpAddr> {
        let per_node = self.caller.unwrap_or(node_sources::OF_AGENT).into();
        let (known, of_routes) = match self.setting {
            None => ([None, None], None),
            Some(SourceAddress::Fixed(ip)) => ([Some(ip), None], None),
            Some(SourceAddress::PerNode) => ([Some(per_node), None], None),
            // From the host's own address, which the kernel would choose, callers pass for local in Apache and Postfix.
            Some(SourceAddress::Automatic { .. }) if !is_loopback(target) => {
                ([is_on_this_host(target).then_some(per_node), None], None)
            }
            Some(SourceAddress::Automatic { node }) => {
                ([Some(per_node), node], Some(default_route_addresses().filter(|ip| !ip.is_loopback())))
            }
        };

        let all = known.into_iter().flatten().chain(of_routes.into_iter().flatten());
        all.filter_map(move |ip| in_family_of(target.ip(), ip))
    }
}

fn is_loopback(target: SocketAddr) -> bool {
    target.ip().to_canonical().is_loopback()
}

/// `source` as an address of the socket that connects to `target`; `None` if their families differ.
fn in_family_of(target: IpAddr, source: IpAddr) -> Option<IpAddr> {
    match (target.to_canonical(), source.to_canonical()) {
        (IpAddr::V4(_), IpAddr::V4(source)) if target.is_ipv6() => Some(source.to_ipv6_mapped().into()),
        (target, source) => (target.is_ipv4() == source.is_ipv4()).then_some(source),
    }
}

/// With `ip_nonlocal_bind`, any address can be bound, and only `connect` fails.
fn is_missing_address(error: &io::Error) -> bool {
    use io::ErrorKind::{AddrNotAvailable, InvalidInput, NetworkUnreachable};
    matches!(error.kind(), AddrNotAvailable | NetworkUnreachable | InvalidInput)
}

const fn missing(setting: SourceAddress, target: SocketAddr) -> NoSourceAddress {
    match setting {
        SourceAddress::Fixed(ip) => NoSourceAddress::Fixed(ip),
        SourceAddress::PerNode => NoSourceAddress::PerNode,
        SourceAddress::Automatic { .. } if target.is_ipv4() => {
            NoSourceAddress::OnlyLoopback(IpAddr::V4(Ipv4Addr::LOCALHOST))
        }
        SourceAddress::Automatic { .. } => NoSourceAddress::OnlyLoopback(target.ip()),
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    const NODE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
    const CALLER: Ipv4Addr = Ipv4Addr::new(247, 1, 2, 3);
    const AUTOMATIC: Source =
        Source { setting: Some(SourceAddress::Automatic { node: Some(NODE) }), caller: Some(CALLER) };

    /// The source that a host with these addresses uses.
    async fn chosen(source: Source, target: &str, addresses: &[IpAddr]) -> io::Result<Option<IpAddr>> {
        let connect = |ip: Option<IpAddr>| {
            let is_present = ip.is_none_or(|ip| ip.is_loopback() || addresses.contains(&ip.to_canonical()));
            ready(if is_present { Ok(ip) } else { Err(io::ErrorKind::AddrNotAvailable.into()) })
        };
        source.connect(target.parse().unwrap(), connect).await
    }

    #[tokio::test]
    async fn automatic_source_prefers_the_per_node_range_to_the_node_address() {
        let both = [NODE, CALLER.into()];

        assert_eq!(chosen(AUTOMATIC, "127.0.0.1:1", &both).await.unwrap(), Some(CALLER.into()));
        assert_eq!(chosen(AUTOMATIC, "127.0.0.1:1", &[NODE]).await.unwrap(), Some(NODE));

        let mapped = chosen(AUTOMATIC, "[::ffff:127.0.0.1]:1", &both).await.unwrap();
        assert_eq!(mapped, Some(CALLER.to_ipv6_mapped().into()));
    }

    #[tokio::test]
    async fn automatic_source_never_falls_back_to_loopback() {
        for (target, addresses, line) in [
            ("127.0.0.1:1", &[][..], "source_address = \"127.0.0.1\""),
            ("[::1]:1", &[NODE], "source_address = \"::1\""),
        ] {
            let error = chosen(AUTOMATIC, target, addresses).await.unwrap_err().to_string();
            assert!(error.contains(line), "{error}");
        }
    }

    #[tokio::test]
    async fn kernel_chooses_the_source_for_a_program_on_another_host() {
        assert_eq!(chosen(AUTOMATIC, "198.51.100.1:1", &[NODE, CALLER.into()]).await.unwrap(), None);
    }

    #[tokio::test]
    async fn configured_source_has_no_substitute() {
        let per_node = Source { setting: Some(SourceAddress::PerNode), ..AUTOMATIC };
        assert!(chosen(per_node, "127.0.0.1:1", &[NODE]).await.is_err());
    }
}
