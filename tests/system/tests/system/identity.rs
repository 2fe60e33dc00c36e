//! Certificates in a running mesh: joining with a token, automatic renewal, and revocation.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde_json::json;
use starling_testbed::{MeshOfHosts, MeshPlan, OpenLoop, Output, Process, Program, changes, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

fn identity(mesh: &MeshOfHosts, number: usize) -> String {
    mesh.host(number).directory().join("identity").display().to_string()
}

/// Makes a running node an enroller, without a restart.
#[track_caller]
fn make_enroller(mesh: &MeshOfHosts, number: usize) -> Output {
    make_enroller_for(mesh, number, "7d")
}

/// Like [`make_enroller`], with a lifetime for the certificates.
#[track_caller]
fn make_enroller_for(mesh: &MeshOfHosts, number: usize, lifetime: &str) -> Output {
    let (ca, out, name) = (mesh.ca(), identity(mesh, number), format!("node-{number}"));
    let arguments =
        ["ca", "enroller", "--dir", &ca, "--name", &name, "--service", "*/*", "--lifetime", lifetime, "--out", &out];
    let made = mesh.starling(number, &arguments);
    made.expect_success("an enroller is made");
    made
}

/// A join token for a node, made on the first host.
#[track_caller]
fn token(mesh: &MeshOfHosts, name: &str, more: &[&str]) -> String {
    let ca = mesh.ca();
    let mut arguments = vec!["token", "create", "--dir", &ca, "--name", name, "--service", "orders"];
    arguments.extend_from_slice(more);
    mesh.starling(0, &arguments).expect_success("a token is made").trim().to_owned()
}

/// Removes the host's identity, and joins with a token.
fn join(mesh: &MeshOfHosts, number: usize, token: &str) -> Output {
    let directory = identity(mesh, number);
    let _ = fs::remove_dir_all(&directory);
    mesh.starling(number, &["join", token, "--dir", &directory])
}

#[track_caller]
fn refused(joined: &Output, reason: &str) {
    assert!(!joined.status.success() && joined.stderr.contains(reason), "expected '{reason}': {joined:?}");
}

#[track_caller]
fn renew(mesh: &MeshOfHosts, number: usize) {
    wait_until(WAIT_TIMEOUT, "the node knows of an enroller", || {
        let renewed = mesh.starling(number, &["identity", "--renew"]);
        let has_document = !renewed.stderr.contains("names no Mesh document");
        if has_document {
            renewed.expect_success("the certificate is renewed");
        }
        has_document
    });
}

#[test]
fn host_joins_with_a_token_and_each_other_use_is_refused_with_the_reason() {
    let mut mesh = MeshPlan::new("join", 3).seeds(1).prepare(|_, _| {});
    mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "the first node is up", || mesh.members(0).len() == 1);
    make_enroller(&mesh, 0);
    let first = token(&mesh, "node-1", &[]);
    join(&mesh, 1, &first).expect_success("a host joins");
    mesh.start_agent(1);
    wait_until(WAIT_TIMEOUT, "it is a member", || mesh.state(0, 1).as_deref() == Some("alive"));

    refused(&join(&mesh, 2, &first), "the token was used already, by the node with the id");
    refused(&join(&mesh, 2, &first[..first.len() - 8]), "token");
    refused(&join(&mesh, 2, &token(&mesh, "node-1", &[])), "has another key");
    let revoked = token(&mesh, "node-2", &[]);
    mesh.starling(0, &["token", "revoke", &revoked, "--dir", &mesh.ca()]).expect_success("the token is revoked");
    refused(&join(&mesh, 2, &revoked), "the token is revoked");
    let short = token(&mesh, "other", &["--ttl", "1s"]);
    wait_until(WAIT_TIMEOUT, "the token ends", || {
        mesh.starling(2, &["join", &short, "--name", "node-2", "--dir", &identity(&mesh, 2)]).stderr.contains("ended")
    });
    mesh.set_clock(2, "-1h");
    refused(&join(&mesh, 2, &token(&mesh, "node-2", &[])), "the clock of this host is 60 minutes behind the mesh");
}

