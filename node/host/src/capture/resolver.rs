//! The resolver entry that sends queries for the mesh's domain to the agent: lines in `resolv.conf`, or settings of
//! systemd-resolved. Lookups of single names test the result.

mod migrate;

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};

use super::resolv_conf::{ResolvConf, with_our_lines, without_our_lines};
use crate::dns::AGENT_NAME;

/// Marks a `resolv.conf` that did not exist before the installation.
const MADE_BY_US: &str = "# starling made this file\n";

/// Name of the link. It carries no traffic; it only holds the DNS settings.
const LINK: &str = "starling-dns";
/// Link types to try in this order: some kernels lack the first.
const LINK_TYPES: [&str; 2] = ["dummy", "bridge"];
/// Marks a routing-only domain (resolvectl(1)): the link gets queries for this domain and no others.
const ROUTING_ONLY: &str = "~";

const MANAGER: [&str; 4] =
    ["get-property", "org.freedesktop.resolve1", "/org/freedesktop/resolve1", "org.freedesktop.resolve1.Manager"];

/// Keeps systemd-networkd from managing the link (systemd.network(5)).
const UNMANAGED: &str = "# Made by `starling capture install`.\n[Match]\nName=starling-dns\n\n[Link]\nUnmanaged=yes\n";

/// Timeout of one attempt; the first query may be lost.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_LOOKUP_ATTEMPTS: usize = 2;

/// Resolver of the programs on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResolverKind {
    /// systemd-resolved: routes only the mesh's domain to the agent.
    SystemdResolved,
    /// `resolv.conf`: the agent is the first server and forwards other queries.
    ResolvConf,
}

/// Files and programs of the resolver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolverPaths {
    /// `/etc/resolv.conf`; may be a bind mount or a link.
    pub resolv_conf: PathBuf,
    /// `/run/systemd/resolve`; exists while systemd-resolved runs.
    pub resolved_runtime: PathBuf,
    /// `/etc/systemd/resolved.conf.d`, where 0.1.0 left a file.
    pub resolved_drop_ins: PathBuf,
    /// `/etc/dnssec-trust-anchors.d`, where 0.1.0 left a file.
    pub trust_anchors: PathBuf,
    /// Configuration until the next reboot: `/run/systemd`.
    pub runtime: PathBuf,
    /// Network links of this host: `/sys/class/net`.
    pub links: PathBuf,
    /// Address of systemd-resolved's stub listener, port 53.
    pub stub: Ipv4Addr,
    /// Directory of `ip`, `resolvectl` and others; `None` to search `PATH`.
    pub programs: Option<PathBuf>,
}

/// The reason why the resolver entry could not be created or removed.
#[derive(Debug, thiserror::Error)]
pub enum ResolverError {
    /// A file can't be read or written.
    #[error("{}: {source}{}", path.display(), hint(source))]
    File {
        /// File.
        path: PathBuf,
        /// Error of the system.
        source: io::Error,
    },
    /// `resolv.conf` is a link into a directory that does not exist.
    #[error(
        "{} is a link to {}, which does not exist: start the program that writes it, or replace the link by a file",
        link.display(),
        target.display()
    )]
    DanglingLink {
        /// Path of the link.
        link: PathBuf,
        /// Path that the link points to.
        target: PathBuf,
    },
    /// systemd-resolved refused its new configuration.
    #[error("'{command}' failed: {reason}")]
    Command {
        /// Command.
        command: String,
        /// Error.
        reason: String,
    },
    /// Names outside the mesh no longer resolve.
    #[error(
        "systemd-resolved finds no other names with the mesh's domain: nothing was changed; `resolvectl status` shows its DNS servers"
    )]
    OtherNames,
    /// systemd-resolved does not query the agent.
    #[error(
        "systemd-resolved does not ask the agent for names below '{0}': nothing was changed; `resolvectl domain` shows who else has this domain"
    )]
    MeshNames(String),
}

fn hint(source: &io::Error) -> &'static str {
    match source.kind() {
        ErrorKind::PermissionDenied => "; run this as root",
        ErrorKind::ReadOnlyFilesystem => "; it is mounted read-only: add the resolver entry where it is made",
        _ => "",
    }
}

