//! `starling chaos run --up`, and the independence of virtual hosts from their caller.

use std::fs;
use std::process::Stdio;

use starling_testbed::{Output, Process, wait_until};

use super::project::{Project, WAIT_TIMEOUT};
use crate::examples::assert_cleaned_up;

const RUN: [&str; 8] = ["run", "test.yaml", "--up", "services.yaml", "--junit", "junit.xml", "--out", "out"];

#[test]
fn both_files_are_validated_before_any_host_starts() {
    let project = Project::new();
    project.write("services.yaml", "{ zones: { a: 1 }, setup: touch started }");

    for (scenario, code) in [
        ("{ probes: [{ name: leader, run: 'true' }], steps: [{ name: leader, wait: 1s }] }", 2),
        ("steps: [{ fault: { between: [{ nodes: [b-1] }], partition: true, for: 1s } }]", 4),
        ("{ steps: [{ wait: 1s }], directory: missing }", 2),
    ] {
        project.write("test.yaml", scenario);
        project.write("junit.xml", "old");
        let output = project.chaos(&RUN);
        assert!(output.status.code() == Some(code) && project.read("junit.xml").is_empty(), "{output:?}");
    }
    assert!(!project.files.path().join("started").exists());
}

#[test]
fn reports_and_data_remain_if_a_program_does_not_start() {
    let project = Project::new();
    project.write(
        "web.py",
        "import os\nopen(os.environ['CHAOS_HOST_DIR'] + '/data', 'w').write('kept')\nraise SystemExit('no database')",
    );
    project.write("test.yaml", "steps: [{ wait: 1s }]");

    assert_eq!(project.chaos(&RUN).status.code(), Some(6));
    assert!(project.read("junit.xml").contains("no database"));
    assert_eq!(project.read("out/hosts/b-1/data"), "kept");
    assert!(!project.files.path().join("out/hosts/b-1/identity").exists());
    assert!(project.chaos(&RUN).stderr.contains("out: the directory is not empty"));

    project.chaos(&["up", "services.yaml", "--exec", "true", "--logs", "logs"]);
    assert_eq!(project.read("logs/b-1/data"), "kept");
    assert_cleaned_up(project.temporary.path());
}

#[test]
fn killed_run_leaves_a_report_that_says_so_and_no_fault() {
    let project = Project::new().up("zones: { a: 1, b: 1 }");
    project.write("test.yaml", "steps: [{ fault: { between: [{ zone: a }], partition: true, for: 10m } }]");
    let mut command = project.command(&["run", "test.yaml", "--junit", "junit.xml"]);
    let mut run = Process::start(&mut command, "run", &project.files.path().join("run.log")).unwrap();
    let has_fault = || project.chaos(&["list"]).stdout.contains("partition");
    wait_until(WAIT_TIMEOUT, "the fault runs", has_fault);

    let other = project.chaos(&["latency", "zone=a", "--by", "1ms", "--for", "1s", "--detach"]);
    assert!(other.stderr.contains("warning: the fault partition is already running"), "{other:?}");

    run.kill9();
    wait_until(WAIT_TIMEOUT, "the fault ends", || !has_fault());
    assert!(project.read("junit.xml").contains("the command was killed"));
}

#[test]
fn two_commands_of_one_directory_run_at_once_even_with_a_long_tmpdir() {
    let project = Project::new();
    project.write("services.yaml", "zones: { a: 1 }");
    let long = project.temporary.path().join("x".repeat(80));
    fs::create_dir(&long).unwrap();

    let start = |own: &str, other: &str| {
        let script = format!("touch {own}; until [ -e {other} ]; do sleep 0.1; done");
        let mut command = project.command(&["up", "services.yaml", "--for", "2m", "--exec", &script]);
        command.env("TMPDIR", &long).stderr(Stdio::piped()).spawn().unwrap()
    };
    for child in [start("first", "second"), start("second", "first")] {
        Output::from(child.wait_with_output().unwrap()).expect_success("it ends with its command");
    }
}

#[test]
fn each_host_has_its_own_private_directories_and_keeps_the_files_of_the_experiment() {
    let project = Project::new().without_root();
    project.write("services.yaml", "{ zones: { a: 2 }, private: [/tmp, /run] }");
    project.write("test.yaml", "steps: [{ hosts: [a], run: 'mkdir /tmp/db.sock /run/db; test -e services.yaml' }]");

    project.chaos(&RUN).expect_success("the hosts do not share them");
    assert!(!fs::exists("/tmp/db.sock").unwrap() && project.read("junit.xml").contains("errors=\"0\""));
    assert_cleaned_up(project.temporary.path());
}

#[test]
fn start_probe_prepares_the_store_and_a_side_without_a_writer_is_named() {
    let project = Project::new();
    project.chaos(&["up", "services.yaml"]).expect_success("the hosts start");
    let scenario = "
probes:
  - { name: values, hosts: [a], write: echo $CHAOS_VALUE >>stream/values, read: cat stream/values }
  - { name: stream, run: mkdir stream, when: start }
  - { name: page, host: a-1, http: { url: 'http://b-1:8080/' }, timeout: 1s }
steps: [{ fault: { between: [{ zone: b }], partition: true, for: 2s } }]";

    let result = project.play(scenario, 0);
    assert!(result["warnings"].to_string().contains("probe values has no host on the side of b-1"), "{result}");
}
