//! `starling chaos up`, `run`, `exec` and `down`: verdicts, reports, and what an interrupted run leaves.

mod clients;
mod evidence;
mod examples;
mod fresh_hosts;
mod network;
mod processes;
mod project;
mod search;

use std::fs;
use std::process::{Command, Stdio};

use nix::sys::signal::Signal;
use starling_testbed::{Process, wait_until};

use self::project::{Project, WAIT_TIMEOUT, signal};
use crate::examples::{assert_cleaned_up, processes_of};

#[test]
fn broken_service_fails_each_kind_of_expectation_and_the_reports_name_it_first() {
    let project = Project::new();
    project.chaos(&["up", "services.yaml"]).expect_success("the hosts start");
    let watch = |limits: &str| format!("{{ name: watch, wait: 3s, expect: [{{ {limits} }}] }}");
    let all = watch("probe: page, success: 99%, p99: 15s, recovery: 1s");
    assert_eq!(
        project.run(&format!("[{all}]")),
        (Some(0), "passed watch: probe page: success at least 99%".to_owned())
    );
    for (file, limits, name) in [
        ("broken", "probe: page, success: 99%, p99: 15s, recovery: 1s", "probe page: success at least 99%"),
        ("broken", "probe: page, p99: 15s, recovery: 1s", "probe page: recovery within 1s"),
        ("slow", "probe: page, success: 99%, p99: 1s", "probe page: p99 at most 1s"),
        ("broken", "service: web, success: 99%", "web: success at least 99%"),
    ] {
        assert_eq!(
            project.run(&format!("[{{ run: touch {file} }}, {}]", watch(limits))),
            (Some(1), format!("failed watch: {name}"))
        );
    }
    let crash = "[{ kill: { hosts: [b], programs: [web] } }, { name: back, waitFor: page, timeout: 1s }]";
    assert_eq!(project.run(crash), (Some(124), "error back".to_owned()));
    assert_eq!(project.run("[{ name: script, run: exit 3, hosts: [b] }]"), (Some(6), "error script".to_owned()));
    let unused = "[{ fault: { services: [web], from: [{ service: web }], hang: true, for: 1s } }]";
    assert_eq!(project.run(unused), (Some(1), "failed fault default/hang-web: hits something".to_owned()));
    assert_eq!(
        project.run("[{ wait: 1s, name: long }, { run: tail -f /dev/null, name: hangs }]\ntimeout: 4s").0,
        Some(124)
    );
    let stopped = "[{ background: true, fault: { services: [web], delay: { by: 1ms }, for: 5m } }, \
                   { run: starling chaos stop --all }, { name: alone, wait: 1m }]";
    assert_eq!(project.run(stopped).0, Some(6));
    project.write("end.yaml", "{ probes: [{ name: whole, run: '! test -e broken' }], steps: [{ run: touch broken }] }");
    let output = project.chaos(&["run", "end.yaml"]);
    assert!(output.status.code() == Some(1) && output.stderr.contains("error: end: probe whole"), "{output:?}");
    let abort = "[{ fault: { services: [web], abort: {}, for: 1m } }]";
    assert_eq!(project.run(abort), (Some(6), "error start: probe page".to_owned()));
    assert!(!project.chaos(&["list"]).expect_success("faults are listed").contains("abort"));

    assert_eq!(project.chaos(&["exec", "curl", "-s", "http://web.mesh:8080/"]).stdout, "b-1");
    assert!(project.chaos(&["up", "services.yaml"]).stderr.contains("are running: `starling chaos down` ends them"));
    project.chaos(&["down", "--logs", "logs"]).expect_success("the hosts end");
    assert!(project.read("logs/b-1/web.log").contains("GET /"));
    assert_cleaned_up(project.temporary.path());
}

#[test]
fn interrupted_run_of_an_ordinary_user_writes_its_report_and_leaves_nothing() {
    let project = Project::new().without_root();
    let mut up = project.start_long_run();
    signal(up.pid(), Signal::SIGINT);
    assert_eq!(up.wait(WAIT_TIMEOUT).code(), Some(130));
    assert!(project.read("report.html").contains("ended by SIG"));
    assert_cleaned_up(project.temporary.path());
}

