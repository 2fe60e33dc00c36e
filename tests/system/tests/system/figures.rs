//! docs/benchmarks.md and the scenarios of the simulator: each scenario is listed there, and has the limits that the page states.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use starling_sim::Scenario;

fn benchmarks_page() -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/benchmarks.md")).unwrap()
}

/// Names of the scenario files.
fn scenarios() -> BTreeSet<String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios");
    let files = fs::read_dir(folder).unwrap().map(|file| file.unwrap().path());
    files.map(|path| path.file_stem().unwrap().to_str().unwrap().to_owned()).collect()
}

fn scenario(name: &str) -> Scenario {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("scenarios/{name}.toml"));
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    Scenario::try_new(&text, None).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The scenarios in a row of a table: `just sim crash-ten --nodes 500` names `crash-ten`.
fn of_row(row: &str) -> impl Iterator<Item = String> {
    let commands = row.split('`').filter_map(|code| code.strip_prefix("just sim "));
    commands.filter_map(|command| command.split_whitespace().next().map(str::to_owned))
}

/// Scenarios in the tables of the page.
fn documented() -> BTreeSet<String> {
    benchmarks_page().lines().filter(|line| line.starts_with("| ")).flat_map(of_row).collect()
}

#[test]
fn scenarios_of_a_row_are_read() {
    let of_row = |row| of_row(row).collect::<Vec<_>>();
    assert_eq!(of_row("| a | b | `just sim crash-ten --nodes 500` |"), ["crash-ten"]);
    assert_eq!(of_row("| a | `just sim idle`, `just sim weather` |"), ["idle", "weather"]);
    assert!(of_row("| catalog | `cargo test -p starling-testbed` |").is_empty());
}

#[test]
fn benchmarks_page_lists_exactly_the_scenario_files() {
    let (documented, scenarios) = (documented(), scenarios());
    assert!(documented.len() > 20, "{documented:?}");
    assert_eq!(documented, scenarios);
}

/// Name of a figure, and its limit.
type Limit = (&'static str, f64);

const DETECTION: [Limit; 3] = [("crash.first_s.p50", 3.5), ("crash.first_s.p99", 7.0), ("crash.spread_s.p99", 2.0)];
const LARGE: [Limit; 3] = [("crash.first_s.p50", 3.5), ("crash.first_s.p99", 7.0), ("crash.spread_s.p99", 2.2)];
const FEWER: [Limit; 2] = [("wrong.downs.times_fewer", 100.0), ("baseline.wrong.downs", 1000.0)];
const HEALTHY: [Limit; 1] = [("wrong.evicted", 0.0)];
const NO_FALSE_DOWNS: [Limit; 1] = [("wrong.downs", 0.0)];
const OUT: [Limit; 1] = [("faulty.out_s", 30.0)];
const SETTLED: [Limit; 1] = [("settle_s", 10.0)];
const PEAK: [Limit; 1] = [("peak.bytes.gossip", 12_000.0)];
const IDLE: [Limit; 1] = [("idle.bytes.gossip", 1_000.0)];
/// Together with 1,000 for gossip and 740 for the catalog, this is 3,000.
const CONTROL: [Limit; 1] = [("idle.bytes.control", 1_260.0)];
const CPU: [Limit; 1] = [("cost.cpu_percent_of_a_core", 1.0)];
const MEMORY: [Limit; 1] = [("cost.mib_a_node", 12.0)];
const LISTED: [Limit; 1] = [("crash.unlisted", 0.0)];

/// The limits in the tables of the page.
const DOCUMENTED_LIMITS: [(&str, &[&[Limit]]); 27] = [
    ("detect", &[&DETECTION]),
    ("crash-ten", &[&DETECTION, &PEAK, &HEALTHY, &LISTED]),
    ("idle", &[&IDLE, &CONTROL, &CPU, &MEMORY]),
    ("stalled-4", &[&FEWER]),
    ("stalled-16", &[&FEWER]),
    ("stalled-32", &[&FEWER]),
    ("starved-1", &[&NO_FALSE_DOWNS]),
    ("starved-2", &[&NO_FALSE_DOWNS]),
    ("starved-4", &[&NO_FALSE_DOWNS]),
    ("starved-8", &[&NO_FALSE_DOWNS]),
    ("starved-16", &[&NO_FALSE_DOWNS]),
    ("starved-32", &[&NO_FALSE_DOWNS]),
    ("ingress-loss", &[&HEALTHY, &OUT]),
    ("flip-flop", &[&HEALTHY, &OUT]),
    ("one-way", &[&HEALTHY]),
    ("bootstrap", &[&[("join_s", 5.0)]]),
    ("bootstrap-500", &[&[("join_s", 8.0)], &MEMORY]),
    ("split-1", &[&SETTLED]),
    ("split-5", &[&SETTLED]),
    ("split-60", &[&SETTLED]),
    ("swim-1000", &[&LARGE, &IDLE, &PEAK, &MEMORY]),
    ("blocked-port", &[&NO_FALSE_DOWNS]),
    ("suspended", &[&LISTED, &NO_FALSE_DOWNS, &SETTLED]),
    ("clocks", &[&SETTLED]),
    ("lost-seeds", &[&SETTLED]),
    ("islands", &[&SETTLED]),
    ("weather", &[&HEALTHY, &[("crash.all_s.max", 12.0)]]),
];

#[test]
fn documented_limits_match_the_scenarios() {
    let stated: BTreeSet<String> = DOCUMENTED_LIMITS.iter().map(|(name, _)| (*name).to_owned()).collect();
    assert_eq!(stated, documented());
    for (name, figures) in DOCUMENTED_LIMITS {
        let scenario = scenario(name);
        for (figure, value) in figures.iter().copied().flatten() {
            let mut bounds = scenario.bounds.iter().filter(|bound| bound.figure == *figure);
            let is_limited = bounds.any(|bound| bound.most.or(bound.least) == Some(*value));
            assert!(is_limited, "{name}: {figure} does not have the limit {value}");
        }
    }
}
