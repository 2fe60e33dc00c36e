//! The built program: exit codes, output, and the verbs `validate`, `ca` and `keyring`.

use std::os::unix::net::UnixDatagram;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use starling_identity::ca::{Administrator, EnrollerRequest};
use starling_identity::{JoinToken, TokenRequest};
use starling_launcher::{Mesh, Node, Process, isolated, wait_until};

const STARLING: &str = env!("CARGO_BIN_EXE_starling");

/// Exit code, stdout and stderr.
fn outcome(command: &mut Command) -> (i32, String, String) {
    let Output { status, stdout, stderr } = command.output().unwrap();
    (status.code().unwrap(), String::from_utf8(stdout).unwrap(), String::from_utf8(stderr).unwrap())
}

fn run(arguments: &[&str]) -> (i32, String, String) {
    outcome(isolated(STARLING.as_ref()).args(arguments))
}

/// The output of a command that must succeed.
#[track_caller]
fn stdout_of((code, stdout, stderr): (i32, String, String)) -> String {
    assert_eq!(code, 0, "{stderr}");
    stdout
}

#[track_caller]
fn wait_for(what: &str, condition: impl FnMut() -> bool) {
    wait_until(Duration::from_mins(1), what, condition);
}

fn write(dir: &Path, name: &str, text: &str) -> String {
    let path = dir.join(name);
    std::fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Creates a CA, and an identity of `web-1` for the service `web`. Returns both directories.
fn identity(dir: &Path) -> [String; 2] {
    let [ca, out] = ["CA", "identity"].map(|name| dir.join(name).to_str().unwrap().to_owned());
    let (code, _, error) = run(&["ca", "init", "--dir", &ca, "--trust-domain", "demo.example"]);
    assert_eq!((code, error.as_str()), (0, ""));
    let (code, stdout, error) =
        run(&["ca", "issue", "--dir", &ca, "--name", "web-1", "--service", "web", "--out", &out]);
    assert_eq!((code, error.as_str()), (0, ""));
    assert!(stdout.starts_with("node   spiffe://demo.example/node/web-1\n"), "{stdout}");
    [ca, out]
}

#[test]
fn wrong_usage_exits_with_2_and_an_error_on_stderr() {
    for arguments in [
        &["flock"][..],
        &["endpoints"],
        &["members", "-o", "xml"],
        &["ca", "issue"],
        &["endpoints", "A"],
        &["why", "orders", "GET"],
    ] {
        let (code, stdout, error) = run(arguments);
        assert_eq!((code, stdout.as_str()), (2, ""), "{arguments:?}");
        assert!(error.starts_with("error: "), "{error}");
    }
    let (code, stdout, error) = run(&["--help"]);
    assert_eq!((code, error.as_str()), (0, ""));
    assert!(stdout.contains("Exit codes: 0 ok, 1 failed"), "{stdout}");
}

#[test]
fn without_an_agent_the_exit_code_is_3_with_a_hint() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("admin.sock");
    let socket = socket.to_str().unwrap();
    let hint = "\n  hint: is the agent running? name its admin.socket with --admin PATH or STARLING_ADMIN\n";
    for verb in [&["status"][..], &["members", "-w"], &["services"], &["endpoints", "a"], &["stat"]] {
        let (code, stdout, error) = run(&[verb, &["--admin", socket]].concat());
        assert_eq!((code, stdout.as_str()), (3, ""));
        assert_eq!(error, format!("error: no agent answers at {socket}: there is no such socket{hint}"));
    }
    drop(std::os::unix::net::UnixListener::bind(socket).unwrap());
    let (code, _, error) = run(&["status", "--admin", socket]);
    assert_eq!(code, 3);
    assert!(error.contains("the socket is stale: no process listens"), "{error}");
    for no_socket in [dir.path().to_str().unwrap(), &write(dir.path(), "plain", "")] {
        let (code, _, error) = run(&["status", "--admin", no_socket]);
        assert_eq!(code, 3);
        assert!(error.contains(&format!("no agent answers at {no_socket}: it is not a socket")), "{error}");
    }
}

