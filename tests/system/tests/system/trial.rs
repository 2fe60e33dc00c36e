//! Trials, which are changes that revert unless confirmed, in a running mesh. Requests check which version is enforced.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::Value;
use starling_testbed::{MeshOfHosts, MeshPlan, Output, Process, Program, wait_until};

const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(40);
/// Duration of a trial that expires, in seconds.
const TRIAL: u64 = 10;
const WEB: &str = "http://127.0.0.1:9001";
const CART: &str = "http://127.0.0.1:9002";

/// The last host offers `orders`. The others have one listener for each calling service.
fn mesh(name: &str, hosts: usize) -> (MeshOfHosts, Process) {
    let mesh = MeshPlan::new(name, hosts).start(|number, node| {
        if number + 1 == hosts {
            node.service("orders", "127.0.0.1:8080");
        } else {
            node.listener_of("127.0.0.1:9001", "orders", "web").listener_of("127.0.0.1:9002", "orders", "cart");
        }
    });
    mesh.wait_until_converged(CONVERGENCE_TIMEOUT);
    let program = mesh.host(hosts - 1).web_server("127.0.0.1:8080", "one");
    wait_until(CONVERGENCE_TIMEOUT, "all reach the service", || {
        (0..hosts - 1).all(|number| status(&mesh, number, WEB) == 200)
    });
    (mesh, program)
}

/// Status of a response; 0 without one.
fn status(mesh: &MeshOfHosts, number: usize, url: &str) -> u16 {
    let arguments = ["-s", "-o", "/dev/null", "--max-time", "5", "-w", "%{http_code}", url];
    mesh.host(number).run("curl", arguments).stdout.parse().unwrap_or(0)
}

/// A policy that lets these services call `orders`.
fn policy(mesh: &MeshOfHosts, callers: &[&str]) -> String {
    let from: Vec<String> = callers.iter().map(|caller| format!("{{ service: {caller} }}")).collect();
    let file = mesh.net().directory().join(format!("{}.yaml", callers.join("-")));
    let text = format!(
        "apiVersion: starling/v1\nkind: AuthorizationPolicy\nmetadata: {{ name: orders }}\n\
         spec: {{ services: [orders], rules: [{{ from: [{}] }}] }}\n",
        from.join(", ")
    );
    fs::write(&file, text).unwrap();
    file.display().to_string()
}

fn run(mesh: &MeshOfHosts, number: usize, arguments: &[&str]) -> Output {
    mesh.starling(number, &[arguments, &["--dir", &mesh.ca()]].concat())
}

#[track_caller]
fn refused(output: &Output, reason: &str) {
    assert!(!output.status.success() && output.stderr.contains(reason), "'{reason}' is missing: {output:?}");
}

/// Revision of the permanent version, and the trial.
fn orders(mesh: &MeshOfHosts, number: usize) -> (u64, Value) {
    let found = mesh.json(number, &["get", "AuthorizationPolicy", "orders"]);
    (found["status"]["revision"].as_u64().unwrap_or(0), found["status"]["trial"].clone())
}

