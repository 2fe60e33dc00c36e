//! Checks new homes before they are published, and waits for their effect afterwards.

use std::collections::BTreeSet;
use std::time::Duration;

use starling_admin::{ClientError, EndpointReport, HomeSource};
use starling_apply::{check_home, unsettled_places};
use starling_documents::{DocumentName, HOME_KIND, HomeDocument, Refusal, Store};
use starling_manifest::Manifest;
use starling_proto::{Finding, Home, Place, REPLICATED_LABEL, ServiceName, node_list};
use tokio::time::Instant;

use crate::args::Global;
use crate::failure::{Exit, Failure};
use crate::holds;
use crate::output::{self, sanitize};

/// Interval of polling whether the instances follow a home.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Refuses the trial of a home.
pub(crate) fn refuse_trial(name: &DocumentName) -> Result<(), Failure> {
    if name.kind != HOME_KIND {
        return Ok(());
    }

    let message = format!("{name} cannot be tried: when the trial ends, calls would return to the previous data");
    Err(Failure::new(Exit::Usage, message, "change the home in a command of its own, without --for"))
}

/// Refuses to revert a home.
pub(crate) fn refuse_undo(name: &DocumentName) -> Result<(), Failure> {
    if name.kind != HOME_KIND {
        return Ok(());
    }

    let message = format!("{name} cannot be undone: the previous home lacks the writes since the change");
    Err(Failure::new(Exit::Usage, message, "copy the data back, and then run `starling home SERVICE PLACE`"))
}

/// Warns of the calls that only a declared home keeps from old copies.
pub(crate) fn warn_of_deletions(present: &Store, deleted: &[DocumentName]) {
    for (service, home) in HomeDocument::declared(present) {
        if home != Home::Anywhere && deleted.contains(&HomeDocument::name_for(&service)) {
            let message = format!(
                "old copies of {service} count again: a container takes its Compose name even while it is stopped, and \
                 a replicated copy shares the calls"
            );
            output::report(&Finding::warning(message).with_hint("remove them, or declare the home again"));
        }
    }
}

/// The endpoints of a service, which are empty if the mesh does not know it. `None` if no agent runs here.
pub(crate) async fn endpoints_of(
    global: &Global,
    service: &ServiceName,
) -> Result<Option<Vec<EndpointReport>>, Failure> {
    match global.client().endpoints(service).await {
        Ok(endpoints) => Ok(Some(endpoints)),
        Err(ClientError::NotFound(_)) => Ok(Some(Vec::new())),
        Err(ClientError::Unreachable { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Refuses homes that do not fit the instances of their services.
///
/// Without an agent, nothing is published either. The check then runs when the signed file is applied.
pub(crate) async fn review(global: &Global, homes: &[HomeDocument]) -> Result<(), Failure> {
    for home in homes {
        let Some(endpoints) = endpoints_of(global, &home.service).await? else { continue };

        if let Err(refusal) = check_home(home, &endpoints) {
            let hint = format!("{}; --force applies it", sanitize(&refusal.hint));
            let message = sanitize(&refusal.message);
            return Err(Refusal { message, hint, ..refusal }.into());
        }

        let replicas = endpoints.iter().filter(|endpoint| endpoint.labels.contains_key(REPLICATED_LABEL));
        let places = replicas.map(|replica| &replica.place);
        let left_out: BTreeSet<_> = places.filter(|place| !home.home.contains(place)).collect();
        if !left_out.is_empty() {
            let message =
                format!("{}: the home leaves out replicated instances: {}", home.service, node_list(left_out));
            output::report(&Finding::warning(message).with_hint("they get no calls, even while the home is down"));
        }
    }
    Ok(())
}

/// Prints the places that the homes of files would hold, and warns of the homes that `apply` would refuse.
pub(crate) async fn plan(global: &Global, present: &Store, manifests: &[Manifest]) -> Result<(), Failure> {
    let declared = HomeDocument::declared(present);
    let homes = manifests.iter().filter_map(Manifest::home);

    for home in homes.filter(|home| declared.get(&home.service) != Some(&home.home)) {
        let endpoints = endpoints_of(global, &home.service).await?.unwrap_or_default();
        if let Err(refusal) = check_home(home, &endpoints) {
            let hint = format!("{}; `apply` needs --force", refusal.hint);
            output::report(&Finding::warning(refusal.message).with_hint(hint));
        }

        let places = endpoints.iter().map(|endpoint| &endpoint.place);
        let held: BTreeSet<&Place> = places.filter(|place| !home.home.contains(place)).collect();
        let held = if held.is_empty() { "no instance".to_owned() } else { node_list(held) };
        eprintln!("{}: {held} would be held", HomeDocument::name_for(&home.service));
    }
    Ok(())
}

/// Waits for the effect of published homes, and prints their holds.
pub(crate) async fn await_and_describe(global: &Global, homes: &[HomeDocument]) -> Result<(), Failure> {
    for home in homes {
        await_effect(global, home).await?;
        holds::print(&holds::load(global, &[&home.service]).await);
    }
    Ok(())
}

/// Waits until the agent shows that the instances in a published home serve, and that all others are held.
pub(crate) async fn await_effect(global: &Global, home: &HomeDocument) -> Result<(), Failure> {
    let service = &home.service;
    let deadline = Instant::now() + global.timeout;

    loop {
        let is_known = agent_has(global, home).await?;
        let endpoints = endpoints_of(global, service).await?.unwrap_or_default();

        let unsettled = unsettled_places(&home.home, &endpoints);
        if is_known && unsettled.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let places = if is_known { node_list(unsettled) } else { "this agent".to_owned() };
            let message = format!("the home of {service} is signed, but not in effect at {places}");
            let hint = format!("`starling endpoints {service}` shows the instances, `starling check` their nodes");
            return Err(Failure::new(Exit::TimedOut, message, hint));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether the agent uses this home.
async fn agent_has(global: &Global, home: &HomeDocument) -> Result<bool, Failure> {
    let reports = global.client().homes().await?;

    let places: Vec<Place> = match &home.home {
        Home::Anywhere => Vec::new(),
        Home::Places(places) => places.iter().cloned().collect(),
    };
    let report = reports.iter().find(|report| report.service == home.service);
    Ok(report.is_some_and(|report| report.source == HomeSource::Declared && report.places == places))
}
