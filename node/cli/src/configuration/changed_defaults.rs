//! The part of `validate --restart` that runs beside an agent of 0.5.0: which working calls would the new defaults refuse?
//!
//! Every line that a hint suggests is valid in 0.5.0, so that users can apply it first, and can roll back.

mod containers;
mod homes;
mod proxies;
mod settings;
mod siblings;

use serde_json::json;
use starling_admin::Client;
use starling_config::Loaded;
use starling_policy::Policies;
use starling_proto::Severity;

use crate::args::Global;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, counted, print_document};
use crate::runtime::block_on;

starling_proto::until_protocol!(6, "delete `changed_defaults`, and the note on new defaults in the package's scripts");

/// Prints what has to change before the upgrade, and fails if there is anything.
pub(super) fn check(global: &Global, loaded: &Loaded) -> Result<(), Failure> {
    let client = Client::new(&loaded.config.admin.socket, global.timeout);
    let Ok(status) = block_on(async { Ok(client.status().await?) }) else { return Ok(()) };
    if status.protocol != 0 {
        return Ok(());
    }

    let mut findings = settings::check(loaded, &settings::registrations(&loaded.config)?);
    findings.extend(proxies::check(loaded, &status.ways));

    let documents = block_on(async { Ok(client.signed_documents().await?) })?;
    let policies = Policies::of_store(&starling_apply::store_of(&documents)?);
    findings.extend(block_on(containers::check(&client, &policies))?);
    findings.extend(block_on(siblings::check(&client, &status.node.name, policies))?);

    for finding in block_on(homes::check(&client, &status.node.name))? {
        if finding.severity == Severity::Error {
            findings.push(finding);
        } else {
            output::report_multiline(&finding);
        }
    }
    if findings.is_empty() {
        return Ok(());
    }

    if matches!(global.output, Format::Json | Format::Yaml) {
        let problems = findings.iter().map(
            |finding| json!({ "place": finding.place, "key": "", "problem": finding.message, "hint": finding.hint }),
        );
        print_document(global.output, &json!({ "valid": false, "problems": problems.collect::<Vec<_>>() }))?;
    } else {
        findings.iter().for_each(output::report_multiline);
    }

    let cause =
        format!("the defaults of this release may refuse calls that work now: {}", counted(findings.len(), "problem"));
    let hint = format!(
        "make these changes, and run `{}`; without the package, repeat `starling capture install` before `starling reload`. \
         The agent's next start applies the new defaults in any case",
        settings::RELOAD
    );
    Err(Failure::new(Exit::Failed, cause, hint))
}