impl Default for ResolverPaths {
    fn default() -> Self {
        Self {
            resolv_conf: "/etc/resolv.conf".into(),
            resolved_runtime: "/run/systemd/resolve".into(),
            resolved_drop_ins: "/etc/systemd/resolved.conf.d".into(),
            trust_anchors: "/etc/dnssec-trust-anchors.d".into(),
            runtime: "/run/systemd".into(),
            links: "/sys/class/net".into(),
            stub: Ipv4Addr::new(127, 0, 0, 53),
            programs: None,
        }
    }
}

impl ResolverPaths {
    /// Determines the resolver: systemd-resolved if programs use it, or if it generates `resolv.conf`.
    pub fn kind(&self) -> Result<ResolverKind, ResolverError> {
        let text = read(&self.resolv_conf)?.unwrap_or_default();
        let uses_stub = ResolvConf::parse(&without_our_lines(&text)).is_resolved_stub();
        let is_resolved =
            self.resolved_runtime.is_dir() && (uses_stub || leads_into(&self.resolv_conf, &self.resolved_runtime));
        Ok(if is_resolved { ResolverKind::SystemdResolved } else { ResolverKind::ResolvConf })
    }

    /// Creates the entry: names below `suffix` are resolved by `nameserver`. Idempotent.
    pub(super) fn install(&self, suffix: &str, nameserver: Ipv4Addr) -> Result<ResolverKind, ResolverError> {
        let kind = self.kind()?;
        match kind {
            ResolverKind::SystemdResolved => {
                // The host may have had another resolver at the previous installation.
                self.remove_lines()?;
                SystemdResolved(self).install(suffix, nameserver)?;
            }
            ResolverKind::ResolvConf => {
                SystemdResolved(self).uninstall()?;
                self.install_lines(nameserver)?;
                // Without the marker, the agent only stops asking for lost rules once these lines are gone.
                let _optional = fs::write(self.marker(), "");
            }
        }
        Ok(kind)
    }

    /// Removes the entry from all locations.
    pub(super) fn uninstall(&self) -> Result<(), ResolverError> {
        if self.marker().exists() {
            remove(&self.marker())?;
        }
        self.remove_lines()?;
        SystemdResolved(self).uninstall()
    }

    /// Path of a file that shows that the capture is installed, even after a DHCP client has rewritten `resolv.conf`.
    fn marker(&self) -> PathBuf {
        self.runtime.with_file_name("starling-capture.installed")
    }

    pub(super) fn is_installed(&self) -> Result<bool, ResolverError> {
        match self.kind()? {
            ResolverKind::SystemdResolved => Ok(SystemdResolved(self).is_installed()),
            ResolverKind::ResolvConf => {
                Ok(read(&self.resolv_conf)?.is_some_and(|text| ResolvConf::parse(&text).has_our_lines))
            }
        }
    }

    fn install_lines(&self, nameserver: Ipv4Addr) -> Result<(), ResolverError> {
        let before = read(&self.resolv_conf)?;
        let text = with_our_lines(before.as_deref().unwrap_or(MADE_BY_US), nameserver);
        if before.as_deref() == Some(&text) { Ok(()) } else { write_in_place(&self.resolv_conf, &text) }
    }

    fn remove_lines(&self) -> Result<(), ResolverError> {
        let Some(text) = read(&self.resolv_conf)? else { return Ok(()) };
        let rest = without_our_lines(&text);
        if rest == MADE_BY_US {
            // A link stays: the entry has only created its target.
            remove(&fs::canonicalize(&self.resolv_conf).map_err(|source| failed(&self.resolv_conf, source))?)?;
        } else if rest != text {
            write_in_place(&self.resolv_conf, &rest)?;
        }
        Ok(())
    }
}

/// Whether the capture of this host is installed. That stays true when somebody removes all rules, until an uninstallation.
pub fn is_installed() -> bool {
    let paths = ResolverPaths::default();
    // The marker is optional, and an installation for systemd-resolved has none.
    paths.marker().exists() || paths.is_installed().unwrap_or(false)
}

fn failed(path: &Path, source: io::Error) -> ResolverError {
    match fs::read_link(path) {
        Ok(target) if source.kind() == ErrorKind::NotFound => {
            ResolverError::DanglingLink { link: path.to_owned(), target }
        }
        _ => ResolverError::File { path: path.to_owned(), source },
    }
}

