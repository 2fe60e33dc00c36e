//! The results of `starling check` for containers.

use std::path::Path;
use std::time::Duration;

use starling_admin::{CheckReport, CheckState};
use starling_containers::{DIRECTORY, EngineState, Inventory, STATE_DIRECTORY};
use starling_host::dns::VirtualIpRange;
use starling_proto::ServiceName;
use starling_proto::release::PREVIOUS_RELEASE;

use crate::name_list::list;

const CHECK: &str = "containers";
/// Maximum number of containers whose problems are listed.
const MAX_LISTED: usize = 20;
/// Time after which a container that has not opened a port, or not passed its health check, is reported.
pub(super) const SLOW_START: Duration = Duration::from_mins(2);

pub(super) struct Facts<'f> {
    /// `None` without a connection to the connector.
    pub(super) inventory: Option<&'f Inventory>,
    pub(super) is_connector_outdated: bool,
    pub(super) captured: usize,
    /// The name of a container, and what is wrong with it.
    pub(super) problems: Vec<(&'f str, &'f str)>,
    /// The name of a container that only calls, and why.
    pub(super) without_ports: Vec<(&'f str, &'f str)>,
    /// The containers that have not opened a port for [`SLOW_START`].
    pub(super) silent: Vec<String>,
    /// The containers whose own health check has had no result for [`SLOW_START`].
    pub(super) unchecked: Vec<String>,
    /// The name of a container that offers a service of another project, that service, and its own project's.
    pub(super) strays: Vec<(&'f str, &'f ServiceName, &'f ServiceName)>,
    /// The name of a container that has ended by itself and left its service without instances, and how.
    pub(super) crashed: Vec<(&'f str, String)>,
    pub(super) range: VirtualIpRange,
    /// A declared home leaves this host out.
    pub(super) has_exclusions: bool,
}

/// Returns no results on a host without an engine.
pub(super) fn reports(facts: &Facts<'_>) -> Vec<CheckReport> {
    if facts.is_connector_outdated {
        // The log has only this text, so it names the step too.
        let found = format!(
            "the connector is older than {PREVIOUS_RELEASE}: containers keep their rules, but are not served until you \
             restart starling-containers with this release"
        );
        return vec![CheckReport::warning(CHECK, found, "systemctl restart starling-containers")];
    }

    let Some(inventory) = facts.inventory else {
        let found = "the connector does not respond: new containers do not join, policies do not shut their ports, \
                     and no container is served after a restart of the agent";
        let missing = CheckReport::warning(CHECK, found, "systemctl start starling-containers");
        if Path::new(DIRECTORY).exists() {
            return vec![missing];
        }

        // Only the state directory shows that a connector has run before the last boot.
        if facts.has_exclusions && Path::new(STATE_DIRECTORY).exists() {
            let found = "the connector has not started, so containers outside a declared home serve their own host";
            let hint = format!("systemctl start starling-containers; without containers, delete {STATE_DIRECTORY}");
            return vec![CheckReport::warning(CHECK, found, hint)];
        }
        return Vec::new();
    };

    let mut reports = Vec::new();
    for (socket, state) in &inventory.engines {
        let socket = socket.display().to_string();
        reports.push(match state {
            EngineState::Connected => CheckReport::ok(CHECK, format!("{} captured; watching {socket}", facts.captured)),
            EngineState::Failed(cause) => {
                let unit = if socket.contains("podman") { "enable --now podman.socket" } else { "start docker" };
                let found = format!("new containers of the engine at {socket} do not join: {cause}");
                CheckReport::warning(CHECK, found, format!("systemctl {unit}"))
            }
        });
    }

    let problems = facts.problems.iter().take(MAX_LISTED);
    reports.extend(problems.map(|(name, problem)| CheckReport::warning(CHECK, format!("{name}: {problem}"), "")));
    if facts.problems.len() > MAX_LISTED {
        let found = format!("{} more containers have problems", facts.problems.len() - MAX_LISTED);
        reports.push(CheckReport::warning(CHECK, found, "correct the listed ones first"));
    }

    if !facts.without_ports.is_empty() {
        let names: Vec<_> = facts.without_ports.iter().map(|(name, cause)| format!("{name} ({cause})")).collect();
        let found = format!("these containers only call, and have no name in the mesh: {}", list(&names));
        reports.push(CheckReport::new(CHECK, CheckState::Ok, found, "to offer one, label it with starling.port"));
    }
    if !facts.silent.is_empty() {
        let found = format!("these containers have not opened any of their ports: {}", list(&facts.silent));
        let hint = "let the program listen on all addresses; if it only calls, add the label starling.port: none";
        reports.push(CheckReport::warning(CHECK, found, hint));
    }
    if !facts.unchecked.is_empty() {
        let found = format!("these containers have not passed their HEALTHCHECK yet: {}", list(&facts.unchecked));
        let hint = "`docker inspect` shows its results; Podman runs it only with systemd and an interval";
        reports.push(CheckReport::warning(CHECK, found, hint));
    }
    for (name, offered, own) in facts.strays.iter().take(MAX_LISTED) {
        let found = format!("container {name} gets calls for {offered}, although its project has its own {own}");
        let hint = format!("if that is a mistake, write starling.service: {}.${{COMPOSE_PROJECT_NAME}}", own.name());
        reports.push(CheckReport::warning(CHECK, found, hint));
    }
    for (name, how) in facts.crashed.iter().take(MAX_LISTED) {
        let found = format!("container {name} {how}, and its service has no ready instance");
        reports.push(CheckReport::warning(CHECK, found, "`starling logs` shows its last output"));
    }
    reports.extend(inventory.damaged_files.iter().map(crate::state_files::report));

    if facts.range.is_loopback() && !inventory.engines.is_empty() {
        let found = format!("a container that is not captured reaches itself instead of a service, at {}", facts.range);
        let hint = format!(
            "set dns.vip_range = \"{}\", run `systemctl restart starling-capture starling`, and restart programs that \
             keep addresses",
            VirtualIpRange::OF_NEW_HOSTS
        );
        reports.push(CheckReport::warning(CHECK, found, hint));
    }
    reports
}
