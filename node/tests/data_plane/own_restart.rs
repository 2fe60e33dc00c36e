//! A node that restarts uses the services of its last run until it reaches the mesh.

use tokio::io::AsyncWriteExt;

use crate::backend::Backend;
use crate::caller::{call, expect, get, send_bytes};
use crate::hosts::{World, eventually};

#[tokio::test]
async fn clients_wait_for_a_host_that_is_off_while_their_node_restarts() {
    let (http, tcp) = (Backend::says("ok").await, Backend::echo("").await);
    let world = World::new();
    let orders =
        world.node("orders-1").offers("orders", http.address).offers_speaking("db", tcp.address, "tcp").start();
    let web = world.node("web-1").reaches("orders").reaches("db").start();
    web.finds("orders", 1).await;
    web.finds("db", 1).await;
    let (web_place, orders_place) = (web.place().clone(), orders.place().clone());
    web.stop().await.unwrap();
    orders.stop().await.unwrap();

    let web = World::restart(&web_place);
    eventually("the services of the last run are known", || web.endpoints("db").len() == 1).await;
    let request = tokio::spawn(call(web.way("orders"), get("/")));
    let mut connection = send_bytes(web.way("db"), "PING\r\n").await;
    eventually("the connection waits", || web.metric("starling_tcp_open_connections", &[]) == 1).await;
    let _orders = World::restart(&orders_place);
    assert_eq!(request.await.unwrap().body, "ok");
    connection.write_all(b"QUIT\r\n").await.unwrap();
    expect(&mut connection, "PING\r\nQUIT\r\n").await;
}
