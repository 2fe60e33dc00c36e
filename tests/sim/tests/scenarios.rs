//! The simulator: reproducibility, scenario files, and small versions of the large scenarios.

use starling_sim::{Report, Scenario, simulate};

fn scenario(text: &str) -> Scenario {
    Scenario::try_new(text, None).unwrap()
}

/// A small mesh on a lossy network, with one fault of each kind.
const ALL_FAULTS: &str = r#"
about = "all faults at once"
nodes = 12
quiet = "2s"
length = "25s"
network = { loss = 0.02, duplicate = 0.02, late = 0.02, links = 2 }
fault = [
    { does = { crash = {} }, count = 1, at = "1s", for = "8s" },
    { does = "suspend", count = 1, at = "2s", for = "9s" },
    { does = { starve = { blocked = ["100ms", "3s"], works = ["1ms", "50ms"] } }, count = 1, for = "15s" },
    { does = { stall = { blocked = ["100ms", "3s"], works = ["1ms", "50ms"] } }, count = 1, for = "15s" },
    { does = { cut = { way = "in", flip = "2s" } }, count = 1, for = "15s" },
    { does = { loss = { ingress = 0.8 } }, count = 1, for = "15s" },
    { does = { clock = { by = -3600 } }, count = 1 },
    { does = "leave", count = 1, at = "10s" },
]
"#;

fn figure(report: &Report, name: &str) -> f64 {
    report.figures.get(name).copied().flatten().unwrap_or_else(|| panic!("no {name} in {report}"))
}

#[test]
fn every_scenario_file_loads_and_has_bounds() {
    let files: Vec<_> = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios")).unwrap().collect();
    assert!(!files.is_empty());

    for file in files {
        let path = file.unwrap().path();
        let text = std::fs::read_to_string(&path).unwrap();
        let scenario = Scenario::try_new(&text, None).unwrap_or_else(|error| panic!("{}: {error:#}", path.display()));
        assert!(!scenario.bounds.is_empty(), "{} checks nothing", path.display());
    }
}

#[test]
fn run_is_reproducible_by_its_seed() {
    let all_faults = scenario(ALL_FAULTS);
    let [one, again, other] = [7, 7, 8].map(|seed| simulate("all-faults", &all_faults, seed));
    assert_eq!(one.traces, again.traces);
    assert_eq!(one.figures, again.figures);
    assert_ne!(one.traces, other.traces);
}

#[test]
fn crash_is_detected_without_false_positives() {
    let text = r#"
        about = "a crash and a return"
        nodes = 20
        seeds = 2
        quiet = "4s"
        length = "40s"
        fault = [{ does = { crash = {} }, count = 2, at = "1s", for = "16s" }]
    "#;
    let report = simulate("crash", &scenario(text), 3);
    assert!(figure(&report, "crash.first_s.max") <= 7.0, "{report}");
    assert!(figure(&report, "crash.all_s.max") <= 8.0, "{report}");
    assert!(figure(&report, "settle_s") <= 3.0, "{report}");
    for name in ["crash.unlisted", "wrong.downs", "wrong.risen", "engine.swim_errors"] {
        assert!(figure(&report, name) == 0.0, "{name}: {report}");
    }
    assert!((figure(&report, "crash.deaths") - 2.0).abs() < 0.5, "{report}");
}

#[test]
fn node_with_blocked_gossip_port_stays_up() {
    let text = r#"
        about = "QUIC works, gossip does not"
        nodes = 12
        quiet = "2s"
        length = "40s"
        fault = [{ does = { cut = { plane = "gossip" } }, count = 1, for = "30s" }]
    "#;
    let report = simulate("blocked", &scenario(text), 1);
    assert!(figure(&report, "wrong.downs") == 0.0, "{report}");
}

#[test]
fn split_mesh_merges_within_ten_seconds() {
    let text = r#"
        about = "two halves"
        nodes = 10
        quiet = "2s"
        length = "60s"
        fault = [{ does = { cut = {} }, nodes = [0, 1, 2, 3], at = "1s", for = "40s" }]
    "#;
    let report = simulate("split", &scenario(text), 1);
    assert!(figure(&report, "settle_s") <= 10.0, "{report}");
    assert!(figure(&report, "events.down") > 0.0, "the cut was noticed: {report}");
}

#[test]
fn idle_mesh_sends_little_and_does_not_dial_members() {
    let report = simulate("idle", &scenario("about = 'idle'\nnodes = 40\nseeds = 3\nquiet = '130s'\nlength = '1s'"), 1);
    assert!(figure(&report, "idle.bytes.gossip") <= 1_000.0, "{report}");

    // One round of anti-entropy a minute. A join would cost several times as much.
    assert!(figure(&report, "idle.bytes.control") <= 400.0, "{report}");
}

