//! A fault that cuts a link.

use std::sync::atomic::Ordering::Relaxed;

use tokio::io::AsyncWriteExt;

use super::site::{EXPORTS, IMPORT, IMPORTS, Site, connect, linked};
use crate::data_plane::backend::{Backend, read_head, status_backend};
use crate::data_plane::client::{expect, get, send_bytes, with_headers};
use crate::data_plane::nodes::{TestNode, eventually, wait_for};

fn hits(node: &TestNode) -> u64 {
    node.metric("starling_fault_hits_total", &[])
}

pub(super) async fn cut(site: &Site, link: &str) {
    site.signed(&format!("chaos partition link={link} --for 5m --force --detach")).await;
    eventually("the cut begins", || hits(&site.gateways[0]) > 0).await;
}

async fn wait_until_served(site: &Site) {
    wait_for("a response", async { while site.call(get("/")).await.status != 200 {} }).await;
}

pub(super) async fn wait_until_lost(site: &Site) {
    eventually("the link is lost", || site.gateways[0].endpoint_state(IMPORT).as_deref() == Some("unhealthy")).await;
}

/// A calling site whose gateway dials from 127.0.0.1, as if all such sites were behind one NAT.
async fn behind_nat(carrier: &'static str) -> Site {
    let mut site = Site::calling(0).await;
    let gateway = site.mesh.node("gw-1").may_run("*/*").carrier(carrier).with("[mesh]\nlink_bind = '127.0.0.1'\n");
    site.gateways.push(gateway.start());
    site
}

#[tokio::test]
async fn cut_spares_another_link_at_the_same_address_and_outlasts_a_restart() {
    let check = async |carrier| {
        let (backend, served) = status_backend(200).await;
        let mut west = Site::new(1, |host| host.offers("orders", backend.address)).await;
        let east = behind_nat(carrier).await;
        let north = behind_nat(carrier).await;
        connect(&west, &east).await;
        west.link("north", &north, EXPORTS).await;
        north.link("west", &west, &format!("{IMPORTS}, {}", west.dial())).await;
        north.host.wait_for_endpoints(IMPORT, 1).await;

        cut(&west, "east").await;
        let impatient = || with_headers(get("/"), &[("starling-timeout", "3s")]);
        assert_ne!(east.call(impatient()).await.status, 200);
        assert_eq!(served.load(Relaxed), 0);
        assert_eq!(north.call(get("/")).await.status, 200);

        let gateway = west.gateways.remove(0).park().await.resume();
        let before = hits(&gateway);
        eventually("east dials again", || hits(&gateway) > before).await;
        assert_eq!(east.call(impatient()).await.error(), (503, "not-served-here"));
        wait_until_served(&north).await;
        assert_eq!(hits(&west.host), 0);
        assert!(gateway.starling("links east").await.stdout.contains("an injected fault cuts it"));

        west.signed("chaos stop partition").await;
        wait_until_served(&east).await;
    };
    tokio::join!(Box::pin(check("quic")), Box::pin(check("tcp")));
}

#[tokio::test]
async fn open_connection_carries_nothing_during_the_cut_and_continues_after_it() {
    let check = async |carrier| {
        let (backend, mut accepted) = Backend::reporting(|mut stream| async move {
            read_head(&mut stream).await;
            stream
        })
        .await;
        let west = Site::new(1, |host| host.offers_protocol("orders", backend.address, "tcp")).await;
        let east = behind_nat(carrier).await;
        connect(&west, &east).await;
        let client = send_bytes(east.host.listener(IMPORT), "hello\r\n\r\n").await;
        let mut ends = [client, wait_for("the connection", accepted.recv()).await.unwrap()];

        cut(&east, "west").await;
        for end in &mut ends {
            end.write_all(b"held").await.unwrap();
        }
        wait_until_lost(&east).await;
        for end in &ends {
            assert_eq!(end.try_read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock, "{carrier}");
        }

        east.signed("chaos stop --all").await;
        for end in &mut ends {
            expect(end, "held").await;
        }
    };
    tokio::join!(Box::pin(check("quic")), Box::pin(check("tcp")));
}

#[tokio::test]
async fn cut_in_a_scenario_counts_calls_on_either_side_and_ends_by_itself() {
    let (west, east) = linked(1, Backend::fixed("west").await.address, "http").await;

    for (site, link) in [(&east, "west"), (&west, "east")] {
        let file = site.mesh.file(&format!("steps:\n- fault: {{ between: [link: {link}], partition: true, for: 4s }}"));
        let command = format!("chaos run {file} --force");
        let calls = async {
            loop {
                east.call(get("/")).await;
            }
        };
        tokio::select! {
            () = site.signed(&command) => {}
            () = calls => {}
        }

        wait_until_served(&east).await;
        let listed = site.host.starling("chaos list -o json").await.json();
        assert_eq!(listed[0]["effect"], format!("partition of link={link}"));
        assert!(listed[0]["program_hits"].as_u64() > Some(0), "{listed}");
    }
}

#[tokio::test]
async fn unknown_link_and_unsupported_combinations_are_refused() {
    let (_west, east) = linked(1, Backend::fixed("west").await.address, "http").await;

    for (fault, code, message) in [
        ("partition link=wesst", 4, "did you mean west?"),
        ("partition link=", 2, "a link name has"),
        ("partition link=west nodes=gw-1", 2, "takes no second group"),
        ("partition link=west --one-way", 2, "in both directions"),
        ("loss link=west --percent 5", 2, "can only be partitioned"),
        ("partition link=west", 2, "orders.default-at-west loses all its endpoints"),
    ] {
        east.mesh.signed(&east.host, &format!("chaos {fault} --for 1m")).await.fails(code, message);
    }

    let document = "apiVersion: starling/v1\nkind: Fault\nmetadata: { name: cut }\n\
                    spec: { between: [{ link: north }], partition: true, for: 1m }";
    east.mesh.apply_text(&east.host, document).await.fails(4, "no link is called 'north'");
    east.apply(&document.replace("north", "west")).await;
    wait_until_lost(&east).await;
}