#[test]
fn unresponsive_agent_times_out_with_124() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("admin.sock");
    let _unresponsive = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    let (code, _, error) = run(&["status", "--timeout", "50ms", "--admin", socket.to_str().unwrap()]);
    assert_eq!(code, 124);
    assert_eq!(error, "error: the agent did not respond within 0.05 s\n  hint: raise --timeout\n");
}

#[test]
fn version_completion_and_manual_go_to_stdout() {
    assert_eq!(run(&["version"]), (0, format!("starling {}\n", env!("CARGO_PKG_VERSION")), String::new()));
    assert!(run(&["completion", "bash"]).1.contains("_starling"));
    let manual = run(&["man"]).1;
    assert!(manual.contains(".TH starling") && manual.contains("endpoints"), "{manual}");
}

#[test]
fn valid_configuration_is_listed_with_its_sources() {
    let dir = tempfile::tempdir().unwrap();
    identity(dir.path());
    let file = write(
        dir.path(),
        "starling.toml",
        "[mesh]\nadvertise = '127.0.0.1'\n[identity]\ndir = 'identity'\n[[service]]\nname = 'web'\naddress = '127.0.0.1:80'\n",
    );
    let own = dir.path().display();
    let set = ["--set", &format!("node.data_dir={own}/data"), "--set", &format!("admin.socket={own}/a.sock")];
    let validate = [&["validate", "-c", &file][..], &set].concat();
    let (code, stdout, error) = run(&validate);
    assert_eq!((code, error.as_str()), (0, ""));
    let lines: Vec<&str> = stdout.lines().collect();
    assert_eq!(lines[..2], ["ok: node web-1, 1 service, 0 listeners", &format!("read: {file}")]);
    for (key, value, from) in [
        ("node.name", "web-1", "the certificate"),
        ("mesh.advertise", "127.0.0.1", &format!("{file}:2")),
        ("identity.dir", &format!("{own}/identity"), &format!("{file}:4")),
        ("node.data_dir", &format!("{own}/data"), "--set"),
    ] {
        let found = lines.iter().find(|line| line.starts_with(key)).unwrap_or_else(|| panic!("{key}: {stdout}"));
        assert!(found.contains(value) && found.ends_with(from), "{found}");
    }
    let json = run(&[&validate[..], &["-o", "json"]].concat()).1;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((&json["valid"], &json["node"], &json["files"][0]), (&true.into(), &"web-1".into(), &file.into()));
    assert_eq!(
        json["values"][0],
        serde_json::json!({ "key": "node.name", "value": "web-1", "from": "the certificate" })
    );
}

#[test]
fn invalid_configuration_reports_all_errors_and_starts_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let file = write(dir.path(), "starling.toml", "[node]\nnmae = 'a'\n[dns]\nlisten = 'x'\n");
    let expected = format!(
        "error: the configuration has 2 errors\n{file}:2: node.nmae: unknown key\n  hint: did you mean 'name'?\n{file}:4: \
         dns.listen: 'x' is not an address\n  hint: write IP:PORT, such as \"127.0.0.1:8080\" or \"[::1]:8080\" (\"off\" \
         for none)\n"
    );
    for verb in ["validate", "agent"] {
        assert_eq!(run(&[verb, "-c", &file]), (1, String::new(), expected.clone()), "{verb}");
    }
    let (code, stdout, _) = run(&["validate", "-c", &file, "-o", "json"]);
    let json: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(code, 1);
    assert_eq!(json["problems"][0]["key"], "node.nmae");
}

#[test]
fn policy_with_a_bom_is_read_and_utf16_is_reported() {
    const POLICY: &str = "apiVersion: starling/v1\r\nkind: AuthorizationPolicy\r\nmetadata: { name: a }\r\nspec: { services: [orders], rules: [{}] }\r\n";
    let dir = tempfile::tempdir().unwrap();
    let file = write(dir.path(), "policy.yaml", &format!("\u{feff}{POLICY}"));
    assert_eq!(run(&["policy", "test", "-f", &file]).0, 0);
    let utf16: Vec<u8> = POLICY.encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(&file, utf16).unwrap();
    let (code, _, error) = run(&["policy", "test", "-f", &file]);
    assert_eq!((code, error), (1, format!("error: {file}: it is UTF-16: save it as UTF-8\n")));
}

