//! `starling-launcher`: the launcher for scripts.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::{self, PathBuf};

use anyhow::Context;
use clap::Parser;
use starling_launcher::{Mesh, keep_addresses_after_exec, loopback_address};

/// Adds a node to the mesh in a directory, and replaces this process with the node's agent.
///
/// The first call creates the certificate authority, and its node is the seed of the others. The node's files, such as
/// `starling.toml` and `admin.sock`, are in DIR/NAME.
#[derive(Parser)]
struct Arguments {
    /// The `starling` program, of any version
    starling: PathBuf,
    /// Directory of the mesh; it must exist
    dir: PathBuf,
    /// Name of the node
    name: String,
    /// Address of the node [default: an unused loopback address]
    #[arg(long)]
    ip: Option<Ipv4Addr>,
    /// Keep the default listeners and VIP range, which conflict with other nodes of the same host
    #[arg(long)]
    own_host: bool,
    /// Service in the node's certificate; repeatable
    #[arg(long)]
    service: Vec<String>,
    /// More configuration; repeatable
    #[arg(long, value_name = "TOML")]
    config: Vec<String>,
    /// Program that runs the agent, with its arguments, such as valgrind
    #[arg(last = true)]
    wrapper: Vec<String>,
}

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let dir = path::absolute(&arguments.dir)?;
    // Nodes may be launched concurrently. The exec releases the lock.
    let lock = File::open(&dir).with_context(|| dir.display().to_string())?;
    lock.lock()?;

    let mesh = Mesh::open(&arguments.starling, &dir)?;
    let mut config = mesh.node(&arguments.name, arguments.ip.map_or_else(loopback_address, Ok)?)?;
    if !arguments.own_host {
        config.share_host();
    }
    for service in &arguments.service {
        config.may_run(service);
    }
    for text in &arguments.config {
        config.merge(text).context("--config")?;
    }

    let wrapper: Vec<&str> = arguments.wrapper.iter().map(String::as_str).collect();
    let mut agent = mesh.add(&config)?.agent_command(&wrapper);
    keep_addresses_after_exec()?;
    Err(agent.exec()).with_context(|| agent.get_program().display().to_string())
}
