//! The interfaces and nftables rules that take the frames of a host past the bridge, to the switch process.
//!
//! A port is the bridge interface of one host. Its tap is a veth pair: the kernel diverts frames into one end, and the
//! switch reads them from the other.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::port::SwitchPort;

/// Creates a veth pair for each port. `gso_max_segs` makes the kernel split large writes into the packets that a real
/// link would carry, so that loss and bandwidth act on those.
pub(super) async fn create_taps(ports: &[SwitchPort]) -> anyhow::Result<()> {
    let mut batch = String::new();
    for port in ports {
        let input = port.tap_input();
        let output = port.tap_output();
        writeln!(batch, "link add {input} gso_max_segs 1 type veth peer name {output}")?;
        writeln!(batch, "link set {output} arp off up\nlink set {input} arp off up")?;
    }

    // The taps would send IPv6 packets of their own. The file is missing if the kernel has no IPv6.
    let _ = std::fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1");
    run("ip", &["-batch", "-"], &batch).await
}

/// Replaces the rules, so that only the frames of `senders` are diverted. `senders` maps the index of a port to a duration,
/// after which the kernel ends the diversion even if the switch was killed.
pub(super) async fn divert(ports: &[SwitchPort], senders: &BTreeMap<usize, Duration>) -> anyhow::Result<()> {
    let mut rules = "table netdev faults {}\ndelete table netdev faults\ntable netdev faults {\n".to_owned();
    rules.push_str("set senders { type ifname; flags timeout; }\n}\n");

    for (index, time) in senders {
        let port = &ports[*index].interface;
        let tap = ports[*index].tap_input();
        let timeout = format!("{}s{}ms", time.as_secs(), time.subsec_millis() + 1);

        writeln!(rules, "add element netdev faults senders {{ {port} timeout {timeout} }}")?;
        writeln!(rules, "add chain netdev faults {port} {{ type filter hook ingress device {port} priority 0; }}")?;
        writeln!(rules, "add rule netdev faults {port} iifname @senders fwd to {tap}")?;
    }
    run("nft", &["-f", "-"], &rules).await
}

async fn run(program: &str, arguments: &[&str], input: &str) -> anyhow::Result<()> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| program.to_owned())?;

    if let Some(mut stdin) = child.stdin.take() {
        // An early exit shows in the exit status.
        let _ = stdin.write_all(input.as_bytes()).await;
    }

    let output = child.wait_with_output().await?;
    ensure!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
