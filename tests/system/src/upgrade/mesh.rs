//! The mesh that is upgraded: its hosts, its documents, and the commands and checks of its administrators.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::backend::{Backend, Capacity};
use crate::goodput::testbed::PROXY_ADDRESS;
use crate::{MeshOfHosts, MeshPlan, NodeConfig, Output, Program, binary, wait_until};

pub(super) const CALLERS: [usize; 2] = [0, 1];
pub(super) const SERVERS: [usize; 3] = [2, 3, 4];
pub(super) const ENROLLERS: [usize; 2] = [CALLERS[0], SERVERS[0]];
pub(super) const REVOKED: usize = 5;
const CAPACITY: Capacity = Capacity { workers: 8, mean: Duration::from_millis(5) };
pub(super) const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(45);
/// A listener whose callers are the service `cart`.
pub(super) const CART: &str = "127.0.0.1:9002";

/// Only `web` may call `orders`.
const ORDERS: &str = r#"{"services":["orders"],"rules":[{"from":[{"service":"web"}]}]}"#;
/// Denies everything below `/private`.
const PRIVATE: &str = r#"{"services":["orders"],"action":"Deny","rules":[{"to":[{"paths":["/private/*"]}]}]}"#;
/// Denies everything below `/reports`. It is applied and deleted during the upgrade.
const REPORTS: &str = r#"{"services":["orders"],"action":"Deny","rules":[{"to":[{"paths":["/reports/*"]}]}]}"#;
/// Adds a header to the responses of `orders`.
pub(super) const ROUTE: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: orders }
spec:
  parentRefs: [{ kind: Service, name: orders }]
  rules:
    - backendRefs: [{ name: orders, port: 80 }]
      filters: [{ type: ResponseHeaderModifier, responseHeaderModifier: { set: [{ name: x-routed, value: 'yes' }] } }]
";

/// The program of an agent, or of the command line that an administrator uses.
#[derive(Debug, Clone, Copy)]
pub(super) enum Version {
    Old,
    New,
}

pub(super) struct Upgrade<'o> {
    pub(super) mesh: MeshOfHosts,
    older: &'o Path,
    /// The command lines that work with the running agents, the oldest first.
    pub(super) versions: &'static [Version],
    /// The policy [`REPORTS`] is in effect.
    has_reports: bool,
}

impl<'o> Upgrade<'o> {
    #[track_caller]
    pub(super) fn start(
        plan: MeshPlan,
        older: &'o Path,
        configure: impl FnMut(usize, &mut NodeConfig),
    ) -> (Self, [Backend; 3]) {
        let mesh = plan.old_program(older).start(configure);
        let backends =
            SERVERS.map(|number| Backend::start_on(mesh.host(number), "127.0.0.1:9000", CAPACITY, number as u64, &[]));
        mesh.wait_until_converged(CONVERGENCE_TIMEOUT);

        let upgrade = Self { mesh, older, versions: &[Version::Old], has_reports: false };
        upgrade.wait_for_backends(&[CALLERS[0], CALLERS[1], REVOKED]);
        (upgrade, backends)
    }

    pub(super) fn program(&self, version: Version) -> PathBuf {
        match version {
            Version::Old => self.older.to_owned(),
            Version::New => binary::starling(),
        }
    }

    /// Gives a host another program. A running agent keeps its own.
    pub(super) fn install(&mut self, version: Version, number: usize) {
        let program = self.program(version);
        self.mesh.install(number, &program);
    }

    /// Replaces the kernel rules with those of the installed program, as the package does.
    #[track_caller]
    pub(super) fn install_capture(&self, number: usize) {
        let node = self.mesh.node(number);
        let arguments = ["capture", "install", "-c", &node.config().display().to_string()];
        self.mesh.host(number).run(&node.program, arguments).expect_success("capture install");
    }

