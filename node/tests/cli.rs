//! The built program from outside: its exit codes, its streams, and what `validate` and `ca` do.

use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use starling_identity::ca::{Administrator, EnrollerRequest};
use starling_identity::{JoinToken, TokenRequest};

fn starling(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_starling"));
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"STARLING_") {
            command.env_remove(name);
        }
    }
    command.args(arguments).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Exit code, stdout, stderr.
fn told(arguments: &[&str]) -> (i32, String, String) {
    let output = starling(arguments);
    (output.status.code().unwrap(), text(&output.stdout), text(&output.stderr))
}

fn write(dir: &Path, name: &str, text: &str) -> String {
    let path = dir.join(name);
    std::fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

/// A mesh's root in `CA` and the identity of `web-1`, which may run `web`, in `identity`: the paths of both.
fn identity(dir: &Path) -> [String; 2] {
    let [ca, out] = ["CA", "identity"].map(|name| dir.join(name).to_str().unwrap().to_owned());
    let (code, _, error) = told(&["ca", "init", "--dir", &ca, "--trust-domain", "demo.example"]);
    assert_eq!((code, error.as_str()), (0, ""));
    let (code, data, error) =
        told(&["ca", "issue", "--dir", &ca, "--name", "web-1", "--service", "web", "--out", &out]);
    assert_eq!((code, error.as_str()), (0, ""));
    assert!(data.starts_with("node   spiffe://demo.example/node/web-1\n"), "{data}");
    [ca, out]
}

#[test]
fn wrong_usage_exits_with_2_and_says_so_on_stderr() {
    for arguments in [&["flock"][..], &["endpoints"], &["members", "-o", "xml"], &["ca", "issue"], &["endpoints", "A"]]
    {
        let (code, data, error) = told(arguments);
        assert_eq!((code, data.as_str()), (2, ""), "{arguments:?}");
        assert!(error.starts_with("error: "), "{error}");
    }
    let (code, data, error) = told(&["--help"]);
    assert_eq!((code, error.as_str()), (0, ""));
    assert!(data.contains("Exit codes: 0 ok, 1 failed"), "{data}");
}

#[test]
fn without_an_agent_the_exit_code_is_3_with_a_hint() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("admin.sock");
    let socket = socket.to_str().unwrap();
    let hint = "\n  hint: is the agent running? name its admin.socket with --admin PATH or STARLING_ADMIN\n";
    for verb in [&["status"][..], &["members", "-w"], &["services"], &["endpoints", "a"], &["stat"]] {
        let (code, data, error) = told(&[verb, &["--admin", socket]].concat());
        assert_eq!((code, data.as_str()), (3, ""));
        assert_eq!(error, format!("error: no agent answers at {socket}: there is no such socket{hint}"));
    }
    drop(std::os::unix::net::UnixListener::bind(socket).unwrap());
    let (code, _, error) = told(&["status", "--admin", socket]);
    assert_eq!(code, 3);
    assert!(error.contains("the socket is stale: no process listens"), "{error}");
    for no_socket in [dir.path().to_str().unwrap(), &write(dir.path(), "plain", "")] {
        let (code, _, error) = told(&["status", "--admin", no_socket]);
        assert_eq!(code, 3);
        assert!(error.contains(&format!("no agent answers at {no_socket}: it is no socket")), "{error}");
    }
}

#[test]
fn an_agent_that_says_nothing_is_given_up_with_124() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("admin.sock");
    let _mute = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    let (code, _, error) = told(&["status", "--timeout", "50ms", "--admin", socket.to_str().unwrap()]);
    assert_eq!(code, 124);
    assert_eq!(error, "error: the agent did not respond within 0.05 s\n  hint: raise --timeout\n");
}

#[test]
fn version_completion_and_manual_are_data() {
    assert_eq!(told(&["version"]), (0, format!("starling {}\n", env!("CARGO_PKG_VERSION")), String::new()));
    assert!(told(&["completion", "bash"]).1.contains("_starling"));
    let manual = told(&["man"]).1;
    assert!(manual.contains(".TH starling") && manual.contains("endpoints"), "{manual}");
}

