//! Loading of a configuration, and its checks against the certificate and against this host: users, control groups,
//! namespaces and permissions. The checks write nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::{AccessFlags, eaccess};
use starling_host::sock_diag::control_groups;
use starling_proto::{POD_SUFFIX, ServiceName, ServicePatterns};

use super::agent::AccessLog;
use super::config::{Config, SCHEMA};
use super::host::Host;
use super::otlp::Otlp;
use super::problem::{ConfigError, ConfigProblem, Key, Location, SetValue};
use super::schema::{Diagnostics, Findings, Section};
use super::service::{Service, User};
use super::sources::Sources;
use super::{checks, default, port_sources, raw};

/// A valid configuration with the locations of its keys, for later errors.
#[derive(Debug, Clone)]
pub struct Loaded {
    /// The configuration.
    pub config: Config,
    /// The export that follows from `[telemetry]` and the `OTEL_*` variables.
    pub otlp: Otlp,
    /// The files that were read, in this order.
    pub files: Vec<PathBuf>,
    /// The values that are set and in effect.
    pub values: Vec<SetValue>,
    /// Valid values that are probably mistakes.
    pub warnings: Vec<ConfigProblem>,
    /// The keys that are set, by path. Indices count across all files.
    keys: BTreeMap<String, Key>,
    /// The location of keys that are not set.
    fallback: Location,
}

/// Reads and checks a configuration. It opens no sockets and reads no certificates, so a running agent can call it.
///
/// # Errors
/// All errors at once.
pub fn load(sources: &Sources, host: &Host) -> Result<Loaded, ConfigError> {
    let read = sources.read()?;
    let fallback = sources.main_location();
    let diagnostics = Diagnostics::new(host, &SCHEMA, fallback.clone());
    let mut config: Option<Config> = Section::root(&diagnostics, read.table).read();
    if let Some(config) = &mut config {
        port_sources::resolve(config, &diagnostics);
        checks::check(config, &diagnostics);
    }

    let Findings { mut problems, warnings, keys, values } = diagnostics.into_findings();
    problems.sort_by(|a, b| (&a.location, &a.key).cmp(&(&b.location, &b.key)));
    problems.dedup();
    ConfigError::check(read.unknown.into_iter().chain(problems).collect())?;

    let mut warnings = read.warnings.into_iter().chain(warnings).collect();
    let config = config.expect("a configuration without errors is complete");
    let otlp = Otlp::new(&config.telemetry, &sources.env, &mut warnings);
    Ok(Loaded { config, otlp, files: read.files, values, warnings, keys, fallback })
}

/// Reads a service that is added to a running node, by the rules of `[[service]]`. `keys`: its keys as a JSON object.
///
/// # Errors
/// The message has one line for each invalid key.
pub fn read_service(keys: &serde_json::Value, running: &Config) -> Result<Service, String> {
    let describe = |problems: Vec<ConfigProblem>| {
        let line =
            |ConfigProblem { key, cause, hint, .. }| format!("{}: {cause}; {hint}", key.replace("service[0].", ""));
        problems.into_iter().map(line).collect::<Vec<_>>().join("\n")
    };

    let text = toml::to_string(keys).map_err(|error| error.to_string())?;
    let table = raw::parse(&Path::new("").into(), &text).map_err(describe)?;
    let host = Host::detect();
    let diagnostics = Diagnostics::new(&host, &[], Sources::default().main_location());
    let service: Option<Service> = Section::root(&diagnostics, table).read();

    let mut config = Config { services: service.into_iter().collect(), ..running.clone() };
    port_sources::resolve(&mut config, &diagnostics);
    checks::check_services(&config, &diagnostics);
    checks::check_ports(&config, &diagnostics);
    let problems = diagnostics.into_findings().problems;
    match config.services.pop() {
        Some(service) if problems.is_empty() => Ok(service),
        _ => Err(describe(problems)),
    }
}

impl Service {
    /// Checks that the service's user and control groups exist on this host.
    ///
    /// # Errors
    /// Key, cause and hint of the first one that is missing.
    pub fn check_host(&self) -> Result<(), String> {
        self.host_problems().first().map_or(Ok(()), |(key, cause, hint)| Err(format!("{key}: {cause}; {hint}")))
    }