#[test]
fn trial_ends_on_time_although_its_host_restarted_and_its_author_is_cut_off() {
    let (mut mesh, program) = mesh("return", 3);
    let (open, tried) = (policy(&mesh, &["web", "cart"]), policy(&mesh, &["web"]));
    run(&mesh, 0, &["apply", "-f", &open]).expect_success("the version before is applied");
    let (began, seconds) = (Instant::now(), format!("{TRIAL}s"));
    let mut author = Program::new("env");
    author.arg(format!("STARLING_ADMIN={}", mesh.node(0).socket().display())).arg(starling_testbed::binary::starling());
    author.args(["apply", "-f", &tried, "--for", &seconds, "--wait", "--dir", &mesh.ca()]);
    let mut author = mesh.host(0).spawn(&author);
    wait_until(CONVERGENCE_TIMEOUT, "the trial is in effect", || author.log().contains("trying"));
    let latest_end = Instant::now() + Duration::from_secs(TRIAL + 3);
    assert_eq!(status(&mesh, 1, CART), 403);
    assert_eq!(status(&mesh, 1, WEB), 200);
    assert_eq!(orders(&mesh, 1).0, 1, "a trial is no revision");

    // The agent of the called service is killed. Nobody can reach it but the caller.
    let cut = mesh.net().partition(&[0], &[1, 2]);
    mesh.kill9(2);
    drop(program);
    mesh.start_agent(2);
    let _program = mesh.host(2).web_server("127.0.0.1:8080", "one");
    wait_until(CONVERGENCE_TIMEOUT, "the caller reaches the service again", || status(&mesh, 1, WEB) == 200);
    let mut denied = 0;
    wait_until(CONVERGENCE_TIMEOUT, "the version before is in effect again", || {
        let is_over = Instant::now() > latest_end;
        let status = status(&mesh, 1, CART);
        assert!(!(is_over && status == 403), "a request after the end of the trial was denied");
        denied += u32::from(status == 403);
        status == 200
    });
    let lasted = began.elapsed();
    assert!(denied > 0, "the restart ended the trial after {lasted:?}");
    assert!(!author.wait(CONVERGENCE_TIMEOUT).success(), "{}", author.log());
    assert!(author.log().contains("tried and not confirmed"), "{}", author.log());
    drop(cut);

    // The next run of a pipeline does not bring it back.
    wait_until(CONVERGENCE_TIMEOUT, "all members are alive", || {
        mesh.members(0).iter().all(|(_, state)| state == "alive")
    });
    refused(&run(&mesh, 0, &["apply", "-f", &tried]), "tried and not confirmed");
    assert_eq!(status(&mesh, 1, CART), 200);
    run(&mesh, 0, &["apply", "-f", &tried, "--force"]).expect_success("it is applied for good");
    assert_eq!((status(&mesh, 1, CART), orders(&mesh, 1).0), (403, 2));
}

#[test]
fn confirmation_needs_requests_and_a_majority_and_undo_reverts_it() {
    let (mesh, _program) = mesh("confirm", 4);
    let (open, tried, other) = (policy(&mesh, &["web", "cart"]), policy(&mesh, &["web"]), policy(&mesh, &["batch"]));
    run(&mesh, 0, &["apply", "-f", &open]).expect_success("the version before is applied");
    let try_it = ["apply", "-f", &tried, "--for", "10m", "-o", "json", "--on"];
    refused(&run(&mesh, 0, &[&try_it[..], &["node-3,node-9"]].concat()), "node-9");
    refused(&run(&mesh, 0, &["confirm"]), "nothing is on trial");
    run(&mesh, 0, &[&try_it[..], &["node-1"]].concat())
        .expect_success("the trial starts on a host without the service");
    assert_eq!(status(&mesh, 1, CART), 200, "the host of the called service decides");
    run(&mesh, 0, &[&try_it[..], &["node-1,node-3"]].concat()).expect_success("another host tries it");

    // Only `confirm` confirms a trial: neither a repeated `apply`, nor another change, nor applying the output of `get`.
    refused(&run(&mesh, 0, &["confirm"]), "no request met the trial on node-1, node-3");
    assert_eq!(status(&mesh, 1, CART), 403);
    refused(&run(&mesh, 1, &["apply", "-f", &open]), "is on trial");
    refused(&run(&mesh, 1, &["apply", "-f", &other]), "is on trial");
    refused(&run(&mesh, 1, &["delete", "AuthorizationPolicy", "orders"]), "is on trial");
    run(&mesh, 1, &["policy", "default", "audit"]).expect_success("another document changes");
    let (revision, trial) = orders(&mesh, 2);
    assert_eq!((revision, &trial["hosts"][1]), (1, &"node-3".into()));
    let saved = mesh.net().directory().join("saved.yaml");
    fs::write(&saved, mesh.starling(2, &["get", "AuthorizationPolicy", "orders", "-o", "yaml"]).stdout).unwrap();
    refused(&run(&mesh, 2, &["apply", "-f", saved.to_str().unwrap()]), "is on trial");
    assert_eq!(status(&mesh, 1, CART), 403);

    // If the author's host is partitioned, an administrator on another host can confirm.
    let key = mesh.net().directory().join("alice").display().to_string();
    mesh.starling(0, &["admin", "key", &key]).expect_success("a key is made");
    let add = ["admin", "add", "alice", &format!("{key}.pub"), "--role", "editor", "--namespace", "default"];
    run(&mesh, 0, &add).expect_success("an editor is added");
    let cut = mesh.net().partition(&[0], &[1, 2, 3]);
    refused(&run(&mesh, 0, &["confirm"]), "only 1 of 4 hosts");
    let confirmed = mesh.starling(1, &["confirm", "AuthorizationPolicy", "orders", "-o", "json", "--key", &key]);
    let confirmed: Value = serde_json::from_str(confirmed.expect_success("it is confirmed")).unwrap();
    let requests = &confirmed["requests"]["AuthorizationPolicy default/orders"];
    assert_eq!((&requests["node-1"], &requests["node-3"]), (&0.into(), &2.into()));
    drop(cut);
    wait_until(CONVERGENCE_TIMEOUT, "the author has the revision", || orders(&mesh, 0) == (2, Value::Null));
    assert_eq!(status(&mesh, 2, CART), 403);

    run(&mesh, 0, &["undo", "AuthorizationPolicy", "orders"]).expect_success("the version before is back");
    assert_eq!((status(&mesh, 2, CART), orders(&mesh, 2).0), (200, 3));
    refused(&run(&mesh, 0, &["apply", "-f", &tried]), "tried and not confirmed");
    // The default of authorization, and a deletion.
    for change in [&["policy", "default", "deny"][..], &["delete", "AuthorizationPolicy", "orders"]] {
        run(&mesh, 0, &[change, &["--for", "10m"]].concat()).expect_success("it is tried");
    }
    assert_eq!(status(&mesh, 1, WEB), 403);
    refused(&run(&mesh, 0, &["undo"]), "several changes");
    run(&mesh, 2, &["undo", "AuthorizationPolicy", "orders"]).expect_success("the deletion is taken back");
    assert_eq!(status(&mesh, 1, WEB), 200);
    run(&mesh, 2, &["confirm", "--force"]).expect_success("the default is confirmed");
    run(&mesh, 2, &["delete", "AuthorizationPolicy", "orders", "--force"]).expect_success("the policy is deleted");
    assert_eq!(status(&mesh, 1, WEB), 403);
}

