//! `starling home`: shows where services live, and declares the home of one.

use std::collections::BTreeSet;

use clap::{ArgGroup, Args};
use serde::Serialize;
use serde_json::json;
use starling_admin::{ClientError, HomeReport, HomeSource};
use starling_apply::with_cluster;
use starling_documents::{ChangeOptions, Document, HomeDocument};
use starling_proto::{Finding, Home, Place, ServiceName, Severity, joined, node_list};

use crate::args::{Global, service};
use crate::documents::homes::{await_effect, endpoints_of, review};
use crate::documents::sign::{OutArguments, Published, SignerArguments, Signing};
use crate::failure::{Exit, Failure};
use crate::holds;
use crate::output::{self, Listing, column, wide_column, yes_no};
use crate::services::look_up;
use crate::trial::{check_revision, sign_change};

/// The options of a declaration. With one of them, a missing place is an error, and does not only show the home.
const CHANGE_OPTIONS: [&str; 5] = ["dir", "documents", "out", "if_revision", "force"];

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("home").args(["places", "anywhere"]).requires("service"))]
#[command(group = ArgGroup::new("change").args(CHANGE_OPTIONS).multiple(true).requires("home"))]
pub(super) struct Arguments {
    /// Service, such as db, or db.shop for the namespace shop; without it, all homes are listed
    #[arg(value_parser = service)]
    service: Option<ServiceName>,
    /// Declare the home: a host, or a Kubernetes Service as NAMESPACE/SERVICE[@CLUSTER]; instances elsewhere are held
    #[arg(value_name = "PLACE")]
    places: Vec<Place>,
    /// Declare that every instance serves
    #[arg(long)]
    anywhere: bool,
    #[command(flatten)]
    signer: SignerArguments,
    #[command(flatten)]
    out: OutArguments,
    /// Change nothing unless this revision is in effect; 0: there is none yet
    #[arg(long, value_name = "N")]
    if_revision: Option<u64>,
    /// Allow a place without an instance or with two copies, and leaving out an instance with a strict check
    #[arg(long)]
    force: bool,
}

const HOMES: Listing<HomeReport> = Listing {
    columns: &[
        column("SERVICE", |report| report.service.to_string()),
        column("HOME", home_text),
        column("SOURCE", |report| report.source.to_string()),
        column("HELD", |report| comma_separated(report.held_places())),
        wide_column("DOWN", |report| yes_no(report.down)),
        wide_column("HELD INSTANCES", |report| comma_separated(report.held.iter().map(|held| &held.instance))),
    ],
    name: |report| report.service.to_string(),
    empty: "no service has a home",
};

fn home_text(report: &HomeReport) -> String {
    if report.source == HomeSource::Declared && report.places.is_empty() {
        return "anywhere".to_owned();
    }
    comma_separated(&report.places)
}

/// Joins without spaces, so that scripts can split a row.
fn comma_separated<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}

pub(super) async fn run(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let Some(written) = &arguments.service else {
        let mut reports = global.client().homes().await?;
        reports.retain(|report| report.source != HomeSource::None || !report.held.is_empty());
        return HOMES.print(global.output, &reports);
    };

    if arguments.places.is_empty() && !arguments.anywhere {
        return show(global, written).await;
    }
    declare(global, written, arguments).await
}

/// The service that a name means, which may be its DNS name. Fails if the mesh has neither an instance nor a home of it.
async fn find_service(
    global: &Global,
    written: &ServiceName,
    has_home: impl Fn(&ServiceName) -> bool,
) -> Result<ServiceName, ClientError> {
    let client = global.client();
    let find = async |service: &ServiceName| {
        if !has_home(service) {
            client.endpoints(service).await?;
        }
        Ok::<_, ClientError>(service.clone())
    };
    look_up(written, find).await
}

async fn show(global: &Global, written: &ServiceName) -> Result<(), Failure> {
    let mut reports = global.client().homes().await?;
    let service = find_service(global, written, |name| reports.iter().any(|report| report.concerns(name))).await?;

    reports.retain(|report| report.concerns(&service));
    if reports.is_empty() {
        reports.push(without_home(service));
    }

    HOMES.print(global.output, &reports)?;
    holds::print(&holds::of_reports(&reports));
    Ok(())
}

const fn without_home(service: ServiceName) -> HomeReport {
    HomeReport {
        service,
        source: HomeSource::None,
        places: Vec::new(),
        down: false,
        tcp: false,
        undeclared_storage: false,
        deciding: false,
        held: Vec::new(),
        pooled: Vec::new(),
    }
}

