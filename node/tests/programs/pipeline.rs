//! The rows of the [pipeline matrix](crate::matrix) that need traffic capture.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener, TcpStream};

use nix::sched::{CloneFlags, setns};
use starling_launcher::{Mesh, Net, Program};

use crate::matrix::{self, Connection, Service, Way};
use crate::wait::eventually;

const STARLING: &str = env!("CARGO_BIN_EXE_starling");

#[tokio::test]
async fn captured_traffic_takes_the_whole_pipeline() {
    let net = Net::new("matrix", 2);
    let server_host = net.host(0);
    let caller_host = net.host(1);
    let mesh = Mesh::open(STARLING.as_ref(), net.directory()).unwrap();

    let container =
        caller_host.spawn(Program::new("unshare").args(["--net", "sh", "-c", "ip link set lo up && exec sleep 1000"]));
    let container_path = format!("/proc/{}/ns/net", container.pid());
    eventually("the container", || fs::read(format!("/proc/{}/comm", container.pid())).unwrap() == b"sleep\n").await;

    let mut server = mesh.node("server", server_host.address()).unwrap();
    matrix::offer(&mut server, || server_host.in_network(|| TcpListener::bind("127.0.0.1:0").unwrap()));
    let server = mesh.add(&server).unwrap();

    let mut caller = mesh.node("caller", caller_host.address()).unwrap();
    caller.service("web", "127.0.0.1:9");
    caller.merge(&format!("[[capture.namespace]]\npath = '{container_path}'\nsource = 'web'")).unwrap();
    let caller = mesh.add(&caller).unwrap();

    let ports: Vec<_> = Service::all().iter().map(|service| format!("--port={}", service.port)).collect();
    for arguments in [ports, vec![format!("--netns={container_path}")]] {
        let mut install = Program::new(STARLING);
        install.args(["capture", "install", "-c"]).arg(caller.config()).args(arguments);
        caller_host.run_program(&install).expect_success("capture install");
    }

    let _agents = [(server_host, &server), (caller_host, &caller)]
        .map(|(host, node)| host.spawn(Program::new(STARLING).args(["agent", "-c"]).arg(node.config())));

    let host_path = caller_host.namespace_id().proc_directory().join("ns/net").display().to_string();
    let ways = [
        Way::new("captured virtual IP", |to| connect_in(&host_path, (to.vip(&caller), 80).into())),
        Way::new("captured port", |to| connect_in(&host_path, (server_host.address(), to.port).into())),
        Way::new("container", |to| connect_in(&container_path, (to.vip(&caller), to.port).into())),
    ];
    matrix::run(&mesh.ca(), &caller, &server, "web", &ways).await;
}

/// Connects from a network namespace, as soon as the agent captures its traffic.
async fn connect_in(namespace: &str, address: SocketAddr) -> Connection {
    let connect = || {
        setns(File::open(namespace).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
        TcpStream::connect(address)
    };

    loop {
        match std::thread::scope(|scope| scope.spawn(connect).join().unwrap()) {
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => tokio::task::yield_now().await,
            connected => {
                let stream = connected.ok()?;
                stream.set_nonblocking(true).unwrap();
                return Some(Box::new(tokio::net::TcpStream::from_std(stream).unwrap()));
            }
        }
    }
}
