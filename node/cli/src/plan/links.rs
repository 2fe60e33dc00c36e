//! The terms of the links before and after a change, applied to the recorded calls.

use starling_admin::{CallReport, SharedSigner};
use starling_apply::links::links_of;
use starling_proto::Finding;
use starling_routes::{CallEnds, LinkTerms, Rule, origin};

use super::calls::reports_quietly;
use crate::args::Global;
use crate::links::ask_about;
use crate::output;
use crate::protection::Proposal;

#[derive(Default)]
pub(super) struct LinkChange {
    pub(super) before: LinkTerms,
    pub(super) after: LinkTerms,
}

impl LinkChange {
    /// Asks the gateways about each caller that may cross a link after the change.
    pub(super) async fn load(global: &Global, proposal: &Proposal<'_>, calls: &[CallReport]) -> Self {
        let remaining = proposal.store.map(|store| store.without(&proposal.pruned));
        let mut after = LinkTerms::new(links_of(remaining.as_deref(), proposal.manifests));
        for caller in after.importing_callers(proposal.after.routes(), calls.iter().map(ends)) {
            ask_about(global, caller, &mut after).await;
        }
        Self { before: after.with_links(links_of(proposal.store, &[])), after }
    }

    /// Warns of imported backends and standbys that would refuse a caller.
    pub(super) fn warn(&self, proposal: &Proposal<'_>, calls: &[CallReport]) {
        let routed = calls.iter().filter(|call| call.method.is_some() && !call.pinned);
        for gap in self.after.refusing_backends(proposal.after.routes(), routed.map(ends)) {
            output::report(&Finding::warning(gap.cause).with_hint(gap.hint));
        }
    }
}

pub(super) fn ends(call: &CallReport) -> CallEnds<'_> {
    (call.src.as_ref(), &call.dst)
}

/// Like [`LinkChange::warn`], for `apply`. Reads the calls only if the change has a route that leads to an import.
pub(crate) async fn warn_of_refusals(global: &Global, key: &SharedSigner, proposal: &Proposal<'_>) {
    let Some(store) = proposal.store else { return };
    let links = links_of(Some(store), proposal.manifests);
    let routes: Vec<_> = proposal.manifests.iter().filter_map(|manifest| manifest.route(store, None)).collect();
    let mut backends = routes.iter().flat_map(|route| &route.rules).flat_map(Rule::destinations);

    if backends.any(|backend| origin(&links, &backend.service).is_some()) {
        let calls = reports_quietly(global, key).await;
        LinkChange::load(global, proposal, &calls).await.warn(proposal, &calls);
    }
}