async fn declare(global: &Global, written: &ServiceName, arguments: &Arguments) -> Result<(), Failure> {
    let Arguments { signer, out, if_revision, force, .. } = arguments;
    let signing = signer.open(global).await?;
    let home = document_of(global, &signing, written, arguments).await?;
    let name = HomeDocument::name_for(&home.service);
    if let Some(revision) = if_revision {
        check_revision(global, &signing, &name, *revision).await?;
    }

    let signed = sign_change(&signing, &name, Some(home.spec()), &ChangeOptions { trial: None, force: *force })?;
    if signed.is_empty() {
        eprintln!("{name}: unchanged");
    }
    if !force {
        review(global, &signing.changed_homes(&signed)).await?;
    }

    let published = signing.publish(global, out, &signed).await?;
    if let Some(source) = signed.iter().find_map(Document::source) {
        let message =
            format!("{name} belongs to the source {source}, whose next `apply` would restore the previous home");
        output::report(&Finding::warning(message).with_hint("change the home in its files, too"));
    }

    let mut value = json!({ "applied": [name.to_string()], "service": home.service, "spec": home.spec() });
    let places = match &home.home {
        Home::Anywhere => "anywhere".to_owned(),
        Home::Places(places) => joined(places),
    };
    let mut rows = vec![("applied", name.to_string()), ("home", places)];

    let mut warnings = Vec::new();
    if matches!(published, Published::InEffect) {
        let effect = Effect::observe(global, &home).await?;
        rows.extend(effect.rows());
        value["effect"] = json!(effect);
        warnings = effect.warnings;
    }

    published.report(global, &home.service.to_string(), "applied", value, rows)?;
    for warning in warnings {
        holds::print_finding(warning);
    }
    Ok(())
}

/// The home that the arguments describe, with the cluster of each Kubernetes Service.
async fn document_of(
    global: &Global,
    signing: &Signing,
    written: &ServiceName,
    arguments: &Arguments,
) -> Result<HomeDocument, Failure> {
    let declared = HomeDocument::declared(&signing.present);
    let service = match find_service(global, written, |name| declared.contains_key(name)).await {
        // A home may be declared before the first instance starts, and signed without an agent.
        Err(ClientError::NotFound(_) | ClientError::Unreachable { .. }) => written.clone(),
        service => service?,
    };
    if arguments.anywhere {
        return Ok(HomeDocument { service, home: Home::Anywhere });
    }

    let endpoints = endpoints_of(global, &service).await?.unwrap_or_default();
    let mut places = BTreeSet::new();
    for place in &arguments.places {
        places.insert(with_cluster(place, &endpoints, declared.get(&service))?);
    }

    // Nodes ignore a home that exceeds the limits for files.
    let home = HomeDocument { service, home: Home::Places(places) };
    HomeDocument::read(&HomeDocument::name_for(&home.service), &home.spec())
        .map_err(|error| Failure::new(Exit::Usage, error.to_string(), error.hint))
}

/// The state of a service after the declaration of its home.
#[derive(Debug, Default, Serialize)]
struct Effect {
    /// The places of the held instances.
    held: BTreeSet<Place>,
    /// The other services that are held because they lead to the same ports.
    other_names: BTreeSet<ServiceName>,
    /// The members that are up and have not confirmed the declaration.
    unconfirmed: Vec<String>,
    /// The members that are down.
    down: Vec<String>,
    #[serde(skip)]
    warnings: Vec<Finding>,
}

impl Effect {
    async fn observe(global: &Global, home: &HomeDocument) -> Result<Self, Failure> {
        await_effect(global, home).await?;

        let client = global.client();
        let reports = client.homes().await?;
        let effect = reports.iter().find(|report| report.service == home.service).map_or_default(Self::of);

        let spread = client.documents_spread().await?;
        Ok(Self { unconfirmed: spread.behind, down: spread.unreachable, ..effect })
    }

