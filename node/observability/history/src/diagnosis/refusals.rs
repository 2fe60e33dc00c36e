//! Calls that a policy or a quota refuses. A refusal counts as a problem of the caller.

use starling_proto::ErrorCode;

use super::Diagnosis;
use super::problem::{Cause, Evidence, MeshProblem, Severity, Step};
use super::symptoms::active;
use crate::mesh::{Call, Catalog};
use crate::message::{Pair, UNKNOWN};
use crate::text::percent;

impl Diagnosis<'_> {
    pub(super) fn refusals(&self) -> impl Iterator<Item = MeshProblem> {
        self.mesh
            .calls
            .iter()
            .flat_map(|(pair, call)| [by_policy(&self.mesh.catalog, pair, call), by_quota(pair, call)])
            .flatten()
    }
}

fn by_policy(catalog: &Catalog, pair: &Pair, call: &Call) -> Option<MeshProblem> {
    let run = active(call.traffic.refused)?;
    let recent = &call.traffic.recent;
    if recent.refused() == 0 {
        return None;
    }

    let Pair { source, destination } = pair;
    let cause = refusal_cause(catalog, pair, call);
    let subject = caller(source, call);
    let effect = format!("cannot call {destination}");
    let step = |text: String, evidence: Evidence| Step { at: run.first, text, evidence };
    let steps = vec![
        step(cause.clone(), Evidence::Policy),
        step(format!("{} calls of {subject} are refused", run.calls), Evidence::Service(destination.clone())),
    ];

    Some(MeshProblem {
        severity: Severity::Refused,
        kind: Cause::Policy,
        service: Some(destination.clone()),
        subject,
        effect,
        since: run.first,
        cause,
        steps,
        evidence: Evidence::Policy,
        harm: recent.refused(),
        is_masked: false,
        dependency: None,
    })
}

fn refusal_cause(catalog: &Catalog, pair: &Pair, call: &Call) -> String {
    let recent = &call.traffic.recent;
    if recent.error(ErrorCode::Refused) > recent.error(ErrorCode::Denied) {
        return "the certificate of its host does not name it".to_owned();
    }
    if !call.refused_by.is_empty() {
        return format!("refused by {}", call.refused_by);
    }

    match catalog.link_of(&pair.destination).or_else(|| catalog.link_of(&pair.source)) {
        Some(link) => format!("the link {} or an authorization policy refuses it", link.name),
        None => "an authorization policy refuses it".to_owned(),
    }
}

fn by_quota(pair: &Pair, call: &Call) -> Option<MeshProblem> {
    let run = active(call.traffic.over_quota)?;
    let recent = &call.traffic.recent;
    let refused = recent.over_quota();
    if refused == 0 {
        return None;
    }

    let Pair { source, destination } = pair;
    let share = percent(recent.share(refused));
    let evidence = Evidence::Service(destination.clone());
    let text = format!("a quota has refused {} calls to {destination}", run.calls);

    Some(MeshProblem {
        severity: Severity::Refused,
        kind: Cause::Quota,
        service: Some(destination.clone()),
        subject: caller(source, call),
        effect: format!("loses {share} of its calls to {destination}"),
        since: run.first,
        cause: match &*call.limited_by {
            "" => "a quota refuses them".to_owned(),
            quota => format!("a quota refuses them ({quota})"),
        },
        steps: vec![Step { at: run.first, text, evidence: evidence.clone() }],
        evidence,
        harm: refused,
        is_masked: false,
        dependency: None,
    })
}

fn caller(source: &str, call: &Call) -> String {
    let name = match source {
        UNKNOWN if call.is_ingress => "the ingress",
        UNKNOWN => "an unknown caller",
        _ => source,
    };
    name.to_owned()
}
