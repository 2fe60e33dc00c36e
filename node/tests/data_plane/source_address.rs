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
async fn program_sees_the_source_address_and_its_absence_is_a_warning() {
    let backend = address_teller().await;

    for (keys, seen, is_warned) in [
        ("", "127.0.0.1", true),
        ("[defaults]\nsource_address = '127.0.0.6'", "127.0.0.6", false),
        ("source_address = '127.0.0.1'\n[defaults]\nsource_address = '127.0.0.6'", "127.0.0.1", false),
    ] {
        let (_mesh, orders, web) = pair_with(backend.address, &format!("protocol = 'tcp'\n{keys}"), "").await;
        assert_eq!(exchange(web.listener("orders"), "").await, seen);

        let validated = orders.starling(&format!("validate -c {}", orders.setup().node.config().display())).await;
        assert_eq!(validated.succeeds().stderr.contains("source_address"), is_warned);
        assert_eq!(orders.starling("check").await.stdout.contains("source_address"), is_warned);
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
