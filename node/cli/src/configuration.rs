//! `starling validate` and `starling reload`: check a configuration, and apply it to the running agent.

mod changed_defaults;

use clap::Args;
use serde::Serialize;
use serde_json::json;
use starling_admin::{Client, ReloadReport};
use starling_config::{self as config, ConfigError, ConfigProblem, Host, Loaded, SetValue};
use starling_identity::ca;
use starling_identity::{Identity, IdentityFiles};
use starling_proto::Finding;
use starling_proto::release::PREVIOUS_RELEASE;

use crate::args::{Configuration, Global};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, Listing, column, counted, print_document, write_stdout};
use crate::runtime::block_on;

#[derive(Debug, Args)]
pub(super) struct ValidateArguments {
    #[command(flatten)]
    configuration: Configuration,
    /// Check only the configuration, not the identity files: for a configuration of another host
    #[arg(long)]
    no_files: bool,
    /// Also check that the running agent could restart: no other program may have its ports, no member may be too old, and
    /// no new default may refuse calls that work now
    #[arg(long, conflicts_with = "no_files")]
    restart: bool,
}

pub(super) fn validate(global: &Global, arguments: ValidateArguments) -> Result<(), Failure> {
    let Configuration { main, config_text, .. } = &arguments.configuration;
    if global.ssh.is_some() && main.config.is_none() && config_text.is_none() {
        let hint = "run it there, with `ssh HOST sudo starling validate`; for a file of this machine, name it with -c";
        return Err(Failure::new(Exit::Usage, "this command reads local files, not those of a host of ssh://", hint));
    }

    let loaded = config::load(&arguments.configuration.sources(), &Host::detect());
    if arguments.restart
        && let Ok(loaded) = &loaded
    {
        check_releases(global, loaded)?;
    }

    let checked = loaded.and_then(|mut loaded| {
        if !arguments.no_files {
            check_host(&mut loaded)?;
        }
        if arguments.restart {
            check_ports(global, &mut loaded)?;
        }
        // Instances are named after the node, whose name may come from the certificate.
        starling_agent::check_catalog_limits(&loaded)?;
        Ok(loaded)
    });

    let is_structured = matches!(global.output, Format::Json | Format::Yaml);
    if arguments.restart
        && let Ok(loaded) = &checked
    {
        changed_defaults::check(global, loaded)?;
    }

    match checked {
        Ok(loaded) if is_structured => print_document(global.output, &summary(&loaded, arguments.no_files)),
        Ok(loaded) => {
            let config = &loaded.config;
            let services = counted(config.services.len(), "service");
            let listeners = counted(config.listeners.len(), "listener");
            write_stdout(&format!("ok: node {}, {services}, {listeners}\n", config.node.name))?;
            // Warnings go to stderr, so that stdout stays parseable.
            for warning in &loaded.warnings {
                output::report_multiline(&Finding::warning(warning.to_string()));
            }
            if global.output == Format::Name {
                Ok(())
            } else {
                print_values(global.output, &loaded, arguments.no_files)
            }
        }
        Err(error) if is_structured => {
            print_document(global.output, &json!({ "valid": false, "problems": problems(error.problems()) }))?;
            Err(Failure::new(Exit::Failed, counted(error.problems().len(), "problem"), ""))
        }
        Err(error) => Err(error.into()),
    }
}

/// Checks what the agent needs on this host, and reports all errors at once.
pub(super) fn check_host(loaded: &mut Loaded) -> Result<(), ConfigError> {
    let identity = load_identity(loaded, &IdentityFiles::default());
    let expiring = starling_agent::certificate_warnings(loaded, identity.as_ref().ok());
    loaded.warnings.extend(expiring);
    ConfigError::all([identity.map(drop), starling_agent::check_files(loaded)])
}

/// Checks that this program works with the running agent and its members. Without an agent, there is nothing to replace.
fn check_releases(global: &Global, loaded: &Loaded) -> Result<(), Failure> {
    let client = Client::new(&loaded.config.admin.socket, global.timeout);
    let Ok((_, body)) = block_on(async { Ok(client.get_raw("/v1/members").await?) }) else { return Ok(()) };

    let members: Vec<_> = serde_json::from_slice(&body)
        .map_err(|error| Failure::failed(format!("the running agent does not list its members: {error}")))?;
    starling_admin::check_releases(&members).map_err(|outdated| {
        let cause = format!("{outdated}, and this release works only with {PREVIOUS_RELEASE} or later");
        let hint = format!(
            "upgrade every host to {PREVIOUS_RELEASE} first; or stop the agents of earlier releases, and wait until no member lists them as up"
        );
        Failure::new(Exit::Failed, cause, hint)
    })
}

/// Checks that each configured port is free, or belongs to the running agent.
fn check_ports(global: &Global, loaded: &mut Loaded) -> Result<(), ConfigError> {
    let client = Client::new(&loaded.config.admin.socket, global.timeout);
    let Ok(status) = block_on(async { Ok(client.status().await?) }) else {
        let warning = loaded.key("admin.socket").problem("no agent responds, so the ports were not checked", "");
        loaded.warnings.push(warning);
        return Ok(());
    };

    let mut own_ports = starling_agent::listener_ports(&status.ways);
    own_ports.extend([status.node.address.port(), status.node.gossip_port]);
    own_ports.extend(status.ports);
    starling_agent::check_addresses(loaded, &own_ports)
}

/// One value with its source.
#[derive(Debug, Serialize)]
struct EffectiveValue {
    key: String,
    value: serde_json::Value,
    from: String,
}

const VALUES: Listing<EffectiveValue> = Listing {
    columns: &[
        column("KEY", |setting| setting.key.clone()),
        column("VALUE", |setting| unquoted(&setting.value)),
        column("FROM", |setting| setting.from.clone()),
    ],
    name: |setting| setting.key.clone(),
    empty: "every value is the default",
};