#[test]
fn policy_keys_outside_spec_are_refused() {
    const HEAD: &str = "apiVersion: starling/v1\nkind: AuthorizationPolicy\nmetadata: { name: a }\n";
    let dir = tempfile::tempdir().unwrap();
    for (rest, line, key) in [
        ("action: Deny\nspec: { services: [orders], rules: [{}] }\n", 4, "action"),
        ("spec: { services: [orders], action: Deny }\nrules: [{}]\n", 5, "rules"),
    ] {
        let file = write(dir.path(), "policy.yaml", &format!("{HEAD}{rest}"));
        let (code, _, error) = run(&["policy", "test", "-f", &file]);
        let cause = format!("{key}: this key is not allowed next to spec\n  hint: {key} belongs into spec");
        assert_eq!((code, error), (1, format!("error: {file}:{line}: {cause}\n")));
    }
}

#[test]
fn missing_or_mismatched_identity_is_reported_with_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let text = "[mesh]\nadvertise = '127.0.0.1'\n[identity]\ndir = 'identity'\n[[service]]\nname = 'orders'\naddress = \
                '127.0.0.1:80'\n";
    let file = write(dir.path(), "starling.toml", text);
    for verb in ["validate", "agent"] {
        let (code, _, error) = run(&[verb, "-c", &file]);
        assert_eq!(code, 1);
        assert!(error.contains(&format!("{file}:4: identity.dir: ")), "{error}");
        assert!(error.contains("`starling ca issue --out DIR`"), "{error}");
    }
    assert_eq!(run(&["validate", "-c", &file, "--no-files"]).0, 0);
    identity(dir.path());
    for verb in ["validate", "agent"] {
        let (code, _, error) = run(&[verb, "-c", &file]);
        assert_eq!(code, 1);
        assert_eq!(
            error,
            format!(
                "error: the configuration has 1 error\n{file}:6: service[0].name: the certificate does not let this node \
                 run 'orders'; it names ns/default/svc/web\n  hint: issue a new certificate with all its services: starling ca issue --name web-1 --service orders (and one \
                 --service for each other) --dir CA --out {} --force\n",
                dir.path().join("identity").display()
            )
        );
    }
}

#[test]
fn missing_ingress_certificate_is_reported_with_its_key() {
    let mesh = Mesh::temporary(STARLING, "ingress").unwrap();
    let mut config = mesh.loopback_node("web-1").unwrap();
    let tls = "tls = [{ cert = 'missing.pem', key = 'missing.key' }]";
    let ingress = format!("[[ingress]]\naddress = '{}:8443'\nservice = 'web'\n{tls}", config.ip());
    config.merge(&ingress).unwrap();
    let node = mesh.add(&config).unwrap();

    for verb in ["validate", "agent"] {
        let (code, _, error) = run(&[verb, "-c", node.config().to_str().unwrap()]);
        assert_eq!(code, 1);
        assert!(error.contains("ingress[0].tls: ") && error.contains("missing.pem"), "{error}");
    }
}

/// A token of a new mesh in `dir`, and the socket of its seed.
fn join_token(dir: &Path) -> (String, std::net::UdpSocket) {
    let [ca, out] = ["CA", "enroller"].map(|name| dir.join(name));
    starling_identity::ca::init(&ca, &"demo.example".parse().unwrap()).unwrap();
    let request = EnrollerRequest {
        dir: ca.clone(),
        name: "a".to_owned(),
        services: vec!["web".parse().unwrap()],
        lifetime: Some(Duration::from_hours(24)),
        out,
        force: false,
    };
    let store = starling_identity::ca::enroller(&request, Vec::new()).unwrap().1.store;
    // The seed never responds, so the program keeps trying for some seconds.
    let seed = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let grant = TokenRequest {
        name: "web-1".to_owned(),
        services: Vec::new(),
        uses: 1,
        expires: u64::MAX >> 1,
        seeds: vec![seed.local_addr().unwrap().to_string()],
        forget_after: None,
    };
    let token = JoinToken::create(grant, &store, &Administrator::open(&ca).unwrap()).unwrap().to_text();
    (token.to_string(), seed)
}

