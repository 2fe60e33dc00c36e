//! Upgrades a mesh of an older version host by host under load. It has enrollers, an editor, an operator, policies and a revoked
//! host, and administrators use both versions meanwhile. Authorization decisions must not change.

mod open_connection;
mod stored_data;
mod stored_hold;
mod stored_instances;
mod stored_link;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::ensure;

use self::open_connection::OpenConnection;
use self::stored_data::{EARLY_CALLER, EARLY_LISTENER, LOG_FILE, StoredData};
use self::stored_hold::StoredHold;
use self::stored_instances::StoredInstances;
use self::stored_link::StoredLink;
use crate::backend::{Backend, Capacity};
use crate::goodput::testbed::PROXY_ADDRESS;
use crate::roll::{Clients, DEADLINE, RELEASED_KEEP_ALIVE};
use crate::{MeshOfHosts, MeshPlan, Output, Program, wait_until};

const CALLERS: [usize; 2] = [0, 1];
const SERVERS: [usize; 3] = [2, 3, 4];
const REVOKED: usize = 5;
const CAPACITY: Capacity = Capacity { workers: 8, mean: Duration::from_millis(5) };
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(45);
/// A listener whose callers are the service `cart`.
const CART: &str = "127.0.0.1:9002";

/// Only `web` may call `orders`.
const ORDERS: &str = r#"{"services":["orders"],"rules":[{"from":[{"service":"web"}]}]}"#;
/// Denies everything below `/private`.
const PRIVATE: &str = r#"{"services":["orders"],"action":"Deny","rules":[{"to":[{"paths":["/private/*"]}]}]}"#;
/// Denies everything below `/reports`. It is applied and deleted during the upgrade.
const REPORTS: &str = r#"{"services":["orders"],"action":"Deny","rules":[{"to":[{"paths":["/reports/*"]}]}]}"#;
/// Adds a header to the responses of `orders`.
const ROUTE: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: orders }
spec:
  parentRefs: [{ kind: Service, name: orders }]
  rules:
    - backendRefs: [{ name: orders, port: 80 }]
      filters: [{ type: ResponseHeaderModifier, responseHeaderModifier: { set: [{ name: x-routed, value: 'yes' }] } }]
";

/// Refuses all requests for one path.
const QUOTA: &str = "
apiVersion: starling/v1
kind: Quota
metadata: { name: orders }
spec: { service: orders, limits: [{ requests: 0, per: day, to: [{ paths: [/limited] }] }] }
";

/// Options of `starling-testbed upgrade`.
#[derive(Debug, Clone, clap::Args)]
pub struct UpgradeOptions {
    /// The older program.
    #[arg(long, value_name = "STARLING")]
    pub from: PathBuf,
    /// The data format of the older program.
    #[arg(long)]
    pub format: DataFormat,
    /// Requests per second of each of the two clients.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=5_000))]
    pub rate: u32,
}

/// The format of the data that a released version stores. Each one includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum DataFormat {
    /// With signed documents. That version ignores routes and quotas.
    #[value(name = "2")]
    Documents,
    /// With history, logs and quota counts.
    #[value(name = "3")]
    History,
    /// With named instances, and logs by service.
    #[value(name = "4")]
    Instances,
    /// With parked connections, and with public sites, which need an ACME server: `tests/stacks/test_released_sites.py` has one.
    #[value(name = "5")]
    Sites,
    /// With links between meshes, and with holds of new databases.
    #[value(name = "6")]
    Links,
}

/// Version of the command line that an administrator uses.
#[derive(Debug, Clone, Copy)]
enum Version {
    Old,
    New,
}

struct Upgrade<'o> {
    mesh: MeshOfHosts,
    older: &'o Path,
    /// The policy [`REPORTS`] is in effect.
    has_reports: bool,
}