#[test]
fn killed_run_leaves_nothing_and_down_cleans_up_if_the_holders_were_killed_too() {
    let project = Project::new();
    project.start_long_run().kill9();
    assert_cleaned_up(project.temporary.path());

    let mut up = project.start_long_run();
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", up.pid())).unwrap();
    let is_holder =
        |pid: &u32| fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains("\0holder\0"));
    children
        .split_whitespace()
        .map(|pid| pid.parse().unwrap())
        .filter(is_holder)
        .for_each(|pid| signal(pid, Signal::SIGKILL));
    up.kill9();
    assert!(processes_of(project.temporary.path()).contains(&"python3".to_owned()));
    project.chaos(&["down"]).expect_success("the rest is removed");
    assert_cleaned_up(project.temporary.path());
}

#[test]
fn fault_reaches_hosts_behind_a_partition_and_a_second_ctrl_c_changes_nothing() {
    let project = Project::new();
    project.chaos(&["up", "services.yaml"]).expect_success("the hosts start");
    project
        .chaos(&["loss", "--services", "web", "--percent", "1%", "--for", "5m", "--detach"])
        .expect_success("it starts");
    assert!(project.chaos(&["list"]).stdout.contains("loss 1 % between nodes=b-1 and all others"));
    let scenario = "
probes: [{ name: apart, run: starling members | grep down, when: never }]
steps:
  - { background: true, fault: { between: [{ zone: a }], partition: true, for: 5m } }
  - { waitFor: apart }
  - { fault: { services: [web], abort: { status: 418 }, for: 5m } }";
    project.write("test.yaml", scenario);
    let on_b = |arguments: &[&str]| project.chaos(&[&["exec", "--host", "b-1"], arguments].concat()).stdout;
    let mut command = project.command(&["run", "test.yaml", "--report", "report.html"]);
    let mut abort = Process::start(&mut command, "abort", &project.files.path().join("abort.log")).unwrap();
    let status = || on_b(&["curl", "-so", "/dev/null", "-w", "%{http_code}", "http://web.mesh:8080/"]);
    wait_until(WAIT_TIMEOUT, "the fault acts behind the partition", || status() == "418");
    wait_until(WAIT_TIMEOUT, "the command ends", || {
        signal(abort.pid(), Signal::SIGINT);
        !abort.is_running()
    });
    assert!(project.read("report.html").contains("ended by SIGINT") && status() == "200", "{}", abort.log());
}

#[test]
fn run_cleans_up_after_its_terminal_has_closed() {
    let project = Project::new();
    project.chaos(&["up", "services.yaml"]).expect_success("the hosts start");
    let steps = "[{ pause: { hosts: [b], programs: [web] } }, { fault: { services: [web], abort: {}, percent: 99%, for: 5m } }]";
    project.write("test.yaml", &format!("steps: {steps}"));
    let mut command = Command::new("env");
    let run = project.command(&["run", "test.yaml", "--junit", "junit.xml"]);
    command.arg("--default-signal=HUP").arg(run.get_program()).args(run.get_args()).current_dir(&project.files);
    let mut child =
        command.env("TMPDIR", project.temporary.path()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    drop(child.stderr.take());
    let has_fault = || project.chaos(&["list"]).stdout.contains("abort-web");
    wait_until(WAIT_TIMEOUT, "the fault runs", has_fault);
    signal(child.id(), Signal::SIGHUP);
    assert_eq!((child.wait().unwrap().code(), has_fault()), (Some(129), false));
    assert!(project.read("junit.xml").contains("ended by SIGHUP"));
    assert_eq!(project.chaos(&["exec", "curl -s -m 30 http://web.mesh:8080/"]).stdout, "b-1");
}

#[test]
fn directory_of_the_user_is_not_taken_for_that_of_virtual_hosts() {
    let project = Project::new();
    project.write("hosts.json", "{}");
    project.write("networks", "");
    assert!(project.command(&["down"]).env("CHAOS_DIR", project.files.path()).output().unwrap().status.success());
    assert_eq!(project.read("hosts.json"), "{}");
}

#[test]
fn program_that_does_not_start_is_named_with_its_log() {
    let project = Project::new();
    project.write("web.py", "raise SystemExit('no database')");
    let output = project.chaos(&["up", "services.yaml"]);
    assert!(
        output.status.code() == Some(6)
            && output.stderr.contains("web on b-1 ended with exit status: 1\n  | no database"),
        "{output:?}"
    );
    assert_cleaned_up(project.temporary.path());
}
