//! `starling split`: sets the weights of the versions of a service, in a new route or in the one that it has.

use clap::Args;
use serde_json::json;
use starling_apply::managed::check_unmanaged;
use starling_apply::{Assignment, Instances, MemberVersions, Split, Unweighted, destination, parent_port, table_of};
use starling_documents::Refusal;
use starling_proto::{ServiceName, joined};
use starling_routes::{AFFINITY, KEEP_VERSION, Route, Rule, SPLIT_BY};

use crate::args::{Global, service};
use crate::documents::apply::{ChangeArguments, sign_and_publish};
use crate::documents::file::manifest_of;
use crate::failure::{Exit, Failure};
use crate::output::{Format, print_document, sanitize};
use crate::protection::Proposal;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Service, such as orders, or orders.shop for the namespace shop
    #[arg(value_parser = service)]
    service: ServiceName,
    /// Weights, such as v1=95 v2=5 or 1.4.2=0 1.5.0=100. Backends that are not named keep theirs
    #[arg(required = true, value_name = "VERSION=WEIGHT")]
    weights: Vec<Assignment>,
    /// Keep each user at one version, by keys such as header:x-user-id or cookie:session; the mesh sets
    /// cookie:starling-user itself
    #[arg(long, value_name = "KEY,…")]
    by: Option<String>,
    /// Keep the version along the call chain, with all routes that have this name
    #[arg(long, value_name = "NAME")]
    affinity: Option<String>,
    /// The rule to change, if several split: its name or number, or ROUTE/NAME or ROUTE/NUMBER
    #[arg(long)]
    rule: Option<String>,
    #[command(flatten)]
    change: ChangeArguments,
}

pub(super) async fn run(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let Arguments { service, weights, by, affinity, rule, change } = arguments;
    for (at, one) in weights.iter().enumerate() {
        if weights[..at].iter().any(|other| other.name == one.name) {
            return Err(Failure::new(Exit::Usage, format!("{} is named twice", one.name), ""));
        }
    }

    let signing = change.signer.open(global).await?;
    let table = table_of(&signing.present);
    let instances = Instances::load(&global.client(), [].into_iter()).await;
    let mut split = Split::new(&signing.present, &table, instances.as_ref(), service, rule.as_deref(), weights)?;

    for (key, value) in [(SPLIT_BY, by), (AFFINITY, affinity)] {
        if let Some(value) = value {
            split.document["metadata"]["annotations"][key] = json!(value);
        }
    }
    if (by.is_some() || affinity.is_some()) && split.needs_keep_version() && all_members_keep_versions(global).await {
        split.document["metadata"]["annotations"][KEEP_VERSION] = json!("on");
    }

    let manifests = [manifest_of(&split.document)?];
    let route = manifests[0].route(&signing.present, None).expect("it is a valid route");
    let instances = Instances::load(&global.client(), [&*route].into_iter()).await;
    let describe = |rule: &Rule| destination(instances.as_ref(), service, parent_port(&route, service), rule, service);

    warn_of_unweighted(&split, &route, describe)?;
    if !change.force {
        check_unmanaged(&signing.present, &route.name)?;
        let checked = split.check(&route, instances.as_ref());
        checked.map_err(|refusal| Refusal { message: sanitize(&refusal.message), ..refusal })?;
    }

    let Split { document, index, .. } = split;
    let proposal = Proposal::load(global, Some(&signing.present), &manifests).await;
    let changed = sign_and_publish(global, &signing, &proposal, change, Some(index)).await?;
    // With an agent, the effect has been printed.
    if instances.is_none() {
        eprintln!("{}: rule {}: {}", route.name, index + 1, sanitize(&describe(&route.rules[index])));
    }

    if matches!(global.output, Format::Json | Format::Yaml) && changed.is_permanent() {
        return print_document(global.output, &document);
    }
    if matches!(global.output, Format::Table | Format::Wide) {
        print_document(Format::Yaml, &document)?;
        // Only a change that is not yet final needs more words.
        if changed.is_permanent() {
            return Ok(());
        }
    }
    changed.report(global, &signing, change).await
}

/// Warns otherwise: an older member would ignore a route with [`KEEP_VERSION`].
async fn all_members_keep_versions(global: &Global) -> bool {
    let doubt = match MemberVersions::load(&global.client()).await {
        None => "no agent tells the versions of the members".to_owned(),
        Some(MemberVersions { older, .. }) if !older.is_empty() => format!("{} run an older version", joined(older)),
        Some(MemberVersions { unknown, .. }) if !unknown.is_empty() => format!("{} do not respond", joined(unknown)),
        Some(_) => return true,
    };

    eprintln!(
        "warning: users may change the version when they get a cookie, and between services: {}\n  hint: run the command \
         again when all members are up and upgraded",
        sanitize(&doubt)
    );
    false
}

/// Warns of requests that the weights do not decide, and refuses a weight for the standby.
fn warn_of_unweighted(split: &Split<'_>, route: &Route, describe: impl Fn(&Rule) -> String) -> Result<(), Failure> {
    for finding in split.unweighted(route) {
        match finding {
            Unweighted::Standby(backend) => {
                let hint = "remove the annotation starling.mesh/standby with `starling apply`";
                return Err(Failure::new(Exit::Usage, format!("{backend} is the standby, and gets no share"), hint));
            }
            Unweighted::Unnamed(backend) => {
                eprintln!("warning: {backend} is not named, and keeps its weight of {}", backend.weight);
            }
        }
    }

    for (index, rule) in route.rules.iter().enumerate() {
        if index != split.index && !rule.backends.is_empty() {
            let warning = format!("rule {} ({}) stays: {}", index + 1, rule.conditions(), describe(rule));
            eprintln!("warning: {}", sanitize(&warning));
        }
    }
    Ok(())
}
