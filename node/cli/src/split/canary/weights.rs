//! Sets the share of the canary. Each step is a short trial that the command keeps extending, so that all nodes return to the
//! permanent weights soon after the command has died.

use std::collections::BTreeSet;
use std::time::Duration;

use starling_apply::{Assignment, Instances, Split, destination, parent_port, store_with_trials, table_of};
use starling_documents::{Document, DocumentName, Hash, TrialDocument, TrialTerms};
use starling_proto::clock;
use starling_routes::RouteTable;
use tokio::time::Instant;

use super::Target;
use crate::args::Global;
use crate::documents::file::manifest_of;
use crate::documents::sign::{OutArguments, Signing};
use crate::failure::{Exit, Failure};
use crate::{output, route_change};

/// Duration of each trial, and so the longest time that a step outlives this command.
const TRIAL_TIME: Duration = Duration::from_secs(30);
/// Interval at which the trial is extended. The rest of its time allows for a restart of the agent, and for slow members.
const EXTENSION_INTERVAL: Duration = Duration::from_secs(8);

/// Changes the weights of the rule with the index `index` in `route`.
pub(super) struct Weights<'t> {
    global: &'t Global,
    target: Target<'t>,
    route: DocumentName,
    index: usize,
    /// The trials that this command has signed, whether or not they have arrived.
    own_trials: BTreeSet<Hash>,
    /// Signing time of the last trial that was published successfully.
    extended: Instant,
    /// The end of the trial leaves a finished split, in which the canary serves if no other version runs.
    pub(super) ends_finished: bool,
}

impl<'t> Weights<'t> {
    pub(super) fn new(global: &'t Global, target: Target<'t>, route: DocumentName, index: usize) -> Self {
        Self {
            global,
            target,
            route,
            index,
            own_trials: BTreeSet::new(),
            extended: Instant::now(),
            ends_finished: false,
        }
    }

    /// Gives the canary this share on trial.
    pub(super) async fn try_share(&mut self, percent: u32) -> Result<(), Failure> {
        let signing = self.open_unchanged().await?;
        let signed_at = Instant::now();
        let terms = TrialTerms::new(TRIAL_TIME, Vec::new(), clock::now_millis());
        let table = table_of(&signing.present);
        let share = [Assignment::percent(self.target.version, percent)];
        let mut split = self.split(&signing, &table, &share)?;
        split.keep_demotions();

        let body = manifest_of(&split.document)?.body(&signing.present);
        self.ends_finished = split.was_finished();
        let signed = [signing.author().begin_trial(&self.route, Some(body), &terms)?];

        // Before the first step, check for surprises. Some show only once the canary has a weight.
        if self.own_trials.is_empty()
            && let Some(change) = signing.route_change(self.global, std::slice::from_ref(&self.route), &signed).await?
        {
            route_change::refuse(&change.surprises(Some(self.index)), self.target.change.force)?;
        }

        self.own_trials.extend(signed.iter().filter_map(TrialDocument::read).map(|trial| trial.id));
        self.publish(&signing, &signed).await?;
        self.extended = signed_at;
        Ok(())
    }

    /// Extends the trial if an extension is due. Tolerates an absent agent for as long as the trial lasts.
    pub(super) async fn extend_trial(&mut self, percent: u32) -> Result<(), Failure> {
        if self.extended.elapsed() < EXTENSION_INTERVAL {
            return Ok(());
        }

        match self.try_share(percent).await {
            Err(failure) if failure.exit() == Exit::Unreachable && self.extended.elapsed() < TRIAL_TIME => Ok(()),
            result => result,
        }
    }

    /// Replaces the trial with a permanent share, which `starling undo` can revert. That finishes the release if one
    /// version has all the weight.
    pub(super) async fn commit(&self, percent: u32) -> Result<(), Failure> {
        let instances = Instances::of_service(&self.global.client(), self.target.service).await;
        let signing = self.open_unchanged().await?;
        let store = &signing.present;
        let table = table_of(store);

        let mut split = self.split(&signing, &table, &[Assignment::percent(self.target.version, percent)])?;
        split.finish_if_possible(store, instances.as_ref());

        let manifest = manifest_of(&split.document)?;
        if let Some(warning) = manifest.route(store, None).and_then(|route| split.weakened_bans(&route)) {
            output::report(&warning);
        }

        let version = signing.author().sign_content(&self.route, Some(manifest.body(store)))?;
        let record = signing.author().record_replaced(&version)?;
        self.publish(&signing, &[version, record]).await
    }

    /// Ends the running trial, unless another command has started it.
    pub(super) async fn end_trial(&self) -> Result<(), Failure> {
        let signing = self.target.change.signer.open(self.global).await?;
        match self.running_trial(&signing).filter(|trial| self.own_trials.contains(&trial.id)) {
            Some(trial) => self.publish(&signing, &signing.author().undo(trial, false)?).await,
            None => Ok(()),
        }
    }

    /// The current destination of the rule, according to the agent.
    pub(super) async fn describe(&self) -> Option<String> {
        let client = self.global.client();
        let service = self.target.service;

        let table = table_of(&store_with_trials(&client.signed_documents().await.ok()?).ok()?);
        let route = table.routes().find(|route| route.name == self.route)?;
        let instances = Instances::load(&client, [&**route].into_iter()).await;
        Some(destination(
            instances.as_ref(),
            service,
            parent_port(route, service),
            route.rules.get(self.index)?,
            service,
        ))
    }

    fn running_trial(&self, signing: &Signing) -> Option<TrialDocument> {
        signing.present.trial_of(&self.route).filter(|trial| signing.author().is_running(trial))
    }

    /// Opens the signing key and the current documents.
    ///
    /// Fails if the last step has expired, or if another command has changed the route: this release must not override that.
    async fn open_unchanged(&self) -> Result<Signing, Failure> {
        // The CA directory is locked for as long as it is open.
        let signing = self.target.change.signer.open(self.global).await?;

        let running = self.running_trial(&signing);
        if running.map_or(self.own_trials.is_empty(), |trial| self.own_trials.contains(&trial.id)) {
            return Ok(signing);
        }

        let message = format!("another command has changed {}, or the step has expired", self.route);
        Err(Failure::new(Exit::Denied, message, format!("`starling events {}` shows which", self.target.service)))
    }

    /// The permanent version of the route, with this share of the canary.
    fn split<'s>(
        &'s self,
        signing: &Signing,
        table: &'s RouteTable,
        share: &[Assignment],
    ) -> Result<Split<'s>, Failure> {
        let rule = format!("{}/{}", self.route.name, self.index + 1);
        Ok(Split::new(&signing.present, table, None, self.target.service, Some(&rule), share)?)
    }

    async fn publish(&self, signing: &Signing, signed: &[Document]) -> Result<(), Failure> {
        signing.publish(self.global, &OutArguments::default(), signed).await.map(drop)
    }
}
