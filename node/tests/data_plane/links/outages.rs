//! Calls while their link is down.

use std::sync::atomic::Ordering::Relaxed;

use super::chaos::{cut, wait_until_lost};
use super::relay::Relay;
use super::site::{EXPORTS, IMPORT, IMPORTS, Site, linked};
use crate::data_plane::backend::{Backend, holding_backend, status_backend};
use crate::data_plane::client::{expect, expect_reset, get, post, send_bytes, with_headers};
use crate::data_plane::nodes::{TestMesh, eventually, wait_for};
use crate::data_plane::restarts::Server;
use crate::data_plane::routes::route;

#[tokio::test]
async fn unsent_requests_wait_at_the_calling_node_and_run_once() {
    let (backend, served) = status_backend(200).await;
    let (_west, east) = linked(1, backend.address, "http").await;
    cut(&east, "west").await;
    wait_until_lost(&east).await;

    let refusals = || east.gateways[0].metric("starling_requests_total", &[]);
    let heal = async {
        eventually("the calling node asks again", || refusals() > 20).await;
        east.signed("chaos stop --all").await;
    };
    let once = with_headers(post("/", "order"), &[("starling-retries", "0")]);
    let (small, large, once, ()) =
        tokio::join!(east.call(get("/")), east.call(post("/", vec![0; 5 << 20])), east.call(once), heal);

    assert_eq!([small.status, large.status, once.status], [200; 3]);
    assert_eq!(served.load(Relaxed), 3);
}

#[tokio::test]
async fn request_waits_for_the_only_gateway_while_its_agent_is_stopped() {
    let (backend, served) = status_backend(200).await;
    let (_west, mut east) = linked(1, backend.address, "http").await;
    let gateway = east.gateways.remove(0);
    let setup = gateway.setup().clone();
    gateway.stop().await.unwrap();
    eventually("the caller loses the import", || east.host.endpoints(IMPORT).is_empty()).await;

    // A call that waits only for a restart of the program fails after 5 s.
    let restart = async {
        tokio::time::sleep(std::time::Duration::from_secs(6)).await;
        TestMesh::restart(&setup)
    };
    assert_eq!(tokio::join!(east.call(post("/", "order")), restart).0.status, 200);
    assert_eq!(served.load(Relaxed), 1);
}

#[tokio::test]
async fn post_that_crosses_the_close_of_a_stopping_gateway_runs_once_at_its_next_process() {
    const BODY_SIZE: usize = 2_000;
    let (backend, served) = status_backend(200).await;
    let mut west = Site::new(1, |host| host.offers("orders", backend.address)).await;
    let east = Site::calling(1).await;
    let relay = Relay::start(west.link_address(0)).await;
    west.link("east", &east, EXPORTS).await;
    east.link("west", &west, &format!("{IMPORTS}, dial: ['{}']", relay.socket.local_addr().unwrap())).await;
    east.host.wait_for_endpoints(IMPORT, 1).await;

    let restart = async {
        eventually("the POST is sent", || relay.dropped_bytes.load(Relaxed) > BODY_SIZE).await;
        let gateway = west.gateways.remove(0);
        let setup = gateway.setup().clone();
        gateway.stop().await.unwrap();

        let gateway = TestMesh::restart(&setup);
        relay.is_blocked.store(false, Relaxed);
        gateway
    };
    relay.is_blocked.store(true, Relaxed);
    let (response, _gateway) = tokio::join!(east.call(post("/", vec![0; BODY_SIZE])), restart);

    assert_eq!(response.status, 200, "{response:?}");
    assert_eq!(served.load(Relaxed), 1);
}

#[tokio::test]
async fn sent_get_without_an_alternative_waits_for_its_response() {
    let (backend, release, held) = holding_backend().await;
    let (_west, east) = linked(1, backend.address, "http").await;

    let outage = async {
        eventually("the request arrives", || held.load(Relaxed) == 1).await;
        cut(&east, "west").await;
        wait_until_lost(&east).await;
        release.notify_waiters();
        east.signed("chaos stop --all").await;
    };
    assert_eq!(tokio::join!(east.call(get("/")), outage).0.status, 200);
    assert_eq!(held.load(Relaxed), 1);
}

#[tokio::test]
async fn connection_waits_for_the_link() {
    let (_west, east) = linked(1, Backend::echo("").await.address, "tcp").await;
    cut(&east, "west").await;
    wait_until_lost(&east).await;

    let mut client = send_bytes(east.host.listener(IMPORT), "hello").await;
    eventually("the gateway refuses it", || east.gateways[0].metric("starling_tcp_connections_total", &[]) > 5).await;
    east.signed("chaos stop --all").await;
    expect(&mut client, "hello").await;
}

#[tokio::test]
async fn waiting_request_moves_to_a_backend_that_returns() {
    let (_west, east) = linked(1, Backend::fixed("west").await.address, "http").await;
    let local = Backend::fixed("east").await;
    let caller = super::site::as_web(east.mesh.node("web-2"), "orders").start();
    let standby = format!("starling.mesh/standby: {IMPORT}");
    let file = east.mesh.file(&route("orders", &standby, "{ backendRefs: [{ name: orders, port: 80 }] }"));
    east.signed(&format!("apply --force -f {file}")).await;
    wait_for("the standby serves", async { while caller.call(get("/")).await.body != "west" {} }).await;
    cut(&east, "west").await;
    wait_until_lost(&east).await;

    let before = east.gateways[0].metric("starling_requests_total", &[]);
    let start_local = async {
        eventually("the request waits", || east.gateways[0].metric("starling_requests_total", &[]) > before).await;
        east.mesh.node("orders-1").offers("orders", local.address).start()
    };
    assert_eq!(tokio::join!(caller.call(post("/", "order")), start_local).0.body, "east");
}

#[tokio::test]
async fn lost_link_does_not_count_against_the_exported_service() {
    let mut server = Server::start().await;
    let (west, east) = linked(1, server.0.address, "tcp").await;
    let mut all = Vec::new();
    for _ in 0..20 {
        all.push(server.connect(east.host.listener(IMPORT)).await);
    }

    east.signed("delete MeshLink west").await;
    for (_client, server) in all {
        expect_reset(server).await;
    }
    assert_eq!(west.gateways[0].endpoint_state("orders").as_deref(), Some("ready"));
}
