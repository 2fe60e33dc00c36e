//! `starling why`: the settings, routes and endpoints of a service, or what happens to one request for it.

mod crossing;
mod outage;
mod request;

use std::collections::BTreeSet;

use clap::Args;
use http::{HeaderName, HeaderValue};
use serde_json::json;
use starling_admin::{ClientError, EndpointReport, SettingReport, WhyReport};
use starling_apply::links::links_of;
use starling_apply::{Explanation, authorizer, offered_ports, store_with_trials, table_of};
use starling_config::default;
use starling_documents::Store;
use starling_policy::Call;
use starling_proto::{HeaderList, Known, MeshName, ONLY_PODS_LABEL, POD_LABEL, POD_SUFFIX, Protocol, ServiceName};
use starling_routes::{LinkTerms, Request, RouteTable, ServiceRoutes, origin};

use self::crossing::Crossing;
use self::outage::outage_of;
use self::request::{PodIpDecision, Pods, Quotas, RequestExplanation, Routing};
use crate::args::{Global, service};
use crate::documents::sign::agent_documents;
use crate::failure::{Exit, Failure};
use crate::holds::{self, HoldNotice};
use crate::output::{Format, Listing, column, print_document, print_pairs, print_result, write_stdout};
use crate::routes::{self, BACKENDS, RULES, RouteReport};
use crate::services::{look_up, print_endpoints};
use crate::trial::print_trials;
use crate::{direct, quota};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Service, such as orders, or orders.shop for the namespace shop; INSTANCE.SERVICE.NAMESPACE names one instance
    #[arg(value_name = "SERVICE", value_parser = mesh_name)]
    name: MeshName,
    /// Port of the call; without it, the default port
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Show whether this service may call it, and which policy decides
    #[arg(long, value_name = "SERVICE", value_parser = service)]
    from: Option<ServiceName>,
    /// Method of the request, such as GET; without it, a TCP connection
    #[arg(requires = "path")]
    method: Option<String>,
    /// Path of the request, such as /items/1
    path: Option<String>,
    /// A header of the request, for the routes of the service
    #[arg(short = 'H', long = "header", value_name = "NAME: VALUE", value_parser = header, requires = "method")]
    headers: Vec<(HeaderName, HeaderValue)>,
}

fn mesh_name(text: &str) -> Result<MeshName, String> {
    let name = text.strip_suffix(&format!(".{}", default::DNS_SUFFIX)).unwrap_or(text);
    service(text).map(MeshName::from).or_else(|error| name.parse().map_err(|_| error))
}

fn header(text: &str) -> Result<(HeaderName, HeaderValue), String> {
    let parsed = text.split_once(':').and_then(|(name, value)| Some((name.parse().ok()?, value.trim().parse().ok()?)));
    parsed.ok_or_else(|| "write 'NAME: VALUE'".to_owned())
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
    let documents = agent_documents(global).await;

    let is_request = arguments.from.is_some()
        || arguments.method.is_some()
        || arguments.port.is_some()
        || arguments.name.instance.is_some();
    // The settings can be read with fewer rights than the documents.
    let documents = if is_request { documents? } else { documents.unwrap_or_default() };

    let store = documents.as_ref().map(store_with_trials).transpose()?;
    let table = store.as_ref().map_or_default(table_of);
    let links = links_of(store.as_ref(), &[]);

    let is_import = |service: &ServiceName| links.iter().any(|link| link.imports.values().any(|name| name == service));

    // A service without endpoints has no report (`None`). It can still be explained if it has routes, is an import, or
    // protects pods.
    let find = async |service: &ServiceName| match client.why(service).await {
        Err(ClientError::NotFound(_)) if table.names().any(|name| name == service) || is_import(service) => {
            Ok((service.clone(), None))
        }
        Err(ClientError::NotFound(_)) if is_request && protects_pods(global, service).await => {
            Ok((service.clone(), None))
        }
        report => report.map(|report| (service.clone(), Some(report))),
    };
    let (service, report) = match look_up(&arguments.name.service, find).await {
        Err(unknown @ ClientError::NotFound(_)) => {
            return Err(outage_of(&client, &arguments.name.service).await.unwrap_or_else(|| unknown.into()));
        }
        found => found?,
    };
    let mut terms = LinkTerms::new(links.clone());
    let crossing = Crossing::load(global, arguments.from.as_ref(), &service, is_request, &mut terms).await;

    if is_request {
        let trials = documents.as_ref().map_or(&[][..], |documents| &documents.trials);
        print_trials(trials, |name| name.namespace == service.namespace() || name.namespace.is_empty());
        if let Some(reason) = terms.denial((arguments.from.as_ref(), &service)) {
            let explanation = RequestExplanation { reason, link: crossing, ..RequestExplanation::default() };
            // A denial by a link always has this key, even if no gateway has reported the link.
            let mut value = explanation.to_value();
            value["link"] = json!(explanation.link);
            return print_result(global.output, explanation.verdict(), &value, &explanation.rows());
        }
        return explain_request(global, &service, arguments, store.as_ref(), &table, terms, crossing).await;
    }

    let link_rows = crossing.as_ref().map_or_default(Crossing::rows);
    let rules = routes::rules(global, &service, table.service(&service)).await;
    let notices = holds_behind(global, &service, table.service(&service)).await;
    let is_routed = !rules.is_empty() || crossing.is_some();
    match global.output {
        Format::Json | Format::Yaml if !is_routed && notices.is_empty() => print_document(global.output, &report),
        Format::Json | Format::Yaml => {
            let mut value = report.map_or_else(|| json!({ "service": service }), |report| json!(report));
            if is_routed {
                value["rules"] = json!(rules);
            }
            if !notices.is_empty() {
                value["homes"] = json!(notices);
            }
            if crossing.is_some() {
                value["link"] = json!(crossing);
            }
            print_document(global.output, &value)
        }
        Format::Name => Ok(write_stdout(&format!("{service}\n"))?),
        Format::Table | Format::Wide => {
            match &report {
                Some(report) => print_settings(global.output, report, link_rows)?,
                None if is_import(&service) => {
                    print_pairs(&[vec![("service", service.to_string())], link_rows].concat())?;
                }
                None => print_pairs(&[("service", format!("{service}, which only a route defines"))])?,
            }
            print_section(global.output, &RULES, &rules)?;
            holds::print(&notices);
            Ok(())
        }
    }
}

