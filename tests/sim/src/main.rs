//! The binary `starling-sim`.

use std::path::Path;

use anyhow::{Context, ensure};
use clap::Parser;
use starling_sim::Scenario;

/// Simulates a scenario on virtual time, with the real gossip engine. Exits with 1 if a limit is exceeded.
#[derive(Parser)]
struct Options {
    /// A file, or the name of one in `tests/sim/scenarios`.
    scenario: String,
    /// Seed of the first run; equal seeds give equal results.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Override the number of nodes.
    #[arg(long)]
    nodes: Option<usize>,
    /// Override the number of runs.
    #[arg(long)]
    runs: Option<u64>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let path = match Path::new(&options.scenario) {
        path if path.extension().is_some() => path.to_owned(),
        name => Path::new("tests/sim/scenarios").join(name).with_extension("toml"),
    };

    let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let mut scenario = Scenario::try_new(&text, options.nodes).with_context(|| path.display().to_string())?;
    scenario.runs = options.runs.unwrap_or(scenario.runs);

    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    let report = starling_sim::simulate(&name, &scenario, options.seed);
    if options.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print!("{report}");
    }

    ensure!(report.passed(), "a limit is exceeded");
    Ok(())
}
