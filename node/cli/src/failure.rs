//! The error of a command: exit code, message and hint.

use std::fmt;
use std::process::ExitCode;

use starling_admin::{ClientError, TunnelError, TunnelErrorKind};
use starling_apply::PublishError;
use starling_config::{ConfigError, without_secrets};
use starling_documents::{Refusal, RefusalKind};
use starling_identity::ca::CaError;
use starling_proto::Finding;
use starling_proto::release::PREVIOUS_RELEASE;

use crate::output::{counted, format_finding, sanitize};

/// Exit codes. Scripts depend on them (`docs/reference/cli.md`). The argument parser also uses 2.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Exit {
    Failed = 1,
    Usage = 2,
    Unreachable = 3,
    NotFound = 4,
    Denied = 5,
    /// An experiment could not be carried out, or a release had too little evidence. That says nothing about the services.
    NotTested = 6,
    TimedOut = 124,
    HungUp = 129,
    Interrupted = 130,
    Terminated = 143,
}

/// Why a command failed, for the user.
#[derive(Debug)]
pub(super) struct Failure {
    exit: Exit,
    finding: Finding,
    is_broken_pipe: bool,
}

impl Failure {
    pub(super) fn new(exit: Exit, message: impl Into<String>, hint: impl Into<String>) -> Self {
        let finding = Finding::error(without_secrets(&message.into())).with_hint(without_secrets(&hint.into()));
        Self { exit, finding, is_broken_pipe: false }
    }

    /// Exit code 1, without a hint.
    pub(super) fn failed(error: impl fmt::Display) -> Self {
        Self::new(Exit::Failed, error.to_string(), "")
    }

    /// A signal has ended the command. `detail` follows its name.
    pub(super) fn ended_by(signal: &str, detail: &str) -> Self {
        let exit = match signal {
            "SIGINT" => Exit::Interrupted,
            "SIGHUP" => Exit::HungUp,
            _ => Exit::Terminated,
        };
        Self::new(exit, format!("ended by {signal}{detail}"), "")
    }

    pub(super) const fn exit(&self) -> Exit {
        self.exit
    }

    pub(super) fn message(&self) -> &str {
        &self.finding.message
    }

    pub(super) fn hint(&self) -> &str {
        &self.finding.hint
    }

    pub(super) fn with_message(self, message: String) -> Self {
        Self::new(self.exit, message, self.finding.hint)
    }

    pub(super) fn with_exit(self, exit: Exit) -> Self {
        Self { exit, ..self }
    }

    /// Prints the error to stderr, and returns the exit code.
    pub(super) fn report(&self) -> ExitCode {
        eprintln!("{self}");
        ExitCode::from(self.exit as u8)
    }

    /// Whether the reader of stdout has closed it, as `head` does. That is no error.
    pub(super) const fn is_broken_pipe(&self) -> bool {
        self.is_broken_pipe
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A message may have several lines, so the code that builds it sanitizes its parts.
        f.write_str(&format_finding(&self.finding, str::to_owned))
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let message = error.to_string();
        match error {
            ClientError::Unreachable { .. } => Self::new(
                Exit::Unreachable,
                message,
                "is the agent running? name its admin.socket with --admin PATH or STARLING_ADMIN",
            ),
            ClientError::Denied { .. } => {
                Self::new(Exit::Denied, message, "run this as the user that runs the agent, or as root")
            }
            ClientError::Tunnel(error) => error.into(),
            ClientError::TimedOut(_) => Self::new(Exit::TimedOut, message, "raise --timeout"),
            ClientError::NotFound(response) => Self::new(Exit::NotFound, message, response.hint),
            ClientError::Refused { status, response } => {
                let denied = matches!(status.as_u16(), 401 | 403 | 409);
                Self::new(if denied { Exit::Denied } else { Exit::Failed }, message, response.hint)
            }
            ClientError::ReadOnly(_) => Self::new(Exit::Denied, message, "run it on that host"),
            ClientError::TooLarge => Self::new(Exit::Failed, message, "ask for one service, or for a shorter time"),
            ClientError::Malformed { .. } => {
                let hint = format!(
                    "this program works with agents of {PREVIOUS_RELEASE} or later; upgrade the older of the two"
                );
                Self::new(Exit::Failed, message, hint)
            }
        }
    }
}

impl From<TunnelError> for Failure {
    fn from(TunnelError { kind, message, hint }: TunnelError) -> Self {
        let exit = match kind {
            TunnelErrorKind::Unreachable => Exit::Unreachable,
            TunnelErrorKind::Denied => Exit::Denied,
            TunnelErrorKind::NotFound => Exit::NotFound,
            TunnelErrorKind::Failed => Exit::Failed,
        };
        Self::new(exit, sanitize(&message), sanitize(&hint))
    }
}

/// Lists the errors of the configuration below their count.
impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        let errors = counted(error.problems().len(), "error");
        Self::new(Exit::Failed, format!("the configuration has {errors}\n{error}"), "")
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        if error.kind() == std::io::ErrorKind::BrokenPipe {
            return Self { is_broken_pipe: true, ..Self::failed("stdout is closed") };
        }
        Self::failed(error)
    }
}

impl From<Refusal> for Failure {
    fn from(Refusal { kind, message, hint }: Refusal) -> Self {
        let exit = match kind {
            RefusalKind::Failed => Exit::Failed,
            RefusalKind::Invalid => Exit::Usage,
            RefusalKind::NotFound => Exit::NotFound,
            RefusalKind::Denied => Exit::Denied,
        };
        Self::new(exit, message, hint)
    }
}

impl From<PublishError> for Failure {
    fn from(error: PublishError) -> Self {
        match error {
            PublishError::Agent(error) => error.into(),
            PublishError::Refused(refusal) => refusal.into(),
        }
    }
}

impl From<CaError> for Failure {
    fn from(error: CaError) -> Self {
        Self::failed(error)
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::new(Exit::Failed, format!("{error:#}"), "")
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::StatusCode;

    use super::*;
    use starling_admin::ErrorResponse;

    #[test]
    fn each_client_error_has_its_exit_code() {
        let response = || ErrorResponse { error: "no".to_owned(), hint: "try".to_owned() };
        let path = || "/run/admin.sock".into();
        for (error, exit) in [
            (ClientError::Unreachable { path: path(), reason: "gone".to_owned() }, Exit::Unreachable),
            (ClientError::Denied { path: path() }, Exit::Denied),
            (ClientError::TimedOut(Duration::from_secs(1)), Exit::TimedOut),
            (ClientError::NotFound(response()), Exit::NotFound),
            (ClientError::Refused { status: StatusCode::FORBIDDEN, response: response() }, Exit::Denied),
            (ClientError::Refused { status: StatusCode::CONFLICT, response: response() }, Exit::Denied),
            (ClientError::Refused { status: StatusCode::BAD_REQUEST, response: response() }, Exit::Failed),
            (ClientError::Malformed { path: path(), reason: "what".to_owned() }, Exit::Failed),
        ] {
            let failure = Failure::from(error);
            assert_eq!(failure.exit, exit, "{failure}");
            assert!(failure.to_string().contains("\n  hint: "), "{failure}");
        }
    }
}