    /// The key, cause and hint of each setting that this host cannot satisfy.
    fn host_problems(&self) -> Vec<(&'static str, String, &'static str)> {
        let mut problems = Vec::new();
        if let Some(user @ User::Name(name)) = &self.user
            && user.uid().is_none()
        {
            problems.push(("user", format!("this host has no user '{name}'"), "create the user, or write a user ID"));
        }

        if self.cgroup.is_some() && control_groups().is_none() {
            let cause = "this host has no control groups of version 2 (cgroup2) mounted".to_owned();
            problems.push(("cgroup", cause, "mount it, or identify programs by user, listener or namespace"));
        }
        problems
    }
}

impl Loaded {
    /// Writes the warnings to the log.
    pub fn log_warnings(&self) {
        for ConfigProblem { location, key, cause, hint } in &self.warnings {
            tracing::warn!(place = %location, key, hint, "{cause}");
        }
    }

    /// The main file, if it is empty and all services of `current` would be removed. A full disk leaves such a file.
    #[must_use]
    pub fn emptied_file(&self, current: &Config) -> Option<&Path> {
        let file = self.files.first()?;
        let would_remove_all = self.config.services.is_empty() && !current.services.is_empty();
        (would_remove_all && std::fs::metadata(file).is_ok_and(|metadata| metadata.len() == 0)).then_some(file)
    }

    /// Whether this key is set.
    #[must_use]
    pub fn is_set(&self, path: &str) -> bool {
        self.keys.contains_key(path)
    }

    /// A key such as `dns.listen` or `service[2].name`, set or not. The index is that of the element in [`Config`].
    #[must_use]
    pub fn key(&self, path: &str) -> Key {
        let known = self.keys.get(path).cloned();
        known.unwrap_or_else(|| Key { path: path.to_owned(), location: self.fallback.clone() })
    }

    /// Checks the names in the configuration against a certificate for the node `name` and for `services`.
    /// `is_from_enroller`: the host has joined with a token.
    ///
    /// Without `node.name`, the node takes the name of the certificate, since host names change and certificates do not.
    ///
    /// # Errors
    /// A name that differs from the certificate, and each service that the certificate does not name.
    pub fn check_certificate(
        &mut self,
        name: &str,
        services: &ServicePatterns,
        is_from_enroller: bool,
    ) -> Result<(), ConfigError> {
        let mut problems: Vec<ConfigProblem> = Vec::new();
        if !self.is_set("node.name") {
            name.clone_into(&mut self.config.node.name);
        } else if self.config.node.name != name && name.ends_with(POD_SUFFIX) {
            let cause = format!("has no effect in a pod: the node is '{name}', named after the pod and its namespace");
            self.warnings.push(self.key("node.name").problem(cause, "remove it"));
            name.clone_into(&mut self.config.node.name);
        } else if self.config.node.name != name {
            let cause = format!("'{}' is not the name in the certificate, '{name}'", self.config.node.name);
            let hint = "write that name, or issue a certificate for this one";
            problems.push(self.key("node.name").problem(cause, hint));
        }

        let allowed = match &**services {
            [] => "none".to_owned(),
            services => services.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
        };
        for (verb, path, service) in self.identities().into_iter().filter(|(.., service)| !services.matches(service)) {
            let cause = format!("the certificate does not let this node {verb} '{service}'; it names {allowed}");
            let hint = self.hint_for_service(name, service, is_from_enroller);
            problems.push(self.key(&path).problem(cause, hint));
        }
        ConfigError::check(problems)
    }

    /// The command that adds a service to the certificate. The host must keep its gossip key: the mesh refuses a second
    /// key for one name.
    fn hint_for_service(&self, name: &str, service: &ServiceName, is_from_enroller: bool) -> String {
        let identity = &self.config.identity;
        let dir = identity.dir.display();
        if identity.token_file.is_some() {
            return "name it in [[identity.pods.account]] of the enrollers, then replace the pod".to_owned();
        }
        if !is_from_enroller {
            return format!(
                "issue a new certificate with all its services: starling ca issue --name {name} --service {service} (and one --service for each other) --dir CA --out {dir} --force"
            );
        }
        let dir_flag =
            if identity.dir == Path::new(default::IDENTITY_DIR) { String::new() } else { format!(" --dir {dir}") };
        format!(
            "join again with a token for all its services: starling token create --dir CA --name {name} --service {service} (and one --service for each other), then on this host starling join --force{dir_flag} TOKEN"
        )
    }