#[test]
fn token_among_the_arguments_is_hidden_from_other_users() {
    let dir = tempfile::tempdir().unwrap();
    let (token, _seed) = join_token(dir.path());
    let identity = dir.path().join("identity");
    for arguments in [&["join", &token, "--dir"][..], &["agent", &format!("--join={token}"), "--set"]] {
        let last = if arguments[0] == "join" {
            identity.display().to_string()
        } else {
            format!("identity.dir={}", identity.display())
        };
        let mut program = Command::new(STARLING)
            .args(arguments)
            .arg(last)
            .env("STARLING_MESH_ADVERTISE", "127.0.0.1")
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let shown = || std::fs::read_to_string(format!("/proc/{}/cmdline", program.id())).unwrap();
        // The command line is empty while the program executes itself again.
        wait_for("a command line without the token", || {
            let line = shown();
            !line.is_empty() && !line.contains(&token)
        });
        program.kill().unwrap();
        program.wait().unwrap();
    }
}

#[test]
fn damaged_join_token_is_in_no_output() {
    let dir = tempfile::tempdir().unwrap();
    let (token, _seed) = join_token(dir.path());
    let middle = token.len() / 2;
    let part = &token[middle - 24..middle];
    for damaged in
        [token[..middle].to_owned(), token[1..].to_owned(), format!("{}!{}", &token[..middle], &token[middle..])]
    {
        let mut command = isolated(STARLING.as_ref());
        command.args(["join", &damaged, "-o", "json", "--dir"]).arg(dir.path().join("identity"));
        let (code, stdout, stderr) = outcome(command.env("STARLING_LOG_LEVEL", "trace"));
        let output = stdout + &stderr;
        assert!(code != 0 && output.contains("token") && !output.contains(part), "{output}");
    }
}

#[test]
fn secret_in_the_wrong_place_is_in_no_output() {
    let dir = tempfile::tempdir().unwrap();
    let (token, _seed) = join_token(dir.path());
    let content = &token[token.len() - 40..];
    let pem = |boundary| format!("-----{boundary} PRIVATE KEY-----");
    let key = format!("{}\n{content}\n{}", pem("BEGIN"), pem("END"));
    for secret in [&token, &format!("eyJhIjoxfQ.eyJiIjoyfQ.{content}"), &key] {
        for line in [
            "SECRET",
            "agent SECRET",
            "agent --config=SECRET",
            "validate --set identity.token_file=SECRET",
            "validate --set identity.fingerprint=SECRET -o json",
            "validate --set mesh.seeds=SECRET",
            "validate --set=SECRET",
            "status --admin=SECRET",
        ] {
            let arguments = line.split(' ').map(|word| word.replace("SECRET", secret));
            let (code, stdout, stderr) = outcome(isolated(STARLING.as_ref()).args(arguments));
            let output = stdout + &stderr;
            assert!(code != 0 && output.contains("error") && !output.contains(content), "{line}: {output}");
        }
    }
}

#[test]
fn flags_override_variables_and_variables_override_files() {
    let dir = tempfile::tempdir().unwrap();
    let file = write(dir.path(), "starling.toml", "[node]\nname = 'file'\n[mesh]\nadvertise = '127.0.0.1'\n");
    let name = |env: Option<&str>, set: &[&str]| {
        let mut command = Command::new(STARLING);
        command.args(["validate", "--no-files", "-o", "json"]).args(set).env("STARLING_CONFIG", &file);
        command.envs(env.map(|value| ("STARLING_NODE_NAME", value)));
        let output = command.output().unwrap();
        let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        json["node"].as_str().unwrap().to_owned()
    };
    assert_eq!(name(None, &[]), "file");
    assert_eq!(name(Some("env"), &[]), "env");
    assert_eq!(name(Some("env"), &["--set", "node.name=flag"]), "flag");
}

