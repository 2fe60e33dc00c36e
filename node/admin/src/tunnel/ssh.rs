//! Access to the agent of another host. The user's own `ssh` runs a [`relay`](super::relay) there.

use std::fmt;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt;
use tokio::io::DuplexStream;
use tokio::process::{Child, Command};
use tokio_util::io::InspectReader;

use super::relay::{RelayClient, RelayError};
use super::{Session, SharedSession, Tunnel, TunnelError, TunnelErrorKind};

const SCHEME: &str = "ssh://";
/// Time for a password or a security key. It is sshd's default `LoginGraceTime`.
const LOGIN_TIMEOUT: Duration = Duration::from_mins(2);
/// Time for `ssh` to exit after it has closed its output.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Turn off the user's settings for interactive logins, as scp does. Other logins must not depend on this one as their master,
/// because it ends with the command. An existing master is still used.
const OPTIONS: [&str; 7] = [
    "-T",
    "-x",
    "-oRemoteCommand=none",
    "-oPermitLocalCommand=no",
    "-oClearAllForwardings=yes",
    "-oForwardAgent=no",
    "-oControlMaster=no",
];
/// Runs its arguments, with sudo if the socket `$0` belongs to another user.
const WITH_SUDO: &str = r#"if test -e "$0"; then test -w "$0" || set -- sudo -n "$@"; fi; exec "$@""#;

/// `ssh://[USER@]HOST[:PORT][/SOCKET]`
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SshTarget {
    user: Option<String>,
    host: String,
    port: Option<u16>,
    socket: String,
}

impl SshTarget {
    /// `None` if the text is no `ssh://` address. `default_socket` applies if it has no path.
    pub fn parse(text: &str, default_socket: &str) -> Option<Result<Self, String>> {
        Some(Self::parse_after_scheme(text.strip_prefix(SCHEME)?, default_socket))
    }

    fn parse_after_scheme(text: &str, default_socket: &str) -> Result<Self, String> {
        let (authority, path) = text.split_at(text.find('/').unwrap_or(text.len()));
        let (user, address) = authority.rsplit_once('@').map_or((None, authority), |(user, rest)| (Some(user), rest));
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if !address.ends_with(']') => (host, Some(port)),
            _ => (address, None),
        };

        // `ssh` passes both names to a shell for `ProxyCommand` and `Match exec`.
        let in_brackets = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        if !in_brackets.map_or_else(|| is_plain(host, ""), |ipv6| is_plain(ipv6, ":%")) {
            return Err(format!("'{}' is no host name; write an IPv6 address in brackets", host.escape_default()));
        }
        if user.is_some_and(|user| !is_plain(user, "@+")) {
            return Err("the user name may have letters, digits and '-._@+'; set others in ~/.ssh/config".to_owned());
        }
        if path.contains(char::is_control) {
            return Err("the path of the socket has a control character".to_owned());
        }