/// The holds of a service, and of the backends of its routes.
async fn holds_behind(global: &Global, service: &ServiceName, routes: Option<&ServiceRoutes>) -> Vec<HoldNotice> {
    let rules = routes.into_iter().flat_map(ServiceRoutes::rules);
    let backends = rules.flat_map(|(_, _, rule)| rule.destinations()).map(|backend| &backend.service);
    let services: Vec<&ServiceName> = backends.chain([service]).collect();
    holds::load(global, &services).await
}

/// Whether the service protects pods, although it may declare no port.
async fn protects_pods(global: &Global, service: &ServiceName) -> bool {
    global.client().pods().await.is_ok_and(|pods| pods.iter().any(|pod| pod.services.contains(service)))
}

/// Prints a table after an empty line, unless it is empty.
fn print_section<T: serde::Serialize>(format: Format, listing: &Listing<T>, rows: &[T]) -> Result<(), Failure> {
    if rows.is_empty() || !matches!(format, Format::Table | Format::Wide) {
        return Ok(());
    }
    write_stdout("\n")?;
    listing.print(format, rows)
}

/// Prints the route of a request, and the decision of the policies at its backends.
async fn explain_request(
    global: &Global,
    to: &ServiceName,
    arguments: &Arguments,
    store: Option<&Store>,
    table: &RouteTable,
    mut terms: LinkTerms,
    crossing: Option<Crossing>,
) -> Result<(), Failure> {
    let http = arguments.method.as_deref().zip(arguments.path.as_deref());
    let caller = arguments.from.as_ref();
    let instance = arguments.name.instance.as_ref();
    let routes = table.service(to);
    let authorizer = authorizer(store, &[], offered_ports::load(&global.client()).await?);
    let port = authorizer.port(to, arguments.port.unwrap_or(0));

    let headers: HeaderList = arguments.headers.iter().cloned().collect();
    let mut rule = None;
    let mut route = None;
    if let Some(((method, path), routes)) = http.zip(routes)
        && instance.is_none()
    {
        let name = format!("{to}.{}", default::DNS_SUFFIX);
        let is_grpc = headers.get(Known::ContentType).map_or_else(
            || method == "POST" && authorizer.offered().protocol(to, port) == Some(Protocol::Grpc),
            |kind| kind.starts_with(b"application/grpc"),
        );
        let authority = (!headers.contains(Known::Host)).then_some(name.as_bytes());
        let request = Request { caller, method, target: path.as_bytes(), authority, headers: &headers, is_grpc };
        rule = authorizer.rule(to, port, &request);
        route = RouteReport::new(global, to, port, routes, &request, terms.links()).await;
    }
    let backends = route.as_ref().map_or(&[][..], |route| &route.backends);
    let imports = crossing::of_backends(global, &mut terms, caller, backends).await;

    let (method, path) = http.unwrap_or_default();
    let call = Call { from: caller, to, method, target: path.as_bytes(), port: arguments.port.unwrap_or(0) };
    let Some(explanation) = Explanation::new(&authorizer, store, &call, instance, rule, backends) else {
        let message = format!("no node offers port {port} of {}", arguments.name);
        return Err(Failure::new(Exit::NotFound, message, format!("`starling endpoints {to}` lists the instances")));
    };

    let Explanation { decision, at_pod_ip, denied_by_default, inherited, quotas } = explanation;
    let (allowed, reason) = match (&decision, imports.denial) {
        (Some(decision), _) if !decision.allowed => (false, decision.reason.to_string()),
        (_, Some(denial)) => (false, denial),
        (Some(decision), None) => (true, decision.reason.to_string()),
        (None, None) => (true, "no policy concerns the service".to_owned()),
    };
    let audited = decision.and_then(|decision| decision.audited).map(|reason| reason.to_string());

    let faults = if http.is_some() { routes.map_or(&[][..], ServiceRoutes::faults) } else { &[] };
    let faults =
        faults.iter().filter(|fault| fault.is_for(caller)).map(|fault| format!("{}: {fault}", fault.name)).collect();
    let used_up = quota::used_up(&global.client(), &quotas, &call, &headers).await;

    let weighted = rule.iter().flat_map(|rule| rule.backends.iter().filter(|backend| rule.share(backend) > 0.0));
    let called: Vec<&ServiceName> = weighted.map(|backend| &backend.service).chain([to]).collect();
    let only_pods = admitting_only_pods(global, called.iter().copied().collect()).await;
    let homes = holds::load(global, &called).await;

    let pods = if has_pods(global, to).await {
        Some(Pods {
            direct_calls: direct::of_service(global, to).await,
            is_protected: authorizer.policies().protects(to, None),
            covers_all_nodes: global.remote_key.is_some(),
        })
    } else {
        None
    };

    let is_export_unknown = origin(terms.links(), to).is_some() && terms.lists((caller, to)).is_none();
    let uses_default_port = arguments.port.is_some_and(|called| called != port) && port != 0;
    let explanation = RequestExplanation {
        allowed,
        reason,
        audited,
        quotas: (!quotas.is_empty()).then(|| Quotas { limits: quotas.into_keys().collect(), used_up }),
        routing: routes.is_some().then_some(Routing { route, faults }),
        link: crossing,
        is_export_unknown,
        import_rows: imports.rows,
        denied_by_default,
        port: uses_default_port.then_some(port),
        undeclared_port: at_pod_ip.map(PodIpDecision::from),
        inherited,
        only_pods,
        homes,
        pods,
    };
    print_explanation(global.output, &explanation)
}