fn read(path: &Path) -> Result<Option<String>, ResolverError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(path, error)),
    }
}

/// Returns whether the file existed.
fn remove(path: &Path) -> Result<bool, ResolverError> {
    match fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(failed(path, error)),
    }
}

/// Writes a file and its directory. False if the content is unchanged.
fn write_file(path: &Path, text: &str) -> Result<bool, ResolverError> {
    if read(path)?.as_deref() == Some(text) {
        return Ok(false);
    }
    path.parent().map_or(Ok(()), fs::create_dir_all).map_err(|source| failed(path, source))?;
    write_in_place(path, text).map(|()| true)
}

/// Overwrites first and truncates afterwards: a bind mount cannot be replaced by renaming, and readers never see an
/// empty file.
fn write_in_place(path: &Path, text: &str) -> Result<(), ResolverError> {
    let write = || {
        let mut file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
        file.write_all(text.as_bytes())?;
        file.set_len(text.len() as u64)?;
        file.sync_all()
    };
    write().map_err(|source| failed(path, source))
}

/// A separate network link routes queries for the mesh's domain to the agent.
///
/// A server in `resolved.conf` would get all queries and replace `FallbackDNS=`. Settings of a link apply only to its
/// domains, including DNSSEC and DNS over TLS.
struct SystemdResolved<'a>(&'a ResolverPaths);

impl SystemdResolved<'_> {
    /// Routes queries for names below `suffix` to `nameserver`, and checks that other names still resolve.
    fn install(&self, suffix: &str, nameserver: Ipv4Addr) -> Result<(), ResolverError> {
        if migrate::remove_drop_ins(self.0)? {
            self.restart()?;
        }

        let found_before = finds_root(self.0.stub);
        self.keep_unmanaged()?;
        self.add_link(nameserver)?;
        self.run("resolvectl", &["dns", LINK, &nameserver.to_string()])?;
        self.run("resolvectl", &["domain", LINK, &format!("{ROUTING_ONLY}{suffix}")])?;

        for (setting, value) in
            [("default-route", "no"), ("dnssec", "no"), ("dnsovertls", "no"), ("llmnr", "no"), ("mdns", "no")]
        {
            // Versions without a setting behave as wanted.
            let _unknown = self.run("resolvectl", &[setting, LINK, value]);
        }
        self.keep_fallback(nameserver)?;

        let _flushed = self.run("resolvectl", &["flush-caches"]);
        if found_before && !finds_root(self.0.stub) {
            return Err(ResolverError::OtherNames);
        }
        // Without a running agent this cannot be checked yet.
        if finds_services(nameserver, suffix) && !finds_services(self.0.stub, suffix) {
            return Err(ResolverError::MeshNames(suffix.to_owned()));
        }
        Ok(())
    }

    /// Removes everything that any release has created.
    fn uninstall(&self) -> Result<(), ResolverError> {
        if self.has_link() {
            self.run("ip", &["link", "delete", LINK])?;
        }
        if remove(&self.unmanaged())? {
            let _not_running = self.run("networkctl", &["reload"]);
        }
        let fallback = remove(&self.fallback())?;
        if migrate::remove_drop_ins(self.0)? || fallback { self.restart() } else { Ok(()) }
    }

    /// Whether our link or our drop-in file is present.
    fn is_installed(&self) -> bool {
        self.has_link() || migrate::has_drop_in(self.0)
    }

    fn has_link(&self) -> bool {
        self.0.links.join(LINK).exists()
    }

    fn unmanaged(&self) -> PathBuf {
        self.0.runtime.join("network/10-starling-dns.network")
    }

    fn fallback(&self) -> PathBuf {
        self.0.runtime.join("resolved.conf.d/starling.conf")
    }

    fn restart(&self) -> Result<(), ResolverError> {
        self.run("systemctl", &["try-restart", "systemd-resolved"]).map(drop)
    }

    fn keep_unmanaged(&self) -> Result<(), ResolverError> {
        // Exists while systemd-networkd runs.
        let is_needed = self.0.runtime.join("netif").exists();
        if is_needed && write_file(&self.unmanaged(), UNMANAGED)? {
            let _not_running = self.run("networkctl", &["reload"]);
        }
        Ok(())
    }

    /// Creates the link with the server's address. With a narrower scope, systemd-resolved would not use the link for
    /// DNS.
    fn add_link(&self, address: Ipv4Addr) -> Result<(), ResolverError> {
        let address = format!("{address}/32");
        if self.has_link() {
            if self.run("ip", &["-o", "address", "show", "dev", LINK])?.contains(&format!(" {address} ")) {
                return Ok(());
            }
            self.run("ip", &["link", "delete", LINK])?;
        }

        let mut made = Ok(String::new());
        for kind in LINK_TYPES {
            made = self.run("ip", &["link", "add", LINK, "type", kind]);
            if made.is_ok() {
                break;
            }
        }
        made?;

        // No IPv6 address, so the link sends nothing.
        let _without_ipv6 = self.run("ip", &["link", "set", LINK, "addrgenmode", "none"]);
        self.run("ip", &["address", "add", &address, "dev", LINK, "scope", "global"])?;
        self.run("ip", &["link", "set", LINK, "up"]).map(drop)
    }

    /// systemd-resolved uses `FallbackDNS=` only while no link has a server. If there are no other servers, the
    /// fallback servers are configured as the host's servers.
    fn keep_fallback(&self, ours: Ipv4Addr) -> Result<(), ResolverError> {
        let fallback = self.servers("FallbackDNS")?;
        let is_kept = self.fallback().exists();
        // Link 0 has the global servers. Fallback servers that an earlier call has configured there do not count.
        let is_other = |(link, server): &(u32, IpAddr)| {
            *server != ours && !(is_kept && *link == 0 && fallback.iter().any(|(_, kept)| kept == server))
        };
        let has_others = self.servers("DNS")?.iter().any(is_other);
        let changed = if has_others || fallback.is_empty() {
            remove(&self.fallback())?
        } else {
            let servers: Vec<String> = fallback.iter().map(|(_, server)| server.to_string()).collect();
            let text = format!("# Made by `starling capture install`.\n[Resolve]\nDNS={}\n", servers.join(" "));
            write_file(&self.fallback(), &text)?
        };
        if changed { self.restart() } else { Ok(()) }
    }

    fn servers(&self, property: &str) -> Result<Vec<(u32, IpAddr)>, ResolverError> {
        let arguments: Vec<&str> = MANAGER.into_iter().chain([property]).collect();
        Ok(servers(&self.run("busctl", &arguments)?))
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<String, ResolverError> {
        let path = self.0.programs.as_ref().map_or_else(|| Path::new(program).to_owned(), |all| all.join(program));
        let reason = match Command::new(path).args(arguments).env("LC_ALL", "C").output() {
            Ok(output) if output.status.success() => return Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Err(error) if error.kind() == ErrorKind::NotFound && program == "ip" => {
                "there is no such program: install the package iproute2".to_owned()
            }
            Err(error) => error.to_string(),
        };
        Err(ResolverError::Command { command: format!("{program} {}", arguments.join(" ")), reason })
    }
}