        let parse_port = |port: &str| {
            let number = port.parse().ok().filter(|number| *number != 0);
            number.ok_or_else(|| format!("'{}' is no port", port.escape_default()))
        };
        Ok(Self {
            user: user.map(str::to_owned),
            host: in_brackets.unwrap_or(host).to_owned(),
            port: port.map(parse_port).transpose()?,
            socket: if path.len() > 1 { path } else { default_socket }.to_owned(),
        })
    }

    fn arguments(&self, connect_timeout: Option<Duration>) -> Vec<String> {
        let mut arguments: Vec<String> = OPTIONS.map(str::to_owned).into();
        if let Some(timeout) = connect_timeout {
            arguments.push(format!("-oConnectTimeout={}", timeout.as_secs().clamp(1, LOGIN_TIMEOUT.as_secs())));
        }
        if let Some(user) = &self.user {
            arguments.push(format!("-l{user}"));
        }
        if let Some(port) = self.port {
            arguments.push(format!("-p{port}"));
        }

        // The host may run 0.5.0, and rules in sudoers name this command, so its words must not change.
        let relay = ["sh", "-c", WITH_SUDO, &self.socket, "starling", "k8s", "relay", "--admin", &self.socket];
        let command = shlex::try_join(relay).expect("no argument has a NUL");
        arguments.extend(["--".to_owned(), self.host.clone(), command]);
        arguments
    }

    fn explain(&self, error: &RelayError) -> TunnelError {
        match error {
            RelayError::Closed => TunnelErrorKind::Unreachable.error(
                format!("no agent answers at {} on {self}", self.socket),
                format!("is the agent running? name another admin.socket with {SCHEME}HOST/PATH"),
            ),
            RelayError::Denied => self.denied(),
            RelayError::Broken(error) => {
                TunnelErrorKind::Unreachable.error(format!("the connection to {self} broke: {error}"), "try again")
            }
        }
    }

    fn denied(&self) -> TunnelError {
        let rule = format!("USER ALL=(root) NOPASSWD: /usr/bin/starling k8s relay --admin {}", self.socket);
        let hint = format!("log in as root, or allow only this in sudoers: {rule}");
        TunnelErrorKind::Denied.error(format!("this user may not open {} on {self}", self.socket), hint)
    }

    /// Why a new relay has not responded. `ssh` has printed the details. `status`: `None` if it still runs.
    fn explain_exit(&self, status: Option<ExitStatus>, has_output: bool) -> TunnelError {
        let failed = |what: &str, hint| TunnelErrorKind::Failed.error(format!("{what} on {self}"), hint);

        match status.map(|status| status.code()) {
            Some(Some(255) | None) => TunnelErrorKind::Unreachable.error(
                format!("ssh cannot log in to {self}"),
                "check that `ssh` reaches it with the same user and port",
            ),
            Some(Some(1)) if !has_output => self.denied(),
            Some(Some(2)) => failed("starling is too old for access over ssh", "upgrade it"),
            Some(Some(126 | 127)) => failed("starling or sudo cannot be run", "install it, in the PATH of that user"),
            _ => failed(
                "something other than starling responds",
                "the shell's startup files must print nothing, and sshd must force no command",
            ),
        }
    }
}

/// Whether `ssh` could ask for a passphrase, a one-time code or a security key.
fn may_prompt() -> bool {
    std::fs::File::open("/dev/tty").is_ok() || std::env::var_os("SSH_ASKPASS").is_some()
}

fn is_plain(name: &str, further: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c) || further.contains(c);
    !name.is_empty() && !name.starts_with('-') && name.chars().all(is_allowed)
}

impl fmt::Display for SshTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.host)
    }
}

/// A tunnel to the agent of a host. All requests of a command share one login.
pub struct SshTunnel {
    target: SshTarget,
    session: SharedSession<SshSession>,
}

impl SshTunnel {
    /// Logs in on first use. `timeout` applies to each request, and to the connection if no user can be asked.
    pub fn new(target: SshTarget, timeout: Duration) -> Self {
        let dialed = target.clone();
        Self { target, session: SharedSession::new(move || SshSession::open(dialed.clone(), timeout).boxed()) }
    }
}

#[async_trait]
impl Tunnel for SshTunnel {
    async fn connect(&self) -> Result<DuplexStream, TunnelError> {
        self.session.connect().await
    }

    fn agent(&self) -> String {
        self.target.to_string()
    }
}

impl fmt::Debug for SshTunnel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.target.fmt(f)
    }
}

struct SshSession {
    target: SshTarget,
    relay: RelayClient,
    timeout: Duration,
    is_lost: AtomicBool,
    /// Dropping it ends the relay.
    _ssh: Child,
}

