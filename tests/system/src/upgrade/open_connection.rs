//! An agent parks its open TCP connections when it restarts, and the other version must resume them.

use std::time::Duration;

use crate::{MeshOfHosts, NodeConfig, Process, wait_until};

const PORT: u16 = 6379;
const WAIT_TIMEOUT: Duration = Duration::from_secs(45);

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
    pub(super) fn configure_caller(node: &mut NodeConfig) {
        node.listener(&format!("127.0.0.1:{PORT}"), "cache");
    }

    pub(super) fn configure_server(node: &mut NodeConfig) {
        // Earlier releases do not know the key `replicated`, which `protocol` sets.
        node.service("cache", &format!("127.0.0.1:{PORT}")).set("protocol", "tcp");
    }

    /// Opens the connection between two hosts.
    pub(super) fn create(mesh: &MeshOfHosts, caller: usize, server: usize) -> Self {
        let port = PORT.to_string();
        let echo_server = mesh.host(server).python_server(PORT, ECHO_SERVER, &[&port]);
        wait_until(WAIT_TIMEOUT, "the caller knows cache", || mesh.instances(caller, "cache") == 1);

        let connection = Self { client: mesh.host(caller).python(CLIENT, &[&port]), _server: echo_server };
        connection.check();
        connection
    }

    /// Checks that the connection still carries data.
    pub(super) fn check(&self) {
        let echoes = || self.client.log().lines().filter(|line| *line == "echo").count();
        let before = echoes();
        wait_until(WAIT_TIMEOUT, "the open connection carries data", || echoes() > before + 1);
    }
}
