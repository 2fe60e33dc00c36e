//! Authorization policies in a running mesh, and the rights of administrators.

use std::fs;
use std::time::Duration;

use serde_json::Value;
use starling_testbed::{MeshOfHosts, MeshPlan, Output, Process, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(40);
const WEB_TO_ORDERS: &str = "http://127.0.0.1:9001";
const CART_TO_ORDERS: &str = "http://127.0.0.1:9002";

const ORDERS: &str = "
apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: orders }
spec:
  services: [orders]
  rules:
    - from: [{ service: web }]
      to: [{ methods: [GET], paths: ['/items/*'] }]
";
const DB: &str = "
apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: db }
spec: { services: [db], action: Deny, rules: [{ from: [{ service: web }] }] }
";

/// Signs documents with the owner's key, unless other arguments name another one.
fn apply(mesh: &MeshOfHosts, number: usize, documents: &str, signer: [&str; 2]) -> Output {
    let file = mesh.host(number).directory().join("policy.yaml");
    fs::write(&file, documents).unwrap();
    mesh.starling(number, &["apply", "-f", file.to_str().unwrap(), signer[0], signer[1]])
}

/// Status and body of a response.
fn get(mesh: &MeshOfHosts, number: usize, url: &str, more: &[&str]) -> String {
    let arguments = ["-s", "--max-time", "5", "-w", " %{http_code}"].iter().chain(more).chain([&url]);
    mesh.host(number).run("curl", arguments).stdout
}

/// Two callers on the first two nodes, `orders` (HTTP) and `db` (TCP) on the last one.
fn shop(name: &str, hosts: usize) -> (MeshOfHosts, [Process; 2]) {
    let mesh = MeshPlan::new(name, hosts).start(|number, node| {
        if number + 1 == hosts {
            node.service("orders", "127.0.0.1:8080");
            node.service("db", "127.0.0.1:8081").protocol("tcp").port(5432);
        } else {
            node.listener_of("127.0.0.1:9001", "orders", "web").listener_of("127.0.0.1:9002", "orders", "cart");
            node.listener_of("127.0.0.1:9003", "db", "web").may_run("web").may_run("cart");
        }
    });
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let echo = "import socket, threading\ns = socket.create_server(('127.0.0.1', 8081))\ndef echo(c):\n    while d := c.recv(99): c.sendall(d)\nwhile True: threading.Thread(target=echo, args=(s.accept()[0],)).start()";
    let programs =
        [mesh.host(hosts - 1).web_server("127.0.0.1:8080", "one"), mesh.host(hosts - 1).python_server(8081, echo, &[])];
    wait_until(WAIT_TIMEOUT, "all find the services", || {
        (0..hosts - 1).all(|number| mesh.instances(number, "orders") + mesh.instances(number, "db") == 2)
    });
    wait_until(WAIT_TIMEOUT, "the program responds", || {
        get(&mesh, 0, &format!("{WEB_TO_ORDERS}/items/1"), &[]) == "one 200"
    });
    (mesh, programs)
}

