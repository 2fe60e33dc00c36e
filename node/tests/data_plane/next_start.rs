//! A running agent, and a configuration on disk with which it could not start again.

use std::net::TcpListener;

use super::backend::Backend;
use super::nodes::{Process, TestMesh};

/// What `check` says about the files on disk.
async fn finding(node: &Process) -> Option<String> {
    let output = node.setup.starling("check -o json").await;
    let reports: Vec<serde_json::Value> = serde_json::from_str(&output.stdout).unwrap();
    let report = reports.iter().find(|report| report["check"] == "configuration")?;

    assert!(report["state"] == "failed" && output.code == Some(1), "{output:?}");
    Some(report.to_string())
}

#[tokio::test]
async fn check_and_validate_report_a_typo_and_a_taken_port_until_they_are_fixed() {
    let backend = Backend::fixed("ok").await;
    let mesh = TestMesh::new();
    let node = mesh.node("orders-1").offers("orders", backend.address).with_listener("orders").spawn();
    node.wait_for_endpoints("orders", 1).await;

    let config = node.setup.node.config();
    let validate = format!("validate --restart -c {}", config.display());
    let file = config.with_file_name("conf.d").join("new.toml");
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();

    let other_program = TcpListener::bind((node.setup.ip, 0)).unwrap();
    let listener =
        format!("[[listener]]\naddress = \"{}\"\nservice = \"orders\"\n", other_program.local_addr().unwrap());

    for (text, cause) in
        [("[log]\nlevl = \"info\"\n", "new.toml:2: log.levl: unknown key"), (&listener, "cannot listen on")]
    {
        std::fs::write(&file, text).unwrap();
        let found = finding(&node).await;
        assert!(found.as_ref().is_some_and(|found| found.contains(cause)), "{found:?}");
        node.setup.starling(&validate).await.fails(1, cause);
    }

    drop(other_program);
    assert_eq!(finding(&node).await, None);
    node.setup.starling(&validate).await.succeeds();
}
