//! Two agents on loopback: `a` calls the programs of `b`.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::thread;
use std::time::Duration;

use starling_launcher::{Mesh, Node, NodeConfig, Process, free_address, wait_until};

pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);
pub(crate) const TRACE: &str = "80f198ee56343ba864fe8b2a57d3eff7";
pub(crate) const SPAN: &str = "e457b5a2e4d86bd1";

pub(crate) struct Pair {
    _agents: [Process; 2],
    pub(crate) nodes: [Node; 2],
    listeners: BTreeMap<&'static str, SocketAddr>,
    pub(crate) mesh: Mesh,
}

impl Pair {
    /// `configure` may change the nodes. `env`: variables of `b`.
    pub(crate) fn start(env: &[(&str, &str)], configure: impl FnOnce(&Mesh, [&mut NodeConfig; 2])) -> Self {
        let mesh = Mesh::temporary(env!("CARGO_BIN_EXE_starling"), "export").unwrap();
        let [mut a, mut b] = ["a", "b"].map(|name| mesh.loopback_node(name).unwrap());
        let mut listeners = BTreeMap::new();
        for (service, protocol) in [("orders", "http"), ("stock", "http"), ("search", "http2"), ("db", "tcp")] {
            let (program, listener) = (TcpListener::bind((b.ip(), 0)).unwrap(), free_address(a.ip()).unwrap());
            b.service(service, &program.local_addr().unwrap().to_string()).protocol(protocol);
            a.may_run("web").listener_of(&listener.to_string(), service, "web");
            listeners.insert(service, listener);
            thread::spawn(move || if protocol == "http2" { serve_http2(program) } else { serve(&program) });
        }
        configure(&mesh, [&mut a, &mut b]);
        let nodes = [a, b].map(|config| mesh.add(&config).unwrap());
        let mut agents = [(&nodes[0], &[][..]), (&nodes[1], env)].map(|(node, env)| {
            let mut command = node.agent_command(&[]);
            Process::start(command.env_clear().envs(env.iter().copied()), &node.name, &node.dir.join("agent.log"))
                .unwrap()
        });
        wait_until(TIMEOUT, "all services have an endpoint", || {
            for agent in &mut agents {
                assert!(agent.is_running(), "{}", agent.log());
            }
            listeners.keys().all(|service| nodes[0].ready_endpoints(service) == 1)
        });
        Self { _agents: agents, nodes, listeners, mesh }
    }

    /// Body of the response.
    pub(crate) fn call(&self, service: &str, path: &str, headers: &[&str]) -> String {
        let headers: Vec<_> = headers.iter().flat_map(|header| ["-H", header]).collect();
        curl(&format!("http://{}{path}", self.listeners[service]), &headers)
    }
}

pub(crate) fn curl(url: &str, arguments: &[&str]) -> String {
    let output = Command::new("curl").args(["-s", "--noproxy", "*", "-m", "20", url]).args(arguments).output();
    String::from_utf8(output.expect("curl: run .ci/install").stdout).unwrap()
}

/// Responds with the head of the request. `/hang` gets no response.
fn serve(listener: &TcpListener) {
    for mut stream in listener.incoming().flatten() {
        thread::spawn(move || {
            let mut lines = BufReader::new(stream.try_clone().unwrap()).lines().map_while(Result::ok);
            let head = lines.by_ref().take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
            if head.starts_with("GET /hang") {
                lines.for_each(drop);
            } else if !head.is_empty() {
                _ = write!(
                    stream,
                    "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{head}",
                    head.len()
                );
            }
        });
    }
}

fn serve_http2(listener: TcpListener) {
    listener.set_nonblocking(true).unwrap();
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let Ok(mut connection) = h2::server::handshake(stream).await else { return };
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    let lines =
                        request.headers().iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()));
                    let mut body = respond.send_response(http::Response::new(()), false).unwrap();
                    body.send_data(lines.collect::<Vec<_>>().join("\n").into(), true).unwrap();
                }
            });
        }
    });
}
