//! An agent of format 5 parks its open TCP connections when it stops, and the new version must resume them.

use super::{CALLERS, CONVERGENCE_TIMEOUT, SERVERS, Upgrade};
use crate::{NodeConfig, Process, wait_until};

const PORT: u16 = 6379;

const ECHO_SERVER: &str = r#"
import socket, sys
listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
while True:
    with listener.accept()[0] as client:
        while data := client.recv(1): client.send(data)
"#;

/// Prints a line for each echo, and never connects again.
const CLIENT: &str = r#"
import socket, sys, time
server = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
while server.send(b"x") and server.recv(1) == b"x": print("echo", flush=True); time.sleep(0.05)
"#;

pub(super) struct OpenConnection {
    client: Process,
    _server: Process,
}

impl OpenConnection {
    /// Adds the service `cache` to the first server, and its listener to the first caller.
    pub(super) fn configure(number: usize, node: &mut NodeConfig) {
        let address = format!("127.0.0.1:{PORT}");
        if number == SERVERS[0] {
            node.service("cache", &address).protocol("tcp");
        } else if number == CALLERS[0] {
            node.listener(&address, "cache");
        }
    }

    /// Opens the connection between two agents of the older version.
    pub(super) fn create(upgrade: &Upgrade<'_>) -> Self {
        let mesh = &upgrade.mesh;
        let port = PORT.to_string();
        let server = mesh.host(SERVERS[0]).python_server(PORT, ECHO_SERVER, &[&port]);
        wait_until(CONVERGENCE_TIMEOUT, "the caller knows cache", || mesh.instances(CALLERS[0], "cache") == 1);

        let connection = Self { client: mesh.host(CALLERS[0]).python(CLIENT, &[&port]), _server: server };
        connection.check();
        connection
    }

    /// Checks that the connection still carries data.
    pub(super) fn check(&self) {
        let echoes = || self.client.log().lines().filter(|line| *line == "echo").count();
        let before = echoes();
        wait_until(CONVERGENCE_TIMEOUT, "the open connection carries data", || echoes() > before + 1);
    }
}