#[test]
fn a_good_configuration_with_its_identity_is_valid() {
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
    let (code, data, error) = told(&validate);
    assert_eq!((code, error.as_str()), (0, ""));
    let lines: Vec<&str> = data.lines().collect();
    assert_eq!(lines[..2], ["ok: node web-1, 1 service, 0 listeners", &format!("read: {file}")]);
    for (key, value, from) in [
        ("node.name", "web-1", "the certificate"),
        ("mesh.advertise", "127.0.0.1", &format!("{file}:2")),
        ("identity.dir", &format!("{own}/identity"), &format!("{file}:4")),
        ("node.data_dir", &format!("{own}/data"), "--set"),
    ] {
        let found = lines.iter().find(|line| line.starts_with(key)).unwrap_or_else(|| panic!("{key}: {data}"));
        assert!(found.contains(value) && found.ends_with(from), "{found}");
    }
    let json = told(&[&validate[..], &["-o", "json"]].concat()).1;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((&json["valid"], &json["node"], &json["files"][0]), (&true.into(), &"web-1".into(), &file.into()));
    assert_eq!(
        json["values"][0],
        serde_json::json!({ "key": "node.name", "value": "web-1", "from": "the certificate" })
    );
}

#[test]
fn a_bad_configuration_starts_nothing_and_tells_all_its_errors() {
    let dir = tempfile::tempdir().unwrap();
    let file = write(dir.path(), "starling.toml", "[node]\nnmae = 'a'\n[dns]\nlisten = 'x'\n");
    let expected = format!(
        "error: the configuration has 2 errors\n{file}:2: node.nmae: unknown key\n  hint: did you mean 'name'?\n{file}:4: \
         dns.listen: 'x' is not an address\n  hint: write IP:PORT, such as \"127.0.0.1:8080\" or \"[::1]:8080\" (\"off\" \
         for none)\n"
    );
    for verb in ["validate", "agent"] {
        assert_eq!(told(&[verb, "-c", &file]), (1, String::new(), expected.clone()), "{verb}");
    }
    let output = starling(&["validate", "-c", &file, "-o", "json"]);
    let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(json["problems"][0]["key"], "node.nmae");
}

#[test]
fn policies_in_the_encodings_of_windows_are_read_or_named() {
    const POLICY: &str = "apiVersion: starling/v1\r\nkind: AuthorizationPolicy\r\nmetadata: { name: a }\r\nspec: { services: [orders], rules: [{}] }\r\n";
    let dir = tempfile::tempdir().unwrap();
    let file = write(dir.path(), "policy.yaml", &format!("\u{feff}{POLICY}"));
    assert_eq!(told(&["policy", "test", "-f", &file]).0, 0);
    let utf16: Vec<u8> = POLICY.encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(&file, utf16).unwrap();
    let (code, _, error) = told(&["policy", "test", "-f", &file]);
    assert_eq!((code, error), (1, format!("error: {file}: it is UTF-16: save it as UTF-8\n")));
}

#[test]
fn keys_beside_the_spec_of_a_policy_are_refused() {
    const HEAD: &str = "apiVersion: starling/v1\nkind: AuthorizationPolicy\nmetadata: { name: a }\n";
    let dir = tempfile::tempdir().unwrap();
    for (rest, line, key) in [
        ("action: Deny\nspec: { services: [orders], rules: [{}] }\n", 4, "action"),
        ("spec: { services: [orders], action: Deny }\nrules: [{}]\n", 5, "rules"),
    ] {
        let file = write(dir.path(), "policy.yaml", &format!("{HEAD}{rest}"));
        let (code, _, error) = told(&["policy", "test", "-f", &file]);
        let cause = format!("{key}: this key is not allowed next to spec\n  hint: {key} belongs into spec");
        assert_eq!((code, error), (1, format!("error: {file}:{line}: {cause}\n")));
    }
}

#[test]
fn an_identity_that_is_missing_or_does_not_fit_is_told_with_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let text = "[mesh]\nadvertise = '127.0.0.1'\n[identity]\ndir = 'identity'\n[[service]]\nname = 'orders'\naddress = \
                '127.0.0.1:80'\n";
    let file = write(dir.path(), "starling.toml", text);
    for verb in ["validate", "agent"] {
        let (code, _, error) = told(&[verb, "-c", &file]);
        assert_eq!(code, 1);
        assert!(error.contains(&format!("{file}:4: identity.dir: ")), "{error}");
        assert!(error.contains("`starling ca issue --out DIR`"), "{error}");
    }
    assert_eq!(told(&["validate", "-c", &file, "--no-files"]).0, 0);
    identity(dir.path());
    for verb in ["validate", "agent"] {
        let (code, _, error) = told(&[verb, "-c", &file]);
        assert_eq!(code, 1);
        assert_eq!(
            error,
            format!(
                "error: the configuration has 1 error\n{file}:6: service[0].name: the certificate does not let this node \
                 run 'orders'; it names ns/default/svc/web\n  hint: issue it anew with all its services: starling ca issue --name web-1 --service orders (and one \
                 --service for each other) --dir CA --out {} --force\n",
                dir.path().join("identity").display()
            )
        );
    }
}