/// Parses `a(iiay)` as printed by busctl(1): count, then link, family, address length and address for each.
fn servers(text: &str) -> Vec<(u32, IpAddr)> {
    let mut numbers = text.split_ascii_whitespace().skip(1).map_while(|number| number.parse::<u32>().ok());
    let count = numbers.next().unwrap_or(0);
    let mut server = || {
        let link = numbers.next()?;
        let _family = numbers.next()?;
        let length = numbers.next()?;

        let bytes = numbers.by_ref().take(usize::try_from(length).ok()?).map(|byte| u8::try_from(byte).ok());
        let bytes: Vec<u8> = bytes.collect::<Option<_>>()?;
        let ip = if length == 4 {
            IpAddr::from(*bytes.first_chunk::<4>()?)
        } else {
            IpAddr::from(*bytes.first_chunk::<16>()?)
        };
        Some((link, ip))
    };
    (0..count).map_while(|_| server()).collect()
}

/// Whether the file, or the target of its links, is in this directory.
fn leads_into(file: &Path, directory: &Path) -> bool {
    fs::canonicalize(file).and_then(|file| Ok(file.starts_with(fs::canonicalize(directory)?))).unwrap_or(false)
}

/// A query and the fields that identify its response.
struct Question {
    id: u16,
    bytes: Vec<u8>,
}