/// Upgrades the mesh, and fails if a request failed. Panics if a host does not rejoin, a command fails, or an authorization
/// decision changes.
#[track_caller]
pub fn run(options: &UpgradeOptions) -> anyhow::Result<()> {
    let (mut upgrade, _backends) = Upgrade::start(&options.from, options.format);
    upgrade.administer();
    upgrade.check("before the upgrade");
    let stored_data = (options.format >= DataFormat::History).then(|| StoredData::create(&upgrade));
    let stored_instances = (options.format >= DataFormat::Instances).then(|| StoredInstances::create(&upgrade));
    let open_connection =
        (options.format >= DataFormat::Sites).then(|| OpenConnection::create(&upgrade.mesh, CALLERS[0], SERVERS[0]));
    let stored_hold = (options.format >= DataFormat::Links).then(|| StoredHold::create(&upgrade));
    let mut stored_link = (options.format >= DataFormat::Links).then(|| StoredLink::create(&upgrade));

    let begin = Instant::now();
    let clients = Clients::start(&upgrade.mesh, CALLERS, options.rate, DEADLINE, RELEASED_KEEP_ALIVE);
    for (step, number) in [SERVERS[0], CALLERS[0], SERVERS[1], CALLERS[1], SERVERS[2]].into_iter().enumerate() {
        if let Some(stored_link) = &mut stored_link {
            stored_link.prepare_upgrade_of(number);
        }

        upgrade.mesh.upgrade(number);
        upgrade.mesh.restart_agent(number, CONVERGENCE_TIMEOUT);
        upgrade.wait_for_members();
        match step {
            0 if options.format == DataFormat::Documents => {
                upgrade.check_history();
                upgrade.change_policies();
                upgrade.apply_route();
                upgrade.apply_quota();
            }
            0 => upgrade.change_policies(),
            1 => upgrade.change_members(),
            _ => {}
        }
        upgrade.check(&format!("after the upgrade of node-{number}"));
        if let Some(stored_data) = &stored_data {
            stored_data.check(&upgrade);
        }
        if let Some(stored_instances) = &stored_instances {
            stored_instances.check(&upgrade);
        }
        if let Some(open_connection) = &open_connection {
            open_connection.check();
        }
        if let Some(stored_hold) = &stored_hold {
            stored_hold.check(&upgrade);
        }
        if let Some(stored_link) = &mut stored_link {
            stored_link.check(&upgrade);
        }
        println!("node-{number} upgraded after {:.1} s", begin.elapsed().as_secs_f64());
    }
    for caller in CALLERS {
        wait_until(CONVERGENCE_TIMEOUT, "upgraded callers apply the route", || upgrade.is_routed(caller));
    }

    let reports = clients.stop();
    for report in &reports {
        print!("{report}");
    }
    ensure!(reports.iter().all(|report| report.failed == 0), "requests failed during the upgrade");
    Ok(())
}

impl<'o> Upgrade<'o> {
    #[track_caller]
    fn start(older: &'o Path, format: DataFormat) -> (Self, [Backend; 3]) {
        let plan = MeshPlan::new("upgrade", REVOKED + 1).captured().managed().old_program(older);
        let mesh = plan.start(|number, node| {
            if SERVERS.contains(&number) {
                let log = node.identity().with_file_name(LOG_FILE);
                let orders = node.service("orders", "127.0.0.1:9000").protocol("http").port(80);
                if format >= DataFormat::History {
                    orders.set("log", log.display().to_string());
                }
                if format >= DataFormat::Instances && number == stored_instances::SERVER {
                    StoredInstances::configure(node);
                }
            } else {
                // Programs of a host with one service belong to it.
                node.service("web", "127.0.0.1:9100");
                node.listener(&PROXY_ADDRESS.to_string(), "orders").listener_of(CART, "orders", "cart");
                node.listener_of(EARLY_LISTENER, "orders", EARLY_CALLER);
            }
            if format >= DataFormat::Sites && number == CALLERS[0] {
                OpenConnection::configure_caller(node);
            }
            if format >= DataFormat::Sites && number == SERVERS[0] {
                OpenConnection::configure_server(node);
            }
            if format >= DataFormat::Links {
                StoredHold::configure(number, node);
                StoredLink::configure(number, node);
            }
        });
        let backends =
            SERVERS.map(|number| Backend::start_on(mesh.host(number), "127.0.0.1:9000", CAPACITY, number as u64, &[]));
        mesh.wait_until_converged(CONVERGENCE_TIMEOUT);
        wait_until(CONVERGENCE_TIMEOUT, "all callers reach the backends", || {
            [&CALLERS[..], &[REVOKED]]
                .concat()
                .into_iter()
                .all(|number| status(&mesh, number, &PROXY_ADDRESS.to_string(), "/1") == "200")
        });
        (Self { mesh, older, has_reports: false }, backends)
    }