#[test]
fn files_of_an_ingress_that_cannot_be_used_are_told_with_their_key() {
    let dir = tempfile::tempdir().unwrap();
    identity(dir.path());
    let text = "[mesh]\nadvertise = '127.0.0.1'\n[identity]\ndir = 'identity'\n[[ingress]]\naddress = '127.0.0.1:8443'\nservice = 'web'\n\
                tls = [{ cert = 'missing.pem', key = 'missing.key' }]\n";
    let file = write(dir.path(), "starling.toml", text);
    for verb in ["validate", "agent"] {
        let (code, _, error) = told(&[verb, "-c", &file]);
        assert_eq!(code, 1);
        assert!(error.contains("ingress[0].tls: ") && error.contains("missing.pem"), "{error}");
    }
}

#[test]
fn token_among_the_arguments_is_hidden_from_other_users() {
    let dir = tempfile::tempdir().unwrap();
    let [ca, out] = ["CA", "enroller"].map(|name| dir.path().join(name));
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
    // Nobody responds, so the program tries for some seconds.
    let seed = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let grant = TokenRequest {
        name: "web-1".to_owned(),
        services: Vec::new(),
        uses: 1,
        expires: u64::MAX >> 1,
        seeds: vec![seed.local_addr().unwrap().to_string()],
    };
    let token = JoinToken::create(grant, &store, &Administrator::open(&ca).unwrap()).unwrap().to_text();
    let identity = dir.path().join("identity");
    for arguments in [&["join", &token, "--dir"][..], &["agent", &format!("--join={}", *token), "--set"]] {
        let last = if arguments[0] == "join" {
            identity.display().to_string()
        } else {
            format!("identity.dir={}", identity.display())
        };
        let mut program = Command::new(env!("CARGO_BIN_EXE_starling"))
            .args(arguments)
            .arg(last)
            .env("STARLING_MESH_ADVERTISE", "127.0.0.1")
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let shown = || std::fs::read_to_string(format!("/proc/{}/cmdline", program.id())).unwrap();
        let begun = Instant::now();
        // Nothing is shown while the program starts again.
        while shown().is_empty() || shown().contains(&**token) {
            assert!(begun.elapsed() < Duration::from_secs(20), "{}", shown());
            std::thread::yield_now();
        }
        program.kill().unwrap();
        program.wait().unwrap();
    }
}

#[test]
fn flags_win_over_variables_and_variables_over_files() {
    let dir = tempfile::tempdir().unwrap();
    let file = write(dir.path(), "starling.toml", "[node]\nname = 'file'\n[mesh]\nadvertise = '127.0.0.1'\n");
    let name = |env: Option<&str>, set: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_starling"));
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
fn an_identity_is_never_overwritten_unasked() {
    let dir = tempfile::tempdir().unwrap();
    let [ca, out] = identity(dir.path());
    let issue = ["ca", "issue", "--dir", &ca, "--name", "web-1", "--out", &out];
    let (code, data, error) = told(&issue);
    assert_eq!((code, data.as_str()), (1, ""));
    assert!(error.starts_with("error: ") && error.contains("--force"), "{error}");
    assert_eq!(told(&[&issue[..], &["--force"]].concat()).0, 0);
}

#[test]
fn a_certificate_lasts_over_0_and_at_most_as_long_as_a_root() {
    let dir = tempfile::tempdir().unwrap();
    let [ca, out] = identity(dir.path());
    let out = &format!("{out}-of-b");
    for (ttl, expected, words) in [
        ("0d", 2, "it must be greater than 0"),
        ("soon", 2, "write a number and a unit"),
        ("3651d", 1, "at most ten years (3650d)"),
        ("99999999999999999d", 1, "at most ten years (3650d)"),
        ("3650d", 0, ""),
    ] {
        let (code, _, error) = told(&["ca", "issue", "--dir", &ca, "--name", "b", "--out", out, "--ttl", ttl]);
        assert_eq!(code, expected, "{ttl}: {error}");
        assert!(error.contains(words), "{ttl}: {error}");
    }
}

#[test]
fn paths_and_services_that_nobody_means_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let [ca, out] = identity(dir.path());
    let out = &format!("{out}-of-b");
    let issue = ["ca", "issue", "--dir", &ca, "--name", "b"];
    for (more, words) in [
        (&["--out=~/identity"][..], "~ is expanded by a shell only"),
        (&["--out", out, "--service", "orders.mesh"], "write orders"),
        (&["--out", out, "--service", "My_Shop"], "did you mean my-shop?"),
        (&["--out", out, "--ttl", "1y"], "did you mean 365d?"),
    ] {
        let (code, _, error) = told(&[&issue[..], more].concat());
        assert_eq!(code, 2, "{error}");
        assert!(error.contains(words), "{error}");
    }
    assert!(!Path::new("~").exists() && !Path::new(out).exists());
}

