//! The command `starling-launcher`, with `true` in place of `starling`.

use std::process::Command;

#[test]
fn second_node_gets_the_first_as_seed_and_merged_configuration() {
    let dir = tempfile::tempdir().unwrap();
    let launch = |name: &str, more: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_starling-launcher"));
        let output = command.arg("true").arg(dir.path()).arg(name).args(more).args(["--", "echo"]).output().unwrap();
        let file = dir.path().join(name).join("starling.toml");
        assert_eq!(output.stdout, format!("true agent -c {}\n", file.display()).as_bytes(), "{output:?}");
        std::fs::read_to_string(file).unwrap().parse::<toml::Table>().unwrap()
    };
    assert!(!launch("a", &["--ip", "127.0.1.1", "--own-host"]).contains_key("proxy"));
    let listener = "[[listener]]\nservice = 'orders'";
    let second = launch("b", &["--config", "node.shards = 2", "--config", listener, "--config", listener]);
    assert_eq!(second["mesh"]["seeds"], vec!["127.0.1.1:7947"].into());
    assert_eq!((&second["node"]["name"], &second["node"]["shards"]), (&"b".into(), &2.into()));
    assert_eq!(second["proxy"]["http"], "off".into());
    assert_eq!(second["listener"].as_array().unwrap().len(), 2);
}
