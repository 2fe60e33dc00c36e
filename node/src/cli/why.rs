use clap::Args;
use serde_json::json;
use starling_policy::{Caller, Policies, Request, comparable};
use starling_proto::ServiceName;

use super::args::{Global, service};
use super::documents::held;
use super::endpoints;
use super::failure::{Exit, Failure};
use super::output::{Format, Listing, column, deed, document, pairs, write_out};
use super::service_lookup::look_up;
use super::trial::show_trials;
use crate::admin::{SettingReport, WhyReport};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Service, such as orders, or orders.shop for the namespace shop
    #[arg(value_parser = service)]
    service: ServiceName,
    /// Tell whether this service may call it, and which policy says so
    #[arg(long, value_name = "SERVICE", value_parser = service)]
    from: Option<ServiceName>,
    /// Method and path of the request, such as GET /items/1; without them, a TCP connection
    #[arg(num_args = 0..=2, value_names = ["METHOD", "PATH"], requires = "from")]
    request: Vec<String>,
}

const SETTINGS: Listing<SettingReport> = Listing {
    columns: &[
        column("SETTING", |setting| setting.setting.clone()),
        column("VALUE", |setting| setting.value.clone()),
        column("FROM", |setting| setting.from.clone()),
    ],
    name: |setting| setting.setting.clone(),
    empty: "no settings",
};

pub(super) async fn run(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let client = global.client();
    let report = look_up(&arguments.service, async |service| client.why(service).await).await?;
    if let Some(from) = &arguments.from {
        return authorization(global, &report.service, from, &arguments.request).await;
    }
    match global.output {
        Format::Json | Format::Yaml => document(global.output, &report),
        Format::Name => Ok(write_out(&format!("{}\n", report.service))?),
        Format::Table | Format::Wide => tell(global.output, &report),
    }
}

/// The decision that the nodes of a service make about a request.
async fn authorization(
    global: &Global,
    to: &ServiceName,
    from: &ServiceName,
    request: &[String],
) -> Result<(), Failure> {
    let report = global.client().signed_documents().await?;
    let store = held(&report)?;
    show_trials(&report.trials, |name| name.namespace == to.namespace() || name.namespace.is_empty());
    let http = match request {
        [] => None,
        [method, path] => Some((method.as_str(), comparable(path.as_bytes()))),
        _ => return Err(Failure::new(Exit::Failed, "a request has a method and a path", "such as GET /items/1")),
    };
    let services = global.client().services().await?;
    let port = services.iter().find(|service| service.name == *to).map_or(0, |service| service.port);
    let request = Request { caller: Caller::Service(from), http, port };
    let policy = Policies::of_store(&store).for_service(to);
    let decision = policy.map(|policy| policy.decide(&request));
    let allowed = decision.as_ref().is_none_or(|decision| decision.allowed);
    let reason =
        decision.as_ref().map_or_else(|| "no policy concerns the service".to_owned(), |one| one.reason.to_string());
    let audited = decision.and_then(|decision| decision.audited).map(|reason| reason.to_string());
    let word = if allowed { "allowed" } else { "denied" };
    let value = json!({ "allowed": allowed, "reason": reason, "audited": audited });
    let mut rows = vec![("request", word.to_owned()), ("because", reason)];
    rows.extend(
        audited.map(|audited| ("audit", format!("would be {}: {audited}", if allowed { "denied" } else { "allowed" }))),
    );
    deed(global.output, word, &value, &rows)
}

fn tell(format: Format, report: &WhyReport) -> Result<(), Failure> {
    let panics = if report.panics { "over half of the endpoints are left out, so all are used" } else { "no" };
    pairs(&[
        ("service", report.service.to_string()),
        ("requests of 10 s", report.requests.to_string()),
        ("retries left", report.retries_left.to_string()),
        ("panic", panics.to_owned()),
    ])?;
    write_out("\n")?;
    SETTINGS.print(format, &report.settings)?;
    write_out("\n")?;
    endpoints::LISTING.print(Format::Wide, &report.endpoints)
}