#[test]
fn identity_is_overwritten_only_with_force() {
    let dir = tempfile::tempdir().unwrap();
    let [ca, out] = identity(dir.path());
    let issue = ["ca", "issue", "--dir", &ca, "--name", "web-1", "--out", &out];
    let (code, stdout, error) = run(&issue);
    assert_eq!((code, stdout.as_str()), (1, ""));
    assert!(error.starts_with("error: ") && error.contains("--force"), "{error}");
    assert_eq!(run(&[&issue[..], &["--force"]].concat()).0, 0);
}

#[test]
fn certificate_lifetime_is_above_0_and_at_most_ten_years() {
    let dir = tempfile::tempdir().unwrap();
    let [ca, out] = identity(dir.path());
    let out = &format!("{out}-of-b");
    for (ttl, expected, message) in [
        ("0d", 2, "it must be greater than 0"),
        ("soon", 2, "write a number and a unit"),
        ("3651d", 1, "at most ten years (3650d)"),
        ("99999999999999999d", 1, "at most ten years (3650d)"),
        ("3650d", 0, ""),
    ] {
        let (code, _, error) = run(&["ca", "issue", "--dir", &ca, "--name", "b", "--out", out, "--ttl", ttl]);
        assert_eq!(code, expected, "{ttl}: {error}");
        assert!(error.contains(message), "{ttl}: {error}");
    }
}

#[test]
fn mistyped_paths_services_and_durations_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let [ca, out] = identity(dir.path());
    let out = &format!("{out}-of-b");
    let issue = ["ca", "issue", "--dir", &ca, "--name", "b"];
    for (more, message) in [
        (&["--out=~/identity"][..], "~ is expanded by a shell only"),
        (&["--out", out, "--service", "orders.mesh"], "write orders"),
        (&["--out", out, "--service", "My_Shop"], "did you mean my-shop?"),
        (&["--out", out, "--ttl", "1y"], "did you mean 365d?"),
    ] {
        let (code, _, error) = run(&[&issue[..], more].concat());
        assert_eq!(code, 2, "{error}");
        assert!(error.contains(message), "{error}");
    }
    assert!(!Path::new("~").exists() && !Path::new(out).exists());
}

#[test]
fn unwritable_paths_are_reported_together() {
    let dir = tempfile::tempdir().unwrap();
    identity(dir.path());
    // A file in the place of a directory also stops root.
    let plain = write(dir.path(), "plain", "");
    let text = format!(
        "[mesh]\nadvertise = '127.0.0.1'\n[identity]\ndir = 'identity'\n[node]\ndata_dir = '{plain}/data'\n[admin]\nsocket = \
         '{plain}/admin.sock'\n[log]\naccess = 'identity'\n"
    );
    let file = write(dir.path(), "starling.toml", &text);
    let (code, _, error) = run(&["validate", "-c", &file]);
    assert_eq!(code, 1);
    for key in [":6: node.data_dir: ", ":8: admin.socket: ", ":10: log.access: "] {
        assert!(error.contains(&format!("{file}{key}")), "{key}: {error}");
    }
}

#[test]
fn missing_ca_is_reported_with_the_command_that_creates_it() {
    let dir = tempfile::tempdir().unwrap();
    let [ca, out] = ["NOCA", "out"].map(|name| dir.path().join(name).to_str().unwrap().to_owned());
    let (code, _, error) = run(&["ca", "issue", "--dir", &ca, "--name", "b", "--out", &out]);
    assert_eq!(code, 1);
    assert!(error.contains("`starling ca init --dir DIR`") && !error.contains("ca issue"), "{error}");
}

