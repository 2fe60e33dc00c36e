//! Takeovers of the gateways of a link.

use std::sync::atomic::Ordering::Relaxed;

use super::site::{IMPORT, Site, connect};
use crate::data_plane::nodes::Process;
use crate::data_plane::restarts::{Server, assert_works};
use crate::data_plane::takeover::{Load, Stream, backend};

/// Starts the only gateway of a site again, in a process of its own.
async fn spawn_gateway(site: &mut Site) -> Process {
    let gateway = site.gateways.remove(0);
    let setup = gateway.setup().clone();
    gateway.stop().await.unwrap();

    let process = Process { agent: setup.node.start(&[]).unwrap(), setup };
    process.wait_for_log(" ready ").await;
    process
}

#[tokio::test]
async fn stream_and_requests_continue_while_both_gateways_are_taken_over() {
    let (orders, runs) = backend().await;
    let mut west = Site::new(1, |host| host.offers_protocol("orders", orders.address, "http")).await;
    let mut east = Site::calling(1).await;
    connect(&west, &east).await;

    let gateways = [spawn_gateway(&mut west).await, spawn_gateway(&mut east).await];
    east.host.wait_for_endpoints(IMPORT, 1).await;
    let mut stream = Stream::open(east.host.listener(IMPORT)).await;
    let load = Load::start(east.host.listener(IMPORT));

    let mut successors = Vec::new();
    for gateway in &gateways {
        let second = gateway.take_over().await;
        stream.assert_works().await;
        successors.push(second.take_over().await);

        let mut without_streams = second;
        assert!(without_streams.exit().await.success());
        stream.assert_works().await;
    }
    assert_eq!(load.stop().await, runs.load(Relaxed));
}

#[tokio::test]
async fn connection_outlasts_the_retired_processes_of_both_gateways() {
    let mut server = Server::start().await;
    let mut west = Site::new(1, |host| host.offers_protocol("orders", server.0.address, "tcp")).await;
    let mut east = Site::calling(1).await;
    connect(&west, &east).await;

    let gateways = [spawn_gateway(&mut west).await, spawn_gateway(&mut east).await];
    east.host.wait_for_endpoints(IMPORT, 1).await;
    let mut ends = server.connect(east.host.listener(IMPORT)).await;

    let mut successors = Vec::new();
    for mut gateway in gateways {
        successors.push(gateway.take_over().await);
        assert_works(&mut ends).await;
        assert!(gateway.exit().await.success());
        assert_works(&mut ends).await;
    }
}