/// The signing key of an API server.
struct Cluster(EcdsaKeyPair, &'static str);

impl Cluster {
    const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

    fn new(key_id: &'static str) -> Self {
        Self(EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap(), key_id)
    }

    /// `/openid/v1/jwks`
    fn key_set(&self) -> String {
        let (x, y) = self.0.public_key().as_ref()[1..].split_at(32);
        let [x, y] = [x, y].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part));
        json!({ "keys": [{ "use": "sig", "kty": "EC", "kid": self.1, "alg": "ES256", "crv": "P-256", "x": x, "y": y }] })
            .to_string()
    }

    /// A projected token of the service account `orders` in the namespace `default`.
    fn token(&self, pod: &str) -> String {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let claims = json!({
            "aud": ["starling"],
            "exp": now + 600,
            "iat": now,
            "iss": Self::ISSUER,
            "kubernetes.io": {
                "namespace": "default",
                "pod": { "name": pod, "uid": format!("uid-of-{pod}") },
                "serviceaccount": { "name": "orders", "uid": "uid-of-orders" },
            },
            "nbf": now,
            "sub": "system:serviceaccount:default:orders",
        });
        let parts = [json!({ "alg": "ES256", "kid": self.1 }), claims];
        let content = parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let signature = self.0.sign(&SystemRandom::new(), content.as_bytes()).unwrap();
        format!("{content}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
    }
}

/// Starts an agent whose host has no identity, and whose configuration names the mesh and the token.
fn start_pod(mesh: &mut MeshOfHosts, number: usize, fingerprint: &str, token: &str) {
    let _ = fs::remove_dir_all(identity(mesh, number));
    fs::write(mesh.host(number).directory().join("token"), token).unwrap();
    let path = mesh.node(number).config().to_owned();
    let config = fs::read_to_string(&path).unwrap().replace(NO_FINGERPRINT, fingerprint);
    fs::write(path, config).unwrap();
    mesh.start_agent(number);
}

/// Placeholder in the configuration until the mesh has a fingerprint.
const NO_FINGERPRINT: &str = "0000000000000000000000000000000000000000000000000000000000000000";

#[test]
fn pod_joins_with_its_service_account_token_and_serves() {
    let mut mesh = MeshPlan::new("pods", 3).seeds(1).prepare(|number, node| {
        let file = |name: &str| node.identity().with_file_name(name).display().to_string();
        let (jwks, token) = (file("jwks.json"), file("token"));
        if number == 0 {
            node.listener("127.0.0.1:9001", "orders");
            node.set("identity.pods.issuer", Cluster::ISSUER).set("identity.pods.jwks", jwks);
        } else {
            node.service("orders", "127.0.0.1:8080");
            node.set("identity.token_file", token).set("identity.fingerprint", NO_FINGERPRINT);
        }
    });
    let (old, cluster) = (Cluster::new("1"), Cluster::new("1"));
    let jwks = mesh.host(0).directory().join("jwks.json");
    fs::write(&jwks, old.key_set()).unwrap();
    mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "the first node is up", || mesh.members(0).len() == 1);
    make_enroller(&mesh, 0);
    wait_until(WAIT_TIMEOUT, "the mesh has a fingerprint", || mesh.json(0, &["identity"])["fingerprint"].is_string());
    let fingerprint = mesh.json(0, &["identity"])["fingerprint"].as_str().unwrap().to_owned();

    // The pod has the name of a host, and its configuration that of another one.
    start_pod(&mut mesh, 1, &fingerprint, &cluster.token("node-0"));
    wait_until(WAIT_TIMEOUT, "a token of an unknown key is refused", || mesh.agent(1).log().contains("signature"));
    fs::write(&jwks, cluster.key_set()).unwrap();
    start_pod(&mut mesh, 1, &fingerprint, &cluster.token("node-0"));
    let is_up = |mesh: &MeshOfHosts, name: &str| mesh.members(0).contains(&(name.to_owned(), "alive".to_owned()));
    wait_until(WAIT_TIMEOUT, "the pod is a member", || is_up(&mesh, "node-0.default.pod"));
    assert!(is_up(&mesh, "node-0") && mesh.members(0).len() == 2, "{:?}", mesh.members(0));
    let _program = mesh.host(1).web_server("127.0.0.1:8080", "ok");
    wait_until(WAIT_TIMEOUT, "the pod serves", || {
        mesh.host(0).run("curl", ["-sS", "-m", "2", "http://127.0.0.1:9001/"]).stdout.trim() == "ok"
    });

    // A token stolen from the first pod.
    start_pod(&mut mesh, 2, &fingerprint, &cluster.token("node-0"));
    wait_until(WAIT_TIMEOUT, "its UID is used", || mesh.agent(2).log().contains("this pod has joined already"));
    start_pod(&mut mesh, 2, &fingerprint, &cluster.token("orders-1"));
    wait_until(WAIT_TIMEOUT, "another pod is a member", || is_up(&mesh, "orders-1.default.pod"));
    let _other_program = mesh.host(2).web_server("127.0.0.1:8080", "ok");
    wait_until(WAIT_TIMEOUT, "both pods offer the service", || mesh.instances(0, "orders") == 2);

    // Each renewal applies the current rules of the account.
    let config = fs::read_to_string(mesh.node(0).config()).unwrap();
    for service in ["stock", "billing"] {
        let rule = format!("[[identity.pods.account]]\nname = 'default/orders'\nservices = ['{service}']\n");
        fs::write(mesh.node(0).config(), format!("{config}\n{rule}")).unwrap();
        mesh.starling(0, &["reload"]).expect_success("reload");

        mesh.starling(1, &["identity", "--renew"]).expect_success("renewal");
        let services = mesh.json(1, &["identity"])["services"].to_string();
        assert!(services.contains(service) && !services.contains("orders"), "{services}");
    }
    wait_until(WAIT_TIMEOUT, "only the other pod offers the service", || mesh.instances(0, "orders") == 1);
}