fn print_explanation(format: Format, explanation: &RequestExplanation) -> Result<(), Failure> {
    print_result(format, explanation.verdict(), &explanation.to_value(), &explanation.rows())?;

    if let Some(pods) = &explanation.pods {
        print_section(format, &direct::LISTING, &pods.direct_calls)?;
    }
    if let Some(Routing { route: Some(route), .. }) = &explanation.routing {
        print_section(format, &BACKENDS, &route.backends)?;
        print_section(format, &SETTINGS, &route.settings)?;
    }
    if matches!(format, Format::Table | Format::Wide) {
        holds::print(&explanation.homes);
    }
    Ok(())
}

async fn admitting_only_pods(global: &Global, services: BTreeSet<&ServiceName>) -> Vec<ServiceName> {
    let mut found = Vec::new();
    for service in services {
        let endpoints = global.client().endpoints(service).await.unwrap_or_default();
        if endpoints.iter().any(|endpoint| endpoint.labels.contains_key(ONLY_PODS_LABEL)) {
            found.push(service.clone());
        }
    }
    found
}

/// Whether a node agent offers the service.
async fn has_pods(global: &Global, service: &ServiceName) -> bool {
    let is_pod =
        |endpoint: &EndpointReport| endpoint.node.ends_with(POD_SUFFIX) && endpoint.labels.contains_key(POD_LABEL);
    global.client().endpoints(service).await.is_ok_and(|endpoints| endpoints.iter().any(is_pod))
}

fn print_settings(format: Format, report: &WhyReport, link_rows: Vec<(&str, String)>) -> Result<(), Failure> {
    let panics = if report.panics { "over half of the endpoints are excluded, so all are used" } else { "no" };
    let mut rows = vec![
        ("service", report.service.to_string()),
        ("requests of 10 s", report.requests.to_string()),
        ("retries left", report.retries_left.to_string()),
        ("panic", panics.to_owned()),
    ];
    rows.splice(1..1, link_rows);
    print_pairs(&rows)?;
    write_stdout("\n")?;
    SETTINGS.print(format, &report.settings)?;
    write_stdout("\n")?;
    print_endpoints(Format::Wide, &report.endpoints)
}