    /// Runs a command with the admin socket of a host's agent.
    #[track_caller]
    fn starling(&self, version: Version, number: usize, arguments: &[&str]) -> Output {
        let output = match version {
            Version::New => self.mesh.starling(number, arguments),
            Version::Old => {
                let mut program = Program::new(self.older);
                program.args(arguments).env("STARLING_ADMIN", self.mesh.node(number).socket());
                self.mesh.host(number).run_program(&program)
            }
        };
        output.expect_success(&format!("{version:?} starling {}", arguments.join(" ")));
        output
    }

    fn key(&self, name: &str) -> String {
        self.mesh.host(0).directory().join(name).display().to_string()
    }

    #[track_caller]
    fn apply(&self, version: Version, number: usize, name: &str, spec: &str, signer: [&str; 2]) {
        let file = self.mesh.host(number).directory().join("policy.json");
        let policy = format!(
            r#"{{"apiVersion":"starling/v1","kind":"AuthorizationPolicy","metadata":{{"name":"{name}"}},"spec":{spec}}}"#
        );
        std::fs::write(&file, policy).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        self.starling(version, number, &["apply", "-f", &file.display().to_string(), signer[0], signer[1]]);
    }

    #[track_caller]
    fn apply_as_editor(&self, version: Version, document: &str) -> Output {
        let file = self.mesh.host(SERVERS[0]).directory().join("document.yaml");
        std::fs::write(&file, document).unwrap_or_else(|error| panic!("{}: {error}", file.display()));

        self.starling(version, SERVERS[0], &["apply", "-f", &file.display().to_string(), "--key", &self.key("alice")])
    }

    /// Uses every administrative feature of the older version.
    #[track_caller]
    fn administer(&self) {
        let (ca, older) = (self.mesh.ca(), Version::Old);
        let owner = ["--dir", &*ca];
        for number in [CALLERS[0], SERVERS[0]] {
            let (name, out) = (format!("node-{number}"), self.mesh.host(number).directory().join("identity"));
            let request = ["ca", "enroller", "--name", &name, "--service", "*/*", "--out", &out.display().to_string()];
            self.starling(older, number, &[&request[..], &owner].concat());
        }
        for (name, role) in [("alice", &["editor", "--namespace", "default"][..]), ("bob", &["operator"])] {
            let key = self.key(name);
            self.starling(older, 0, &["admin", "key", &key]);
            let add = ["admin", "add", name, &format!("{key}.pub"), "--role"];
            self.starling(older, 0, &[&add[..], role, &owner].concat());
        }
        for number in [CALLERS[1], SERVERS[1]] {
            self.starling(older, number, &["identity", "--renew"]);
        }
        self.apply(older, 1, "orders", ORDERS, owner);
        self.apply(older, 2, "private", PRIVATE, ["--key", &self.key("alice")]);
        self.starling(older, 0, &[&["revoke", "node-5"][..], &owner].concat());
    }

    /// The first upgraded host names the members of the older version as missing in the history of the mesh.
    #[track_caller]
    fn check_history(&self) {
        wait_until(CONVERGENCE_TIMEOUT, "`stat --mesh` names the members without a history", || {
            let Output { stdout, stderr, .. } = self.starling(Version::New, SERVERS[0], &["stat", "--mesh"]);
            stdout.contains("orders") && stderr.contains("node-0") && stderr.contains("its version keeps no history")
        });
    }