/// Serves the files of a directory at `https://127.0.0.1:6443`.
const API_SERVER: &str = "
import http.server, os, ssl, sys
os.chdir(sys.argv[1])
server, tls = http.server.HTTPServer(('127.0.0.1', 6443), http.server.SimpleHTTPRequestHandler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain('api.pem')
server.socket = tls.wrap_socket(server.socket, server_side=True)
server.serve_forever()
";

#[test]
fn pod_that_has_lost_its_key_joins_again_with_a_token_of_the_next_signing_key() {
    let (old, new) = (Cluster::new("old"), Cluster::new("new"));
    let (certificate, key) = starling_identity::ca::self_signed("127.0.0.1", Duration::from_hours(1)).unwrap();
    let mut mesh = MeshPlan::new("pod-again", 3).seeds(1).prepare(|number, node| {
        if number == 0 {
            node.set("identity.pods.issuer", Cluster::ISSUER).set("identity.pods.keys", old.key_set());
            node.set("identity.pods.url", "https://127.0.0.1:6443/jwks").set("identity.pods.url_ca", &*certificate);
        } else {
            let token = node.identity().with_file_name("token").display().to_string();
            node.set("identity.token_file", token).set("identity.fingerprint", NO_FINGERPRINT);
        }
    });
    mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "the first node is up", || mesh.members(0).len() == 1);
    make_enroller(&mesh, 0);
    wait_until(WAIT_TIMEOUT, "the mesh has a fingerprint", || mesh.json(0, &["identity"])["mesh"].is_string());
    let fingerprint = mesh.starling(0, &["identity", "--fingerprint"]).stdout.trim().to_owned();
    let is =
        |mesh: &MeshOfHosts, state: &str| mesh.members(0).contains(&("web.default.pod".to_owned(), state.to_owned()));
    let first_token = old.token("web");
    start_pod(&mut mesh, 1, &fingerprint, &first_token);
    wait_until(WAIT_TIMEOUT, "it joins while the API server is away", || is(&mesh, "alive"));
    mesh.kill9(1);
    wait_until(WAIT_TIMEOUT, "it is down", || is(&mesh, "down"));
    start_pod(&mut mesh, 2, &fingerprint, &first_token);
    wait_until(WAIT_TIMEOUT, "the same token is refused", || mesh.agent(2).log().contains("has joined already"));

    let files = mesh.host(0).directory();
    fs::write(files.join("api.pem"), certificate + &key).unwrap();
    fs::write(files.join("jwks"), new.key_set()).unwrap();
    let _api_server = mesh.host(0).python(API_SERVER, &[&files.display().to_string()]);
    wait_until(WAIT_TIMEOUT, "it joins with a later token", || {
        if !mesh.is_running(2) {
            start_pod(&mut mesh, 2, &fingerprint, &new.token("web"));
        }
        is(&mesh, "alive")
    });

    mesh.start_agent(1);
    wait_until(WAIT_TIMEOUT, "the old key is out", || {
        mesh.starling(1, &["identity", "--renew"]).stderr.contains("joined again with another key")
    });
}