#[test]
fn what_the_agent_cannot_write_is_told_at_once() {
    let dir = tempfile::tempdir().unwrap();
    identity(dir.path());
    // A file where a directory has to be stops root, too.
    let plain = write(dir.path(), "plain", "");
    let text = format!(
        "[mesh]\nadvertise = '127.0.0.1'\n[identity]\ndir = 'identity'\n[node]\ndata_dir = '{plain}/data'\n[admin]\nsocket = \
         '{plain}/admin.sock'\n[log]\naccess = 'identity'\n"
    );
    let file = write(dir.path(), "starling.toml", &text);
    let (code, _, error) = told(&["validate", "-c", &file]);
    assert_eq!(code, 1);
    for key in [":6: node.data_dir: ", ":8: admin.socket: ", ":10: log.access: "] {
        assert!(error.contains(&format!("{file}{key}")), "{key}: {error}");
    }
}

#[test]
fn a_missing_authority_is_told_with_the_verb_that_makes_one() {
    let dir = tempfile::tempdir().unwrap();
    let [ca, out] = ["NOCA", "out"].map(|name| dir.path().join(name).to_str().unwrap().to_owned());
    let (code, _, error) = told(&["ca", "issue", "--dir", &ca, "--name", "b", "--out", &out]);
    assert_eq!(code, 1);
    assert!(error.contains("`starling ca init --dir DIR`") && !error.contains("ca issue"), "{error}");
}

/// Processes that `parent` has started and that run.
fn children(parent: u32) -> Vec<u32> {
    let path = format!("/proc/{parent}/task/{parent}/children");
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let end = std::time::Instant::now() + std::time::Duration::from_mins(1);
    while !condition() {
        assert!(std::time::Instant::now() < end, "waited in vain for {what}");
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
}

#[test]
fn a_demo_that_is_ended_by_a_signal_leaves_no_process_and_no_file() {
    for (signal, expected) in [("-TERM", 143), ("-INT", 130)] {
        let dir = tempfile::tempdir().unwrap();
        let mut demo = Command::new(env!("CARGO_BIN_EXE_starling"));
        let mut demo = demo.arg("demo").env("TMPDIR", dir.path()).stdout(std::process::Stdio::null()).spawn().unwrap();
        let files = || std::fs::read_dir(dir.path()).unwrap().count();
        // Three nodes and five services.
        wait_for("the demo's hosts", || children(demo.id()).len() >= 8);
        let started = children(demo.id());
        assert_eq!(files(), 1);
        assert!(Command::new("kill").args([signal, &demo.id().to_string()]).status().unwrap().success());
        assert_eq!(demo.wait().unwrap().code(), Some(expected));
        assert_eq!(files(), 0);
        for pid in started {
            let path = format!("/proc/{pid}");
            wait_for("a process to be gone", || !Path::new(&path).exists());
        }
    }
}

#[test]
fn command_that_crashes_writes_no_core_file() {
    use std::os::unix::process::ExitStatusExt;

    let dir = tempfile::tempdir().unwrap();
    let mut join = Command::new("prlimit");
    join.args(["--core=unlimited", env!("CARGO_BIN_EXE_starling"), "join", "-"]).current_dir(&dir);
    let mut join = join.stdin(std::process::Stdio::piped()).spawn().unwrap();
    let stat = format!("/proc/{}/stat", join.id());
    wait_for("a command that waits for its input", || {
        std::fs::read_to_string(&stat).is_ok_and(|stat| stat.contains("(starling) S"))
    });
    assert!(Command::new("kill").args(["-ABRT", &join.id().to_string()]).status().unwrap().success());
    let ended = join.wait().unwrap();
    assert_eq!((ended.signal(), ended.core_dumped()), (Some(6), false));
}