    /// The services that this node offers or sends requests for. Each entry has a verb for the message, the key's path, and
    /// the service.
    fn identities(&self) -> Vec<(&'static str, String, &ServiceName)> {
        let config = &self.config;
        let offered = config.services.iter().map(|service| &service.name).enumerate();
        let external = config.egresses.iter().map(|egress| &egress.name).enumerate();
        let listeners = config.listeners.iter().map(|listener| listener.source.as_ref()).enumerate();
        let ingresses = config.ingresses.iter().map(|ingress| ingress.source.as_ref()).enumerate();
        let namespaces = config.capture.namespaces.iter().map(|namespace| &namespace.source).enumerate();

        let offered = offered.map(|(index, name)| ("run", format!("service[{index}].name"), name));
        let external = external.map(|(index, name)| ("run", format!("egress[{index}].name"), name));
        let listeners = listeners.map(|(index, source)| (format!("listener[{index}].source"), source));
        let ingresses = ingresses.map(|(index, source)| (format!("ingress[{index}].address"), source));
        let namespaces = namespaces.map(|(index, source)| (format!("capture.namespace[{index}].source"), Some(source)));

        let sources = listeners.chain(ingresses).chain(namespaces);
        let sources = sources.filter_map(|(path, source)| Some(("send requests as", path, source?)));
        offered.chain(external).chain(sources).collect()
    }

    /// Checks that the users, control groups and network namespaces in the configuration exist on this host.
    ///
    /// # Errors
    /// Each user, control group or namespace that is missing.
    pub fn check_host(&mut self) -> Result<(), ConfigError> {
        let mut problems: Vec<ConfigProblem> = Vec::new();
        for (index, service) in self.config.services.iter().enumerate() {
            for (key, cause, hint) in service.host_problems() {
                problems.push(self.key(&format!("service[{index}].{key}")).problem(cause, hint));
            }
        }
        for (index, namespace) in self.config.capture.namespaces.iter().enumerate() {
            if let Err(error) = std::fs::File::open(&namespace.path) {
                let cause = format!("'{}' cannot be opened: {error}", namespace.path.display());
                let key = self.key(&format!("capture.namespace[{index}].path"));
                let problem = key.problem(cause, "create it before the agent starts: `ip netns add NAME`");
                if namespace.is_gone() {
                    self.warnings.push(problem);
                } else {
                    problems.push(problem);
                }
            }
        }
        ConfigError::check(problems)
    }

    /// Checks that the user of this process may write to all files of the agent. Directories that the systemd unit creates
    /// are a warning.
    ///
    /// # Errors
    /// All files and directories without write access.
    pub fn check_writable(&mut self) -> Result<(), ConfigError> {
        let mut problems = Vec::new();
        let data_dir = self.config.node.data_dir.clone();
        let socket_dir = self.config.admin.socket.parent().unwrap_or(Path::new("/")).to_owned();
        for (key, dir, default_dir) in [
            ("node.data_dir", data_dir, Some(Path::new(default::DATA_DIR))),
            ("admin.socket", socket_dir, Path::new(default::ADMIN_SOCKET).parent()),
        ] {
            let Err(error) = writable_dir(&dir) else { continue };
            // The unit creates the default directories. The agent also starts if its data directory is read-only.
            let is_created_by_unit = default_dir == Some(dir.as_path()) && error.missing;
            let is_read_only = key == "node.data_dir" && error.errno == Errno::EROFS;
            self.report_unwritable(&mut problems, key, &dir, &error, is_created_by_unit || is_read_only);
        }

        if let Some(AccessLog::File(path)) = self.config.log.access.clone() {
            let checked = if !path.exists() {
                // The agent creates the file, but not its directory.
                existing_dir(path.parent().unwrap_or(Path::new("/")))
            } else if path.is_dir() {
                Err(Unwritable::new(&path, Errno::EISDIR))
            } else {
                eaccess(&path, AccessFlags::W_OK).map_err(|errno| Unwritable::new(&path, errno))
            };
            if let Err(error) = checked {
                self.report_unwritable(&mut problems, "log.access", &path, &error, false);
            }
        }
        ConfigError::check(problems)
    }