/// Holds a thousand connections, each with a request every few seconds, until SIGTERM.
const HOLDER: &str = r"
import asyncio, random, resource, signal
resource.setrlimit(resource.RLIMIT_NOFILE, (4096, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
good = failed = 0
async def hold(turn):
    global good, failed
    async with turn:
        reader, writer = await asyncio.open_connection('127.0.0.1', 9001)
    while True:
        try:
            writer.write(b'GET / HTTP/1.1\r\nhost: orders.mesh\r\n\r\n')
            head = await asyncio.wait_for(reader.readuntil(b'\r\n\r\nok'), 20)
            assert head.startswith(b'HTTP/1.1 200')
            good += 1
        except Exception:
            failed += 1
            return
        if good == 1000:
            print('open', flush=True)
        await asyncio.sleep(random.uniform(5, 10))
async def main():
    ended, turn = asyncio.Event(), asyncio.Semaphore(50)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, ended.set)
    tasks = [asyncio.create_task(hold(turn)) for _ in range(1000)]
    await ended.wait()
    print(f'{failed} failed', flush=True)
asyncio.run(main())
";

#[test]
fn no_request_fails_while_all_certificates_and_the_root_are_replaced() {
    let mesh = MeshPlan::new("renewal", 4).start(|number, node| {
        if number == 0 {
            node.listener("127.0.0.1:9001", "orders");
        } else {
            node.service("orders", "127.0.0.1:8080");
        }
    });
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let _programs = [1, 2, 3].map(|number| mesh.host(number).web_server("127.0.0.1:8080", "ok"));
    wait_until(WAIT_TIMEOUT, "all instances are found", || mesh.instances(0, "orders") == 3);
    make_enroller(&mesh, 0);
    make_enroller(&mesh, 1);
    let mut holder = mesh.host(0).python(HOLDER, &[]);
    wait_until(WAIT_TIMEOUT, "a thousand connections are open", || holder.log().contains("open"));
    let load = OpenLoop::new("http://127.0.0.1:9001/", 100, Duration::from_secs(12)).start_on(mesh.host(0));
    let ca = mesh.ca();
    let run = |arguments: &[&str]| mesh.starling(0, arguments).expect_success("the authorities change").to_owned();
    (0..4).for_each(|number| renew(&mesh, number));
    run(&["ca", "rotate", "--dir", &ca]);
    run(&["ca", "remove", "root", "--dir", &ca]);
    (0..4).for_each(|number| renew(&mesh, number));
    // Its certificates stay valid, and the nodes renew at the other enroller.
    run(&["ca", "remove", "node-1", "--dir", &ca]);
    wait_until(WAIT_TIMEOUT, "all renew at the enroller that is left", || {
        (0..4).all(|number| mesh.json(number, &["identity"])["issuer"] == "node-0")
    });
    let report = load.report();
    assert!(report.failed == 0 && report.sent > 1_000, "{report}");
    holder.terminate();
    wait_until(WAIT_TIMEOUT, "the connections are closed", || holder.log().contains("failed"));
    assert!(holder.log().contains("\n0 failed"), "{}", holder.log());
}

#[test]
fn renewal_needs_one_enroller_and_nothing_breaks_without() {
    let mut mesh = MeshPlan::new("enrollers", 3).start(|_, _| {});
    mesh.wait_until_converged(WAIT_TIMEOUT);
    make_enroller(&mesh, 0);
    make_enroller(&mesh, 1);
    mesh.kill9(0);
    renew(&mesh, 2);
    assert_eq!(mesh.json(2, &["identity"])["issuer"], "node-1");
    mesh.kill9(1);
    let failed = mesh.starling(2, &["identity", "--renew"]);
    assert!(!failed.status.success(), "{failed:?}");
    assert_eq!(mesh.json(2, &["identity"])["issuer"], "node-1", "the last certificate stays");
}

#[test]
fn node_returns_long_after_its_certificate_ended_and_a_revoked_one_does_not() {
    const LATER: &str = "+17d";
    let mut mesh = MeshPlan::new("expired", 2).seeds(1).prepare(|_, _| {});
    mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "the first node is up", || mesh.members(0).len() == 1);
    make_enroller(&mesh, 0);
    join(&mesh, 1, &token(&mesh, "node-1", &[])).expect_success("a host joins");
    mesh.start_agent(1);
    mesh.wait_until_converged(WAIT_TIMEOUT);
    mesh.kill9(1);
    mesh.kill9(0);

    // Ten days after the certificate expired, with a replaced root.
    mesh.set_clock(0, LATER);
    mesh.set_clock(1, LATER);
    mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "the enroller is up", || mesh.members(0).len() == 1);
    let ca = mesh.ca();
    mesh.starling(0, &["ca", "rotate", "--dir", &ca]).expect_success("there is a new root");
    mesh.starling(0, &["ca", "remove", "root", "--dir", &ca, "--force"]).expect_success("the old root is gone");
    mesh.start_agent(1);
    mesh.wait_until_converged(WAIT_TIMEOUT);

    mesh.starling(0, &["revoke", "node-1", "--dir", &ca]).expect_success("it is revoked");
    wait_until(WAIT_TIMEOUT, "it is shut out", || mesh.state(0, 1).as_deref() == Some("down"));
    mesh.kill9(1);
    // All certificates expire, including that of the only enroller.
    renew(&mesh, 0);
    mesh.kill9(0);
    mesh.set_clock(0, "+30d");
    mesh.set_clock(1, "+30d");
    mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "the enroller is up", || mesh.members(0).iter().any(|(_, state)| state == "alive"));
    mesh.start_agent(1);
    wait_until(WAIT_TIMEOUT, "it gets no certificate", || mesh.agent(1).log().contains("revoked"));
    assert_ne!(mesh.state(0, 1).as_deref(), Some("alive"));
}

