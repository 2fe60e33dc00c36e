//! A mesh with its administrators. Runs commands, and compares the hosts with the model.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use serde_json::Value as Json;
use starling_admin_server::Server;
use starling_config::Admin;
use starling_documents::{DefaultAction, PublicKey, Signer as _};
use starling_gossip::Keyring;
use starling_identity::{Identity, SigningKey};
use starling_policy::{Caller, Policies, Request};
use starling_proto::{NodeId, ServiceName, clock};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::agent::Agent;
use super::expected::{Basis, Expected, Fact, Value};
use super::mesh::{Host, Mesh};
use super::removal::Removal;
use super::step::{ADMINISTRATORS, POLICIES, PolicyName, RIGHTS, Right, Signer, document_name};

/// Seconds between two steps.
pub(crate) const STEP_SECONDS: i64 = 60;
const START_TIME: i64 = 1_800_000_000;

/// Serves the admin sockets.
static RUNTIME: LazyLock<Handle> = LazyLock::new(|| {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let handle = runtime.handle().clone();
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    handle
});

/// Directory of the authority, keys of administrators and identities of the first hosts, which each case copies.
static FILES: LazyLock<(Vec<SavedFile>, String)> = LazyLock::new(make_files);

/// A file in memory. A temporary directory in a static would never be removed.
struct SavedFile {
    relative_path: PathBuf,
    content: Vec<u8>,
    permissions: std::fs::Permissions,
}

impl SavedFile {
    fn read_all(root: &Path, dir: &Path) -> Vec<Self> {
        let mut files = Vec::new();
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                files.extend(Self::read_all(root, &path));
            } else {
                files.push(Self {
                    relative_path: path.strip_prefix(root).unwrap().to_owned(),
                    content: std::fs::read(&path).unwrap(),
                    permissions: path.metadata().unwrap().permissions(),
                });
            }
        }
        files
    }

    fn write(&self, root: &Path) {
        let path = root.join(&self.relative_path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, &self.content).unwrap();
        std::fs::set_permissions(&path, self.permissions.clone()).unwrap();
    }
}

/// Output of a command.
pub(crate) struct Output {
    pub(crate) ok: bool,
    pub(crate) json: Json,
    pub(crate) stderr: String,
}

impl Output {
    /// Whether the command was refused because a removal would end something that its signer did not see, or has kept.
    pub(crate) fn is_outdated_removal(&self) -> bool {
        !self.ok && self.stderr.contains("a removal would end what its signer")
    }

    /// Whether the command was refused because a removal came without the documents that were signed again for it.
    pub(crate) fn lacks_replacements(&self) -> bool {
        !self.ok && self.stderr.contains("a removal would end what its signer has kept")
    }
}

pub(crate) struct World {
    dir: tempfile::TempDir,
    pub(crate) mesh: Arc<Mutex<Mesh>>,
    /// The model of each side of a partition. Without a partition, only the first one is used.
    pub(crate) expected: [Expected; 2],
    /// The model at the start of the partition.
    pub(crate) base: Option<Expected>,
    /// Directory of the authority, on each side.
    pub(crate) authority: [String; 2],
    /// The removals that the directory of each side has signed into a file, or that the mesh has refused.
    pub(crate) removals: [Vec<Removal>; 2],
    pub(crate) recovery_keys: Vec<String>,
    /// All policies that were applied or deleted.
    pub(crate) policy_changes: Vec<(Signer, PolicyName, Option<Json>)>,
    /// If set, commands write their documents to this file instead of publishing them.
    pub(crate) out: Option<String>,
    /// The last signed file.
    pub(crate) file: Option<SignedFile>,
    /// Steps and commands so far, for the failure message.
    pub(crate) log: String,
    stop: CancellationToken,
}

/// Signed documents that are not published yet.
pub(crate) struct SignedFile {
    pub(crate) name: String,
    pub(crate) side: usize,
    /// The model at the time of signing.
    pub(crate) base: Expected,
    /// The model with these documents.
    pub(crate) expected: Expected,
    /// The removals that the file publishes.
    pub(crate) removals: Vec<Removal>,
}

/// The reason why a case fails.
pub(crate) type Failure = String;

pub(crate) fn ensure(condition: bool, failure: impl FnOnce() -> Failure) -> Result<(), Failure> {
    if condition { Ok(()) } else { Err(failure()) }
}

