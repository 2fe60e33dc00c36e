//! Calls that a policy or a quota refuses. They are a problem of the caller.

use starling_proto::ErrorCode;

use super::{Cause, Evidence, MeshProblem, Severity, Step, active, percent};
use crate::mesh::Call;
use crate::message::{Pair, UNKNOWN};

pub(super) fn by_policy(pair: &Pair, call: &Call) -> Option<MeshProblem> {
    let (run, recent) = (active(call.traffic.refused)?, &call.traffic.recent);
    let Pair { source, destination } = pair;
    let cause = match &*call.refused_by {
        _ if recent.error(ErrorCode::Refused) > recent.error(ErrorCode::Denied) => {
            "the certificate of its host does not name it".to_owned()
        }
        "" => "an authorization policy refuses it".to_owned(),
        policy => format!("refused by {policy}"),
    };
    let subject = caller(source);
    let effect = format!("cannot call {destination}");
    let step = |text: String, evidence: Evidence| Step { at: run.first, text, evidence };
    let steps = vec![
        step(cause.clone(), Evidence::Policy),
        step(format!("{} calls of {subject} are refused", run.calls), Evidence::Service(destination.clone())),
    ];
    (recent.refused() > 0).then(|| MeshProblem {
        severity: Severity::Refused,
        kind: Cause::Policy,
        service: Some(destination.clone()),
        subject,
        effect,
        since: run.first,
        cause,
        steps,
        evidence: Evidence::Policy,
        dependency: None,
    })
}

pub(super) fn by_quota(pair: &Pair, call: &Call) -> Option<MeshProblem> {
    let run = active(call.traffic.over_quota)?;
    let recent = &call.traffic.recent;
    let refused = Some(recent.error(ErrorCode::Quota)).filter(|refused| *refused > 0)?;

    let Pair { source, destination } = pair;
    let share = percent(refused as f64 / recent.calls().max(refused) as f64);
    let evidence = Evidence::Service(destination.clone());
    let text = format!("a quota has refused {} calls to {destination}", run.calls);

    Some(MeshProblem {
        severity: Severity::Refused,
        kind: Cause::Quota,
        service: Some(destination.clone()),
        subject: caller(source),
        effect: format!("loses {share} of its calls to {destination}"),
        since: run.first,
        cause: "a quota refuses them".to_owned(),
        steps: vec![Step { at: run.first, text, evidence: evidence.clone() }],
        evidence,
        dependency: None,
    })
}

fn caller(source: &str) -> String {
    if source == UNKNOWN { "an unknown caller" } else { source }.to_owned()
}