/// A mesh whose certificates are all from the enroller node-0, and whose clocks can be set while it runs.
fn mesh_with_clocks(name: &str, hosts: usize, lifetime: &str) -> MeshOfHosts {
    let mut mesh = MeshPlan::new(name, hosts).prepare(|_, _| {});
    for number in 0..hosts {
        mesh.set_clock(number, "+0");
        mesh.start_agent(number);
    }
    mesh.wait_until_converged(WAIT_TIMEOUT);
    make_enroller_for(&mesh, 0, lifetime);
    (0..hosts).for_each(|number| renew(&mesh, number));
    mesh
}

/// Expiry of the node's certificate; empty if it is not from the enroller.
fn end_of_certificate(mesh: &MeshOfHosts, number: usize) -> String {
    let identity = mesh.json(number, &["identity"]);
    let is_renewed = identity["issuer"] == "node-0";
    identity["not_after"].as_str().filter(|_| is_renewed).unwrap_or_default().to_owned()
}

#[test]
fn running_nodes_return_after_all_certificates_ended_in_a_partition() {
    let mut mesh = mesh_with_clocks("cut-off", 3, "1h");
    let cut = mesh.net().partition(&[0], &[1, 2]);
    wait_until(WAIT_TIMEOUT, "the enroller is gone", || mesh.state(1, 0).as_deref() == Some("down"));
    (0..3).for_each(|number| mesh.set_clock(number, "+70m"));
    wait_until(WAIT_TIMEOUT, "the others have no certificate", || {
        [1, 2].map(|number| mesh.agent(number).log().contains("not renewed")) == [true; 2]
    });
    drop(cut);
    mesh.wait_until_converged(Duration::from_mins(2));
}

#[test]
fn node_that_falls_back_to_its_first_certificate_renews_it_when_the_enroller_returns() {
    let mut mesh = mesh_with_clocks("fallback", 2, "7d");
    let first = end_of_certificate(&mesh, 1);
    let cut = mesh.net().partition(&[0], &[1]);
    (0..2).for_each(|number| mesh.set_clock(number, "+10d"));
    wait_until(WAIT_TIMEOUT, "it falls back, and cannot renew", || {
        let log = mesh.agent(1).log();
        log.contains("using the one before it") && log.contains("was not renewed")
    });
    drop(cut);
    wait_until(Duration::from_mins(2), "it has a new certificate", || end_of_certificate(&mesh, 1) > first);
}

