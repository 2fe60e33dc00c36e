//! `starling chaos search`, as an ordinary user.

use std::fs;

use nix::sys::signal::Signal;
use serde_json::Value;
use starling_testbed::{Process, wait_until};

use super::project::{Project, WAIT_TIMEOUT, signal};
use crate::examples::{assert_cleaned_up, example};

/// Fails once the file `broken` exists, which the program creates at its second start.
const FRAGILE: &str = r#"
zones: { a: 1 }
services:
  - name: db
    run: cd "$CHAOS_HOST_DIR"; [ ! -e started ] || touch broken; touch started; exec python3 -m http.server 7000
    address: 127.0.0.1:7000
"#;
const SEARCH: &str = r#"
probes: [{ name: whole, run: '! test -e "$CHAOS_HOST_DIR/broken" && test -e search.yaml' }]
random: { faults: [kill], for: { max: 1s }, calm: { max: 1s }, round: 6s }
"#;

fn summary(project: &Project) -> Value {
    serde_json::from_str(&project.read("out/summary.json")).unwrap()
}

fn fragile() -> Project {
    let project = Project::new().without_root();
    project.write("services.yaml", FRAGILE);
    project.write("search.yaml", SEARCH);
    project
}

/// Plays one round of an etcd example, in which a follower or the leader is cut off.
fn etcd_round(file: &str, exit_code: i32) -> Project {
    let project = Project::new().without_root();
    for name in ["services.yaml", "client.py", "role", file] {
        fs::copy(example("chaos").join("etcd").join(name), project.files.path().join(name)).unwrap();
    }
    let short_round = "  faults: [partition]\n  for: { min: 8s, max: 8s }\n  calm: { max: 2s }\n  round: 1s\n";
    project.write(file, &(project.read(file) + short_round));

    let options = ["--for", "1s", "--seed", "1", "--shrink", "0s", "--out", "out", "--junit", "junit.xml"];
    let output = project.chaos(&[&["search", "services.yaml", file][..], &options].concat());
    assert_eq!(output.status.code(), Some(exit_code), "{}{}", output.stdout, output.stderr);
    assert_cleaned_up(project.temporary.path());
    project
}

#[test]
fn etcd_with_serializable_reads_is_convicted_with_evidence() {
    let project = etcd_round("search-serializable.yaml", 1);
    let anomaly = &summary(&project)["anomalies"][0];
    assert_eq!(anomaly["kind"], "stale-read");

    assert!(
        project.read(&format!("out/found/history/keys-{}.edn", anomaly["key"].as_str().unwrap())).contains(":f :write")
    );
    assert!(project.read("out/found/hosts/a-1/etcd.log").contains("raft"));
    assert!(project.read("out/shortest/report.html").contains("starling chaos run out/shortest/scenario.yaml"));
    assert!(project.read("junit.xml").contains("name=\"round 1\" time=\"0\"><failure"));
}

#[test]
fn etcd_with_default_reads_is_acquitted_and_leaves_only_its_scenario() {
    let project = etcd_round("search.yaml", 0);
    let round = &summary(&project)["rounds"][0];
    assert!(
        round["result"] == "passed" && round["passed"].to_string().contains("linearizable: no anomaly in"),
        "{round}"
    );
    assert_eq!(fs::read_dir(project.files.path().join("out/round-1")).unwrap().count(), 1);
}

#[test]
fn failed_round_is_shrunk_to_a_scenario_that_fails_by_itself() {
    let project = fragile();
    let output = project.chaos(&["search", "services.yaml", "search.yaml", "--seed", "1", "--out", "out"]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(
        output.stdout.contains("1 of 3 episodes (kill of a-1, 1s); it failed in 5 of 5 further runs"),
        "{output:?}"
    );

    let mut entries: Vec<_> =
        fs::read_dir(project.files.path().join("out")).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    entries.sort();
    assert_eq!(entries, ["found", "shortest", "summary.json"]);

    let command = summary(&project)["shortest"]["replay"].as_str().unwrap().to_owned();
    let replay = project.chaos(&command.split(' ').skip(2).collect::<Vec<_>>());
    assert!(replay.status.code() == Some(1) && replay.stderr.contains("error: end: probe whole"), "{replay:?}");
    assert_cleaned_up(project.temporary.path());
}

#[test]
fn ctrl_c_keeps_the_best_scenario_and_leaves_no_process() {
    let project = fragile();
    let mut command = project.command(&["search", "services.yaml", "search.yaml", "--seed", "1", "--out", "out"]);
    let mut search = Process::start(&mut command, "search", &project.files.path().join("search.log")).unwrap();
    wait_until(WAIT_TIMEOUT, "a shorter schedule fails", || {
        !search.is_running() || search.log().contains("try 3 starts")
    });

    signal(search.pid(), Signal::SIGINT);
    assert_eq!(search.wait(WAIT_TIMEOUT).code(), Some(130), "{}", search.log());
    assert_eq!(project.read("out/shortest/scenario.yaml").matches("kill:").count(), 1);
    assert_eq!(summary(&project)["shortest"]["episodes"], 1);
    assert_cleaned_up(project.temporary.path());
}