fn run(dir: &Path, arguments: &[&str], stdin: &str) -> Output {
    let program = std::env::var_os("STARLING_BIN").unwrap_or_else(|| env!("CARGO_BIN_EXE_starling").into());
    let mut command = starling_launcher::isolated(program.as_ref());
    command.current_dir(dir).args(arguments).args(["-o", "json"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The command may exit without reading.
    child.stdin.take().unwrap().write_all(stdin.as_bytes()).ok();
    let output = child.wait_with_output().unwrap();
    Output {
        ok: output.status.success(),
        json: serde_json::from_slice(&output.stdout).unwrap_or_default(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

fn make_files() -> (Vec<SavedFile>, String) {
    let dir = tempfile::tempdir().unwrap();
    let run = |arguments: &str| {
        let output = run(dir.path(), &arguments.split(' ').collect::<Vec<_>>(), "");
        assert!(output.ok, "{arguments}: {}", output.stderr);
        output.stderr
    };
    run("ca init --dir ca --trust-domain demo.example");
    let shown = run("ca enroller --dir ca --name a --service */* --out a --admin ./none");
    run("ca enroller --dir ca --name b --service shop/* --out b --admin ./none");
    for (name, role) in
        [("alice", "editor --namespace shop"), ("bob", "operator"), ("carol", "editor --namespace bank")]
    {
        run(&format!("admin key {name}.key"));
        run(&format!("admin add {name} {name}.key.pub --role {role} --dir ca --admin ./none --out signed"));
    }
    run("ca issue --dir ca --name c --service web.shop --out c");
    (SavedFile::read_all(dir.path(), dir.path()), recovery_key(&shown).unwrap())
}

/// The recovery key that a command shows.
pub(crate) fn recovery_key(shown: &str) -> Option<String> {
    shown.split_whitespace().find(|word| word.starts_with("starling-recovery-v1.")).map(str::to_owned)
}

pub(crate) fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl World {
    pub(crate) fn new() -> Self {
        let (files, recovery_key) = &*FILES;
        let dir = tempfile::tempdir().unwrap();
        for file in files {
            file.write(dir.path());
        }

        let mut this = Self {
            dir,
            mesh: Arc::new(Mutex::new(Mesh { hosts: Vec::new(), now: START_TIME })),
            expected: [Expected::default(), Expected::default()],
            base: None,
            authority: ["ca".to_owned(), "ca".to_owned()],
            removals: [Vec::new(), Vec::new()],
            recovery_keys: vec![recovery_key.clone()],
            policy_changes: Vec::new(),
            out: None,
            file: None,
            log: String::new(),
            stop: CancellationToken::new(),
        };
        for name in ["a", "b", "c"] {
            let host = this.read_host(name);
            this.add(host, "root");
        }
        this.mesh.lock().settle();
        let expected = &mut this.expected[0];
        let owner = || Basis::Signer(Signer::Owner);
        expected.set(Fact::Default, Value::Default(DefaultAction::Allow), owner());
        for name in POLICIES {
            expected.set(Fact::Policy(name), Value::Policy(None), owner());
        }
        for (signer, right) in ADMINISTRATORS.into_iter().flat_map(|signer| RIGHTS.map(|right| (signer, right))) {
            let first = [
                (Signer::Alice, Right::Edit("shop")),
                (Signer::Bob, Right::Operate),
                (Signer::Carol, Right::Edit("bank")),
            ];
            expected.set(Fact::May(signer, right), Value::Flag(first.contains(&(signer, right))), owner());
        }
        this
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A host with the files of its identity directory.
    pub(crate) fn read_host(&self, name: &str) -> Host {
        let identity = Identity::load(&self.path(name)).unwrap();
        let keys = Keyring::try_new(identity.group_keys()).unwrap();
        let domain = identity.trust_domain().clone();
        let documents = identity.documents().to_vec();
        let mut host = Host {
            name: name.to_owned(),
            id: identity.node_id(),
            certificate: identity.certificate().to_vec(),
            service: "web.shop".parse().unwrap(),
            side: 0,
            store: starling_documents::Store::of_trusted(domain.clone(), documents.clone(), clock::now_secs()),
            identity: documents,
            seen: BTreeMap::new(),
            keys: keys.with_administrators(domain, identity.administrators().to_vec()),
            first_keys: identity.group_keys(),
        };
        host.merge(Vec::new());
        host
    }

    /// Starts the agent of a new host.
    pub(crate) fn add(&mut self, host: Host, authority: &str) {
        let (id, side) = (host.id, host.side);
        let basis = || Basis::Authority(authority.to_owned());
        self.expected[side].set(Fact::Certificate(id), Value::Flag(true), basis());
        self.expected[side].set(Fact::Revoked(id), Value::Flag(false), basis());
        self.mesh.lock().hosts.push(host);
        let server = Server::bind(&Admin { socket: self.path(&socket(id)), listen: None }).unwrap();
        let agent = Arc::new(Agent { mesh: Arc::clone(&self.mesh), id });
        let stop = self.stop.clone();
        RUNTIME.spawn(async move { server.serve(agent, stop).await });
    }

    pub(crate) fn side(&self, at: NodeId) -> usize {
        self.mesh.lock().hosts.iter().find(|host| host.id == at).unwrap().side
    }

    pub(crate) fn signer(&self, side: usize, by: Signer) -> String {
        match by {
            Signer::Owner => format!("--dir {}", self.authority[side]),
            _ => format!("--key {}.key", by.name()),
        }
    }

    /// Runs a command against the agent of a host.
    pub(crate) fn run(&mut self, at: NodeId, arguments: &str, stdin: &str) -> Output {
        let arguments = format!("{arguments} --admin {}", socket(at));
        let given = if stdin.is_empty() { String::new() } else { format!("echo '{stdin}' | ") };
        writeln!(self.log, "{given}starling {arguments}").unwrap();
        let output = run(self.dir.path(), &arguments.split(' ').collect::<Vec<_>>(), stdin);
        let stderr = output.stderr.replace('\n', "\n#   ");
        writeln!(self.log, "# {}: {} {}", if output.ok { "ok" } else { "failed" }, output.json, stderr.trim_end())
            .unwrap();
        output
    }

    pub(crate) fn key(&self, signer: Signer) -> PublicKey {
        SigningKey::read(&self.path(&format!("{}.key", signer.name()))).unwrap().public_key()
    }

    fn actual(&self, mesh: &Mesh, host: &Host, fact: Fact) -> Value {
        let spec = &host.store.mesh().unwrap().spec;
        match fact {
            Fact::Policy(name) => {
                let found = host.store.effective(&document_name(name));
                Value::Policy(found.and_then(|found| serde_json::from_slice(found.document.body()?).ok()))
            }
            Fact::Default => Value::Default(spec.authorization.default),
            Fact::May(signer, Right::Operate) => Value::Flag(spec.may_sign_tokens(self.key(signer))),
            Fact::May(signer, Right::Edit(namespace)) => {
                Value::Flag(spec.may_sign(self.key(signer), &document_name((namespace, "any"))))
            }
            Fact::Revoked(id) => Value::Flag(host.store.revocations().has_key(id)),
            Fact::Certificate(id) => {
                let other = mesh.hosts.iter().find(|other| other.id == id).unwrap();
                Value::Flag(host.accepts(other))
            }
        }
    }

    /// Compares each host with the model of its side.
    pub(crate) fn check(&mut self) -> Result<(), Failure> {
        let mesh = Arc::clone(&self.mesh);
        let mesh = mesh.lock();
        for side in 0..2 {
            let expected = self.expected[side].clone();
            let first = mesh.hosts.iter().find(|host| host.side == side && expected.is_member(host.id));
            let Some(first) = first else { continue };
            let mut found = Vec::new();
            // A host on the other side may have a new certificate, of an authority that is not known here.
            let is_elsewhere = |fact: &Fact| {
                let Fact::Certificate(id) = fact else { return false };
                mesh.hosts.iter().any(|host| host.id == *id && host.side != side)
            };
            for (fact, allowed) in expected.facts.iter().filter(|(fact, _)| !is_elsewhere(fact)) {
                let actual = self.actual(&mesh, first, *fact);
                if !allowed.contains(&actual) {
                    return Err(format!("{fact:?} is {actual:?} on {}, not {allowed:?}", first.name));
                }
                found.push((*fact, vec![actual]));
            }
            self.expected[side].facts.extend(found);
            // The model now has the actual value of each fact that allowed several.
            let expected = &self.expected[side];
            let members = mesh.hosts.iter().filter(|host| host.side == side && expected.is_member(host.id));
            for host in members {
                if host.store.hash() != first.store.hash() {
                    return Err(format!("{} and {} have different documents", first.name, host.name));
                }
            }
            check_decisions(first, expected)?;
        }
        Ok(())
    }
}

fn check_decisions(host: &Host, expected: &Expected) -> Result<(), Failure> {
    let policies = Policies::of_store(&host.store);
    for (caller, (service, namespace), is_served) in expected.decisions() {
        let service: ServiceName = format!("{service}.{namespace}").parse().unwrap();
        let name: ServiceName = caller.parse().unwrap();
        let request = Request { caller: Caller::Service(&name), http: None, port: 80 };
        let decided = policies.for_service(&service).is_none_or(|policy| policy.decide(&request).allowed);
        if decided != is_served {
            return Err(format!(
                "a request of {caller} to {service} is {}",
                if decided { "served" } else { "refused" }
            ));
        }
    }
    Ok(())
}

/// Name of a host's admin socket.
fn socket(id: NodeId) -> String {
    format!("./{}.sock", id.short())
}

/// Node IDs in the output of a command.
pub(crate) fn ids(json: &Json) -> BTreeSet<NodeId> {
    json.as_array().into_iter().flatten().filter_map(|id| id.as_str()?.parse().ok()).collect()
}