#[test]
fn clocks_that_jump_for_a_moment_leave_certificates_that_are_valid() {
    let mut mesh = mesh_with_clocks("jump", 3, "7d");
    let set_clocks = |mesh: &mut MeshOfHosts, offset: &str| (0..3).for_each(|number| mesh.set_clock(number, offset));
    let ends = |mesh: &MeshOfHosts| [0, 1, 2].map(|number| end_of_certificate(mesh, number));
    let first = ends(&mesh);
    // All certificates are due for renewal, and still valid.
    set_clocks(&mut mesh, "+2d");
    wait_until(WAIT_TIMEOUT, "all notice it", || {
        (0..3).all(|number| mesh.agent(number).log().contains("the clock of this host has jumped"))
    });
    set_clocks(&mut mesh, "+0");
    assert_eq!(ends(&mesh), first);
    // All certificates have expired, and are renewed.
    set_clocks(&mut mesh, "+10d");
    wait_until(Duration::from_mins(2), "all have other certificates", || {
        ends(&mesh).iter().zip(&first).all(|(end, first)| end > first)
    });
    let wrong = ends(&mesh);
    set_clocks(&mut mesh, "+0");
    wait_until(WAIT_TIMEOUT, "all have certificates of today", || {
        ends(&mesh).iter().zip(&wrong).all(|(end, wrong)| !end.is_empty() && end < wrong)
    });
    mesh.kill9(2);
    mesh.start_agent(2);
    mesh.wait_until_converged(Duration::from_mins(2));
}

#[test]
fn whole_mesh_returns_after_two_months_off() {
    let mut mesh = mesh_with_clocks("season", 2, "7d");
    for number in [0, 1] {
        mesh.kill9(number);
        mesh.set_clock(number, "+60d");
    }
    mesh.start_agent(0);
    // A service manager starts the agent until it runs.
    wait_until(Duration::from_mins(1), "the other node is back", || {
        if !mesh.is_running(1) {
            mesh.start_agent(1);
        }
        mesh.state(0, 1).as_deref() == Some("alive")
    });
}

#[test]
fn renewed_certificate_is_in_use_while_the_disk_refuses_it() {
    let mut mesh = MeshPlan::new("disk", 2).unprivileged().start(|_, _| {});
    mesh.wait_until_converged(WAIT_TIMEOUT);
    make_enroller(&mesh, 0);
    renew(&mesh, 1);
    let (directory, first) = (identity(&mesh, 1), end_of_certificate(&mesh, 1));
    let allow = |mode| fs::set_permissions(&directory, Permissions::from_mode(mode)).unwrap();
    let problem = |mesh: &MeshOfHosts| mesh.json(1, &["identity"])["problem"].as_str().unwrap_or_default().to_owned();
    allow(0o555);
    wait_until(WAIT_TIMEOUT, "the certificate is renewed", || {
        renew(&mesh, 1);
        end_of_certificate(&mesh, 1) > first
    });
    assert!(problem(&mesh).contains(&directory) && problem(&mesh).contains("not on disk"), "{}", problem(&mesh));
    let checked = mesh.starling(1, &["check"]).stdout;
    assert!(checked.contains("not on disk"), "{checked}");
    let renewed = end_of_certificate(&mesh, 1);
    mesh.starling(1, &["reload"]).expect_success("the configuration is read again");
    assert_eq!(end_of_certificate(&mesh, 1), renewed, "the older certificate on disk does not return");
    allow(0o755);
    wait_until(Duration::from_mins(2), "it is on disk", || problem(&mesh).is_empty());
    mesh.kill9(1);
    mesh.start_agent(1);
    wait_until(WAIT_TIMEOUT, "the node is back", || end_of_certificate(&mesh, 1) == renewed);
}

#[test]
fn damaged_certificate_is_named_and_replaced() {
    let mut mesh = MeshPlan::new("damaged", 2).start(|_, _| {});
    mesh.wait_until_converged(WAIT_TIMEOUT);
    make_enroller(&mesh, 0);
    renew(&mesh, 1);
    let file = format!("{}/node.key", identity(&mesh, 1));
    let damage = || fs::copy(format!("{}/node.key", identity(&mesh, 0)), &file).unwrap();
    let problem = || mesh.json(1, &["identity"])["problem"].as_str().unwrap_or_default().to_owned();
    damage();
    wait_until(WAIT_TIMEOUT, "the file is named", || problem().contains(&file));
    let checked = mesh.starling(1, &["check"]).stdout;
    assert!(checked.contains(&file), "{checked}");
    renew(&mesh, 1);
    assert_eq!(problem(), "");
    // The same at the start of an agent.
    damage();
    mesh.kill9(1);
    mesh.start_agent(1);
    mesh.wait_until_converged(WAIT_TIMEOUT);
    assert!(mesh.agent(1).log().contains("does not belong to node.crt"));
}

