//! The part of `starling why` for a call that crosses a link.
//!
//! A link connects this mesh with another one. An import is a service of the other mesh that this mesh may call, and an
//! export is the reverse. Each export lists the callers that may use it.

use serde::Serialize;
use starling_apply::BackendReport;
use starling_history::{LinkProblem, LinkReport, LinkState, LinkedService};
use starling_proto::{LinkName, ServiceName};
use starling_routes::{LinkTerms, origin};

use crate::args::Global;
use crate::links::{ask_about, state_text};

/// Shown if the gateways do not respond, or have never had a connection.
pub(super) const UNKNOWN_EXPORT: &str = "it may deny the request: this agent does not know the callers of its export";

/// The link of an import, or of a foreign caller.
#[derive(Serialize)]
pub(super) struct Crossing {
    name: String,
    state: LinkState,
    problem: Option<LinkProblem>,
    import: Option<LinkedService>,
    export: Option<LinkedService>,
}

impl Crossing {
    /// `None` if neither end belongs to a link.
    pub(super) async fn load(
        global: &Global,
        caller: Option<&ServiceName>,
        to: &ServiceName,
        is_request: bool,
        terms: &mut LinkTerms,
    ) -> Option<Self> {
        // Return early, without a query, if neither name refers to a link.
        link_names(caller, to).next()?;
        let reports = if is_request {
            ask_about(global, caller, terms).await
        } else {
            global.client().mesh_links().await.ok()?
        };
        Self::new(&reports, caller, to)
    }

    fn new(reports: &[LinkReport], caller: Option<&ServiceName>, to: &ServiceName) -> Option<Self> {
        let link = reports.iter().find(|link| link_names(caller, to).any(|name| name == link.name))?;

        let to = to.to_string();
        let import = link.import(&to).cloned();
        let connected = link.gateways.iter().filter(|gateway| gateway.state == LinkState::Up);
        let export = connected.flat_map(|gateway| &gateway.status.exports).find(|export| export.service == to).cloned();
        Some(Self { name: link.name.clone(), state: link.state.clone(), problem: link.problem.clone(), import, export })
    }

    pub(super) fn rows(&self) -> Vec<(&'static str, String)> {
        let readiness =
            |service: &LinkedService| service.problem.as_ref().map_or("ready", |problem| &problem.cause).to_owned();

        let mut rows = vec![("link", format!("{} is {}", self.name, state_text(&self.state, self.problem.as_ref())))];
        if self.problem.is_none() {
            rows.extend(self.import.iter().map(|import| ("import", readiness(import))));
            rows.extend(self.export.iter().map(|export| ("export", readiness(export))));
        }
        if self.import.as_ref().is_some_and(|import| import.lists_caller == Some(true)) {
            rows.push(("other mesh", "its export lists the caller; its policies are not known here".to_owned()));
        }
        rows
    }
}

/// The links that the namespaces of both ends refer to.
fn link_names<'n>(caller: Option<&'n ServiceName>, to: &'n ServiceName) -> impl Iterator<Item = &'n str> {
    caller.into_iter().chain([to]).filter_map(|end| LinkName::in_namespace(end.namespace()))
}

/// The effect of links on a request that a route may send to imports.
#[derive(Default)]
pub(super) struct ImportedBackends {
    /// The denial at a backend that gets requests now.
    pub(super) denial: Option<String>,
    pub(super) rows: Vec<(&'static str, String)>,
}

pub(super) async fn of_backends(
    global: &Global,
    terms: &mut LinkTerms,
    caller: Option<&ServiceName>,
    backends: &[BackendReport],
) -> ImportedBackends {
    let mut found = ImportedBackends::default();
    let imported: Vec<_> =
        backends.iter().filter(|backend| origin(terms.links(), &backend.service).is_some()).collect();
    if imported.is_empty() {
        return found;
    }

    ask_about(global, caller, terms).await;
    for BackendReport { service, share, .. } in imported {
        match terms.denial((caller, service)) {
            Some(reason) if *share > 0.0 => found.denial = Some(reason),
            Some(reason) => found.rows.push(("failover", format!("would be denied: {reason}"))),
            None if terms.lists((caller, service)).is_none() => {
                found.rows.push(("other mesh", format!("{service}: {UNKNOWN_EXPORT}")));
            }
            None => {}
        }
    }
    found
}
