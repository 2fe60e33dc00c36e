//! The users of the proxies that were on by default.
//!
//! 0.5.0 does not record the entry point of a call. So this looks at the kernel's connections, and at running programs.

use std::fs;
use std::net::SocketAddr;

use starling_admin::ListenerReport;
use starling_config::Loaded;
use starling_proto::Finding;

use super::settings::at_key;

/// The state of a listening socket in `/proc/net/tcp`.
const LISTEN: &str = "0A";

pub(super) fn check(loaded: &Loaded, listeners: &[ListenerReport]) -> Vec<Finding> {
    let is_default_proxy =
        |listener: &&ListenerReport| listener.name.starts_with("proxy.") && !loaded.is_set(&listener.name);

    let finding = |ListenerReport { name, address, .. }: &ListenerReport| {
        let evidence =
            program_with_setting(*address).or_else(|| has_connections(*address).then(|| "a program".to_owned()))?;
        let cause = format!("is off by default now, but {evidence} uses it");
        let key = name.trim_start_matches("proxy.");
        Some(at_key(loaded, name, cause, format!("write {key} = \"{address}\" in [proxy]")))
    };
    listeners.iter().filter(is_default_proxy).filter_map(finding).collect()
}

/// Whether a connection to `address` is open, or has ended within the last minute (`TIME_WAIT`).
fn has_connections(address: SocketAddr) -> bool {
    let SocketAddr::V4(address) = address else { return false };
    let wanted = format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port());

    fs::read_to_string("/proc/net/tcp").unwrap_or_default().lines().any(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        matches!(columns[..], [_, local, remote, state, ..] if state != LISTEN && (local == wanted || remote == wanted))
    })
}

/// A running program with a variable such as `http_proxy` that names `address`.
fn program_with_setting(address: SocketAddr) -> Option<String> {
    let spellings = [address.to_string(), format!("localhost:{}", address.port())];
    let is_setting = |variable: &str| {
        let (name, value) = variable.split_once('=').unwrap_or_default();
        name.to_ascii_lowercase().ends_with("_proxy") && spellings.iter().any(|spelling| value.contains(spelling))
    };

    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid: u32 = process.file_name().to_str()?.parse().ok()?;
        let environment = fs::read(process.path().join("environ")).ok()?;
        if !String::from_utf8_lossy(&environment).split('\0').any(is_setting) {
            return None;
        }

        let name = fs::read_to_string(process.path().join("comm")).ok()?;
        Some(format!("{} (process {pid})", name.trim()))
    })
}