#[test]
fn revision_is_checked_on_most_hosts_and_a_wrong_clock_is_named() {
    let mut mesh = MeshPlan::new("revision", 5).prepare(|_, _| {});
    mesh.set_clock(4, "+2d");
    (0..5).for_each(|number| mesh.start_agent(number));
    mesh.wait_until_converged(CONVERGENCE_TIMEOUT);
    let files = [&["web"][..], &["cart"], &["batch"]].map(|callers| policy(&mesh, callers));
    // Use only the key: a shared authority directory would show each pipeline what the other has signed.
    let key = format!("{}/admin.key", mesh.ca());
    let apply = |number: usize, file: &str, revision: &str| {
        mesh.starling(number, &["apply", "-f", file, "--key", &key, "--if-revision", revision])
    };
    run(&mesh, 0, &["policy", "default", "allow"]).expect_success("the mesh gets its first document");
    refused(&apply(0, &files[0], "1"), "revision 0 is in effect, not 1");
    apply(0, &files[0], "0").expect_success("the first revision");
    refused(&apply(1, &files[1], "0"), "revision 1 is in effect, not 0");

    // Two pipelines with one key, on both sides of a partition.
    let cut = mesh.net().partition(&[0, 1], &[2, 3, 4]);
    refused(&apply(0, &files[1], "1"), "only 2 of 5 hosts");
    apply(2, &files[1], "1").expect_success("most hosts have revision 1");
    mesh.starling(0, &["apply", "-f", &files[2], "--key", &key])
        .expect_success("a change without --if-revision is applied");
    drop(cut);
    let caller = |number: usize| {
        let found = mesh.json(number, &["get", "AuthorizationPolicy", "orders"]);
        found["spec"]["rules"][0]["from"][0]["service"].as_str().unwrap_or_default().to_owned()
    };
    wait_until(CONVERGENCE_TIMEOUT, "all have one version", || (1..5).all(|number| caller(number) == caller(0)));
    let loser = if caller(0) == "cart" { 0 } else { 2 };
    let check = mesh.starling(loser, &["check"]).stdout;
    assert!(check.contains("lost to another version of the same key"), "{check}");

    let trial = run(&mesh, 0, &["apply", "-f", &files[0], "--for", "10m", "-o", "json"]);
    let value: Value = serde_json::from_str(trial.expect_success("it is tried")).unwrap();
    assert_eq!(value["missing"], serde_json::json!(["node-4"]), "{trial:?}");
    assert!(trial.stderr.contains("a clock is wrong"), "{trial:?}");
}