    fn report_unwritable(
        &mut self,
        problems: &mut Vec<ConfigProblem>,
        key: &str,
        path: &Path,
        error: &Unwritable,
        is_warning: bool,
    ) {
        let user = nix::unistd::geteuid();
        let name = nix::unistd::User::from_uid(user).ok().flatten().map_or_else(|| user.to_string(), |user| user.name);
        let hint = match error.errno {
            Errno::EROFS if is_warning => {
                "the agent starts, but loses its state of the mesh at each restart".to_owned()
            }
            _ if is_warning => {
                format!("the systemd unit creates it; otherwise: sudo install -d -o {name} {}", path.display())
            }
            Errno::EACCES | Errno::EPERM if error.missing => {
                format!("create it for the agent's user: sudo install -d -o {name} {}", path.display())
            }
            Errno::EACCES | Errno::EPERM => {
                format!("make the agent's user ({name}) its owner, or set {key} to another path")
            }
            _ => format!("set {key} to another path"),
        };
        let problem = self.key(key).problem(error.cause.clone(), hint);
        if is_warning { self.warnings.push(problem) } else { problems.push(problem) }
    }
}

/// The reason why a directory is not writable.
struct Unwritable {
    cause: String,
    errno: Errno,
    /// The directory does not exist, and this user cannot create it.
    missing: bool,
}

impl Unwritable {
    fn new(path: &Path, errno: Errno) -> Self {
        let cause = format!("cannot write to {}: {}", path.display(), errno.desc());
        Self { cause, errno, missing: false }
    }
}

/// Checks that `dir` is an existing directory in which this user can create files.
fn existing_dir(dir: &Path) -> Result<(), Unwritable> {
    if dir.exists() && !dir.is_dir() {
        return Err(Unwritable::new(dir, Errno::ENOTDIR));
    }
    eaccess(dir, AccessFlags::W_OK | AccessFlags::X_OK).map_err(|errno| Unwritable::new(dir, errno))
}

/// Checks that the files in a directory are readable. An agent that has run as root leaves files that only root can read.
fn readable_files(dir: &Path) -> Result<(), Unwritable> {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let files = files.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
    for path in files.map(|entry| entry.path()) {
        if let Err(errno) = eaccess(&path, AccessFlags::R_OK) {
            let cause = format!("cannot read {}: {}", path.display(), errno.desc());
            return Err(Unwritable { cause, errno, missing: false });
        }
    }
    Ok(())
}

