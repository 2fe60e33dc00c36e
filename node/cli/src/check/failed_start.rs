//! Explains why the local agent does not run, by repeating the checks of its start. Changes nothing.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, Stdio};

use starling_config::{self as config, Config, ConfigError, Host, Loaded, Sources};
use starling_identity::{Identity, ca};
use starling_membership::{EnrollClient, EnrollError};

use crate::args::{Global, MainFile};
use crate::configuration::check_host;
use crate::failure::Failure;
use crate::join::{CLOCK_HINT, renewal_request};
use crate::output::sanitize;
use crate::setup::{AGENT_UNIT, has_identity};

/// A reason why the agent does not run.
struct Cause {
    text: String,
    hint: String,
}

impl Cause {
    fn new(text: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { text: text.into(), hint: hint.into() }
    }
}

impl From<ConfigError> for Cause {
    fn from(error: ConfigError) -> Self {
        Self::new(format!("it cannot start:\n{error}"), "fix that, and start the agent")
    }
}

/// Adds the cause to the failure for an unreachable agent, if this host has the agent's configuration.
pub(super) async fn explain(global: &Global, file: &MainFile, failure: Failure) -> Failure {
    if !file.path().exists() {
        return failure;
    }

    let cause = match config::load(&Sources::of_process(file.config.clone(), Vec::new()), &Host::detect()) {
        // `--admin` may name an agent with another configuration.
        Ok(loaded) if loaded.config.admin.socket != global.admin && global.is_admin_named => return failure,
        Err(_) if file.config.is_none() && global.is_admin_named => return failure,
        Ok(loaded) if loaded.config.admin.socket != global.admin => {
            let socket = loaded.config.admin.socket.display();
            Cause::new(format!("its configuration names the socket {socket}"), format!("add --admin {socket}"))
        }
        Ok(loaded) => find_cause(loaded, file.config.is_none()).await,
        Err(error) => error.into(),
    };
    Failure::new(failure.exit(), format!("{}; {}", failure.message(), cause.text), cause.hint)
}

/// `is_of_unit`: the configuration is the one that the package's unit uses.
async fn find_cause(mut loaded: Loaded, is_of_unit: bool) -> Cause {
    let dir = loaded.config.identity.dir.clone();
    if is_forbidden(&dir.join(ca::name::NODE_KEY)) {
        return Cause::new("this user cannot read its files", "run `sudo starling check` to see why it does not run");
    }
    if !has_identity(&dir) && loaded.config.identity.token_file.is_none() {
        let hint = "create a mesh with `starling init`, or join one with `starling join - --start`";
        return Cause::new(format!("this host has no identity in {}", dir.display()), hint);
    }

    if let Err(error) = Identity::load(&dir)
        && error.is_of_certificate()
        && dir.join(ca::name::DOCUMENTS).exists()
    {
        return explain_renewal(&loaded.config, &error.cause()).await;
    }
    if let Err(error) =
        check_host(&mut loaded).and_then(|()| starling_agent::check_addresses(&loaded, &BTreeSet::new()))
    {
        return error.into();
    }

    match is_of_unit.then(last_error_of_unit).flatten() {
        Some(line) => {
            Cause::new(format!("its last start ended with: {line}"), format!("see `journalctl --unit {AGENT_UNIT}`"))
        }
        None => Cause::new(
            "its configuration, identity and ports are in order",
            "start it: `systemctl start starling`, or `starling agent`",
        ),
    }
}

fn is_forbidden(path: &Path) -> bool {
    std::fs::File::open(path).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

/// The agent renews an unusable certificate at its start, so the cause is whatever prevents that.
async fn explain_renewal(config: &Config, problem: &str) -> Cause {
    let probe = async {
        let request = renewal_request(config)?;
        EnrollClient::new(config.mesh.bind, config.mesh.carriers)?.probe(&request).await
    };

    let text = |reason: &EnrollError| format!("it cannot start: {problem}; and it cannot renew that: {reason}");
    match probe.await {
        Err(error @ EnrollError::Clock(_)) => Cause::new(format!("it cannot start, because {error}"), CLOCK_HINT),
        Err(error) => Cause::new(text(&error), "start an enroller, and then this agent, which renews by itself"),
        Ok(()) => {
            let hint =
                "start it, so that it renews; if the enroller refuses, run `starling join --force` with a new token";
            Cause::new(format!("its certificate cannot be used: {problem}"), hint)
        }
    }
}

/// The last error that the agent has printed, if systemd says that its last run has failed.
fn last_error_of_unit() -> Option<String> {
    let output = |program: &str, arguments: &[&str]| {
        let output = Command::new(program).args(arguments).stdin(Stdio::null()).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    };

    if output("systemctl", &["show", "--property=Result", "--value", AGENT_UNIT])?.trim() == "success" {
        return None;
    }
    let journal = output("journalctl", &["--unit", AGENT_UNIT, "--lines=50", "--output=cat", "--no-pager"])?;
    journal.lines().rev().find_map(|line| line.strip_prefix("error: ")).map(sanitize)
}
