//! The rows of the [pipeline matrix](crate::matrix) that need no root.

use std::net::{IpAddr, SocketAddr, TcpListener};

use http::Request;
use serde_json::{Value, json};
use starling_connection::edge::{EdgeClient, EdgeProtocol};
use starling_http::http2_tunnel::Http2Tunnel;
use starling_launcher::{Mesh, Node};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::backend::read_head;
use super::client::send_bytes;
use super::edge::certificate;
use crate::matrix::{self, Connection, Service, Way};
use crate::wait::eventually;

const PROXY: u16 = 4140;
const SOCKS5: u16 = 4141;
const ROUTING_INGRESS: u16 = 8000;
/// Added to the port of a service.
const LISTENER: u16 = 100;
const TCP_LISTENER: u16 = 200;
const INGRESS: u16 = 300;
const TLS_INGRESS: u16 = 400;

#[tokio::test]
async fn every_way_in_takes_the_whole_pipeline() {
    let mesh = Mesh::temporary(env!("CARGO_BIN_EXE_starling"), "matrix").unwrap();
    let mut server = mesh.loopback_node("server").unwrap();
    matrix::offer(&mut server, || TcpListener::bind("127.0.0.1:0").unwrap());

    let files = tempfile::tempdir().unwrap();
    let (chain, key) = certificate(&files, "shop", &["shop.example"]);
    let tls = &EdgeClient::load("shop.example", Some(&chain), EdgeProtocol::Opaque).unwrap();

    let mut caller = mesh.loopback_node("caller").unwrap();
    let ip = IpAddr::from(caller.ip());
    let at = move |port| SocketAddr::new(ip, port);
    caller.service("web", "127.0.0.1:9");
    caller.set("proxy.http", at(PROXY).to_string()).set("proxy.socks5", at(SOCKS5).to_string());

    let mut routes = Vec::new();
    for Service { name, port, .. } in Service::all() {
        for (table, offset, rest) in [
            ("listener", LISTENER, String::new()),
            ("listener", TCP_LISTENER, "protocol = 'tcp'".to_owned()),
            ("ingress", INGRESS, "source = 'web'".to_owned()),
            ("ingress", TLS_INGRESS, format!("source = 'web'\ntls = [{{ cert = {chain:?}, key = {key:?} }}]")),
        ] {
            caller
                .merge(&format!("[[{table}]]\naddress = '{}'\nservice = '{name}'\n{rest}", at(port + offset)))
                .unwrap();
        }
        routes.push(format!("{{ host = '{name}.mesh', service = '{name}' }}"));
    }
    caller
        .merge(&format!(
            "[[ingress]]\naddress = '{}'\nsource = 'web'\nroute = [{}]",
            at(ROUTING_INGRESS),
            routes.join(", ")
        ))
        .unwrap();

    let server = mesh.add(&server).unwrap();
    let caller = mesh.add(&caller).unwrap();
    let _agents = [&server, &caller].map(|node| node.start(&[]).unwrap());

    let ways = [
        Way::new("virtual IP", |to| direct(SocketAddr::new(to.vip(&caller), to.port))),
        Way::new("listener", |to| direct(at(to.port + LISTENER))),
        Way::new("TCP listener", |to| direct(at(to.port + TCP_LISTENER))),
        Way { reads_destination: true, ..Way::new("HTTP proxy", |_| direct(at(PROXY))) },
        Way::new("CONNECT over HTTP/1.1", |to| connect_http1(at(PROXY), to)),
        Way::new("CONNECT over HTTP/2", |to| connect_http2(at(PROXY), to)),
        Way::new("SOCKS5", |to| socks5(at(SOCKS5), to)),
        Way { is_ingress: true, ..Way::new("ingress with one service", |to| direct(at(to.port + INGRESS))) },
        Way {
            is_ingress: true,
            ..Way::new("TLS ingress with one service", |to| secure(at(to.port + TLS_INGRESS), tls))
        },
        Way {
            is_ingress: true,
            reads_destination: true,
            ..Way::new("ingress with routes", |_| direct(at(ROUTING_INGRESS)))
        },
    ];
    matrix::run(&mesh.ca(), &caller, &server, "web", &ways).await;
}

