//! The binary `starling-testbed`.

use std::fmt::Display;
use std::io::{Read, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::ensure;
use clap::{Parser, Subcommand};
use serde::Serialize;
use starling_testbed::backend::{self, BackendOptions};
use starling_testbed::changes::{self, ChangesOptions};
use starling_testbed::churn::{self, ChurnOptions};
use starling_testbed::first_byte::{self, FirstByteOptions};
use starling_testbed::fleet::{self, FleetOptions};
use starling_testbed::goodput::{self, GoodputOptions};
use starling_testbed::large_mesh::{self, LargeMeshOptions};
use starling_testbed::prequal::{self, PrequalOptions};
use starling_testbed::quotas::{self, QuotasOptions};
use starling_testbed::reach::{self, Part};
use starling_testbed::roll::{self, RollOptions};
use starling_testbed::routes::{self, RoutesOptions};
use starling_testbed::storm::{self, StormOptions};
use starling_testbed::upgrade::{self, UpgradeOptions};
use starling_testbed::{Net, OpenLoop, Program};

/// Fault and load tests for Starling.
#[derive(Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Check whether this machine supports hosts in network namespaces.
    Hosts {
        /// Keep two hosts until standard input ends, and print the ids of their processes.
        #[arg(long)]
        hold: bool,
    },
    /// Measure the required figures on five hosts. Exits with 1 if a limit is exceeded.
    Reach {
        /// Only this part.
        #[arg(long, value_enum)]
        only: Option<Part>,
    },
    /// Send requests through two agents on loopback, over connections that are closed and reset at random. Exits with 1 after a
    /// mismatched response or a leak.
    Churn {
        #[command(flatten)]
        plan: ChurnOptions,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Measure the time to the first byte of a server-first protocol over a high-latency path. Exits with 1 if the mesh adds more
    /// than one round trip.
    FirstByte {
        #[command(flatten)]
        plan: FirstByteOptions,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Start many agents at once, and run everyday commands, a rolling restart and a partition; or compare gossip with Serf.
    /// Exits with 1 if a step fails.
    Fleet(FleetOptions),
    /// Measure an agent among simulated members with many pods. Exits with 1 if a service gets NXDOMAIN, a member is declared
    /// down or a request fails.
    LargeMesh(LargeMeshOptions),
    /// Compare goodput with other proxies while backends fail, and print a Markdown table. Exits with 1 if a limit is exceeded.
    Goodput(GoodputOptions),
    /// Measure retry amplification in a chain of five services while the last one fails. Exits with 1 if it exceeds 1.2.
    Storm(StormOptions),
    /// Restart every node and every backend under load. Exits with 1 if a request failed.
    Roll(RollOptions),
    /// Change weights, fail a version and a mirror, and inject a delay, under load. Exits with 1 if a limit is exceeded.
    Routes(RoutesOptions),
    /// Measure quotas on five hosts, also while hosts fail. Exits with 1 if a limit is exceeded.
    Quotas(QuotasOptions),
    /// Upgrade a mesh of a release with its stored data: under load and back, or with a full stop. Exits with 1 if a request
    /// failed.
    Upgrade(UpgradeOptions),
    /// Measure the time until a policy and a revocation close open connections on all nodes.
    Changes(ChangesOptions),
    /// Compare load balancing algorithms with twenty uneven backends and antagonists, at 90 % utilization.
    Prequal(PrequalOptions),
    /// Run a backend with a known capacity until SIGTERM.
    Backend(BackendOptions),
    /// Send the requests of an experiment from one of its hosts.
    Load {
        /// An `OpenLoop`, as JSON.
        #[arg(value_parser = |text: &str| serde_json::from_str::<OpenLoop>(text))]
        load: OpenLoop,
        /// File for the result of each request, as JSON.
        report: PathBuf,
    },
}

fn main() -> ExitCode {
    let done = match Cli::parse().verb {
        Verb::Hosts { hold: true } => hold(),
        Verb::Hosts { hold: false } => check(),
        Verb::Reach { only } => reach::run(only),
        Verb::Churn { plan, json } => {
            let report = churn::run(&plan);
            print_report(&report, json, report.passed(), "a check failed")
        }
        Verb::FirstByte { plan, json } => {
            let report = first_byte::measure(&plan);
            print_report(&report, json, report.passed(), "a check failed")
        }
        Verb::Fleet(options) => fleet::run(&options),
        Verb::LargeMesh(options) => large_mesh::measure(&options)
            .and_then(|report| print_report(&report, options.json, report.passed(), "a check failed")),
        Verb::Goodput(options) => goodput::run(&options),
        Verb::Storm(options) => storm::run(&options),
        Verb::Roll(options) => roll::run(&options),
        Verb::Quotas(options) => quotas::run(&options),
        Verb::Routes(options) => routes::run(&options),
        Verb::Upgrade(options) => upgrade::run(&options),
        Verb::Changes(options) => changes::run(&options),
        Verb::Prequal(options) => prequal::run(&options),
        Verb::Backend(options) => backend::serve(&options),
        Verb::Load { load, report } => load.run_process(&report),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("starling-testbed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Prints a report as JSON or text. Fails with `otherwise` unless `passed`.
fn print_report(report: &(impl Display + Serialize), json: bool, passed: bool, otherwise: &str) -> anyhow::Result<()> {
    if json {
        println!("{}", serde_json::to_string_pretty(report)?);
    } else {
        print!("{report}");
    }
    ensure!(passed, "{otherwise}");
    Ok(())
}

fn hold() -> anyhow::Result<()> {
    let net = Net::try_new("hold", 2)?;
    let programs: Vec<_> = net.hosts().iter().map(|host| host.spawn(Program::new("sleep").arg("infinity"))).collect();
    for program in &programs {
        println!("{}", program.pid());
    }
    std::io::stdout().flush()?;
    std::io::stdin().read_to_end(&mut Vec::new())?;
    Ok(())
}

fn check() -> anyhow::Result<()> {
    let net = Net::try_new("check", 2)?;
    let (one, other) = (net.host(0), net.host(1));
    println!("hosts: yes, {}", if one.is_rootless() { "in a user namespace" } else { "as root" });
    let _server = other.spawn(Program::new("python3").args(["-m", "http.server", "8000"]));
    let url = format!("http://{}:8000/", other.address());
    let fetch = |tries: &str| {
        let arguments = ["-s", "-o", "/dev/null", "--max-time", "1", "--retry", tries, "--retry-connrefused"];
        one.run("curl", arguments.into_iter().chain(["--retry-delay", "1", &url])).status.success()
    };
    ensure!(fetch("10"), "one host does not reach the other by TCP");
    println!("one reaches the other: yes");
    let cut = net.partition(&[0], &[1]);
    ensure!(!fetch("0"), "a partition does not block traffic");
    drop(cut);
    ensure!(fetch("10"), "a partition does not heal");
    println!("partitions by nftables: yes");
    one.link_down();
    ensure!(!fetch("0"), "a link that is down carries traffic");
    one.link_up();
    ensure!(fetch("10"), "a link does not come up again");
    println!("links: yes");
    Ok(())
}
