//! When a command uses a kubeconfig, and how it reads one. `deploy/kubernetes/test/test_own.py` has the rest.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};

use super::{code_and_stderr, starling};

/// A user's files, and an API server that is down.
struct Laptop {
    dir: tempfile::TempDir,
    /// Bound without listening, so connections are refused.
    server: Socket,
}

impl Laptop {
    fn new() -> Self {
        let server = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        server.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();

        let laptop = Self { dir: tempfile::tempdir().unwrap(), server };
        laptop.write_kubeconfig("config", "prod", &json!({"token": "t"}));
        laptop
    }

    fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    fn write_kubeconfig(&self, file: &str, name: &str, user: &Value) {
        let server = format!("https://{}", self.server.local_addr().unwrap().as_socket().unwrap());
        let kubeconfig = json!({
            "current-context": name,
            "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
            "clusters": [{"name": name, "cluster": {"server": server, "insecure-skip-tls-verify": true}}],
            "users": [{"name": name, "user": user}],
        });
        std::fs::write(self.path(file), kubeconfig.to_string()).unwrap();
    }

    fn use_plugin(&self, command: &str, script: &str) {
        let exec = json!({"apiVersion": "client.authentication.k8s.io/v1", "command": command, "args": ["-c", script]});
        self.write_kubeconfig("config", "prod", &json!({"exec": exec}));
    }

    fn command(&self, line: &str) -> Command {
        let mut command = starling();
        command.env_clear().env("KUBECONFIG", "config").current_dir(&self.dir).args(line.split(' '));
        command
    }
}

/// Returns stderr.
#[track_caller]
fn assert_fails(command: &mut Command, exit: i32, part: &str) -> String {
    let (code, stderr) = code_and_stderr(&command.output().unwrap());
    assert!(code == Some(exit) && stderr.contains(part), "{command:?}: {code:?}: {stderr}");
    stderr
}

#[test]
fn flags_outrank_variables_and_a_named_socket_outranks_the_cluster() {
    let laptop = Laptop::new();
    let local = "no agent answers at gone.sock";

    assert_fails(&mut laptop.command("status --admin gone.sock"), 3, local);
    assert_fails(laptop.command("status --admin gone.sock").env("STARLING_KUBE", "1"), 3, local);
    assert_fails(laptop.command("status").env("STARLING_KUBE", "1").env("STARLING_ADMIN", "gone.sock"), 3, local);
    assert_fails(laptop.command("status").env("STARLING_KUBE", "1"), 3, "(context prod)");
    assert_fails(laptop.command("--kube status").env("STARLING_ADMIN", "gone.sock"), 3, "(context prod)");
    assert_fails(&mut laptop.command("--context prod status --admin gone.sock"), 2, "--admin and --context");
}

#[test]
fn commands_for_the_local_host_refuse_a_cluster() {
    let laptop = Laptop::new();

    for line in ["reload", "drain", "deregister web", "register web --address 127.0.0.1:80", "join -", "chaos down"] {
        assert_fails(laptop.command(line).arg("--kube"), 2, "acts on the local host");
    }
}

#[test]
fn unreachable_cluster_is_not_taken_for_a_machine_without_an_agent() {
    let laptop = Laptop::new();
    assert!(laptop.command("ca init --dir CA --trust-domain demo.example").output().unwrap().status.success());

    for line in [
        "ca enroller --dir CA --name e --service web --out e",
        "token create --dir CA --name vm",
        "policy default deny --dir CA --out signed",
        "inject -f -",
        "tap web",
        "chaos list",
        "dashboard --no-open",
        "k8s trust",
    ] {
        assert_fails(laptop.command(line).arg("--kube"), 3, "(context prod): Connection refused");
    }
    assert_fails(&mut laptop.command("check --kube --wait --timeout 100ms"), 124, "(context prod)");
}

#[test]
fn files_are_merged_as_by_kubectl() {
    let laptop = Laptop::new();
    laptop.write_kubeconfig("other", "staging", &json!({}));
    std::fs::write(laptop.path("unset"), "current-context: ''\ncontexts: null\n").unwrap();

    for (line, exit, part) in [
        ("status --kube", 3, "(context staging)"),
        ("status --context prod", 3, "(context prod)"),
        ("status --kubeconfig config", 3, "(context prod)"),
        ("status --context test", 1, "choose one with --context: staging, prod"),
        ("status --kubeconfig missing", 1, "no kubeconfig is at missing"),
    ] {
        assert_fails(laptop.command(line).env("KUBECONFIG", "missing:unset::other:config"), exit, part);
    }
}

#[test]
fn credential_plugin_runs_once() {
    let laptop = Laptop::new();
    laptop.use_plugin("/bin/sh", r#"echo run >>runs; echo '{"status": {"token": "t"}}'"#);

    assert_fails(&mut laptop.command("status --kube"), 3, "Connection refused");
    assert_eq!(std::fs::read_to_string(laptop.path("runs")).unwrap(), "run\n");
}

#[test]
fn errors_name_the_cause_but_no_credential() {
    let laptop = Laptop::new();
    for (command, script, cause) in [
        ("cloud-login", "", "cannot run the credential plugin cloud-login"),
        ("/bin/sh", "echo s3cret; echo session expired >&2; exit 1", "session expired"),
        ("/bin/sh", "echo s3cret", "printed no ExecCredential"),
    ] {
        laptop.use_plugin(command, script);
        assert!(!assert_fails(&mut laptop.command("status --kube"), 5, cause).contains("s3cret"));
    }

    std::fs::write(laptop.path("config"), "users:\n- name: a\n  user: [s3cret]\n").unwrap();
    assert!(!assert_fails(&mut laptop.command("status --kube"), 1, "config:3: invalid YAML").contains("s3cret"));
}
