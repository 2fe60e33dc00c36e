//! Derives the state of a link from the responses of its gateways.

use super::{Missing, MissingReason, Response};
use crate::links::{GatewayReport, LinkProblem, LinkReport, LinkState};

impl LinkReport {
    /// Fills in the gateways whose state is unknown.
    pub fn complete(&mut self, responses: &[Response], missing: &[Missing]) {
        for gateway in self.gateways.iter_mut().filter(|gateway| gateway.state == LinkState::Unknown) {
            *gateway = GatewayReport::of_response(&self.name, &gateway.node, responses, missing);
        }

        let find = |state| self.gateways.iter().find(|gateway| gateway.state == state);
        if find(LinkState::Up).is_some() {
            self.state = if find(LinkState::Down).is_some() { LinkState::Degraded } else { LinkState::Up };
        } else if let Some(gateway) = find(LinkState::Unknown).or(self.gateways.first()) {
            self.state = gateway.state.clone();
            self.problem.clone_from(&gateway.status.problem);
        }
    }
}

impl GatewayReport {
    fn of_response(link: &str, node: &str, responses: &[Response], missing: &[Missing]) -> Self {
        let unreported =
            |state, cause: &str, hint: &str| Self::unreported(node, state, Some(LinkProblem::new(cause, hint)));
        let hint = "run `starling check` on that node";
        let unknown =
            |reason: &str| unreported(LinkState::Unknown, &format!("the gateway has not reported: {reason}"), hint);

        let Some(Response { report, .. }) = responses.iter().find(|response| response.node == node) else {
            return match missing.iter().find(|missing| missing.node == node).map(|missing| &missing.reason) {
                Some(MissingReason::Other(reason)) => unknown(reason),
                Some(MissingReason::Down) | None => unreported(
                    LinkState::Down,
                    "the gateway's node is down",
                    "start its agent, or remove it from spec.gateways if it is gone or revoked",
                ),
            };
        };

        match report.links.as_ref().map(|links| links.served.get(link)) {
            Some(Some(status)) => {
                let state = if status.peers.is_empty() { LinkState::Down } else { LinkState::Up };
                Self { node: node.to_owned(), state, status: status.clone() }
            }
            Some(None) => unreported(LinkState::Down, "the gateway has not applied the MeshLink", hint),
            None => unknown(report.reason_for_absence()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{GatewayStatus, NodeLinks, Report};

    #[test]
    fn gateway_without_the_link_is_down_and_a_busy_one_is_unknown() {
        let unapplied = Report { links: Some(NodeLinks::default()), ..Report::default() };
        let busy = Report::refusal("it serves too many queries");
        let status = GatewayStatus { peers: vec!["far".to_owned()], ..GatewayStatus::default() };
        let up =
            Report { links: Some(NodeLinks { served: [("west".to_owned(), status)].into() }), ..Report::default() };

        let link = |reports: [&Report; 2]| {
            let responses = [0, 1].map(|at| Response {
                node: at.to_string(),
                report: reports[at].clone(),
                elapsed: Duration::ZERO,
            });
            let gateways = ["0", "1"].map(|node| GatewayReport::unreported(node, LinkState::Unknown, None)).into();
            let mut link = LinkReport { name: "west".to_owned(), gateways, ..LinkReport::default() };
            link.complete(&responses, &[]);
            link
        };

        assert_eq!(link([&unapplied, &unapplied]).problem.unwrap().cause, "the gateway has not applied the MeshLink");
        assert_eq!(link([&unapplied, &up]).state, LinkState::Degraded);
        assert_eq!(link([&unapplied, &busy]).state, LinkState::Unknown);
        assert_eq!(link([&busy, &up]).state, LinkState::Up);
    }
}
