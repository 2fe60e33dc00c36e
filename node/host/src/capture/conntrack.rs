//! Detects a firewall that exempts loopback traffic from connection tracking, which redirects need.

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::time::Duration;

use tokio::net::TcpStream;

use super::redirect::original_destination;
use super::registration::Registrar;
use crate::dns::VirtualIpRange;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether the capture rules are installed, but the kernel does not track loopback connections. Needs no privileges.
pub async fn is_loopback_untracked(range: VirtualIpRange) -> bool {
    // The kernel tracks nothing until some rule needs it.
    if !Registrar::open(range).is_ok_and(|registrar| registrar.takes_nameservers()) {
        return false;
    }

    let lookup = async {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        original_destination(&TcpStream::connect(listener.local_addr()?).await?)
    };
    let found = tokio::time::timeout(CONNECT_TIMEOUT, lookup).await;
    matches!(found, Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound)
}
