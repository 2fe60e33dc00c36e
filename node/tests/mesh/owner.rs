//! The owner of a mesh, who runs commands in the mesh's directory. The CA directory is `ca` there.

use std::fs;
use std::process::Command;

use serde_json::Value;
use starling_launcher::{Mesh, wait_until};

use super::agents::{Agent, enroller, exits_with, mesh};
use crate::wait::DEADLINE;

pub(super) struct Owner {
    /// The enroller, which all commands use.
    pub(super) seed: Agent,
    pub(super) mesh: Mesh,
}

impl Owner {
    pub(super) fn new() -> Self {
        let mesh = mesh();
        Self { seed: Agent::start(enroller(&mesh)), mesh }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.seed.node.command(&line.split(' ').collect::<Vec<_>>());
        command.current_dir(self.mesh.path(""));
        command
    }

    /// Checks the exit code, and returns stdout and stderr.
    #[track_caller]
    pub(super) fn exits_with(&self, code: i32, line: &str) -> String {
        exits_with(code, &mut self.command(line))
    }

    #[track_caller]
    pub(super) fn run(&self, line: &str) -> String {
        self.exits_with(0, line)
    }

    /// Writes stdout to a file.
    #[track_caller]
    pub(super) fn save(&self, file: &str, line: &str) {
        exits_with(0, self.command(line).stdout(fs::File::create(self.mesh.path(file)).unwrap()));
    }

    /// Signs without an agent, from the file `export` to the file `signed`.
    #[track_caller]
    pub(super) fn sign_offline(&self, line: &str) -> String {
        self.run(&format!("{line} --dir ca --documents export --out signed --admin nowhere"))
    }

    /// Recovers the CA directory as `dir`, with the agent of `host`.
    #[track_caller]
    pub(super) fn recover(&self, dir: &str, host: &str) {
        let key = fs::File::open(self.mesh.path("recovery.key")).unwrap();
        exits_with(0, self.command(&format!("ca init --recover --dir {dir} --admin {host}/admin.sock")).stdin(key));
    }

    /// Copies the files of a directory.
    pub(super) fn copy(&self, from: &str, to: &str) {
        let to = self.mesh.path(to);
        fs::create_dir_all(&to).unwrap();
        for file in fs::read_dir(self.mesh.path(from)).unwrap().map(Result::unwrap) {
            fs::copy(file.path(), to.join(file.file_name())).unwrap();
        }
    }

    pub(super) fn export(&self) {
        self.save("export", "get all --signed");
    }

    /// Creates the key `NAME`. `role`: the value of `--role`, and further options.
    pub(super) fn add_administrator(&self, name: &str, role: &str) {
        self.run(&format!("admin key {name}"));
        self.run(&format!("admin add {name} {name}.pub --dir ca --role {role}"));
    }

    /// Writes a policy that lets `web` call a service, to `DIRECTORY/SERVICE.yaml`.
    pub(super) fn write_policy(&self, directory: &str, service: &str) {
        let spec = format!("{{services: [{service}], rules: [{{from: [{{service: web}}]}}]}}");
        let text = format!(
            "{{apiVersion: starling/v1, kind: AuthorizationPolicy, metadata: {{name: {service}}}, spec: {spec}}}"
        );

        fs::create_dir_all(self.mesh.path(directory)).unwrap();
        fs::write(self.mesh.path(&format!("{directory}/{service}.yaml")), text).unwrap();
    }

    /// The names of the documents of a kind.
    pub(super) fn names(&self, kind: &str) -> Vec<String> {
        let documents = self.seed.node.json(&["get", kind]);
        let name = |document: &Value| document["metadata"]["name"].as_str().unwrap().to_owned();
        documents.as_array().unwrap().iter().map(name).collect()
    }

    /// Gets a certificate for the identity in `HOST/identity`.
    pub(super) fn join(&self, host: &str, name: &str, service: &str) -> String {
        let token = self.run(&format!("token create --name {name} --service {service} --dir ca"));
        self.run(&format!("join {} --force --dir {host}/identity", token.trim()))
    }

    /// Starts a host that has joined with a token for all services.
    pub(super) fn add_host(&self, name: &str) -> Agent {
        let config = self.mesh.loopback_node(name).unwrap();
        let node = self.mesh.add(&config).unwrap();
        fs::remove_dir_all(config.identity()).unwrap();
        self.join(name, name, "*/*");

        let agent = Agent::start(node);
        self.wait_for_certificate(name, &agent);
        agent
    }

    /// Starts the machine `host`, which joins with a token under the node name `name`.
    pub(super) fn boot(&self, host: &str, name: &str, token: &str) -> Agent {
        let node = self.mesh.add(self.mesh.loopback_node(host).unwrap().seeds(&[])).unwrap();
        let config = fs::read_to_string(node.config()).unwrap();
        fs::write(node.config(), config.replace(&format!("name = \"{host}\""), &format!("name = \"{name}\""))).unwrap();

        fs::remove_dir_all(self.mesh.path(&format!("{host}/identity"))).unwrap();
        self.run(&format!("join {token} --name {name} --dir {host}/identity"));
        Agent::start(node)
    }

    /// Creates a token. `options` follow `token create`.
    pub(super) fn token(&self, options: &str) -> String {
        self.run(&format!("token create {options} --dir ca")).lines().next().unwrap().to_owned()
    }

    /// Waits until the enroller knows the certificate that a host has on disk.
    pub(super) fn wait_for_certificate(&self, name: &str, host: &Agent) {
        let identity = starling_identity::Identity::load(&self.mesh.path(&format!("{name}/identity"))).unwrap();
        let is_known = |agent: &Agent| {
            let member = &agent.node.json(&["members", name])[0];
            member["state"] == "alive" && member["certificate"]["sha256"] == identity.fingerprint().to_string()
        };
        wait_until(DEADLINE, "the certificate is known", || is_known(host) && is_known(&self.seed));
    }
}