/// Formats a value without JSON quotes.
fn unquoted(value: &serde_json::Value) -> String {
    match value {
        serde_json::Value::String(text) => text.clone(),
        serde_json::Value::Array(list) => list.iter().map(unquoted).collect::<Vec<_>>().join(", "),
        serde_json::Value::Object(table) => {
            table.iter().map(|(key, value)| format!("{key}={}", unquoted(value))).collect::<Vec<_>>().join(", ")
        }
        other => other.to_string(),
    }
}

/// All values that are not defaults: configured ones, and those from this host and its certificate.
fn values(loaded: &Loaded, no_files: bool) -> Vec<EffectiveValue> {
    let given = loaded.values.iter().map(|SetValue { key, value }| EffectiveValue {
        key: key.path.clone(),
        value: value.clone(),
        from: key.location.to_string(),
    });

    let is_set = |path: &str| loaded.values.iter().any(|given| given.key.path == path);
    let config = &loaded.config;
    let name_source = if no_files { "the host name" } else { "the certificate" };
    let found = [
        ("node.name", config.node.name.clone(), name_source),
        ("mesh.advertise", config.mesh.advertise.to_string(), "the default route"),
    ];
    let found = found.into_iter().filter(|(key, ..)| !is_set(key)).map(|(key, value, from)| EffectiveValue {
        key: key.to_owned(),
        value: value.into(),
        from: from.to_owned(),
    });
    found.chain(given).collect()
}

fn print_values(format: Format, loaded: &Loaded, no_files: bool) -> Result<(), Failure> {
    for file in &loaded.files {
        write_stdout(&format!("read: {}\n", file.display()))?;
    }
    write_stdout("\n")?;
    VALUES.print(format, &values(loaded, no_files))
}

/// Loads the configured identity and checks it against the configuration. `unwritten` overrides the files on disk.
pub(super) fn load_identity(loaded: &mut Loaded, unwritten: &IdentityFiles) -> Result<Identity, ConfigError> {
    let dir = loaded.config.identity.dir.clone();
    let key = loaded.key("identity.dir");
    let warnings = ca::check_permissions(&dir).into_iter();
    loaded.warnings.extend(warnings.map(|warning| key.problem(warning.to_string(), warning.hint)));

    let identity = Identity::load_with(&dir, unwritten).map_err(|error| {
        // If the identity exists, the error has its own hint.
        let has_certificate = dir.join("node.crt").exists();
        let hint = if has_certificate {
            ""
        } else {
            "set identity.dir to a directory that `starling ca issue --out DIR` wrote"
        };
        ConfigError::from(key.problem(error.to_string(), hint))
    })?;

    loaded.check_certificate(identity.spiffe().node(), identity.services(), identity.is_from_enroller())?;
    loaded.check_host()?;

    if loaded.config.mesh.seeds.is_empty() {
        loaded.config.mesh.seeds = starling_membership::stored_seeds(&dir);
    }
    Ok(identity)
}

fn summary(loaded: &Loaded, no_files: bool) -> serde_json::Value {
    let config = &loaded.config;
    json!({
        "valid": true,
        "problems": [],
        "node": config.node.name,
        "address": config.mesh.address().quic(),
        "services": config.services.iter().map(|service| &service.name).collect::<Vec<_>>(),
        "warnings": problems(&loaded.warnings),
        "files": loaded.files,
        "values": values(loaded, no_files),
    })
}

fn problems(problems: &[ConfigProblem]) -> Vec<serde_json::Value> {
    let problem = |problem: &ConfigProblem| {
        let ConfigProblem { location, key, cause, hint } = problem;
        json!({ "place": location.to_string(), "key": key, "problem": cause, "hint": hint })
    };
    problems.iter().map(problem).collect()
}

pub(super) async fn reload(global: &Global) -> Result<(), Failure> {
    print_changes(global, &global.client().reload().await?)
}

pub(super) fn print_changes(global: &Global, report: &ReloadReport) -> Result<(), Failure> {
    for warning in &report.warnings {
        output::report_multiline(&Finding::warning(warning));
    }
    match global.output {
        Format::Json | Format::Yaml => print_document(global.output, report),
        Format::Name => Ok(write_stdout(&lines(report.changes.iter().map(|change| &change.what)))?),
        Format::Table | Format::Wide => Ok(write_stdout(&reload_text(report))?),
    }
}

fn lines<T: ToString>(items: impl Iterator<Item = T>) -> String {
    items.map(|item| item.to_string() + "\n").collect()
}

fn reload_text(report: &ReloadReport) -> String {
    let mut text = lines(report.changes.iter());
    if !report.restart.is_empty() {
        text += "need a restart of the agent: ";
        text += &report.restart.join(", ");
        text.push('\n');
    }
    if text.is_empty() { "nothing changed\n".to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_admin::ChangeReport;

    #[test]
    fn reload_output_lists_changes_and_keys_that_need_a_restart() {
        let change = |change: &str, what: &str| ChangeReport { change: change.to_owned(), what: what.to_owned() };
        let changes = vec![change("added", "service stock"), change("changed", "log.level")];
        let report = ReloadReport {
            changes,
            restart: vec!["node.shards".to_owned(), "dns.suffix".to_owned()],
            warnings: Vec::new(),
        };
        let expected = "added service stock\nchanged log.level\nneed a restart of the agent: node.shards, dns.suffix\n";
        assert_eq!(reload_text(&report), expected);
        assert_eq!(
            reload_text(&ReloadReport { changes: Vec::new(), restart: Vec::new(), warnings: Vec::new() }),
            "nothing changed\n"
        );
    }
}