impl Question {
    fn new(name: Name, kind: RecordType) -> io::Result<Self> {
        let id = rand::random();
        let mut query = Message::new(id, MessageType::Query, OpCode::Query);
        query.metadata.recursion_desired = true;
        query.add_query(Query::query(name, kind));
        Ok(Self { id, bytes: query.to_vec().map_err(io::Error::other)? })
    }

    /// Query for the agent's own name below `suffix`: a resolver that finds it also finds services.
    fn of_agent(suffix: &str) -> io::Result<Self> {
        Self::new(Name::from_ascii(agent_name(suffix)).map_err(io::Error::other)?, RecordType::A)
    }

    fn is_found(&self, reply: &[u8]) -> bool {
        Message::from_vec(reply).is_ok_and(|reply| {
            reply.metadata.id == self.id
                && reply.metadata.response_code == ResponseCode::NoError
                && !reply.answers.is_empty()
        })
    }

    /// Returns whether the server finds the name. Blocks until the server responds, or all attempts have timed out.
    fn ask(&self, server: Ipv4Addr) -> io::Result<bool> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect((server, 53))?;
        socket.set_read_timeout(Some(LOOKUP_TIMEOUT))?;
        for _ in 0..MAX_LOOKUP_ATTEMPTS {
            socket.send(&self.bytes)?;
            let mut reply = [0; 4096];
            if let Ok(length) = socket.recv(&mut reply) {
                return Ok(self.is_found(&reply[..length]));
            }
        }
        Ok(false)
    }
}

/// Fully qualified name of the agent below this suffix.
pub fn agent_name(suffix: &str) -> String {
    format!("{AGENT_NAME}.{suffix}.")
}

/// Whether the server at this address resolves names outside the mesh (the root servers).
fn finds_root(server: Ipv4Addr) -> bool {
    Question::new(Name::root(), RecordType::NS).and_then(|question| question.ask(server)).unwrap_or(false)
}

/// Whether the server at this address resolves the names of services.
fn finds_services(server: Ipv4Addr, suffix: &str) -> bool {
    Question::of_agent(suffix).and_then(|question| question.ask(server)).unwrap_or(false)
}

/// Whether the server at this address resolves the names of services. Does not block the thread.
///
/// # Errors
/// If the system reports an error, or no response arrives in time.
pub async fn answers_for_services(server: Ipv4Addr, suffix: &str) -> io::Result<bool> {
    let question = Question::of_agent(suffix)?;
    let socket = tokio::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.connect((server, 53)).await?;
    socket.send(&question.bytes).await?;

    let mut reply = [0; 512];
    let length = tokio::time::timeout(LOOKUP_TIMEOUT, socket.recv(&mut reply)).await??;
    Ok(question.is_found(&reply[..length]))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    use super::*;

    #[test]
    fn servers_are_parsed_from_busctl() {
        let two = "a(iiay) 2 0 2 4 10 50 0 2 3 10 16 253 0 0 0 0 0 0 0 0 0 0 0 0 0 0 1\n";
        assert_eq!(servers(two), [(0, [10, 50, 0, 2].into()), (3, "fd00::1".parse().unwrap())]);
        for none in ["a(iiay) 0\n", "", "a(iiay) 1 0 2 4 10", "a(iiay) 1 0 2 4 10 999 0 2"] {
            assert_eq!(servers(none), [], "{none}");
        }
    }

    const OURS: Ipv4Addr = Ipv4Addr::new(127, 77, 0, 53);

    /// Replacement for all programs: logs its arguments, and creates or removes the link.
    const PROGRAM: &str = r#"#!/bin/sh
root=$(dirname "$0")/..
name=$(basename "$0")
echo "$name $*" >>"$root/called"
case "$name $*" in
  "ip link add starling-dns type dummy") exit 2 ;;
  "ip link add "*) mkdir "$root/links/starling-dns" ;;
  "ip link delete "*) rmdir "$root/links/starling-dns" ;;
  "ip -o address "*) echo "3: starling-dns    inet 127.77.0.53/32 scope global starling-dns" ;;
  "busctl "*" FallbackDNS") cat "$root/fallback" ;;
  "busctl "*" DNS") cat "$root/servers" ;;
