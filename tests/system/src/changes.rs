//! Measures the time until a new policy or a revocation has closed the open connections on all nodes.

use std::fmt;
use std::fs;
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::{MeshOfHosts, MeshPlan, Process, print_table, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(40);
const ADDRESS: &str = "127.0.0.1:8081";
/// Python server that keeps its connections open.
pub const SERVER: &str =
    "import socket\ns = socket.create_server(('127.0.0.1', 8081))\nall = []\nwhile True: all.append(s.accept())";
/// Python client that exits when its connection closes.
pub const CLIENT: &str = "import socket\ns = socket.create_connection(('127.0.0.1', 9001))\ns.sendall(b'x')\nprint('open', flush=True)\ntry:\n    s.recv(1)\nexcept OSError:\n    pass";
const POLICY: &str =
    "{ apiVersion: starling/v1, kind: AuthorizationPolicy, metadata: { name: db }, spec: { services: [db] } }";

/// Options of `starling-testbed changes`.
#[derive(Debug, Clone, clap::Args)]
pub struct ChangesOptions {
    /// Number of nodes; the last one has the server, the others have clients.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(2..=20))]
    pub nodes: u8,
    /// Repetitions of each measurement.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..=50))]
    pub rounds: u8,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// Time from the start of a command until the last connection closed, in milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ChangeLatency {
    /// The command.
    pub change: &'static str,
    /// Median of all rounds.
    pub median_ms: u128,
    /// Maximum of all rounds.
    pub longest_ms: u128,
}

const TABLE_HEADER: &str = "| change | median ms | longest ms |\n| --- | ---: | ---: |";

impl fmt::Display for ChangeLatency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "| {} | {} | {} |", self.change, self.median_ms, self.longest_ms)
    }
}

impl ChangeLatency {
    fn of(change: &'static str, mut times: Vec<Duration>) -> Self {
        times.sort();
        let at = |index: usize| times.get(index).map_or(0, Duration::as_millis);
        Self { change, median_ms: at(times.len() / 2), longest_ms: at(times.len().saturating_sub(1)) }
    }
}

/// Measures both commands and prints a table.
pub fn run(options: &ChangesOptions) -> anyhow::Result<()> {
    let last = usize::from(options.nodes) - 1;
    let mesh = MeshPlan::new("changes", last + 1).start(|number, node| {
        if number == last {
            node.service("db", ADDRESS).protocol("tcp");
        } else {
            node.listener("127.0.0.1:9001", "db");
        }
    });
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let _server = mesh.host(last).python_server(8081, SERVER, &[]);
    let ca = mesh.ca();
    let file = mesh.host(0).directory().join("policy.yaml");
    fs::write(&file, POLICY)?;
    let (file, name) = (file.display().to_string(), format!("node-{last}"));
    let (mut policies, mut revocations) = (Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        policies.push(time_until_closed(&mesh, last, &["apply", "-f", &file, "--dir", &ca]));
        command(&mesh, &["delete", "AuthorizationPolicy", "db", "--dir", &ca]);
        revocations.push(time_until_closed(&mesh, last, &["revoke", &name, "--dir", &ca]));
        command(&mesh, &["unrevoke", &name, "--dir", &ca]);
        mesh.wait_until_converged(WAIT_TIMEOUT);
    }
    let changed =
        [ChangeLatency::of("`starling apply`", policies), ChangeLatency::of("`starling revoke`", revocations)];
    Ok(print_table(TABLE_HEADER, &changed, options.json)?)
}

fn command(mesh: &MeshOfHosts, arguments: &[&str]) {
    mesh.starling(0, arguments).expect_success("the change is made");
}

/// Opens a connection from each client, runs a command, and returns the time until all connections are closed.
fn time_until_closed(mesh: &MeshOfHosts, callers: usize, arguments: &[&str]) -> Duration {
    wait_until(WAIT_TIMEOUT, "all nodes know the service", || {
        (0..callers).all(|number| mesh.instances(number, "db") == 1)
    });
    let mut clients: Vec<Process> = (0..callers).map(|number| mesh.host(number).python(CLIENT, &[])).collect();
    wait_until(WAIT_TIMEOUT, "all are connected", || clients.iter().all(|client| client.log().contains("open")));
    let began = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| command(mesh, arguments));
        wait_until(WAIT_TIMEOUT, "the connections end", || clients.iter_mut().all(|client| !client.is_running()));
        began.elapsed()
    })
}