/// The running child processes of `parent`.
fn children(parent: u32) -> Vec<u32> {
    let path = format!("/proc/{parent}/task/{parent}/children");
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

#[test]
fn demo_leaves_no_process_or_file_after_a_signal() {
    for (signal, expected) in [(Signal::SIGTERM, 143), (Signal::SIGINT, 130)] {
        let dir = tempfile::tempdir().unwrap();
        // As in `starling demo | head`, which must not end the demo with a panic.
        let (_, closed_pipe) = std::io::pipe().unwrap();
        let mut demo = Command::new(STARLING);
        let mut demo = demo.arg("demo").env("TMPDIR", dir.path()).stdout(closed_pipe).spawn().unwrap();
        let files = || std::fs::read_dir(dir.path()).unwrap().count();
        // Three nodes and five services.
        wait_for("the processes of the demo", || children(demo.id()).len() >= 8);
        let started = children(demo.id());
        assert_eq!(files(), 1);
        kill(Pid::from_raw(demo.id().cast_signed()), signal).unwrap();
        assert_eq!(demo.wait().unwrap().code(), Some(expected));
        assert_eq!(files(), 0);
        for pid in started {
            let path = format!("/proc/{pid}");
            wait_for("the exit of a process", || !Path::new(&path).exists());
        }
    }
}

#[test]
fn demo_names_a_temporary_directory_that_is_too_long() {
    let dir = tempfile::TempDir::with_prefix("x".repeat(110)).unwrap();
    let output = Command::new(STARLING).arg("demo").env("TMPDIR", dir.path()).output().unwrap();

    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("TMPDIR is too long"), "{output:?}");
}

#[test]
fn manual_page_has_the_options_of_nested_commands() {
    let output = Command::new(STARLING).arg("man").output().unwrap();

    assert!(String::from_utf8_lossy(&output.stdout).contains(r"\-\-trust\-domain"));
}