esac
"#;

    fn host(resolv_conf: Option<&str>, resolved_runs: bool) -> (tempfile::TempDir, ResolverPaths) {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        let paths = ResolverPaths {
            resolv_conf: at("resolv.conf"),
            resolved_runtime: at("run/resolve"),
            resolved_drop_ins: at("resolved.conf.d"),
            trust_anchors: at("anchors.d"),
            runtime: at("run"),
            links: at("links"),
            // No server listens there.
            stub: Ipv4Addr::new(127, 77, 0, 9),
            programs: Some(at("bin")),
        };
        if let Some(text) = resolv_conf {
            fs::write(&paths.resolv_conf, text).unwrap();
        }
        if resolved_runs {
            fs::create_dir_all(&paths.resolved_runtime).unwrap();
        }
        fs::create_dir(&paths.links).unwrap();
        fs::create_dir(at("bin")).unwrap();
        fs::write(at("bin/program"), PROGRAM).unwrap();
        fs::set_permissions(at("bin/program"), fs::Permissions::from_mode(0o755)).unwrap();
        for name in ["ip", "resolvectl", "busctl", "systemctl", "networkctl"] {
            symlink("program", at("bin").join(name)).unwrap();
        }
        fs::write(at("fallback"), "a(iiay) 1 0 2 4 1 1 1 1\n").unwrap();
        fs::write(at("servers"), "a(iiay) 2 2 2 4 10 0 0 2 3 2 4 127 77 0 53\n").unwrap();
        (root, paths)
    }

    /// Commands since the last call.
    fn called(root: &tempfile::TempDir) -> String {
        let path = root.path().join("called");
        let text = fs::read_to_string(&path).unwrap_or_default();
        let _ = fs::remove_file(path);
        text
    }

    #[test]
    fn dangling_link_is_named_and_kept() {
        let (root, paths) = host(None, false);
        let target = root.path().join("manager/resolv.conf");
        symlink(&target, &paths.resolv_conf).unwrap();
        let error = paths.install("mesh", OURS).unwrap_err().to_string();
        assert!(error.contains(&format!("is a link to {}, which does not exist", target.display())), "{error}");

        fs::create_dir(root.path().join("manager")).unwrap();
        paths.install("mesh", OURS).unwrap();
        assert!(paths.is_installed().unwrap());
        paths.uninstall().unwrap();
        assert!(paths.resolv_conf.is_symlink() && !target.exists());
    }

    #[test]
    fn resolv_conf_is_written_in_place_and_restored() {
        let original = "nameserver 10.0.0.2\nsearch example.com";
        let (_root, paths) = host(Some(original), false);
        let inode = fs::metadata(&paths.resolv_conf).unwrap().ino();
        for _ in 0..2 {
            assert_eq!(paths.install("mesh", OURS).unwrap(), ResolverKind::ResolvConf);
            assert!(paths.is_installed().unwrap());
        }
        let text = fs::read_to_string(&paths.resolv_conf).unwrap();
        assert_eq!(text.matches("nameserver 127.77.0.53").count(), 1, "{text}");
        assert!(text.ends_with(original));
        paths.uninstall().unwrap();
        paths.uninstall().unwrap();
        assert_eq!(fs::read_to_string(&paths.resolv_conf).unwrap(), original);
        assert_eq!(fs::metadata(&paths.resolv_conf).unwrap().ino(), inode);
        assert!(!paths.is_installed().unwrap());
    }

    #[test]
    fn created_resolv_conf_is_removed_and_an_empty_one_stays() {
        let (_root, paths) = host(None, false);
        paths.install("mesh", OURS).unwrap();
        paths.install("mesh", OURS).unwrap();
        assert!(paths.is_installed().unwrap());
        paths.uninstall().unwrap();
        assert!(!paths.resolv_conf.exists());
        let (_root, paths) = host(Some(""), false);
        paths.install("mesh", OURS).unwrap();
        paths.uninstall().unwrap();
        assert_eq!(fs::read_to_string(&paths.resolv_conf).unwrap(), "");
    }

    #[test]
    fn systemd_resolved_gets_a_link_for_one_domain() {
        let (root, paths) = host(Some("nameserver 127.0.0.53\n"), true);
        assert_eq!(paths.install("mesh", OURS).unwrap(), ResolverKind::SystemdResolved);
        let first = called(&root);
        for call in [
            "ip link add starling-dns type bridge",
            "ip address add 127.77.0.53/32 dev starling-dns scope global",
            "resolvectl dns starling-dns 127.77.0.53",
            "resolvectl domain starling-dns ~mesh",
            "resolvectl default-route starling-dns no",
            "resolvectl dnsovertls starling-dns no",
        ] {
            assert!(first.lines().any(|line| line == call), "{call}: {first}");
        }
        assert!(!first.contains("systemctl") && paths.is_installed().unwrap());
        paths.install("mesh", OURS).unwrap();
        assert!(!called(&root).contains("ip link"), "the link is there");
        paths.uninstall().unwrap();
        assert!(called(&root).contains("ip link delete starling-dns") && !paths.is_installed().unwrap());
        paths.uninstall().unwrap();
        assert_eq!(called(&root), "");
        assert_eq!(fs::read_to_string(&paths.resolv_conf).unwrap(), "nameserver 127.0.0.53\n");
    }

    #[test]
    fn installation_of_0_1_is_replaced_and_removed() {
        let (root, paths) = host(Some("nameserver 127.0.0.53\n"), true);
        let drop_in = paths.resolved_drop_ins.join("starling.conf");
        let anchor = paths.trust_anchors.join("starling.negative");
        for undo in [ResolverPaths::uninstall, |paths: &ResolverPaths| paths.install("mesh", OURS).map(drop)] {
            for path in [&drop_in, &anchor] {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, "[Resolve]\nDNS=127.77.0.53\nDomains=~mesh\n").unwrap();
            }
            assert!(paths.is_installed().unwrap());
            undo(&paths).unwrap();
            assert!(!drop_in.exists() && !anchor.exists());
            assert!(called(&root).contains("systemctl try-restart systemd-resolved"));
        }
        assert!(paths.is_installed().unwrap());
    }

    #[test]
    fn fallback_servers_become_the_hosts_servers_if_it_has_no_others() {
        let (root, paths) = host(Some("nameserver 127.0.0.53\n"), true);
        let kept = paths.runtime.join("resolved.conf.d/starling.conf");
        fs::write(root.path().join("servers"), "a(iiay) 1 3 2 4 127 77 0 53\n").unwrap();
        paths.install("mesh", OURS).unwrap();
        assert!(fs::read_to_string(&kept).unwrap().ends_with("DNS=1.1.1.1\n"));
        assert!(called(&root).contains("systemctl"));
        fs::write(root.path().join("servers"), "a(iiay) 2 0 2 4 1 1 1 1 3 2 4 127 77 0 53\n").unwrap();
        paths.install("mesh", OURS).unwrap();
        assert!(kept.exists() && !called(&root).contains("systemctl"), "twice is once");
        fs::write(root.path().join("servers"), "a(iiay) 2 0 2 4 1 1 1 1 2 2 4 10 0 0 2\n").unwrap();
        paths.install("mesh", OURS).unwrap();
        assert!(!kept.exists(), "the host has a server of its own by now");
    }

    #[test]
    fn generated_resolv_conf_is_not_modified() {
        let (_root, paths) = host(None, true);
        let managed = paths.resolved_runtime.join("resolv.conf");
        fs::write(&managed, "nameserver 10.0.0.2\n").unwrap();
        symlink(&managed, &paths.resolv_conf).unwrap();
        assert_eq!(paths.install("mesh", OURS).unwrap(), ResolverKind::SystemdResolved);
        assert_eq!(fs::read_to_string(&managed).unwrap(), "nameserver 10.0.0.2\n");
    }

    #[test]
    fn unused_systemd_resolved_is_ignored() {
        let (_root, paths) = host(Some("nameserver 10.0.0.2\n"), true);
        assert_eq!(paths.install("mesh", OURS).unwrap(), ResolverKind::ResolvConf);
    }

    #[test]
    fn error_names_the_file_or_command() {
        let (_root, mut paths) = host(Some("nameserver 127.0.0.53\n"), true);
        paths.programs = Some("/nonexistent".into());
        let error = paths.install("mesh", OURS).unwrap_err().to_string();
        assert!(error.contains("'ip link add starling-dns") && error.contains("iproute2"), "{error}");
        let (root, mut paths) = host(None, false);
        paths.resolv_conf = root.path().to_owned();
        let error = paths.install("mesh", OURS).unwrap_err().to_string();
        assert!(error.contains(&root.path().display().to_string()), "{error}");
    }
}
