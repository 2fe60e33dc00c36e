//! Options that several commands share, and the parsers of their values.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::builder::{PathBufValueParser, PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use starling_admin::{Client, SharedSigner, SshTunnel};
use starling_config::{Sources, default, suggest};
use starling_identity::{SigningKey, ca};
use starling_kubernetes::access::ClusterTunnel;
use starling_proto::{ServiceName, atomic_file, duration};

use crate::cluster_access::ClusterArguments;
use crate::failure::{Exit, Failure};
use crate::output::{Format, Graph};

const HEADING: &str = "Global options";

/// Options of every command.
#[derive(Debug, Clone, Args)]
pub(super) struct Global {
    /// Admin socket of the agent, or ssh://[USER@]HOST[:PORT][/PATH] for that of another host
    #[arg(long, global = true, help_heading = HEADING, env = "STARLING_ADMIN", value_name = "PATH", default_value = default::ADMIN_SOCKET, value_parser = path())]
    pub(super) admin: PathBuf,
    /// Set if `--admin` or its variable is given.
    #[arg(skip)]
    pub(super) is_admin_named: bool,
    /// Read from this node instead, through the agent of this host; needs --key
    #[arg(long, global = true, help_heading = HEADING, value_name = "NODE")]
    pub(super) remote: Option<String>,
    /// Private key of an administrator, which signs changes and reads other nodes
    #[arg(long = "key", global = true, help_heading = HEADING, value_name = "FILE", value_parser = path())]
    pub(super) key_file: Option<PathBuf>,
    /// The content of that file. It is read once, because it may be a pipe.
    #[arg(skip)]
    pub(super) key: Option<PrivateKey>,
    /// Like --key, but it only reads other nodes
    #[arg(long, global = true, help_heading = HEADING, env = "STARLING_REMOTE_KEY", value_name = "FILE", value_parser = private_key)]
    pub(super) remote_key: Option<PrivateKey>,
    /// Output format
    #[arg(short, long, global = true, help_heading = HEADING, value_parser = format(), default_value = "table")]
    pub(super) output: Format,
    /// Set if `--output` names a graph format.
    #[arg(skip)]
    pub(super) graph: Option<Graph>,
    /// Maximum time to wait for the agent
    #[arg(long, global = true, help_heading = HEADING, value_parser = duration, default_value = "10s")]
    pub(super) timeout: Duration,
    #[command(flatten)]
    pub(super) cluster: ClusterArguments,
    /// Set if the command uses an agent of a Kubernetes cluster.
    #[arg(skip)]
    pub(super) tunnel: Option<Arc<ClusterTunnel>>,
    /// Set if `--admin` names another host.
    #[arg(skip)]
    pub(super) ssh: Option<Arc<SshTunnel>>,
}

impl Global {
    /// Reads the file of `--key`. That key also reads other nodes, unless `--remote-key` was given as a flag (`is_flag`).
    pub(super) fn read_key(&mut self, is_flag: bool) -> Result<(), Failure> {
        if let Some(file) = &self.key_file {
            self.key = Some(PrivateKey(Arc::new(SigningKey::read(file)?)));
            if !is_flag {
                self.remote_key.clone_from(&self.key);
            }
        }

        if self.remote.is_some() && self.remote_key.is_none() {
            return Err(Failure::new(Exit::Usage, "--remote needs the key of an administrator", "add --key FILE"));
        }
        Ok(())
    }

    // The client for the node of `--remote`, or else for the agent of `agent_client`.
    pub(super) fn client(&self) -> Client {
        let local = self.agent_client();
        match (&self.remote, &self.remote_key) {
            (Some(node), Some(key)) => local.at(node, Arc::clone(&key.0)),
            _ => local,
        }
    }

    /// The agent of `--admin` or of the cluster, whatever `--remote` says.
    pub(super) fn agent_client(&self) -> Client {
        match (self.tunnel.clone(), self.ssh.clone()) {
            (Some(cluster), _) => Client::through(cluster, self.timeout),
            (None, Some(ssh)) => Client::through(ssh, self.timeout),
            (None, None) => Client::new(&self.admin, self.timeout),
        }
    }

    /// Whether the agent is on another machine.
    pub(super) const fn has_tunnel(&self) -> bool {
        self.tunnel.is_some() || self.ssh.is_some()
    }

    /// The client for commands that query the whole mesh. Refuses `--remote`.
    pub(super) fn local_client(&self) -> Result<Client, Failure> {
        match self.remote {
            None => Ok(self.client()),
            Some(_) => Err(Failure::new(Exit::Usage, "this command asks all members", "leave --remote out")),
        }
    }
}