#[test]
fn command_that_crashes_writes_no_core_file() {
    let dir = tempfile::tempdir().unwrap();
    let mut join = Command::new("sh");
    join.args(["-c", r#"ulimit -c "$(ulimit -H -c)" && exec "$@""#, "sh", STARLING, "join", "-"]).current_dir(&dir);
    let mut join = join.stdin(Stdio::piped()).spawn().unwrap();
    let stat = format!("/proc/{}/stat", join.id());
    wait_for("a command that waits for its input", || {
        std::fs::read_to_string(&stat).is_ok_and(|stat| stat.contains("(starling) S"))
    });
    kill(Pid::from_raw(join.id().cast_signed()), Signal::SIGABRT).unwrap();
    let ended = join.wait().unwrap();
    assert_eq!((ended.signal(), ended.core_dumped()), (Some(6), false));
}

/// A running agent.
struct Agent {
    node: Node,
    _process: Process,
}

impl Agent {
    /// The first agent of a mesh is the seed.
    fn start(mesh: &Mesh, name: &str) -> Self {
        let node = mesh.add(&mesh.loopback_node(name).unwrap()).unwrap();
        Self { _process: node.start(&[]).unwrap(), node }
    }

    fn run(&self, arguments: &[&str]) -> (i32, String, String) {
        outcome(&mut self.node.command(arguments))
    }

    fn wait_for_keyring(&self, (revision, in_use, accepted, members): (u64, u64, &[u64], usize)) {
        let expected = (revision, in_use, accepted.to_vec(), members);
        wait_for(&format!("the keyring {expected:?}"), || self.keyring() == expected);
    }

    /// Revision, epoch in use, accepted epochs, and the number of members with this revision.
    fn keyring(&self) -> (u64, u64, Vec<u64>, usize) {
        let keys = self.node.json(&["keyring", "list"]);
        let number = |value: &serde_json::Value| value.as_u64().unwrap_or(0);
        let list = |name: &str| keys[name].as_array().cloned().unwrap_or_default();
        let accepted = list("keys").into_iter().filter(|key| key["state"] != "removed");
        let current = list("members").iter().filter(|member| member["current"] == true).count();
        (
            number(&keys["revision"]),
            number(&keys["in_use"]),
            accepted.map(|key| number(&key["epoch"])).collect(),
            current,
        )
    }
}

#[test]
fn administrator_rotates_the_group_key_of_running_agents() {
    let mesh = Mesh::temporary(STARLING, "keyring").unwrap();
    let path = |name: &str| mesh.path(name).to_str().unwrap().to_owned();
    let ca = path("ca");
    let (one, two) = (Agent::start(&mesh, "node-1"), Agent::start(&mesh, "node-2"));
    one.wait_for_keyring((0, 1, &[1], 2));
    // Step by step.
    let stdout = stdout_of(one.run(&["keyring", "install", "--dir", &ca]));
    assert_eq!(
        stdout,
        "done      epoch 2 installed\nrevision  1\nin use    epoch 1\naccepted  1, 2\nknown to  2 of 2 members\n"
    );
    let (code, _, error) = one.run(&["keyring", "install", "--dir", &ca]);
    assert_eq!(code, 1);
    assert!(error.starts_with("error: two epochs are accepted already, 1 and 2: remove one first"), "{error}");
    let (code, _, error) = two.run(&["keyring", "remove", "1", "--dir", &ca]);
    assert_eq!(code, 1);
    assert!(error.starts_with("error: epoch 1 is in use: use another one first"), "{error}");
    stdout_of(two.run(&["keyring", "use", "--dir", &ca]));
    stdout_of(two.run(&["keyring", "remove", "--dir", &ca]));
    one.wait_for_keyring((3, 2, &[2], 2));
    // A complete rotation, then the rest of a rotation that has begun.
    stdout_of(one.run(&["keyring", "rotate", "--dir", &ca]));
    two.wait_for_keyring((6, 3, &[3], 2));
    stdout_of(two.run(&["keyring", "install", "--dir", &ca]));
    stdout_of(one.run(&["keyring", "rotate", "--dir", &ca]));
    two.wait_for_keyring((9, 4, &[4], 2));
    // A node that is issued after the rotation has the new key in its files.
    let three = Agent::start(&mesh, "node-3");
    three.wait_for_keyring((9, 4, &[4], 3));
    let files = std::fs::read_to_string(path("node-3/identity/group.keys")).unwrap();
    assert!(files.lines().nth(1).unwrap().starts_with("4 ") && files.lines().count() == 2, "{files}");
    for agent in [&one, &two, &three] {
        let status = agent.node.json(&["status"]);
        let rejected = |name: &str| status["rejected"][name].as_u64().unwrap_or(0);
        assert_eq!((rejected("datagram/epoch"), rejected("datagram/unsealed")), (0, 0), "{status:#}");
        assert_eq!(status["members"]["alive"], 3);
    }
}

#[test]
fn keyring_change_signed_offline_is_applied_unless_stale_or_of_another_ca() {
    let mesh = Mesh::temporary(STARLING, "keyring").unwrap();
    let path = |name: &str| mesh.path(name).to_str().unwrap().to_owned();
    let (ca, change) = (path("ca"), path("change"));
    let one = Agent::start(&mesh, "node-1");
    one.wait_for_keyring((0, 1, &[1], 1));
    let stdout = stdout_of(run(&["keyring", "install", "--dir", &ca, "--out", &change]));
    assert!(stdout.starts_with("revision  1\nwrote "), "{stdout}");
    assert_eq!(one.keyring().0, 0);
    stdout_of(one.run(&["keyring", "apply", &change]));
    one.wait_for_keyring((1, 1, &[1, 2], 1));
    // The next change from the CA directory includes the change that was not applied.
    let used = path("used");
    stdout_of(run(&["keyring", "use", "--dir", &ca, "--out", &used]));
    stdout_of(one.run(&["keyring", "remove", "--dir", &ca]));
    one.wait_for_keyring((3, 2, &[2], 1));
    let (code, _, error) = one.run(&["keyring", "apply", &used]);
    assert_eq!(code, 5);
    assert!(error.contains("revision 3 already"), "{error}");
    let stranger = path("stranger");
    stdout_of(run(&["ca", "init", "--dir", &stranger, "--trust-domain", "demo.example"]));
    let (code, _, error) = one.run(&["keyring", "install", "--dir", &stranger]);
    assert_eq!(code, 1);
    assert!(error.contains("the mesh: signed by a key that is not in admin.pub"), "{error}");
    stdout_of(run(&["keyring", "install", "--dir", &stranger, "--out", &path("forged")]));
    let (code, _, error) = one.run(&["keyring", "apply", &path("forged")]);
    assert_eq!(code, 5, "{error}");
    assert_eq!(one.keyring(), (3, 2, vec![2], 1));
}

#[test]
fn control_characters_are_escaped_in_the_log() {
    let mesh = Mesh::temporary(STARLING, "log").unwrap();
    let node = mesh.add(&mesh.loopback_node("node-1").unwrap()).unwrap();
    let mut agent = node.start(&[]).unwrap();
    wait_for("the agent is ready", || agent.log().contains(" ready"));

    // The error of the reload quotes the name of this file.
    let drop_ins = node.config().with_file_name("conf.d");
    std::fs::create_dir(&drop_ins).unwrap();
    write(&drop_ins, "a\nforged\r\x1b[2J\u{2028}.toml", "invalid");
    agent.hang_up();
    wait_for("the error is logged", || agent.log().contains("[2J"));

    let log = agent.log();
    assert!(log.contains(r"a\nforged\r") && !log.contains(['\r', '\x1b', '\u{2028}']), "{log:?}");
}

#[test]
fn sighup_does_not_end_an_agent_that_is_still_joining() {
    let dir = tempfile::tempdir().unwrap();
    let (token, seed) = join_token(dir.path());
    let config = write(dir.path(), "starling.toml", "[mesh]\nadvertise = '127.0.0.1'\n[identity]\ndir = 'new'\n");
    let mut command = isolated(STARLING.as_ref());
    command.args(["agent", "-c", &config, "--join", &token]);
    let mut agent = Process::start(&mut command, "agent", &dir.path().join("log")).unwrap();
    seed.set_nonblocking(true).unwrap();
    wait_for("the agent dials its seed", || seed.recv(&mut [0; 1]).is_ok());

    agent.hang_up();
    agent.terminate();

    let status = agent.wait(Duration::from_mins(1));
    assert_eq!(status.signal(), Some(Signal::SIGTERM as i32));
}

#[test]
fn stopping_agent_asks_systemd_for_its_drain_timeout() {
    let mesh = Mesh::temporary(STARLING, "notify").unwrap();
    let node = mesh.add(mesh.loopback_node("node-1").unwrap().set("defaults.drain_timeout", "2h")).unwrap();
    let systemd = UnixDatagram::bind(mesh.path("notify")).unwrap();
    systemd.set_read_timeout(Some(Duration::from_mins(1))).unwrap();
    let receive = |state: &str| loop {
        let mut buffer = [0; 1024];
        let length = systemd.recv(&mut buffer).unwrap();
        let message = String::from_utf8_lossy(&buffer[..length]).into_owned();
        if message.contains(state) {
            break message;
        }
    };

    let mut agent = node.start(&["env", &format!("NOTIFY_SOCKET={}", mesh.path("notify").display())]).unwrap();
    receive("READY=1");
    agent.terminate();

    assert_eq!(receive("STOPPING=1"), "STOPPING=1\nEXTEND_TIMEOUT_USEC=7220000000\n");
}

#[test]
fn controller_refuses_a_bad_configuration_at_its_start() {
    let (code, _, stderr) = run(&["k8s", "controller", "pod", "--config-text=bogus = 1"]);

    assert_ne!(code, 0);
    assert!(stderr.contains("bogus: unknown key"), "{stderr}");
}

#[test]
fn sidecars_are_not_injected_with_a_bad_configuration() {
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/kubernetes/example.yaml");
    let mesh = ["--seed=192.0.2.7:7947", &format!("--fingerprint={}", "ab".repeat(32))];

    for command in [&["inject", "-f", example][..], &["webhook"]] {
        let (code, stdout, stderr) = run(&[command, &mesh, &["--config-text=log.level = 'loud'"]].concat());
        assert!(code != 0 && stdout.is_empty() && stderr.contains("log.level"), "{stderr}");
    }

    let valid = "--config-text=node.zone = '$(POD_NAMESPACE)'";
    assert!(stdout_of(run(&[&["inject", "-f", example, valid][..], &mesh].concat())).contains("node.zone"));
}