    fn of(report: &HomeReport) -> Self {
        let mut warnings = Vec::new();

        // The mesh shuts the ports of containers and pods, but not those of other programs.
        let programs =
            report.held.iter().filter(|held| held.container.is_none() && matches!(held.place, Place::Host(_)));
        let hosts: BTreeSet<&Place> = programs.map(|held| &held.place).collect();
        if !hosts.is_empty() {
            let message = format!("the program on {} still serves direct connections to its port", node_list(hosts));
            warnings.push(Finding::warning(message).with_hint("stop it, so that no client writes to that copy"));
        }

        // Holding instances is the purpose of the command, so the hold is described only if calls fail.
        warnings.extend(report.hold().filter(|hold| hold.severity == Severity::Error));
        warnings.extend(report.pooling());

        Self {
            held: report.held.iter().map(|held| held.place.clone()).collect(),
            other_names: report.held.iter().flat_map(|held| &held.other_names).cloned().collect(),
            warnings,
            ..Self::default()
        }
    }

    fn rows(&self) -> Vec<(&'static str, String)> {
        let mut rows = vec![("held", if self.held.is_empty() { "none".to_owned() } else { node_list(&self.held) })];
        if !self.other_names.is_empty() {
            rows.push(("also held", format!("{} (other names of the held ports)", joined(&self.other_names))));
        }
        if !self.unconfirmed.is_empty() {
            rows.push(("unconfirmed", node_list(&self.unconfirmed)));
        }
        if !self.down.is_empty() {
            rows.push(("down", format!("{} (will learn the home on return)", node_list(&self.down))));
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use starling_admin::HeldReport;

    use super::*;
    use crate::Cli;
    use crate::output::Format;

    fn held(place: &str, container: Option<&str>) -> HeldReport {
        HeldReport {
            place: place.parse().unwrap(),
            instance: "db-0".to_owned(),
            container: container.map(str::to_owned),
            local_callers: false,
            other_names: Vec::new(),
            all_protocols: true,
            held_with: Vec::new(),
        }
    }

    fn report(service: &str, source: HomeSource, places: &[&str], held: Vec<HeldReport>) -> HomeReport {
        let places = places.iter().map(|place| place.parse().unwrap()).collect();
        HomeReport { source, places, held, ..without_home(service.parse().unwrap()) }
    }

    #[test]
    fn options_of_a_declaration_need_either_places_or_anywhere() {
        let is_valid = |line: &str| Cli::try_parse_from(format!("starling {line}").split(' ')).is_ok();

        for line in ["home", "home db", "home db a shop/db@1 --force --out f", "home db --anywhere --if-revision 0"] {
            assert!(is_valid(line), "{line}");
        }
        for line in ["home --anywhere", "home db a --anywhere", "home db --dir d", "home db a --for 1m", "home db a/"] {
            assert!(!is_valid(line), "{line}");
        }
    }

    #[test]
    fn table_has_the_home_its_source_and_the_held_places() {
        let reports = [
            report("db.shop", HomeSource::Declared, &["b"], vec![held("a", None), held("a", None), held("c", None)]),
            report("queue.shop", HomeSource::FirstSeen, &["a"], Vec::new()),
            report("cache", HomeSource::Declared, &[], Vec::new()),
        ];

        assert_eq!(
            HOMES.table(Format::Table, &reports, true),
            "SERVICE     HOME      SOURCE      HELD\n\
             db.shop     b         declared    a,c\n\
             queue.shop  a         first seen  -\n\
             cache       anywhere  declared    -\n"
        );
    }

    #[test]
    fn effect_warns_of_direct_connections_only_for_programs_of_hosts() {
        let pod = HeldReport { other_names: vec!["db-ro.shop".parse().unwrap()], ..held("shop/db@1", None) };
        let held = vec![held("a", None), held("c", Some("db-1")), pod];
        let effect =
            Effect { down: vec!["d".to_owned()], ..Effect::of(&report("db", HomeSource::Declared, &["b"], held)) };

        let warnings: Vec<&str> = effect.warnings.iter().map(|warning| warning.message.as_str()).collect();
        assert_eq!(warnings, ["the program on a still serves direct connections to its port"]);
        assert_eq!(
            effect.rows(),
            [
                ("held", "a, c, shop/db@1".to_owned()),
                ("also held", "db-ro.shop (other names of the held ports)".to_owned()),
                ("down", "d (will learn the home on return)".to_owned()),
            ]
        );
    }

    #[test]
    fn effect_describes_the_hold_if_local_calls_are_refused() {
        let called = HeldReport { local_callers: true, ..held("a", Some("db-1")) };
        let report = report("db", HomeSource::Declared, &["b"], vec![called]);

        assert_eq!(Effect::of(&report).warnings, [report.hold().unwrap()]);
    }
}