impl SshSession {
    async fn open(target: SshTarget, timeout: Duration) -> Result<Arc<Self>, TunnelError> {
        let mut command = Command::new("ssh");
        // `ConnectTimeout` includes the whole login to a jump host, so it is set only if nobody can be asked for a secret.
        let connect_timeout = if may_prompt() { None } else { Some(timeout) };
        command.args(target.arguments(connect_timeout)).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut ssh = command.spawn().map_err(|error| {
            TunnelErrorKind::Failed.error(format!("ssh cannot be run: {error}"), "install the OpenSSH client")
        })?;

        let has_output = Arc::new(AtomicBool::new(false));
        let output = InspectReader::new(ssh.stdout.take().expect("it is piped"), {
            let has_output = Arc::clone(&has_output);
            move |bytes| _ = has_output.fetch_or(!bytes.is_empty(), Ordering::Relaxed)
        });
        let pipes = tokio::io::join(output, ssh.stdin.take().expect("it is piped"));
        let logging_in = async {
            let relay = RelayClient::start(pipes).await.ok()?;
            // Keep the session if only the agent is unavailable: it may return, and then needs no second login.
            let responds = !matches!(relay.connect().await, Err(RelayError::Broken(_)));
            responds.then_some(relay)
        };

        match tokio::time::timeout(LOGIN_TIMEOUT, logging_in).await {
            Ok(Some(relay)) => Ok(Arc::new(Self { target, relay, timeout, is_lost: false.into(), _ssh: ssh })),
            Ok(None) => {
                let status = tokio::time::timeout(EXIT_TIMEOUT, ssh.wait()).await;
                Err(target.explain_exit(status.ok().and_then(Result::ok), has_output.load(Ordering::Relaxed)))
            }
            Err(_) => Err(TunnelErrorKind::Unreachable.error(format!("the login to {target} has timed out"), "")),
        }
    }
}

#[async_trait]
impl Session for SshSession {
    async fn connect(&self) -> Result<DuplexStream, TunnelError> {
        let Ok(result) = tokio::time::timeout(self.timeout, self.relay.connect()).await else {
            self.is_lost.store(true, Ordering::Relaxed);
            let message = format!("{} did not respond within {} s", self.target, self.timeout.as_secs_f64());
            return Err(TunnelErrorKind::Unreachable.error(message, "try again, or raise --timeout"));
        };

        if matches!(result, Err(RelayError::Broken(_))) {
            self.is_lost.store(true, Ordering::Relaxed);
        }
        result.map_err(|error| self.target.explain(&error))
    }

    fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<SshTarget, String> {
        SshTarget::parse(text, "/default").unwrap()
    }

    #[test]
    fn only_the_given_parts_override_the_configuration_of_ssh() {
        for (text, expected) in [
            ("ssh://a", &["--", "a"][..]),
            ("ssh://me@corp.example@a.example:2222/", &["-lme@corp.example", "-p2222", "--", "a.example"]),
            ("ssh://[::1]", &["--", "::1"]),
            ("ssh://[fe80::1%eth0]:22", &["-p22", "--", "fe80::1%eth0"]),
        ] {
            let arguments = parse(text).unwrap().arguments(None);
            let (command, options) = arguments.split_last().unwrap();

            assert_eq!(options[OPTIONS.len()..], *expected);
            assert!(command.ends_with("--admin /default"), "{command}");
        }
        assert_eq!(SshTarget::parse("/run/ssh://a", ""), None);
    }

    #[test]
    fn names_that_ssh_or_a_shell_would_interpret_are_refused() {
        let hosts =
            ["", "-oProxyCommand=id", "a;id", "$(id)", "`id`", "a b", "::1", "[-x]", "a:", "a:0", "a:x", "a/\n"];
        for rest in hosts.into_iter().chain(["-l@a", "$(id)@a", "@a", "me:secret@a"]) {
            assert!(parse(&format!("ssh://{rest}")).is_err(), "{rest}");
        }
    }

    #[test]
    fn path_reaches_the_relay_as_one_argument() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/bin/echo", dir.path().join("starling")).unwrap();

        let socket = r#"/a  b/'; echo x; '/$(echo y)/`echo z`/"$0"/*/\"#;
        let command = parse(&format!("ssh://a{socket}")).unwrap().arguments(None).pop().unwrap();
        let path = format!("{}:/usr/bin:/bin", dir.path().display());
        let output = std::process::Command::new("sh").args(["-c", &command]).env("PATH", path).output().unwrap();

        assert_eq!(String::from_utf8_lossy(&output.stdout), format!("k8s relay --admin {socket}\n"));
    }
}