#[test]
fn host_joins_although_the_clock_of_one_seed_is_wrong() {
    let mut mesh = MeshPlan::new("seeds", 3).prepare(|_, _| {});
    mesh.start_agent(0);
    mesh.start_agent(1);
    wait_until(WAIT_TIMEOUT, "two nodes are up", || mesh.members(0).len() == 2);
    make_enroller(&mesh, 0);
    make_enroller(&mesh, 1);
    let seeds = [0, 1].map(|number| format!("{}:7947", mesh.host(number).address()));
    mesh.kill9(0);
    mesh.set_clock(0, "+2h");
    mesh.start_agent(0);
    wait_until(WAIT_TIMEOUT, "both are up", || mesh.state(1, 0).as_deref() == Some("alive"));
    let ca = mesh.ca();
    let made = mesh
        .starling(1, &["token", "create", "--dir", &ca, "--name", "node-2", "--seed", &seeds[0], "--seed", &seeds[1]]);
    join(&mesh, 2, made.expect_success("a token is made").trim()).expect_success("the host joins through the other");
}

#[test]
fn revocation_ends_live_connections_on_all_nodes() {
    let mut mesh = MeshPlan::new("revoke", 5).start(|number, node| {
        if number == 4 {
            node.service("orders", "127.0.0.1:8081").protocol("tcp");
        } else {
            node.listener("127.0.0.1:9001", "orders");
        }
    });
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let _program = mesh.host(4).python_server(8081, changes::SERVER, &[]);
    wait_until(WAIT_TIMEOUT, "all find it", || (0..4).all(|number| mesh.instances(number, "orders") == 1));
    let mut clients = [0, 1, 2, 3].map(|number| mesh.host(number).python(changes::CLIENT, &[]));
    wait_until(WAIT_TIMEOUT, "all are connected", || clients.iter().all(|client| client.log().contains("open")));
    assert!(clients.iter_mut().all(Process::is_running));
    mesh.starling(0, &["revoke", "node-4", "--dir", &mesh.ca()]).expect_success("it is revoked");
    wait_until(WAIT_TIMEOUT, "their connections end", || clients.iter_mut().all(|client| !client.is_running()));
    wait_until(WAIT_TIMEOUT, "nobody lists it as up", || {
        (0..4).all(|number| mesh.state(number, 4).as_deref() == Some("down"))
    });
    mesh.starling(0, &["unrevoke", "node-4", "--dir", &mesh.ca()]).expect_success("it may return");
    mesh.wait_until_converged(WAIT_TIMEOUT);
    assert!(mesh.agent(4).is_running());
}

#[test]
fn recovered_directory_outranks_the_stolen_one_after_a_partition() {
    let mesh = MeshPlan::new("recover", 3).start(|_, _| {});
    mesh.wait_until_converged(WAIT_TIMEOUT);
    let (stolen, recovered) = (mesh.ca(), mesh.net().directory().join("ca-2").display().to_string());
    let made = make_enroller(&mesh, 0);
    let recovery_key = made.stderr.lines().find_map(|line| line.strip_prefix("  ")).unwrap().to_owned();
    let set_default =
        |number: usize, action: &str, dir: &str| mesh.starling(number, &["policy", "default", action, "--dir", dir]);
    let default = |number: usize| mesh.json(number, &["get", "mesh"])[0]["spec"]["authorization"]["default"].clone();

    let cut = mesh.net().partition(&[0, 1], &[2]);
    for action in ["deny", "audit", "deny"] {
        set_default(2, action, &stolen).expect_success("the thief signs on the partitioned node");
    }
    let host = mesh.host(0);
    let recover = r#"echo "$1" | "$2" ca init --recover --dir "$3""#;
    let mut program = Program::new("sh");
    program.args(["-c", recover, "sh", &recovery_key, &host.directory().join("starling").display().to_string()]);
    program.arg(&recovered).env("STARLING_ADMIN", mesh.node(0).socket());
    host.run_program(&program).expect_success("the directory is recovered");
    set_default(0, "audit", &recovered).expect_success("the new owner signs");
    drop(cut);
    wait_until(WAIT_TIMEOUT, "all follow the new owner", || (0..3).all(|number| default(number) == "Audit"));

    let refused = set_default(2, "deny", &stolen);
    assert!(!refused.status.success(), "{refused:?}");
    assert_eq!(default(2), "Audit");
    mesh.wait_until_converged(WAIT_TIMEOUT);
}
