//! Keeps the connector from undoing `systemctl stop docker`.

use std::path::Path;

use tokio::process::Command;

/// Whether a connection would activate Docker's service. One that is made while Docker shuts down does so too: it waits in the
/// backlog of systemd's socket.
pub(crate) async fn would_start_docker(socket: &Path) -> bool {
    let is_dockers = ["/run/docker.sock", "/var/run/docker.sock"].map(Path::new).contains(&socket);
    if !is_dockers || !socket.exists() || !Path::new("/run/systemd/system").exists() {
        return false;
    }

    let mut command = Command::new("systemctl");
    let output = command.args(["is-active", "docker.socket", "docker.service"]).kill_on_drop(true).output().await;
    let states = output.map_or_default(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    matches!(states.lines().collect::<Vec<_>>()[..], ["active", "inactive" | "deactivating" | "failed"])
}