    /// Runs a command with the admin socket of a host's agent.
    #[track_caller]
    pub(super) fn starling(&self, version: Version, number: usize, arguments: &[&str]) -> Output {
        let mut program = Program::new(self.program(version));
        program.args(arguments).env("STARLING_ADMIN", self.mesh.node(number).socket());

        let output = self.mesh.host(number).run_program(&program);
        output.expect_success(&format!("{version:?} starling {}", arguments.join(" ")));
        output
    }

    fn key(&self, name: &str) -> String {
        self.mesh.host(0).directory().join(name).display().to_string()
    }

    #[track_caller]
    pub(super) fn apply(&self, version: Version, number: usize, name: &str, spec: &str, signer: [&str; 2]) {
        let file = self.mesh.host(number).directory().join("policy.json");
        let policy = format!(
            r#"{{"apiVersion":"starling/v1","kind":"AuthorizationPolicy","metadata":{{"name":"{name}"}},"spec":{spec}}}"#
        );
        std::fs::write(&file, policy).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        self.starling(version, number, &["apply", "-f", &file.display().to_string(), signer[0], signer[1]]);
    }

    #[track_caller]
    pub(super) fn apply_as_editor(&self, version: Version, document: &str) -> Output {
        let file = self.mesh.host(SERVERS[0]).directory().join("document.yaml");
        std::fs::write(&file, document).unwrap_or_else(|error| panic!("{}: {error}", file.display()));

        self.starling(version, SERVERS[0], &["apply", "-f", &file.display().to_string(), "--key", &self.key("alice")])
    }

    /// Adds enrollers, administrators and policies, and revokes a host.
    #[track_caller]
    pub(super) fn administer(&self, version: Version) {
        let ca = self.mesh.ca();
        let owner = ["--dir", &*ca];
        for number in ENROLLERS {
            self.make_enroller(version, number);
        }
        for (name, role) in [("alice", &["editor", "--namespace", "default"][..]), ("bob", &["operator"])] {
            let key = self.key(name);
            self.starling(version, 0, &["admin", "key", &key]);
            let add = ["admin", "add", name, &format!("{key}.pub"), "--role"];
            self.starling(version, 0, &[&add[..], role, &owner].concat());
        }
        self.renew_certificates(version);
        self.apply(version, 1, "orders", ORDERS, owner);
        self.apply(version, 2, "private", PRIVATE, ["--key", &self.key("alice")]);
        self.starling(version, 0, &[&["revoke", "node-5"][..], &owner].concat());
    }

    /// The new version promotes the running member. The first releases can only write an identity for it.
    #[track_caller]
    fn make_enroller(&self, version: Version, number: usize) {
        let ca = self.mesh.ca();
        let request = ["ca", "enroller", "--service", "*/*", "--dir", &*ca];
        if matches!(version, Version::Old) {
            let name = format!("node-{number}");
            let out = self.mesh.host(number).directory().join("identity").display().to_string();
            self.starling(version, number, &[&request[..], &["--name", &name, "--out", &out]].concat());
            return;
        }

        let certificate = || std::fs::read(self.mesh.host(number).directory().join("identity/node.crt")).ok();
        let before = certificate();
        self.starling(version, number, &request);
        wait_until(CONVERGENCE_TIMEOUT, "the enroller replaces its certificate of 0.1.0", || certificate() != before);
    }

    /// Two hosts get their certificates from an enroller.
    #[track_caller]
    pub(super) fn renew_certificates(&self, version: Version) {
        for number in [CALLERS[1], SERVERS[1]] {
            self.starling(version, number, &["identity", "--renew"]);
        }
    }

    /// An editor changes policies with the new command line, and then with the oldest one that works.
    /// In a mixed mesh, each meets an agent of the other version.
    #[track_caller]
    pub(super) fn change_policies(&mut self) {
        let ca = self.mesh.ca();
        let alice = self.key("alice");
        self.apply(Version::New, CALLERS[1], "reports", REPORTS, ["--key", &alice]);
        self.has_reports = true;
        self.check("after the new version has applied a policy");
        let carol = self.key("carol");
        self.starling(Version::New, 0, &["admin", "key", &carol]);
        let add = ["admin", "add", "carol", &format!("{carol}.pub"), "--role", "auditor", "--dir", &ca];
        self.starling(Version::New, CALLERS[1], &add);
        let delete = ["delete", "AuthorizationPolicy", "reports", "--key", &alice];
        self.starling(self.versions[0], SERVERS[0], &delete);
        self.has_reports = false;
        self.starling(self.versions[0], SERVERS[0], &["admin", "remove", "carol", "--dir", &ca]);
    }

