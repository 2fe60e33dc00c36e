//! The instances that get the requests of a finished split, as [`Rule::serving`] finds them on each node.

use std::collections::BTreeSet;

use starling_admin::{EndpointReport, EndpointState};
use starling_proto::version::{Deployment, VersionScope};
use starling_proto::{CHECK_FAILS_LABEL, ServiceName, VERSION_LABEL};
use starling_routes::Rule;

use crate::instances::{BackendReport, Instances};

fn version(endpoint: &EndpointReport) -> Option<&str> {
    endpoint.labels.get(VERSION_LABEL).map(String::as_str)
}

/// Like [`starling_routes::is_in_service`]. A report does not tell why an endpoint drains.
fn is_in_service(endpoint: &EndpointReport) -> bool {
    match endpoint.state {
        EndpointState::Ready | EndpointState::Ejected | EndpointState::Silent => true,
        EndpointState::Unhealthy => !endpoint.strict && endpoint.labels.contains_key(CHECK_FAILS_LABEL),
        _ => false,
    }
}

impl Instances {
    /// Whether the rule is a finished split of the versions of `parent`.
    pub(crate) fn is_finished(&self, parent: &ServiceName, rule: &Rule) -> bool {
        rule.winner().is_some_and(|winner| winner.version_label(parent).is_some() && !self.is_offered(&winner.service))
    }

    /// The instances that get the requests of a finished split.
    fn serving(&self, parent: &ServiceName, rule: &Rule) -> Vec<&EndpointReport> {
        let in_service = self.endpoints.get(parent).into_iter().flatten().filter(|endpoint| is_in_service(endpoint));
        let (demoted, preferred): (Vec<_>, Vec<_>) =
            in_service.partition(|endpoint| rule.demotes(parent, endpoint.deployment()));
        if preferred.is_empty() { demoted } else { preferred }
    }

    /// The labels of the versions that get the requests of a finished split. `None` stands for instances without one.
    pub(crate) fn serving_versions(&self, parent: &ServiceName, rule: &Rule) -> BTreeSet<Option<&str>> {
        self.serving(parent, rule).into_iter().map(version).collect()
    }

    /// The versions of the instances of a service.
    pub(crate) fn deployments(&self, service: &ServiceName) -> impl Iterator<Item = Deployment<'_>> {
        self.endpoints.get(service).into_iter().flatten().map(EndpointReport::deployment)
    }

    /// Whether an instance of the service has no label `version`.
    pub(crate) fn has_unlabelled(&self, service: &ServiceName) -> bool {
        self.endpoints.get(service).into_iter().flatten().any(|endpoint| version(endpoint).is_none())
    }

    /// Sets the shares in the reports on the backends of a finished split. Each usable instance counts the same.
    pub(crate) fn share_finished(&self, parent: &ServiceName, rule: &Rule, reports: &mut [BackendReport]) {
        let serving = self.serving(parent, rule);
        let do_losers_serve = serving.iter().any(|endpoint| rule.demotes(parent, endpoint.deployment()));

        for (report, backend) in reports.iter_mut().zip(&rule.backends) {
            if backend.is_service && !backend.is_standby && backend.weight == 0 {
                let version = VersionScope::whole(backend.version(parent));
                let redeployed = serving.iter().filter(|endpoint| version.contains(endpoint.deployment())).count();
                if redeployed > 0 && !do_losers_serve {
                    report.usable = redeployed;
                    report.left_out = None;
                    continue;
                }

                report.is_demoted = true;
                report.left_out = match report.usable {
                    0 => Some("it is demoted, and has no ready instance".to_owned()),
                    _ if do_losers_serve => None,
                    _ => Some("it is demoted, and serves only if no other version runs".to_owned()),
                };
            }
        }

        // A standby comes after the preferred versions, and before the demoted ones.
        let rank = |index: usize| (reports[index].is_demoted, rule.backends[index].is_standby);
        let usable = (0..reports.len()).filter(|index| reports[*index].left_out.is_none());
        let best = usable.clone().map(rank).min();
        let used: Vec<_> = usable.filter(|index| Some(rank(*index)) == best).collect();

        let total: usize = used.iter().map(|index| reports[*index].usable).sum();
        for (index, report) in reports.iter_mut().enumerate() {
            report.share = if used.contains(&index) { report.usable as f64 / total as f64 } else { 0.0 };
            if report.share == 0.0 && report.left_out.is_none() {
                let reason =
                    if report.is_demoted { "it is demoted, and the standby serves" } else { "it is the standby" };
                report.left_out = Some(reason.to_owned());
            }
        }
    }
}