#[tokio::test]
async fn call_of_a_linked_mesh_takes_the_whole_pipeline() {
    let [west, east] = ["west", "east"].map(|name| Mesh::temporary(env!("CARGO_BIN_EXE_starling"), name).unwrap());
    let mut server = west.loopback_node("server").unwrap();
    matrix::offer(&mut server, || TcpListener::bind("127.0.0.1:0").unwrap());

    let mut gateway = west.loopback_node("gateway").unwrap();
    gateway.may_run("*-at-east/*").set("mesh.link_port", 7948);
    let dial = [format!("{}:7948", gateway.ip())];

    let mut client = east.loopback_node("gateway").unwrap();
    let ip = IpAddr::from(client.ip());
    let at = move |service: &Service| SocketAddr::new(ip, service.port + LISTENER);
    client.may_run("*/*");
    for service in Service::all() {
        client.listener_of(&at(&service).to_string(), &format!("{}.default-at-west", service.name), "web");
    }

    let server = west.add(&server).unwrap();
    let gateway = west.add(&gateway).unwrap();
    let client = east.add(&client).unwrap();
    let _agents = [&server, &gateway, &client].map(|node| node.start(&[]).unwrap());

    let imports: Vec<_> = Service::all().into_iter().map(|service| service.name).collect();
    let exports: Vec<_> = imports.iter().map(|name| json!({ "service": name, "from": ["web"] })).collect();
    let of_west = fingerprint(&west, &gateway).await;
    let of_east = fingerprint(&east, &client).await;
    apply(
        &west,
        &gateway,
        "MeshLink",
        "east",
        &json!({ "fingerprint": of_east, "gateways": ["gateway"], "exports": exports }),
    );
    apply(
        &east,
        &client,
        "MeshLink",
        "west",
        &json!({ "fingerprint": of_west, "gateways": ["gateway"], "imports": imports, "dial": dial }),
    );
    eventually("all imports", || matrix::services(&client).len() == imports.len()).await;

    matrix::run(&west.ca(), &gateway, &server, "web.default-at-east", &[Way::new("link", |to| direct(at(&to)))]).await;
}

/// A mesh gets its fingerprint with its first document.
async fn fingerprint(mesh: &Mesh, node: &Node) -> Value {
    eventually("the agent is ready", || node.get("/ready").is_ok()).await;
    apply(
        mesh,
        node,
        "Quota",
        "first",
        &json!({ "service": "unused", "limits": [{ "requests": 1, "per": "second" }] }),
    );
    node.json(&["identity"])["fingerprint"].take()
}

fn apply(mesh: &Mesh, node: &Node, kind: &str, name: &str, spec: &Value) {
    let file = node.dir.join("document.json");
    let document = json!({ "apiVersion": "starling/v1", "kind": kind, "metadata": { "name": name }, "spec": spec });
    std::fs::write(&file, document.to_string()).unwrap();

    let applied = node.command(&["apply", "-f"]).arg(file).arg("--dir").arg(mesh.ca()).output().unwrap();
    assert!(applied.status.success(), "{applied:?}");
}

async fn direct(address: SocketAddr) -> Connection {
    loop {
        match TcpStream::connect(address).await {
            // A virtual IP gets its listener shortly after its service is known.
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => tokio::task::yield_now().await,
            connected => return Some(Box::new(connected.ok()?)),
        }
    }
}

async fn secure(address: SocketAddr, tls: &EdgeClient) -> Connection {
    Some(Box::new(tls.connect(TcpStream::connect(address).await.unwrap()).await.ok()?))
}

async fn connect_http1(proxy: SocketAddr, Service { name, .. }: Service) -> Connection {
    let mut stream =
        send_bytes(proxy, format!("CONNECT {name}.mesh:80 HTTP/1.1\r\nhost: {name}.mesh:80\r\n\r\n")).await;
    if read_head(&mut stream).await.starts_with("HTTP/1.1 200 ") { Some(Box::new(stream)) } else { None }
}

async fn connect_http2(proxy: SocketAddr, Service { name, .. }: Service) -> Connection {
    let request = Request::connect(format!("{name}.mesh:80")).body(()).unwrap();
    let (response, send) = super::http2::connect(proxy).await.send_request(request, false).unwrap();

    let response = response.await.unwrap();
    if response.status() == 200 { Some(Box::new(Http2Tunnel::new(response.into_body(), send))) } else { None }
}

async fn socks5(proxy: SocketAddr, Service { name, .. }: Service) -> Connection {
    let host = format!("{name}.mesh");
    let request = [&[5, 1, 0, 5, 1, 0, 3, u8::try_from(host.len()).unwrap()], host.as_bytes(), &[0, 80]].concat();
    let mut stream = send_bytes(proxy, request).await;

    let mut replies = [0; 12];
    stream.read_exact(&mut replies).await.unwrap();
    if replies[3] == 0 { Some(Box::new(stream)) } else { None }
}
