//! `source_address`: the address that programs see as their client.

use tokio::io::AsyncWriteExt;

use super::backend::Backend;
use super::client::exchange;
use super::nodes::{TestMesh, pair_with, wait_for};

async fn address_teller() -> Backend {
    Backend::raw(|mut stream| async move {
        if let Ok(client) = stream.peer_addr() {
            let _ = stream.write_all(client.ip().to_string().as_bytes()).await;
        }
    })
    .await
}

#[tokio::test]
async fn program_sees_the_source_address_and_check_refuses_a_disguised_localhost() {
    let backend = address_teller().await;

    for (keys, seen, fails) in [
        ("[defaults]\nsource_address = '127.0.0.6'", "127.0.0.6", true),
        ("source_address = '127.0.0.1'\n[defaults]\nsource_address = '127.0.0.6'", "127.0.0.1", false),
    ] {
        let (_mesh, orders, web) = pair_with(backend.address, &format!("protocol = 'tcp'\n{keys}"), "").await;
        assert_eq!(exchange(web.listener("orders"), "").await, seen);

        let check = orders.starling("check").await;
        let is_failure = |line: &str| line.starts_with("failed") && line.contains("localhost");
        assert_eq!(check.stdout.lines().any(is_failure), fails, "{check:?}");
    }
}

#[tokio::test]
async fn registered_service_follows_a_reloaded_default_unless_it_has_its_own() {
    let address = address_teller().await.address.to_string();
    let mesh = TestMesh::new();
    let web = mesh.node("web-1").with_listener("db").start();
    let db = mesh.node("db-1").may_run("db").offers("other", address.parse().unwrap()).spawn();
    web.wait_for_endpoints("other", 1).await;

    let node = &db.setup.node;
    let register = |more: &[&str]| {
        node.command(&["register", "db", "--protocol=tcp", "--address", &address]).args(more).output().unwrap()
    };
    assert!(register(&[]).status.success());
    web.wait_for_endpoints("db", 1).await;

    let config = std::fs::read_to_string(node.config()).unwrap();
    std::fs::write(node.config(), config + "[defaults]\nsource_address = '127.0.0.6'\n").unwrap();
    assert!(node.command(&["reload"]).output().unwrap().status.success());
    assert_eq!(exchange(web.listener("db"), "").await, "127.0.0.6");

    assert!(register(&["--source-address=127.0.0.7"]).status.success());
    let refused = register(&["--source-address=::1"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("::1 cannot connect to 127.0.0.1"), "{refused:?}");
    let refused = register(&["--source-address=192.0.2.1"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("does not have the source_address"), "{refused:?}");
    assert_eq!(exchange(web.listener("db"), "").await, "127.0.0.7");
}

#[tokio::test]
async fn tcp_health_check_does_not_use_the_address_of_the_callers() {
    let (backend, mut clients) = Backend::reporting(|stream| async move { stream.peer_addr().unwrap().ip() }).await;
    let mesh = TestMesh::new();
    let db = mesh.node("db-1").offers_protocol("db", backend.address, "tcp");
    let _db = db.with("source_address = '127.0.0.6'\nhealth = { tcp = true }\n").start();

    assert_eq!(wait_for("a check", clients.recv()).await.unwrap().to_string(), "127.0.0.1");
}
