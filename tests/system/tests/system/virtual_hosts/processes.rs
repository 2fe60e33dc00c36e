//! Steps reach all processes of a program, and a crash fails the run.

use starling_testbed::{Process, wait_until};

use super::project::{Project, WAIT_TIMEOUT, output_of};

/// Like `PostgreSQL`, it has a process in a session of its own. That one is also an orphan, as a daemon is.
/// It needs the usual names for its own files.
const FORKING: &str = r#"
zones: { a: 1 }
services:
  - name: db
    run: |
      (setsid sh -c 'echo $$ >worker.pid; exec sleep 999' &)
      cd "$CHAOS_HOST_DIR"; echo >db.pid; mkdir -p data; rmdir data; cd -
      exec python3 web.py
    address: 127.0.0.1:8080
"#;
const FRAGILE: &str = r"
zones: { a: 1 }
services:
  - { name: worker, run: 'until rm crash 2>/dev/null; do sleep 0.1; done; echo no quorum; touch crashed; exit 3' }
  - { name: job, run: 'true' }
  - { name: web, run: exec python3 web.py, address: 127.0.0.1:8080 }
";

#[test]
fn pause_kill_and_stop_reach_a_process_that_has_left_its_session() {
    let project = Project::new().without_root().up(FORKING);
    let scenario = "
probes: [{ name: forked, run: test -e /proc/$(cat worker.pid)/stat, when: never }]
steps:
  - waitFor: forked
  - pause: { hosts: [a], programs: [db] }
  - { name: state, run: &state 'ps -o state= -p $(cat worker.pid) | tr R S | grep . || echo gone' }
  - resume: { hosts: [a] }
  - { name: resumed, run: *state }
  - kill: { hosts: [a], programs: [db] }
  - { name: killed, run: *state }
  - start: { hosts: [a] }
  - waitFor: forked
  - stop: { hosts: [a], programs: [db] }
  - { name: stopped, run: *state }";

    let result = project.play(scenario, 0);
    assert_eq!(
        ["state", "resumed", "killed", "stopped"].map(|step| output_of(&result, step)[0]),
        ["T", "S", "gone", "gone"]
    );
}

#[test]
fn crash_fails_the_run_unless_it_is_allowed_or_requested() {
    let project = Project::new().up(FRAGILE);
    let crash = "
probes: [{ name: ended, run: 'test -e crashed && ! ps -o state= -p $(cat \"$CHAOS_HOST_DIR/.starling/worker.supervisor\") | grep -v Z', when: never }]
steps: [{ run: rm -f crashed; touch crash }, { waitFor: ended }]";

    let result = project.play(crash, 1);
    assert_eq!(result["checks"][0]["name"], "program worker on a-1: keeps running");
    assert!(output_of(&result, "worker")[0].ends_with("no quorum\nended with exit status: 3"), "{result}");

    assert_eq!(output_of(&project.play(&format!("mayCrash: [worker]{crash}"), 0), "worker").len(), 1);
    project.play(
        "steps: [{ run: 'kill $(cat \"$CHAOS_HOST_DIR/.starling/web.pid\"); while curl -s 127.0.0.1:8080; do :; done' }]",
        0,
    );

    project.chaos(&["exec", "rm crashed; touch crash"]).expect_success("the worker gets its cue");
    let exits = || project.chaos(&["exec", "cat \"$CHAOS_HOST_DIR/.starling/worker.exits\""]).stdout.lines().count();
    wait_until(WAIT_TIMEOUT, "the worker crashes", || exits() == 3);
    assert_eq!(project.play("steps: [{ wait: 1s }]", 6)["checks"][0]["name"], "start: program worker on a-1");
}

#[test]
fn killed_run_leaves_no_paused_program_and_no_command() {
    let project = Project::new().up(FORKING);
    let state = || project.chaos(&["exec", "ps -o state= -p $(cat worker.pid)"]).stdout;

    project
        .write("test.yaml", "steps: [{ pause: { hosts: [a] } }, { run: echo $$ >step.pid; sleep 999, timeout: 10m }]");
    let mut command = project.command(&["run", "test.yaml"]);
    let mut run = Process::start(&mut command, "run", &project.files.path().join("run.log")).unwrap();
    wait_until(WAIT_TIMEOUT, "it is paused", || state() == "T\n" && project.read("step.pid").ends_with('\n'));

    run.kill9();
    wait_until(WAIT_TIMEOUT, "it runs again", || state() == "S\n");
    let step = project.read("step.pid").trim().parse().unwrap();
    wait_until(WAIT_TIMEOUT, "the command ends", || starling_launcher::namespace_of(step, "net").is_none());
}