/// Graph formats count as [`Format::Table`] here.
fn format() -> impl TypedValueParser<Value = Format> {
    let formats = Format::value_variants().iter().filter_map(Format::to_possible_value);
    let all = formats.chain(Graph::value_variants().iter().filter_map(Graph::to_possible_value));
    PossibleValuesParser::new(all).map(|name| Format::from_str(&name, false).unwrap_or(Format::Table))
}

/// Key of an administrator.
#[derive(Clone)]
pub(super) struct PrivateKey(pub(super) SharedSigner);

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey")
    }
}

fn private_key(file: &str) -> Result<PrivateKey, String> {
    SigningKey::read(Path::new(file)).map(|key| PrivateKey(Arc::new(key))).map_err(|error| error.to_string())
}

/// The CA directory, for a change that only the owner may sign.
#[derive(Debug, Args)]
pub(super) struct CaDirectory {
    /// Directory that `ca init` created; its admin.key signs
    #[arg(long, value_name = "DIR", value_parser = path())]
    dir: Option<PathBuf>,
}

impl CaDirectory {
    /// The directory of `--dir`, or else the directory of the key that `--key` names.
    pub(super) fn path<'p>(&'p self, global: &'p Global) -> Result<&'p Path, Failure> {
        let owner_key = global.key_file.as_deref().filter(|file| file.ends_with(ca::name::ADMIN_KEY));
        self.dir.as_deref().or(owner_key.map(atomic_file::directory_of)).ok_or_else(|| {
            let hint = "name the CA directory with --dir DIR, or its key with --key DIR/admin.key";
            Failure::new(Exit::Usage, "only the owner of the mesh may sign this change", hint)
        })
    }
}

/// The main file of a configuration.
#[derive(Debug, Args)]
pub(super) struct MainFile {
    /// Main configuration file; conf.d/*.toml next to it and STARLING_* variables are read too [default: /etc/starling/starling.toml]
    #[arg(short, long, env = "STARLING_CONFIG", value_name = "FILE", value_parser = path(), overrides_with = "config")]
    pub(super) config: Option<PathBuf>,
}

/// The sources of a configuration.
#[derive(Debug, Args)]
pub(super) struct Configuration {
    #[command(flatten)]
    pub(super) main: MainFile,
    /// Configuration as TOML, in addition to the files: for containers
    #[arg(long, value_name = "TOML")]
    pub(super) config_text: Option<String>,
    /// Set one key, such as --set node.zone=eu-1a; overrides files and variables
    #[arg(long, value_name = "KEY=VALUE")]
    pub(super) set: Vec<String>,
}

impl MainFile {
    pub(super) fn path(&self) -> &Path {
        self.config.as_deref().unwrap_or(Path::new(default::FILE))
    }
}

impl Configuration {
    pub(super) fn sources(self) -> Sources {
        Sources { text: self.config_text, ..Sources::of_process(self.main.config, self.set) }
    }
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    match duration::parse(text) {
        Some(Duration::ZERO) => Err("it must be greater than 0".to_owned()),
        Some(duration) => Ok(duration),
        None => Err(match suggest::duration(text) {
            Some(meant) => format!("write a number and a unit: did you mean {meant}?"),
            None => "write a number and a unit, such as 500ms, 10s or 90d".to_owned(),
        }),
    }
}

/// Parses a path. Rejects `~`, which shells do not expand in `--out=~/a`.
pub(super) fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| match path.to_str().and_then(suggest::not_a_path) {
        Some((what, hint)) => Err(format!("{what}; {}", hint.replace('"', ""))),
        None => Ok(path),
    })
}

/// Parses a service name, also in the form of its DNS name: `orders.mesh`, `orders.shop.mesh`.
pub(super) fn service(text: &str) -> Result<ServiceName, String> {
    let parse = |text: &str| text.parse::<ServiceName>();
    let host = text.strip_suffix(&format!(".{}", default::DNS_SUFFIX));
    parse(text).or_else(|error| host.and_then(|host| parse(host).ok()).ok_or(error)).map_err(|error| {
        match suggest::service(text) {
            Some(meant) => format!("{error}; did you mean {meant}?"),
            None => error.to_string(),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_values_get_a_suggestion() {
        assert_eq!(service("orders.shop.mesh"), service("orders.shop"));
        assert!(service("My_Shop").unwrap_err().contains("did you mean my-shop?"));
        assert_eq!(duration("1m30s"), Ok(Duration::from_secs(90)));
        assert!(duration("1.5m").unwrap_err().contains("did you mean 90s?"));
    }
}
