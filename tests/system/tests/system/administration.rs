//! Administrative commands in a running mesh: their effects and side effects, and signing without an agent.

use std::fs;
use std::time::Duration;

use serde_json::Value;
use starling_testbed::{MeshOfHosts, MeshPlan, Output, Program, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

/// Runs commands with the directory of the authority, or with another key.
struct Administration {
    mesh: MeshOfHosts,
}

impl Administration {
    fn start(name: &str, hosts: usize) -> Self {
        let mesh = MeshPlan::new(name, hosts).start(|_, _| {});
        mesh.wait_until_converged(WAIT_TIMEOUT);
        Self { mesh }
    }

    fn path(&self, file: &str) -> String {
        self.mesh.net().directory().join(file).display().to_string()
    }

    /// Runs a command on the first host with the owner's key.
    fn owner(&self, arguments: &[&str]) -> Output {
        self.mesh.starling(0, &[arguments, &["--dir", &self.mesh.ca()]].concat())
    }

    #[track_caller]
    fn done(&self, arguments: &[&str]) -> Output {
        let output = self.owner(arguments);
        output.expect_success(&arguments.join(" "));
        output
    }

    /// Makes an administrator and returns the path of the key.
    fn administrator(&self, name: &str, role: &[&str]) -> String {
        let key = self.path(&format!("{name}.key"));
        self.mesh.starling(0, &["admin", "key", &key]).expect_success("a key is made");
        self.done(&[&["admin", "add", name, &format!("{key}.pub"), "--role"], role].concat());
        key
    }

    /// A file with a policy that lets one service call `cart` of a namespace.
    fn policy(&self, name: &str, caller: &str, more: &str) -> String {
        let (namespace, name) = name.split_once('/').unwrap();
        let file = self.path(&format!("{namespace}-{name}.yaml"));
        let text = format!(
            "apiVersion: starling/v1\nkind: AuthorizationPolicy\nmetadata: {{ name: {name}, namespace: {namespace} }}\n\
             spec: {{ services: [cart], {more} rules: [{{ from: [{{ service: {caller} }}] }}] }}\n"
        );
        fs::write(&file, text).unwrap();
        file
    }

    /// Signers and names of the documents of a kind in effect.
    fn documents(&self, number: usize, kind: &str) -> Vec<(String, String)> {
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let all = self.mesh.json(number, &["get", kind]);
        let all = all.as_array().unwrap().iter();
        all.map(|one| (text(&one["metadata"]["name"]), text(&one["status"]["signer"]))).collect()
    }

    fn names(&self, number: usize, kind: &str) -> Vec<String> {
        self.documents(number, kind).into_iter().map(|(name, _)| name).collect()
    }
}

#[test]
fn administrative_commands_end_nothing_of_others() {
    let at = Administration::start("administration", 3);
    let identity = at.mesh.host(2).directory().join("identity").display().to_string();
    let enroller = |services: &[&str], more: &[&str]| {
        let services = services.iter().flat_map(|service| ["--service", service]).collect::<Vec<_>>();
        at.owner(&[&["ca", "enroller", "--name", "node-2", "--out", &identity], &services[..], more].concat())
    };
    let recovery_key = enroller(&["shop/*"], &[]).stderr;
    at.mesh.starling(0, &["identity", "--renew"]).expect_success("the certificate is renewed");
    // Extending an enroller's rights keeps its certificates valid; reducing them is refused.
    enroller(&["shop/*", "bank/*"], &[]).expect_success("the enroller may grant more");
    assert_eq!(at.mesh.json(0, &["identity"])["issuer"], "node-2");
    at.mesh.wait_until_converged(Duration::ZERO);
    let refused = enroller(&["pay/*"], &[]);
    assert!(!refused.status.success() && refused.stderr.contains("--service shop/* --service bank/*"), "{refused:?}");
    let elsewhere = at.path("other");
    let refused = at.owner(&["ca", "enroller", "--name", "node-2", "--out", &elsewhere, "--service", "*/*"]);
    assert!(!refused.status.success() && refused.stderr.contains("is an enroller already"), "{refused:?}");

    // Changing an editor's namespaces keeps the editor's policies.
    let alice = at.administrator("alice", &["editor", "--namespace", "shop"]);
    let by_alice = |arguments: &[&str]| {
        at.mesh.starling(1, &[arguments, &["--key", &alice]].concat()).expect_success(&arguments.join(" ")).to_owned()
    };
    by_alice(&["apply", "-f", &at.policy("shop/cart", "web", "")]);
    at.done(&["admin", "add", "alice", &format!("{alice}.pub"), "--role", "editor", "--namespace", "bank"]);
    at.done(&["apply", "-f", &at.policy("shop/legacy", "web", "")]);
    by_alice(&["delete", "AuthorizationPolicy", "shop/legacy"]);
    assert_eq!(at.names(2, "AuthorizationPolicy"), ["cart"]);
    at.done(&["admin", "remove", "alice", "--namespace", "bank"]);
    assert_eq!(at.names(2, "AuthorizationPolicy"), ["cart"]);
    for (arguments, reason) in [
        (&["admin", "add", "bob", &format!("{alice}.pub"), "--role", "operator", "--namespace", "shop"][..], "editor"),
        (&["admin", "add", "bob", &format!("{alice}.pub"), "--role", "editor", "--namespace", "shop/*"], "namespace"),
        (&["apply", "-f", &at.policy("shop/cart", "web", "mode: Audit,")], "is enforced now"),
        (&["apply", "-f", &at.policy("shop/next", "web", "mode: Audit, replaces: carts,")], "no other policy"),
    ] {
        let refused = at.owner(arguments);
        assert!(!refused.status.success() && refused.stderr.contains(reason), "{refused:?}");
    }
    at.done(&["admin", "remove", "alice"]);
    assert_eq!(at.names(2, "AuthorizationPolicy"), ["cart"], "the deleted policy is back, or the other one ended");

    // Revocations signed by a stolen key stay in effect.
    let bob = at.administrator("bob", &["operator"]);
    let lost = "0123456789abcdef0123456789abcdef";
    at.mesh.starling(1, &["revoke", lost, "--key", &bob]).expect_success("a key is revoked");
    at.done(&["admin", "remove", "bob", "--stolen"]);
    assert_eq!(at.names(2, "Revocation"), [lost]);

    // Two recoveries, one after the other.
    let mut shown = recovery_key;
    let mut owners = vec![at.documents(2, "AuthorizationPolicy")[0].1.clone()];
    for directory in ["ca-2", "ca-3"] {
        let key = shown.lines().find_map(|line| line.strip_prefix("  starling-recovery")).unwrap();
        let (key, directory, host) = (format!("starling-recovery{key}"), at.path(directory), at.mesh.host(0));
        let mut program = Program::new("sh");
        program.args(["-c", r#"echo "$1" | "$2" ca init --recover --dir "$3""#, "sh", &key]);
        program.arg(host.directory().join("starling")).arg(&directory).env("STARLING_ADMIN", at.mesh.node(0).socket());
        let recovered = host.run_program(&program);
        recovered.expect_success("the directory is recovered");
        shown = recovered.stderr;
        assert_eq!(at.names(2, "Revocation"), [lost]);
        let policies = at.documents(2, "AuthorizationPolicy");
        assert_eq!((policies.len(), &*policies[0].0), (1, "cart"));
        owners.push(policies[0].1.clone());
        let default = at.mesh.starling(0, &["policy", "default", "audit", "--dir", &directory]);
        default.expect_success("the recovered directory owns the mesh");
    }
    owners.dedup();
    assert_eq!(owners.len(), 3, "the owner signs again what stays");
}

#[test]
fn host_that_is_off_is_revoked_by_name_with_a_file_from_another_machine() {
    let mut at = Administration::start("offline", 3);
    at.mesh.kill9(2);
    wait_until(WAIT_TIMEOUT, "the host is down", || at.mesh.state(0, 2).as_deref() == Some("down"));
    // After a restart, the agent has never seen the host.
    at.mesh.kill9(0);
    at.mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "the agent is back", || at.mesh.state(0, 1).as_deref() == Some("alive"));
    let known = at.path("mesh.signed");
    let signed = at.mesh.starling(0, &["get", "all", "--signed"]);
    fs::write(&known, signed.expect_success("the documents are written")).unwrap();

    // No agent listens on this socket.
    let (ca, out, nowhere) = (at.mesh.ca(), at.path("revocation.signed"), at.path("nowhere.sock"));
    let offline = |arguments: &[&str]| at.mesh.starling(1, &[arguments, &["--dir", &ca, "--admin", &nowhere]].concat());
    let refused = offline(&["policy", "default", "deny"]);
    assert!(!refused.status.success() && refused.stderr.contains("--out FILE"), "{refused:?}");
    offline(&["revoke", "node-2", "--documents", &known, "--out", &out]).expect_success("a revocation is written");
    assert!(at.names(0, "Revocation").is_empty());
    for _ in 0..2 {
        at.mesh.starling(1, &["apply", "-f", &out]).expect_success("the file is applied, also twice");
    }
    assert_eq!(at.names(0, "Revocation").len(), 1);
    at.mesh.start_agent(2);
    wait_until(WAIT_TIMEOUT, "the host is refused", || at.mesh.agent(2).log().contains("revoked"));
    assert_ne!(at.mesh.state(0, 2).as_deref(), Some("alive"));
}