/// Checks that this user can write to the directory and read its files, or else can create the directory.
fn writable_dir(dir: &Path) -> Result<(), Unwritable> {
    let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
    match dir.ancestors().find(|dir| dir.as_os_str().is_empty() || dir.exists()) {
        Some(found) if found == dir => existing_dir(dir).and_then(|()| readable_files(dir)),
        Some(found) => {
            let found = if found.as_os_str().is_empty() { Path::new(".") } else { found };
            existing_dir(found).map_err(|error| Unwritable {
                cause: format!("{} does not exist and cannot be created: {}", dir.display(), error.errno.desc()),
                missing: true,
                ..error
            })
        }
        None => Err(Unwritable::new(dir, Errno::ENOENT)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Files;

    /// The services that the certificate names.
    fn web() -> ServicePatterns {
        ["web".parse().unwrap()].into_iter().collect()
    }

    #[test]
    fn node_without_a_name_takes_it_from_the_certificate() {
        let mut loaded = Files::new("").load().unwrap();
        loaded.check_certificate("web-1", &web(), false).unwrap();
        assert_eq!(loaded.config.node.name, "web-1");
    }

    #[test]
    fn name_and_service_outside_the_certificate_are_errors() {
        let files = Files::new(
            "[node]\nname = 'web-2'\n[[service]]\nname = 'web'\naddress = '127.0.0.1:1'\n[[service]]\nname = \
         'orders'\naddress = '127.0.0.1:2'",
        );
        let error = files.load().unwrap().check_certificate("web-1", &web(), false).unwrap_err().to_string();
        let error = files.relative(&error);
        assert_eq!(
            error,
            "starling.toml:2: node.name: 'web-2' is not the name in the certificate, 'web-1'\n  hint: write that name, or \
         issue a certificate for this one\nstarling.toml:7: service[1].name: the certificate does not let this node run \
         'orders'; it names ns/default/svc/web\n  hint: issue a new certificate with all its \
         services: starling ca issue --name web-1 --service orders (and one --service for each other) --dir CA --out \
         /etc/starling/identity --force"
        );
    }

    #[test]
    fn new_service_of_a_host_that_joined_needs_another_token() {
        let service = "[[service]]\nname = 'orders'\naddress = '127.0.0.1:1'\n";
        let hint = |text: &str| {
            let error =
                Files::new(text).load().unwrap().check_certificate("web-1", &web(), true).unwrap_err().to_string();
            error.split_once("hint: ").unwrap().1.to_owned()
        };
        let token = "join again with a token for all its services: starling token create --dir CA --name web-1 --service \
                 orders (and one --service for each other), then on this host starling join --force";
        assert_eq!(hint(service), format!("{token} TOKEN"));
        assert_eq!(hint(&format!("[identity]\ndir = '/srv/id'\n{service}")), format!("{token} --dir /srv/id TOKEN"));
        let pod = format!(
            "[mesh]\nseeds = ['10.0.0.1:7947']\n[identity]\ntoken_file = '/token'\nfingerprint = '{}'\n{service}",
            "0".repeat(64)
        );
        assert!(hint(&pod).contains("[[identity.pods.account]] of the enrollers"));
    }

    #[test]
    fn source_outside_the_certificate_is_an_error() {
        let listener = "[[listener]]\naddress = '127.0.0.1:1'\nservice = 'orders'\nsource = 'api'\n";
        let mut loaded = Files::new(listener).load().unwrap();
        let error = loaded.check_certificate("this-host", &web(), false).unwrap_err().to_string();
        assert!(
            error.contains("listener[0].source: the certificate does not let this node send requests as 'api'"),
            "{error}"
        );
    }

    #[test]
    fn missing_user_is_an_error_and_missing_namespace_a_warning() {
        let service = "[[service]]\nname = 'web'\naddress = '127.0.0.1:1'\nuser = 'nobody-of-this-name'\n";
        let namespace = "[[capture.namespace]]\npath = '/nonexistent/netns'\nsource = 'web'\n";
        let mut loaded = Files::new(&format!("{service}{namespace}")).load().unwrap();
        let error = loaded.check_host().unwrap_err().to_string();
        assert!(error.contains("service[0].user: this host has no user 'nobody-of-this-name'"), "{error}");
        assert!(!error.contains("capture.namespace"), "{error}");
        let warning = loaded.warnings.last().unwrap().to_string();
        assert!(warning.contains("capture.namespace[0].path: '/nonexistent/netns' cannot be opened"), "{warning}");
        assert_eq!(Files::new(&service.replace("'nobody-of-this-name'", "0")).load().unwrap().check_host(), Ok(()));
    }

    #[test]
    fn every_set_value_is_listed_with_its_source() {
        let files =
            Files::new("[node]\nzone = 'a'\ndata_dir = 'data'\n[telemetry]\notlp = 'http://me:secret@host:4318'\n")
                .with("conf.d/a.toml", "[[service]]\nname = 'web'\naddress = '127.0.0.1:1'\n");
        let loaded = files.load_with(&[("STARLING_NODE_ZONE", "b")], &["log.level=debug"]).unwrap();
        assert_eq!(loaded.files, [files.path("starling.toml"), files.path("conf.d/a.toml")]);
        let value_of = |path: &str| {
            let set = loaded.values.iter().find(|set| set.key.path == path).unwrap();
            (set.value.as_str().unwrap().to_owned(), files.relative(&set.key.location))
        };
        let pair = |value: &str, location: &str| (value.to_owned(), location.to_owned());
        assert_eq!(value_of("node.zone"), pair("b", "STARLING_NODE_ZONE"));
        assert_eq!(value_of("node.data_dir"), pair(files.path("data").to_str().unwrap(), "starling.toml:3"));
        assert_eq!(value_of("telemetry.otlp"), pair("http://***@host:4318", "starling.toml:5"));
        assert_eq!(value_of("service[0].name"), pair("web", "conf.d/a.toml:2"));
        assert_eq!(value_of("log.level"), pair("debug", "--set"));
    }

    #[test]
    fn emptied_file_is_distinguished_from_removal_of_all_services() {
        let files = Files::new("[[service]]\nname = 'orders'\naddress = '127.0.0.1:8080'");
        let before = files.load().unwrap().config;
        let files = files.with("starling.toml", "");
        assert_eq!(files.load().unwrap().emptied_file(&before), Some(&*files.path("starling.toml")));
        let files = files.with("starling.toml", "# no service any more");
        assert_eq!(files.load().unwrap().emptied_file(&before), None);
    }
}
