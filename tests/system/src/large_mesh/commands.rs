//! Runs the commands that involve all members.

use std::fmt;
use std::fs;
use std::time::Instant;

use serde::Serialize;
use starling_launcher::{Mesh, Node};

use super::peers::Peers;

const POLICY: &str = "apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: cart, namespace: shop }
spec: { services: [cart], rules: [{ from: [{ service: front }] }] }
";
/// Parts of the warnings that name members which a command has not reached.
const MISSED_MEMBERS: [&str; 3] = ["not yet known to", "warning: without", "are missing"];

/// The result of one command.
#[derive(Debug, Serialize)]
pub struct CommandReport {
    /// The command, without its arguments.
    pub command: &'static str,
    /// Its duration.
    pub seconds: f64,
    /// Bytes of certificate histories that the members have sent.
    pub downloaded: usize,
    /// Highest number of control connections that were open to simulated members.
    pub connections: usize,
    /// The start of its error, or of a warning that it has missed members.
    pub problem: Option<String>,
}

impl CommandReport {
    pub(super) const TABLE_HEADER: &str =
        "| command | s | downloaded, MB | control connections | problem |\n| --- | ---: | ---: | ---: | --- |";
}

impl fmt::Display for CommandReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { command, seconds, downloaded, connections, problem } = self;
        let problem = problem.as_deref().unwrap_or_default();
        write!(f, "| {command} | {seconds:.1} | {} | {connections} | {problem} |", downloaded / 1_000_000)
    }
}

/// The last command removes the root of all members, whose certificates must stay valid.
pub(super) fn run_all(mesh: &Mesh, agent: &Node, peers: &Peers) -> Vec<CommandReport> {
    let [ca, policy] = [mesh.ca(), mesh.path("policy.yaml")].map(|path| path.display().to_string());
    fs::write(&policy, POLICY).expect("the directory is writable");
    let unused_key = "0".repeat(32);

    let commands = [
        ("stat --mesh", vec![]),
        ("apply", vec!["-f", &policy, "--dir", &ca]),
        ("revoke", vec![&unused_key, "--dir", &ca]),
        ("ca rotate", vec!["--dir", &ca]),
        ("ca remove", vec!["root", "--dir", &ca]),
    ];
    commands.into_iter().map(|(command, arguments)| run(agent, peers, command, &arguments)).collect()
}

fn run(agent: &Node, peers: &Peers, command: &'static str, arguments: &[&str]) -> CommandReport {
    peers.take_usage();
    let began = Instant::now();
    let words: Vec<_> = command.split(' ').collect();
    let output = agent.command(&words).args(arguments).output().expect("the command starts");
    let seconds = began.elapsed().as_secs_f64();

    let errors = String::from_utf8_lossy(&output.stderr);
    let has_failed = !output.status.success();
    let is_problem = |line: &&str| {
        (has_failed && line.starts_with("error")) || MISSED_MEMBERS.iter().any(|text| line.contains(text))
    };
    let problem = errors.lines().find(is_problem).map(|line| line.chars().take(200).collect());
    let problem = problem.or_else(|| has_failed.then(|| output.status.to_string()));

    let (downloaded, connections) = peers.take_usage();
    CommandReport { command, seconds, downloaded, connections, problem }
}
