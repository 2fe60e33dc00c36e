//! The steps that `starling init` and `starling join` share on a host with the package.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::unistd::Uid;
use starling_admin::{CheckReport, CheckState, Client, StatusReport};
use starling_apply::store_of;
use starling_config::{self as config, Host, Loaded, Sources, default};
use starling_host::capture;
use starling_host::dns::{VirtualIpRange, VirtualIpTable};
use starling_identity::{Identity, Refusal, ca};
use starling_proto::atomic_file;
use tokio::time::Instant;

use crate::args::Global;
use crate::failure::{Exit, Failure};

const RANGE_FILE: &str = "/etc/starling/conf.d/00-vip-range.toml";
pub(super) const AGENT_UNIT: &str = "starling.service";
const CAPTURE_UNIT: &str = "starling-capture.service";
/// Time for the agent to become ready, unless `--timeout` is longer.
const MIN_START_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Fails unless this process can start the agent. Returns the agent's configuration.
pub(super) fn require_package() -> Result<Loaded, Failure> {
    if !Path::new("/run/systemd/system").exists() || !is_packaged() {
        let hint =
            "install the package; without systemd, use `starling ca` or `starling join`, and then `starling agent`";
        return Err(Failure::new(Exit::Failed, format!("this host has no running systemd with {AGENT_UNIT}"), hint));
    }
    if !Uid::effective().is_root() {
        return Err(Failure::new(Exit::Denied, "only root can set up this host", "run it with sudo"));
    }

    Ok(config::load(&Sources::of_process(None, Vec::new()), &Host::detect())?)
}

fn is_packaged() -> bool {
    ["/etc", "/usr/lib", "/lib"].iter().any(|root| Path::new(root).join("systemd/system").join(AGENT_UNIT).exists())
}

pub(super) fn has_identity(dir: &Path) -> bool {
    dir.join(ca::name::NODE_CERTIFICATE).exists()
}

/// Gives a host that has never run an agent virtual IPs outside `127.0.0.0/8`.
///
/// Any other host keeps its range, because its programs may still hold the old addresses.
pub(super) fn choose_vip_range() -> Result<(), Failure> {
    let has_virtual_ips = Path::new(default::DATA_DIR).join(VirtualIpTable::FILE).exists();
    let is_new = !has_identity(Path::new(default::IDENTITY_DIR)) && !has_virtual_ips;
    if !is_new || !is_packaged() || !Uid::effective().is_root() {
        return Ok(());
    }

    // The agent reports an invalid configuration.
    let Ok(loaded) = config::load(&Sources::of_process(None, Vec::new()), &Host::detect()) else { return Ok(()) };
    let range = VirtualIpRange::OF_NEW_HOSTS;
    if loaded.values.iter().any(|value| value.key.path == "dns.vip_range")
        || capture::overlapping_interface(range).is_some()
    {
        return Ok(());
    }

    write_vip_range(range).map_err(|error| Failure::new(Exit::Failed, format!("{RANGE_FILE}: {error}"), ""))
}

fn write_vip_range(range: VirtualIpRange) -> std::io::Result<()> {
    let file = Path::new(RANGE_FILE);
    let directory = atomic_file::directory_of(file);
    if !directory.exists() {
        fs::create_dir_all(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    }

    let text = format!(
        "# Outside 127.0.0.0/8, so that no container takes a service for itself.\ndns.vip_range = \"{range}\"\n"
    );
    // The copy keeps the range if `conf.d` is purged.
    for file in [file, &Path::new(default::FILE).with_file_name(default::VIP_RANGE_COPY)] {
        atomic_file::replace(file, text.as_bytes(), atomic_file::PUBLIC)?;
        fs::set_permissions(file, Permissions::from_mode(atomic_file::PUBLIC))?;
    }
    Ok(())
}

/// Starts the agent unless it runs, and waits until programs can call services. `needs_peer`: also until it has reached a member.
pub(super) async fn start_agent(
    global: &Global,
    identity: &Identity,
    needs_peer: bool,
) -> Result<StatusReport, Failure> {
    let client = global.agent_client();
    let has_other_key = client.status().await.is_ok_and(|status| status.node.id != identity.node_id());
    systemctl(&[if has_other_key { "restart" } else { "start" }, "--no-block", AGENT_UNIT])?;

    let needs_capture = systemctl(&["is-enabled", CAPTURE_UNIT]).is_ok();
    let status_if_ready = async |checks: Vec<CheckReport>| {
        let status = client.status().await.map_err(|error| error.to_string())?;
        if let Some(reason) = &status.not_ready {
            return Err(reason.clone());
        }
        if client.identity().await.map_err(|error| error.to_string())?.services != **identity.services() {
            return Err("it still uses its old certificate".to_owned());
        }

        // The count of live members includes this node.
        if needs_peer && status.members.get("alive").is_none_or(|alive| *alive < 2) {
            return Err("it has reached no other member".to_owned());
        }

        match checks.into_iter().find(|check| check.check == "capture" && check.state != CheckState::Ok) {
            Some(check) if needs_capture => Err(check.found),
            _ => Ok(status),
        }
    };

    let deadline = Instant::now() + global.timeout.max(MIN_START_TIMEOUT);
    loop {
        let has_new_key = client.status().await.is_ok_and(|status| status.node.id == identity.node_id());
        let result = match client.check().await {
            Ok(_) if !has_new_key => Err("it still runs with its old key".to_owned()),
            Ok(checks) => {
                refuse_shut_out(&client, identity, &checks).await?;
                status_if_ready(checks).await
            }
            Err(error) => Err(error.to_string()),
        };

        match result {
            Ok(status) => return Ok(status),
            Err(reason) if Instant::now() >= deadline => {
                let hint = "see `starling check` and `journalctl --unit 'starling*'`; then repeat this command";
                return Err(Failure::new(Exit::TimedOut, format!("the agent is not ready: {reason}"), hint));
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Fails if members refuse this identity, or if the agent's documents show that they will.
async fn refuse_shut_out(client: &Client, identity: &Identity, checks: &[CheckReport]) -> Result<(), Failure> {
    let by_documents = async {
        let store = store_of(&client.signed_documents().await.ok()?).ok()?;
        let refused = identity.refusal_by(&store)?;
        (refused.reason == Refusal::Revoked || refused.is_of_removed_authority()).then_some(refused.detail)
    };

    let by_members = checks.iter().find(|check| check.hint == CheckReport::REVOKED_HINT);
    let Some(reason) = by_documents.await.or_else(|| Some(by_members?.found.clone())) else { return Ok(()) };

    let message = format!("the mesh has shut this host out: {reason}");
    Err(Failure::new(Exit::Denied, message, "join again with a new token, and --force"))
}

fn systemctl(arguments: &[&str]) -> Result<(), Failure> {
    let output = Command::new("systemctl").args(arguments).stdin(Stdio::null()).output()?;
    if output.status.success() {
        return Ok(());
    }

    let message = format!("systemctl {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim());
    Err(Failure::new(Exit::Failed, message, ""))
}