    /// An editor changes policies with the new command line and an old agent, and vice versa.
    #[track_caller]
    fn change_policies(&mut self) {
        let (ca, alice) = (self.mesh.ca(), self.key("alice"));
        self.apply(Version::New, CALLERS[1], "reports", REPORTS, ["--key", &alice]);
        self.has_reports = true;
        self.check("after a new version has applied a policy beside an old agent");
        let carol = self.key("carol");
        self.starling(Version::New, 0, &["admin", "key", &carol]);
        let add = ["admin", "add", "carol", &format!("{carol}.pub"), "--role", "auditor", "--dir", &ca];
        self.starling(Version::New, CALLERS[1], &add);
        let delete = ["delete", "AuthorizationPolicy", "reports", "--key", &alice];
        self.starling(Version::Old, SERVERS[0], &delete);
        self.has_reports = false;
        self.starling(Version::Old, SERVERS[0], &["admin", "remove", "carol", "--dir", &ca]);
    }

    /// Members of the older version keep a route without applying it, and `apply` names them.
    #[track_caller]
    fn apply_route(&self) {
        let stderr = self.apply_as_editor(Version::New, ROUTE).stderr;
        assert!(stderr.contains("node-0") && stderr.contains("ignores routes"), "{stderr}");
        assert!(!self.is_routed(CALLERS[0]));
    }

    /// A caller of the older version passes the refusal of an upgraded server on, and `apply` names the older servers.
    #[track_caller]
    fn apply_quota(&self) {
        let stderr = self.apply_as_editor(Version::New, QUOTA).stderr;
        assert!(stderr.contains("does not enforce quotas"), "{stderr}");
        let url = format!("http://{PROXY_ADDRESS}/limited");
        wait_until(CONVERGENCE_TIMEOUT, "the upgraded server refuses a request", || {
            let response = self.mesh.host(CALLERS[0]).run("curl", ["-si", "--max-time", "5", &url]).stdout;
            assert!(!response.starts_with("HTTP/1.1 50"), "{response}");
            response.starts_with("HTTP/1.1 429") && response.contains("x-ratelimit-limit: 0")
        });
    }

    /// Does the host apply [`ROUTE`]?
    fn is_routed(&self, number: usize) -> bool {
        let url = format!("http://{PROXY_ADDRESS}/1");
        self.mesh.host(number).run("curl", ["-si", "--max-time", "5", &url]).stdout.contains("x-routed: yes")
    }

    /// An operator readmits the revoked host with the new command line and an old agent. The owner revokes it again with the old
    /// command line and a new agent.
    #[track_caller]
    fn change_members(&self) {
        let (ca, bob) = (self.mesh.ca(), self.key("bob"));
        self.starling(Version::New, CALLERS[1], &["unrevoke", "node-5", "--key", &bob]);
        wait_until(CONVERGENCE_TIMEOUT, "the host is back", || {
            CALLERS.iter().all(|number| self.mesh.state(*number, REVOKED).as_deref() == Some("alive"))
        });
        self.starling(Version::Old, CALLERS[0], &["revoke", "node-5", "--dir", &ca]);
    }

    #[track_caller]
    fn wait_for_members(&self) {
        let members = || CALLERS.into_iter().chain(SERVERS);
        wait_until(CONVERGENCE_TIMEOUT, "all members see each other alive", || {
            members().all(|seen_by| members().all(|of| self.mesh.state(seen_by, of).as_deref() == Some("alive")))
        });
    }

    /// Checks that policies and the revocation are enforced.
    #[track_caller]
    fn check(&self, when: &str) {
        let (web, reports) = (PROXY_ADDRESS.to_string(), if self.has_reports { "403" } else { "200" });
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
fn status(mesh: &MeshOfHosts, number: usize, listener: &str, path: &str) -> String {
    let url = format!("http://{listener}{path}");
    mesh.host(number).run("curl", ["-s", "-o", "/dev/null", "--max-time", "5", "-w", "%{http_code}", &url]).stdout
}