#[test]
fn policy_applies_to_requests_and_open_connections_on_all_nodes_at_once() {
    let (mesh, _programs) = shop("policy", 4);
    let client = "import socket\ns = socket.create_connection(('127.0.0.1', 9003))\ns.sendall(b'hello')\nprint(s.recv(9), flush=True)\ntry:\n    s.recv(1)\nexcept OSError:\n    pass";
    let mut clients = [0, 1, 2].map(|number| mesh.host(number).python(client, &[]));
    wait_until(WAIT_TIMEOUT, "connections to db are open", || {
        clients.iter().all(|client| client.log().contains("hello"))
    });

    apply(&mesh, 0, &[ORDERS, DB].join("---"), ["--dir", &mesh.ca()]).expect_success("policies are applied");
    for number in 0..3 {
        assert_eq!(get(&mesh, number, &format!("{WEB_TO_ORDERS}/items/1"), &[]), "one 200");
        for (url, more) in [
            (format!("{CART_TO_ORDERS}/items/1"), &[][..]),
            (format!("{WEB_TO_ORDERS}/items/1"), &["-X", "DELETE"][..]),
            (format!("{WEB_TO_ORDERS}/items/..%2f..%2fetc"), &["--path-as-is"][..]),
        ] {
            let denied = get(&mesh, number, &url, more);
            assert!(denied.contains(r#""error":"denied""#) && denied.ends_with("403"), "{url}: {denied}");
        }
    }
    wait_until(WAIT_TIMEOUT, "open connections to db end", || clients.iter_mut().all(|client| !client.is_running()));
    let metrics = get(&mesh, 3, "http://127.0.0.1:4191/metrics", &[]);
    assert!(metrics.contains(r#"starling_authorization_total{action="allow",result="denied"} 9"#), "{metrics}");

    let why = mesh.starling(1, &["why", "orders", "--from", "cart", "GET", "/items/1"]);
    assert!(why.stdout.contains("denied") && why.stdout.contains("default/orders"), "{why:?}");
    let unknown = mesh.starling(1, &["why", "ordres", "--from", "cart"]);
    assert!(!unknown.status.success() && unknown.stderr.contains("ordres"), "{unknown:?}");
    mesh.starling(1, &["delete", "AuthorizationPolicy", "orders", "--dir", &mesh.ca()]).expect_success("it is deleted");
    assert_eq!(get(&mesh, 0, &format!("{CART_TO_ORDERS}/items/1"), &[]), "one 200");
}

#[test]
fn administrators_have_their_rights_only_and_plan_lists_denied_calls() {
    let (mesh, _programs) = shop("administrators", 3);
    let (ca, directory) = (mesh.ca(), mesh.host(0).directory().display().to_string());
    let run = |arguments: &[&str]| mesh.starling(0, arguments);
    let key = |name: &str| format!("{directory}/{name}");
    for (name, role) in [("editor", &["editor", "--namespace", "default"][..]), ("auditor", &["auditor"][..])] {
        run(&["admin", "key", &key(name)]).expect_success("a key is made");
        let public = format!("{}.pub", key(name));
        let add = ["admin", "add", name, &public, "--dir", &ca, "--role"];
        run(&[&add[..], role].concat()).expect_success("an administrator is added");
    }
    assert_eq!(get(&mesh, 1, &format!("{CART_TO_ORDERS}/items/1"), &[]), "one 200");

    // Only administrators may read the calls that another node has seen.
    let file = mesh.host(0).directory().join("policy.yaml");
    fs::write(&file, ORDERS).unwrap();
    let plan = ["plan", "-o", "json", "-f", file.to_str().unwrap(), "--remote-key"];
    let planned = run(&[&plan[..], &[&key("editor")]].concat());
    let changes: Vec<Value> = serde_json::from_str(planned.expect_success("a plan is made")).unwrap();
    assert_eq!(changes.len(), 1, "{changes:?}");
    assert_eq!((&changes[0]["src"], &changes[0]["after"]), (&"cart".into(), &"denied".into()));

    let remote = |name: &str| run(&["status", "-o", "json", "--remote", "node-2", "--remote-key", &key(name)]);
    let status: Value = serde_json::from_str(remote("auditor").expect_success("an auditor reads")).unwrap();
    assert_eq!(status["node"]["name"], "node-2");
    let refused = remote("editor");
    assert!(!refused.status.success() && refused.stderr.contains("this key may not read here"), "{refused:?}");

    let refused = apply(&mesh, 0, ORDERS, ["--key", &key("auditor")]);
    assert!(!refused.status.success() && refused.stderr.contains("may not sign"), "{refused:?}");
    apply(&mesh, 0, ORDERS, ["--key", &key("editor")]).expect_success("an editor signs for its namespace");
    let denied = || get(&mesh, 1, &format!("{CART_TO_ORDERS}/items/1"), &[]).ends_with("403");
    assert!(denied());
    run(&["admin", "remove", "editor", "--stolen", "--dir", &ca]).expect_success("the editor is removed");
    assert!(denied(), "the only policy of a service stays, signed by the owner");
}

#[test]
#[ignore = "needs both cores; `.ci/extended hosts:alone` runs it"]
fn conflicting_changes_on_both_sides_of_a_partition_give_one_result_on_25_nodes() {
    const NODES: usize = 25;
    let mesh = MeshPlan::new("conflict", NODES).start(|_, _| {});
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let (ca, key) = (mesh.ca(), mesh.host(0).directory().join("alice").display().to_string());
    mesh.starling(0, &["admin", "key", &key]).expect_success("a key is made");
    let add = ["admin", "add", "alice", &format!("{key}.pub"), "--role", "editor", "--namespace", "default"];
    mesh.starling(0, &[&add[..], &["--dir", &ca]].concat()).expect_success("an editor is added");
    let get = |number: usize| mesh.json(number, &["get", "AuthorizationPolicy"])[0].clone();
    let callers = |policy: &Value| policy["spec"]["rules"][0]["from"][0]["service"].clone();
    let conflicts = |policy: &Value| policy["status"]["conflicts"].as_u64();
    let all_have = |caller: &str, conflicting: u64| {
        wait_until(WAIT_TIMEOUT, &format!("all have the policy for {caller} with {conflicting} conflicts"), || {
            (0..NODES).map(get).all(|policy| callers(&policy) == caller && conflicts(&policy) == Some(conflicting))
        });
    };
    let for_caller = |caller: &str| ORDERS.replace("service: web", &format!("service: {caller}"));
    let last = NODES - 1;
    wait_until(WAIT_TIMEOUT, "all know the editor", || {
        mesh.starling(last, &["admin", "list", "-o", "json"]).stdout.contains("alice")
    });

    let cut = mesh.net().partition(&(0..12).collect::<Vec<_>>(), &(12..NODES).collect::<Vec<_>>());
    apply(&mesh, 0, &for_caller("web"), ["--dir", &ca]).expect_success("the owner changes it on one side");
    for caller in ["batch", "cart"] {
        apply(&mesh, last, &for_caller(caller), ["--key", &key]).expect_success("the editor changes it on the other");
    }
    assert_eq!((callers(&get(0)), callers(&get(last))), ("web".into(), "cart".into()));
    drop(cut);
    // The higher revision is in effect, and the conflict shows until a revision has seen both.
    all_have("cart", 1);
    apply(&mesh, 0, &for_caller("web"), ["--dir", &ca]).expect_success("the owner decides");
    all_have("web", 0);
}

#[test]
fn client_that_closes_before_the_agent_accepts_is_identified_by_its_user() {
    const SINK: &str = "
import socket
server = socket.create_server(('127.0.0.1', 2003))
while True: print(server.accept()[0].recv(99).decode(), flush=True)
";
    // Waits until the kernel has replaced each socket by a record without an owner.
    const SENDER: &str = "
import os, socket, subprocess, sys
for uid in sys.argv[2:]:
    os.seteuid(int(uid))
    with socket.socket() as client:
        os.seteuid(0)
        client.connect((sys.argv[1], 2003))
        client.sendall(f'<{uid}>'.encode())
while subprocess.check_output(['ss', '-Htn', 'state', 'fin-wait-1', 'dport = 2003']): pass
";

    let mut mesh = MeshPlan::new("closed", 2).captured().start(|number, node| {
        if number == 0 {
            node.service("web", "127.0.0.1:8080").set("user", 40_001);
        } else {
            node.service("db", "127.0.0.1:2003").protocol("tcp");
        }
    });

    let sink = mesh.host(1).python_server(2003, SINK, &[]);
    apply(&mesh, 1, &DB.replace("Deny", "Allow"), ["--dir", &mesh.ca()]).expect_success("apply");
    let mut vip = String::new();
    wait_until(WAIT_TIMEOUT, "db is ready", || {
        vip = mesh.host(0).run("dig", ["+short", "db.mesh"]).stdout;
        vip.starts_with("127.") && mesh.node(0).ready_endpoints("db") == 1
    });

    // The second ID has the same lower 16 bits as that of web.
    mesh.agent(0).stop();
    mesh.host(0).run("python3", ["-c", SENDER, vip.trim(), "40000", "105537", "0", "40001"]).expect_success("send");
    mesh.agent(0).cont();

    wait_until(WAIT_TIMEOUT, "the message of web arrives", || sink.log().contains("<40001>"));
    wait_until(WAIT_TIMEOUT, "the others are denied", || {
        get(&mesh, 1, "http://127.0.0.1:4191/metrics", &[]).contains(r#"{action="allow",result="denied"} 3"#)
    });
    assert_eq!(sink.log().trim(), "<40001>");
}
