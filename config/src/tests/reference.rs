use std::collections::BTreeSet;

use super::*;

const START: &str = "<!-- keys: ";
const END: &str = "<!-- end of keys -->";

/// `UPDATE_REFERENCE=1 cargo test -p starling-config reference` writes the tables.
#[test]
fn reference_has_the_tables_of_all_sections() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/configuration.md");
    let page = std::fs::read_to_string(path).unwrap();
    let names = page.split(START).skip(1).map(|rest| rest.split_once(" -->").unwrap().0);
    let names: Vec<&str> = names.collect();
    let mut parts = page.split(START);
    let mut expected = parts.next().unwrap().to_owned();
    for (part, name) in parts.zip(&names) {
        let table = super::reference(name, &[&names[..], &["egress.route"]].concat())
            .unwrap_or_else(|| panic!("no section is called {name}"));
        let (_, after) = part.split_once(END).unwrap_or_else(|| panic!("{END} is missing after {name}"));
        expected += &[START, name, " -->\n", &table, END, after].concat();
    }
    if std::env::var_os("UPDATE_REFERENCE").is_some() {
        std::fs::write(path, &expected).unwrap();
    } else if let Some((old, new)) = page.lines().zip(expected.lines()).find(|(old, new)| old != new) {
        panic!(
            "{path} differs from the key table:\n- {old}\n+ {new}\nrun: UPDATE_REFERENCE=1 cargo test -p starling-config reference"
        );
    }
    let missing: BTreeSet<_> = SCHEMA.iter().map(|row| row.key).filter(|key| !names.contains(key)).collect();
    assert!(missing.is_empty(), "{path} has no table of {missing:?}");
}

fn read(set: &[&str]) -> Config {
    let set = ["node.name=web-1"].iter().chain(set).map(ToString::to_string).collect();
    load(&Sources { set, ..Sources::default() }, &host()).unwrap().config
}

#[test]
fn keys_that_need_a_restart_are_named_and_keep_their_values() {
    let running = read(&[]);
    let mut config = read(&["node.shards=7", "mesh.quic_port=9", "mesh.seeds=10.0.0.2:1", "log.level=debug"]);
    let changes = config.keep_restart_keys(&running);
    assert_eq!(changes.restart, ["node.shards", "mesh.quic_port"]);
    assert_eq!(changes.applied, ["mesh.seeds", "log.level"]);
    assert_eq!((&config.node, config.mesh.quic_port), (&running.node, running.mesh.quic_port));
}

#[test]
fn ports_are_a_list_of_numbers_or_text_with_commas() {
    assert!(read(&[]).capture.shut.is_empty());
    assert_eq!(read(&["capture.shut=8080, 9090"]).capture.shut, [8080, 9090].into());
    assert_eq!(read(&["dns.private_domains=Corp.example.,lan"]).dns.private_domains, ["corp.example", "lan"]);
}

#[test]
fn reference_names_the_keys_that_need_a_restart() {
    let page = include_str!("../../../docs/reference/configuration.md");
    let section = page.split("\n## ").find(|section| section.starts_with("Reload")).unwrap();
    for schema::SectionRows { name, rows, .. } in schema::sections("", &SCHEMA) {
        for row in rows {
            let key = format!("`{name}.{}`", row.key);
            assert_eq!(section.contains(&key), row.restart || key == "`identity.dir`", "{key}");
        }
    }
}
