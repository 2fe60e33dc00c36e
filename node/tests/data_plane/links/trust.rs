//! What both owners must list, and what happens when they change it.

use tokio::io::AsyncReadExt;

use super::site::{EXPORTS, IMPORT, IMPORTS, Site, connect, linked};
use crate::data_plane::backend::Backend;
use crate::data_plane::client::{call, expect, get, send_bytes};
use crate::data_plane::nodes::{eventually, wait_for};

#[tokio::test]
async fn only_services_and_callers_that_both_owners_list_cross() {
    let backend = Backend::fixed("west").await;
    let west = Site::new(1, |host| {
        ["orders", "billing", "stock"].into_iter().fold(host, |host, name| host.offers(name, backend.address))
    })
    .await;
    let east = Site::new(1, |host| host.may_run("cart").with_listener(IMPORT).with("source = 'cart'\n")).await;
    west.link("east", &east, "exports: [{ service: orders, from: [web] }, { service: stock, from: ['*/*'] }]").await;
    east.link("west", &west, &format!("imports: [orders, billing], {}", west.dial())).await;
    east.host.wait_for_endpoints(IMPORT, 1).await;

    let services: Vec<_> = east.host.source.services().iter().map(|service| service.name.to_string()).collect();
    assert_eq!(services, [IMPORT]);
    assert_eq!(east.host.source.members().len(), 2);

    let response = east.call(get("/")).await;
    assert_eq!(response.error(), (403, "denied"));
    assert_eq!(response.explanation()["detail"], "link west: the export of orders does not list the caller cart");
    assert!(backend.requests().is_empty());
}

#[tokio::test]
async fn open_connection_ends_when_its_caller_is_no_longer_listed() {
    let (west, east) = linked(1, Backend::echo("hi").await.address, "tcp").await;
    let mut stream = send_bytes(east.host.listener(IMPORT), "").await;
    expect(&mut stream, "hi").await;

    west.link("east", &east, "exports: [{ service: orders, from: [cart] }]").await;
    assert!(wait_for("the end", stream.read_u8()).await.is_err());
}

#[tokio::test]
async fn either_owner_ends_and_restores_the_link_alone() {
    let (west, east) = linked(1, Backend::fixed("west").await.address, "http").await;

    west.signed("delete MeshLink east").await;
    east.host.wait_for_endpoints(IMPORT, 0).await;
    assert_eq!(east.call(get("/")).await.error(), (503, "not-served-here"));
    west.link("east", &east, EXPORTS).await;
    east.host.wait_for_endpoints(IMPORT, 1).await;

    east.signed("delete MeshLink west").await;
    eventually("the import is gone", || east.host.endpoints(IMPORT).is_empty()).await;
    east.link("west", &west, &format!("{IMPORTS}, {}", west.dial())).await;
    east.host.wait_for_endpoints(IMPORT, 1).await;
    assert_eq!(east.call(get("/")).await.body, "west");
}

#[tokio::test]
async fn importing_gateway_refuses_a_caller_of_another_link() {
    let backend = Backend::fixed("west").await;
    let west = Site::new(1, |host| host.offers("orders", backend.address)).await;
    let east = Site::calling(1).await;
    connect(&west, &east).await;
    west.link("east", &east, "exports: [{ service: orders, from: ['*/*'] }]").await;
    east.link("north", &Site::calling(0).await, IMPORTS).await;

    let foreign =
        east.mesh.node("other").may_run("*/*").with_listener(IMPORT).with("source = 'web.default-at-north'\n").start();
    foreign.wait_for_endpoints(IMPORT, 1).await;
    let response = call(foreign.listener(IMPORT), get("/")).await;

    assert_eq!(response.explanation()["detail"], "link west: a call cannot cross a second link");
    assert!(backend.requests().is_empty());
}
