use std::fmt::Write;

use super::config::SCHEMA;
use super::schema::{Row, SectionRows, sections};

/// The table of a section for `docs/reference/configuration.md`, with the keys of the sections in it but for
/// those in `separate`. `[[route]]` has the keys of `[service.route]`, which are not repeated. `None`: there is no section `name`.
#[must_use]
pub fn reference(name: &str, separate: &[&str]) -> Option<String> {
    fn add(prefix: &str, rows: &[Row], separate: &[&str], table: &mut String) {
        for Row { key, kind, default, text, keys, .. } in rows {
            let path = format!("{prefix}.{key}");
            // Writing into a string does not fail.
            let _ = writeln!(table, "| `{path}` | {kind} | {default} | {text} |");
            if !separate.contains(&&*path) {
                add(&path, keys, separate, table);
            }
        }
    }
    let SectionRows { rows, .. } = sections("", &SCHEMA).into_iter().find(|section| section.name == name)?;
    let mut table = "| key | type | default | description |\n| --- | --- | --- | --- |\n".to_owned();
    add(name, if name == "route" { &rows[..1] } else { rows }, separate, &mut table);
    Some(table)
}