#[test]
fn acquainted_scenario_starts_with_full_membership() {
    let report = simulate("known", &scenario("about = 'known'\nnodes = 30\nacquainted = true\nlength = '5s'"), 1);
    assert!(figure(&report, "join_s") <= 1.0, "{report}");
    assert!(figure(&report, "wrong.suspicions") == 0.0, "{report}");
}

#[test]
fn ten_simultaneous_crashes_cause_no_traffic_storm() {
    let text = r#"
        about = "ten of sixty"
        nodes = 60
        seeds = 3
        quiet = "20s"
        length = "25s"
        fault = [{ does = { crash = {} }, count = 10, at = "1s" }]
    "#;
    let report = simulate("crash-ten", &scenario(text), 1);
    assert!(figure(&report, "crash.all_s.max") <= 8.0, "{report}");
    assert!(figure(&report, "crash.spread_s.p99") <= 2.0, "{report}");
    assert!(figure(&report, "peak.bytes.gossip") <= 12_000.0, "{report}");
    // Within one second, a node may dial all ten (3,600 bytes each) and probe some by stream. Sending its state to three seeds
    // after each loss would add 180,000 bytes.
    assert!(figure(&report, "peak.bytes.control") <= 60_000.0, "{report}");
    assert!(figure(&report, "wrong.evicted") == 0.0, "{report}");
}

#[test]
fn separate_meshes_merge_within_ten_seconds_of_heal() {
    let text = r#"
        about = "two seeds that know only each other, cut for longer than their first dials"
        nodes = 10
        seeds = 2
        dials = "one"
        joined = false
        length = "80s"
        fault = [{ does = { cut = {} }, nodes = [0, 2, 4, 6, 8], for = "50s" }]
    "#;
    let report = simulate("islands", &scenario(text), 1);
    assert!(figure(&report, "settle_s") <= 10.0, "{report}");
}

#[test]
fn node_without_seeds_rejoins_by_its_snapshot_with_few_dials() {
    let text = r#"
        about = "the seeds die, then a third of the others restart"
        nodes = 20
        seeds = 2
        quiet = "5s"
        length = "80s"
        fault = [
            { does = { crash = {} }, nodes = [0, 1], at = "1s" },
            { does = { crash = {} }, count = 6, at = "10s", for = "15s" },
        ]
    "#;
    let report = simulate("lost-seeds", &scenario(text), 1);
    assert!(figure(&report, "settle_s") <= 10.0, "{report}");
    // Each of the six restarted nodes joins through a few members, not through all that it knew.
    let joined = figure(&report, "events.joined");
    assert!(joined <= 160.0, "{report}");
}

#[test]
fn node_with_ingress_loss_is_avoided_and_no_other_is() {
    let text = r#"
        about = "one loses most of what is sent to it"
        nodes = 30
        quiet = "5s"
        length = "70s"
        fault = [{ does = { loss = { ingress = 0.8 } }, count = 1, at = "1s" }]
    "#;
    let report = simulate("ingress-loss", &scenario(text), 1);
    assert!(figure(&report, "faulty.out_s") <= 30.0, "{report}");
    for name in ["wrong.evicted", "wrong.asides"] {
        assert!(figure(&report, name) == 0.0, "{name}: {report}");
    }
}

#[test]
fn missed_or_unmeasured_bound_fails() {
    let text = r#"
        about = "bounds"
        nodes = 2
        length = "1s"
        bound = [
            { figure = "join_s", most = 60.0 },
            { figure = "join_s", least = 60.0 },
            { figure = "nothing of the kind", most = 1.0 },
        ]
    "#;
    let report = simulate("bounds", &scenario(text), 1);
    assert_eq!(report.bounds.iter().map(|verdict| verdict.good).collect::<Vec<_>>(), [true, false, false]);
    assert!(!report.passed());
}

#[test]
fn invalid_scenario_is_refused_with_reason() {
    let whole = "about = 'x'\nnodes = 4\nlength = '1s'\n";
    for (more, reason) in [
        ("speed = 3", "speed"),
        ("seeds = 5", "seeds"),
        ("quiet = '5'", "is not a duration"),
        ("[[fault]]\ndoes = 'suspend'", "one of count, share and nodes"),
        ("[[fault]]\ndoes = 'suspend'\nnodes = [4]", "there are 4 nodes"),
        ("[[fault]]\ndoes = 'suspend'\ncount = 1\ntimes = 2", "times needs every"),
        ("[[fault]]\ndoes = 'explode'\ncount = 1", "explode"),
        ("[[bound]]\nfigure = 'join_s'", "most or least"),
        ("[network]\nlatency = ['2ms', '1ms']", "the smaller one first"),
    ] {
        let error = Scenario::try_new(&format!("{whole}{more}"), None).unwrap_err().to_string();
        assert!(error.contains(reason), "{more}: {error}");
    }
}