    /// Does the host apply [`ROUTE`]?
    pub(super) fn is_routed(&self, number: usize) -> bool {
        let url = format!("http://{PROXY_ADDRESS}/1");
        self.mesh.host(number).run("curl", ["-si", "--max-time", "5", &url]).stdout.contains("x-routed: yes")
    }

    /// An operator readmits the revoked host with the new command line. The owner revokes it again with the oldest one that
    /// works. In a mixed mesh, each meets an agent of the other version.
    #[track_caller]
    pub(super) fn change_members(&self) {
        let ca = self.mesh.ca();
        let bob = self.key("bob");
        self.starling(Version::New, CALLERS[1], &["unrevoke", "node-5", "--key", &bob]);
        wait_until(CONVERGENCE_TIMEOUT, "the host is back", || {
            CALLERS.iter().all(|number| self.mesh.state(*number, REVOKED).as_deref() == Some("alive"))
        });
        self.starling(self.versions[0], CALLERS[0], &["revoke", "node-5", "--dir", &ca]);
    }

    #[track_caller]
    pub(super) fn wait_for_members(&self) {
        let members = || CALLERS.into_iter().chain(SERVERS);
        wait_until(CONVERGENCE_TIMEOUT, "all members see each other alive", || {
            members().all(|seen_by| members().all(|of| self.mesh.state(seen_by, of).as_deref() == Some("alive")))
        });
    }

    #[track_caller]
    pub(super) fn wait_for_backends(&self, callers: &[usize]) {
        wait_until(CONVERGENCE_TIMEOUT, "all callers reach the backends", || {
            callers.iter().all(|number| status(&self.mesh, *number, &PROXY_ADDRESS.to_string(), "/1") == "200")
        });
    }

    /// A host that has just started reaches nothing either, so this waits for the reason.
    #[track_caller]
    pub(super) fn wait_for_refusal_of_revoked_host(&self) {
        wait_until(CONVERGENCE_TIMEOUT, "`check` on the revoked host names the revocation", || {
            self.mesh.starling(REVOKED, &["check"]).stdout.contains("revoke")
        });
    }

    /// Checks that policies and the revocation are enforced.
    #[track_caller]
    pub(super) fn check(&self, when: &str) {
        let web = PROXY_ADDRESS.to_string();
        let reports = if self.has_reports { "403" } else { "200" };
        for number in CALLERS {
            let expected =
                [(&*web, "/1", "200"), (&web, "/private/1", "403"), (&web, "/reports/1", reports), (CART, "/1", "403")];
            for (listener, path, expected) in expected {
                let found = status(&self.mesh, number, listener, path);
                assert_eq!(found, expected, "{path} of node-{number} through {listener} {when}");
            }
        }
        wait_until(CONVERGENCE_TIMEOUT, &format!("the revoked host reaches nothing {when}"), || {
            status(&self.mesh, REVOKED, &web, "/1") != "200"
        });
        let alive = |seen_by: &usize| self.mesh.state(*seen_by, REVOKED).as_deref() == Some("alive");
        wait_until(CONVERGENCE_TIMEOUT, &format!("the revoked host is no member {when}"), || {
            !CALLERS.iter().any(alive)
        });
    }
}

/// Status of a response to a request of a host, `000` without one.
pub(super) fn status(mesh: &MeshOfHosts, number: usize, listener: &str, path: &str) -> String {
    let url = format!("http://{listener}{path}");
    mesh.host(number).run("curl", ["-s", "-o", "/dev/null", "--max-time", "5", "-w", "%{http_code}", &url]).stdout
}
