//! Trials, which are changes that expire unless confirmed: `--for`, `--if-revision`, `starling confirm` and `starling
//! undo`.
//!
//! A trial is a document of its own. It carries the new content of the "tried" document, whose permanent version stays as it
//! is. A "record" is a trial document that a permanent `starling split` leaves behind, so that `undo` can restore the
//! previous weights.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use http::StatusCode;
use jiff::Timestamp;
use serde_json::{Value, json};
use starling_admin::{ClientError, MemberReport, MemberState, SharedSigner, TrialReport};
use starling_apply::managed::check_unmanaged;
use starling_apply::{is_running, store_of};
use starling_documents::{
    ChangeOptions, ChangeOutcome, Document, DocumentName, LINK_KIND, MAX_TRIAL, MESH_KIND, Store, Trial, TrialDocument,
    TrialResult, TrialTerms,
};
use starling_proto::{Finding, clock, joined, node_list, size_factor};
use tokio::time::Instant;

use crate::args::{Global, duration};
use crate::documents::homes;
use crate::documents::name::{document_name, kind_of, routes_of};
use crate::documents::sign::{KnownArguments, OutArguments, Published, SignerArguments, Signing};
use crate::failure::{Exit, Failure};
use crate::members::{is_up, query_members};
use crate::output::{self, time_and_remaining};
use crate::route_change;
use crate::seen_certificates::SeenCertificates;

/// Maximum time until a host that has the documents starts a trial. It writes to its disk first.
const MAX_START_TIME: Duration = Duration::from_secs(3);
/// Interval of polling whether a trial runs.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Whether a change is permanent or a trial, and which revision it builds on.
#[derive(Debug, Args)]
pub(super) struct TrialArguments {
    /// Try the change for this time, such as 10m; then the previous version returns, unless `starling confirm` keeps
    /// the change
    #[arg(long = "for", value_name = "TIME", value_parser = duration)]
    time: Option<Duration>,
    /// Try it on these hosts only
    #[arg(long = "on", value_name = "HOST,…", value_delimiter = ',', requires = "time")]
    hosts: Vec<String>,
    /// Wait until the trial is over, and fail unless it was confirmed
    #[arg(long, requires = "time", conflicts_with = "out")]
    wait: bool,
    /// Change nothing unless this revision is in effect; 0: there is none yet
    #[arg(long, value_name = "N")]
    if_revision: Option<u64>,
}

/// Selects the trials for `confirm` and `undo`.
#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Kind of the document, or a service for its routes; without it, all running trials, if one command has started them
    #[arg(value_name = "KIND|SERVICE")]
    kind: Option<String>,
    /// Names, or NAMESPACE/NAME
    names: Vec<String>,
    #[command(flatten)]
    signer: SignerArguments,
    #[command(flatten)]
    out: OutArguments,
    /// Confirm although no request met the trial, or half of the hosts do not respond; undo although the document was
    /// changed since, or its previous version would fail requests
    #[arg(long)]
    force: bool,
}

impl TrialArguments {
    pub(super) const fn is_trial(&self) -> bool {
        self.time.is_some()
    }

    /// Refuses unknown hosts, and a change that builds on another revision.
    pub(super) async fn check(
        &self,
        global: &Global,
        (signing, known): (&Signing, &KnownArguments),
        names: &[DocumentName],
    ) -> Result<(), Failure> {
        if self.is_trial()
            && let Some(link) = names.iter().find(|name| name.kind == LINK_KIND)
        {
            let hint = "the other mesh sees only permanent versions: leave out --for";
            return Err(Failure::new(Exit::Usage, format!("{link} cannot be tried"), hint));
        }
        if self.time.is_some_and(|time| time > MAX_TRIAL) {
            let days = MAX_TRIAL.as_secs() / 86_400;
            return Err(Failure::new(Exit::Usage, format!("a trial takes at most {days} days"), ""));
        }

        if !self.hosts.is_empty() {
            let hosts: Vec<String> = if known.documents.is_some() {
                let seen = SeenCertificates::of_mesh(global, &signing.signer, known, &signing.store, None).await?;
                seen.all().iter().map(|certificate| certificate.name.clone()).collect()
            } else {
                members(global).await?.into_iter().map(|member| member.name).collect()
            };
            if let Some(unknown) = self.hosts.iter().find(|host| !hosts.contains(host)) {
                let message = format!("no host of the mesh is called '{}'", unknown.escape_default());
                return Err(Failure::new(Exit::NotFound, message, "`starling members` lists all"));
            }
        }

        match (self.if_revision, names) {
            (None, _) => Ok(()),
            (Some(revision), [name]) => check_revision(global, signing, name, revision).await,
            (Some(_), _) => {
                let message = format!("--if-revision is for one document, not {}", names.len());
                Err(Failure::new(Exit::Usage, message, "apply them one by one"))
            }
        }
    }

    /// The time of a trial begins now. Call this once, so that all trials of a command end together.
    pub(super) fn options(&self, force: bool) -> ChangeOptions {
        let trial = self.time.map(|time| TrialTerms::new(time, self.hosts.clone(), clock::now_millis()));
        ChangeOptions { trial, force }
    }

    /// Prints the trial and the hosts that do not use it. With `--wait`, waits for its result.
    pub(super) async fn report(
        &self,
        global: &Global,
        signing: &Signing,
        (published, signed): (&Published, &[Document]),
    ) -> Result<(), Failure> {
        let trials: Vec<TrialDocument> = signed.iter().filter_map(TrialDocument::read).collect();
        let Some(first) = trials.first() else { return Ok(()) };
        let missing = match published {
            Published::InEffect => hosts_without_trial(global, &signing.signer, &trials).await?,
            Published::File(_) => Vec::new(),
        };

        let names: Vec<String> = trials.iter().map(|on_trial| on_trial.tried.to_string()).collect();
        let until = timestamp(first.trial.until);
        let hosts = if self.hosts.is_empty() { "all".to_owned() } else { self.hosts.join(", ") };
        let mut rows: Vec<_> = names.iter().map(|name| ("trying", name.clone())).collect();
        rows.extend([("until", time_and_remaining(until)), ("hosts", hosts)]);
        rows.extend(trials.iter().map(|on_trial| ("next", format!("`{}` keeps it", confirm_command(&on_trial.tried)))));

        let value = json!({ "trying": names, "until": until, "hosts": self.hosts, "missing": missing });
        published.report(global, &names.join("\n"), "trying", value, rows)?;
        if self.wait { wait(global, &trials).await } else { Ok(()) }
    }
}

/// Signs a change of a document. `content`: `None` deletes it. Returns nothing if the content is unchanged.
pub(super) fn sign_change(
    signing: &Signing,
    name: &DocumentName,
    content: Option<Value>,
    options: &ChangeOptions,
) -> Result<Vec<Document>, Failure> {
    if options.trial.is_some() {
        homes::refuse_trial(name)?;
    }

    let describe = |trial: &Trial| describe_trial(name, timestamp(trial.until), &trial.hosts);

    match signing.author().change(name, content, options)? {
        ChangeOutcome::Signed(signed) => {
            if let Err(managed) = check_unmanaged(&signing.present, name) {
                if options.trial.is_some() && !options.force {
                    return Err(managed.into());
                }
                let message = managed.to_string();
                let hint = "this change overrides it; its status says how to return to it";
                output::report_multiline(&Finding::warning(message).with_hint(hint));
            }
            Ok(signed)
        }
        ChangeOutcome::Unchanged => Ok(Vec::new()),
        ChangeOutcome::Blocked(trial) => {
            let hint = format!("`{}` keeps the trial, `undo` reverts it, --force replaces it", confirm_command(name));
            Err(Failure::new(Exit::Denied, describe(&trial), hint))
        }
    }
}

/// Refuses documents that were signed elsewhere, if a running trial that they do not know would stay in their place.
pub(super) fn check_unmasked(present: &Store, documents: &[Document]) -> Result<(), Failure> {
    let mut after = present.clone();
    after.merge(documents.to_vec(), clock::now_secs());

    let is_in_file = |name: &DocumentName| documents.iter().any(|document| document.name() == name);
    // A trial masks a document of the file if the file does not also replace the trial. The `Mesh` document does not count,
    // because every file has it.
    let masks = |on_trial: &TrialDocument| {
        on_trial.tried.kind != MESH_KIND && is_in_file(&on_trial.tried) && !is_in_file(on_trial.document.name())
    };
    let Some(on_trial) = after.trials().find(|on_trial| masks(on_trial) && is_running(&after, on_trial)) else {
        return Ok(());
    };

    let message = describe_trial(&on_trial.tried, timestamp(on_trial.trial.until), &on_trial.trial.hosts);
    Err(Failure::new(Exit::Denied, message, "`starling undo` ends the trial; --force publishes the file and leaves it"))
}

/// `starling confirm`: makes a trial permanent on all hosts.
pub(super) async fn confirm_trials(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let Arguments { signer, out, force, .. } = arguments;
    let signing = signer.open(global).await?;
    let hosts = match hosts(global, &signing.signer).await {
        Err(failure) if *force && failure.exit() == Exit::Unreachable => Vec::new(),
        hosts => hosts?,
    };
    let chosen = arguments
        .choose(&signing, |on_trial| signing.author().is_running(on_trial) && !is_over_here(&hosts, on_trial))?;

    // For each tried document and each host that uses its trial: the number of requests that the trial has applied to.
    let mut requests = BTreeMap::new();
    for on_trial in &chosen {
        let met = hosts
            .iter()
            .filter_map(|host| Some((host.name.clone(), host.trial(on_trial).filter(|report| report.here)?.requests)));
        requests.insert(on_trial.tried.to_string(), met.collect::<BTreeMap<String, u64>>());
    }

    if !force {
        check_majority(&hosts, |host| host.trials != Err(QueryError::NoResponse), "respond")?;
        if let Some((name, met)) = requests.iter().find(|(_, met)| met.values().all(|count| *count == 0)) {
            let hint = "send some, or confirm it with --force; connections from before the trial do not count";
            let hosts = if met.is_empty() { "any host".to_owned() } else { node_list(met.keys()) };
            let message = format!("{name}: no request met the trial on {hosts}");
            return Err(Failure::new(Exit::Denied, message, hint));
        }
    }

    let tried: Vec<_> = chosen.iter().map(|on_trial| on_trial.tried.clone()).collect();
    let mut signed = Vec::new();
    for on_trial in chosen {
        signed.extend(signing.author().confirm(on_trial)?);
    }

    let route_change = signing.route_change(global, &tried, &signed).await?;
    let published = signing.publish(global, out, &signed).await?;
    if let Some(change) = &route_change {
        route_change::print(change);
    }

    let names: Vec<&String> = requests.keys().collect();
    let mut rows: Vec<_> = names.iter().map(|name| ("confirmed", (*name).clone())).collect();
    for (name, met) in requests.iter().filter(|(_, met)| !met.is_empty()) {
        let met = node_list(met.iter().map(|(host, count)| format!("{host} {count}")));
        rows.push(("requests", if requests.len() > 1 { format!("{met} ({name})") } else { met }));
    }
    let value = json!({ "confirmed": names, "requests": requests });
    published.report(global, &joined(&names), "confirmed", value, rows)
}

/// `starling undo`: restores the previous version, also after a confirmation or a split.
pub(super) async fn undo(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let Arguments { signer, out, force, .. } = arguments;
    let signing = signer.open(global).await?;
    let names = arguments.named(&signing.present);

    // A trial of a home may have been signed before 0.5.0. Ending that is allowed.
    for name in &names {
        if !signing.present.trial_of(name).is_some_and(|on_trial| signing.author().is_running(&on_trial)) {
            homes::refuse_undo(name)?;
        }
    }

    let is_confirmed = |on_trial: &TrialDocument| on_trial.trial.result == Some(TrialResult::Confirmed);
    let is_revertible = |on_trial: &TrialDocument| {
        signing.author().is_running(on_trial) || (is_confirmed(on_trial) && !names.is_empty())
    };
    let chosen = match arguments.choose(&signing, is_revertible) {
        Err(failure) if names.is_empty() && failure.exit() == Exit::NotFound => {
            vec![arguments.last_split(&signing).ok_or(failure)?]
        }
        chosen => chosen?,
    };

    let documents: Vec<_> = chosen.iter().map(|on_trial| on_trial.tried.clone()).collect();
    let tried = joined(&documents);
    // Undoing only running trials needs no `--force`, because they would end anyway.
    let is_forced = *force || !chosen.iter().any(is_confirmed);
    let mut signed = Vec::new();
    for on_trial in chosen {
        if is_confirmed(&on_trial) && !force {
            check_unmanaged(&signing.present, &on_trial.tried)?;
        }
        signed.extend(signing.author().undo(on_trial, *force)?);
    }

    let route_change = signing.route_change(global, &documents, &signed).await?;
    if let Some(change) = &route_change {
        route_change::refuse(&change.surprises(None), is_forced)?;
    }

    let published = signing.publish(global, out, &signed).await?;
    if let Some(change) = &route_change {
        route_change::print(change);
    }
    published.report(global, &tried, "undone", json!({ "undone": tried }), vec![("undone", tried.clone())])
}

impl Arguments {
    /// The named documents. For a service, that is the route that a trial or a split has changed last.
    fn named(&self, store: &Store) -> Vec<DocumentName> {
        let Some(word) = &self.kind else { return Vec::new() };
        if !self.names.is_empty() {
            return self.names.iter().map(|name| document_name(word, name)).collect();
        }

        let changed = |route: &DocumentName| {
            store.trial_of(route).map(|on_trial| (is_running(store, &on_trial), on_trial.document.signed_at()))
        };
        routes_of(store, word).into_iter().max_by_key(changed).into_iter().collect()
    }

    /// The record of a split, if that was the last change that this key has signed.
    fn last_split(&self, signing: &Signing) -> Option<TrialDocument> {
        let key = signing.signer.public_key();
        let began = |on_trial: &TrialDocument| on_trial.trial.until.saturating_sub(on_trial.trial.seconds * 1_000);
        let last = signing.present.trials().filter(|on_trial| on_trial.document.signer() == key).max_by_key(began)?;

        let is_later = |other: &Document| other.signer() == key && other.signed_at() > last.document.signed_at();
        let is_split = last.trial.is_record() && last.trial.result == Some(TrialResult::Confirmed);
        let is_of_kind = self.kind.as_ref().is_none_or(|kind| last.tried.kind.eq_ignore_ascii_case(kind_of(kind)));
        (is_split && is_of_kind && !signing.present.documents().any(is_later)).then_some(last)
    }

    /// The named trials, or all trials of one command.
    fn choose(
        &self,
        signing: &Signing,
        is_selected: impl Fn(&TrialDocument) -> bool,
    ) -> Result<Vec<TrialDocument>, Failure> {
        let kind = kind_of(self.kind.as_deref().unwrap_or_default());
        let names = self.named(&signing.present);
        if !names.is_empty() {
            let find = |name: &DocumentName| {
                let on_trial = signing.present.trial_of(name);

                // The result of the last trial, and whether it is the record of a split. It only selects the error message.
                let state = on_trial.as_ref().map(|TrialDocument { trial, .. }| (trial.result, trial.is_record()));
                let (exit, what) = match state {
                    None => (Exit::NotFound, "is not on trial"),
                    Some((Some(TrialResult::TakenBack), true)) => (
                        Exit::Denied,
                        "has no split left to undo: only the last one is kept; `starling split` sets any weights",
                    ),
                    Some((Some(TrialResult::Confirmed), _)) => {
                        (Exit::Denied, "is not on trial any more: it was confirmed")
                    }
                    Some(_) => {
                        (Exit::Denied, "is not on trial any more: the trial is over, or a newer version ended it")
                    }
                };

                let hint = "`starling get Trial` lists the last trials, `starling history` the versions";
                on_trial.filter(&is_selected).ok_or_else(|| Failure::new(exit, format!("{name} {what}"), hint))
            };
            return names.iter().map(find).collect();
        }

        let of_kind = |on_trial: &TrialDocument| kind.is_empty() || on_trial.tried.kind.eq_ignore_ascii_case(kind);
        let all: Vec<TrialDocument> =
            signing.present.trials().filter(|on_trial| of_kind(on_trial) && is_selected(on_trial)).collect();

        // The trials of one command have the same signer and end together.
        let command_of = |on_trial: &TrialDocument| (on_trial.document.signer(), on_trial.trial.until);
        match all.first() {
            None if kind.is_empty() => Err(Failure::new(
                Exit::NotFound,
                "nothing is on trial",
                "`undo SERVICE` reverts its last split, once; `undo KIND NAME` also reverts a confirmed change",
            )),
            None => {
                let message = format!("nothing of the kind '{}' is on trial", kind.escape_default());
                Err(Failure::new(Exit::NotFound, message, "name the document: KIND NAME"))
            }
            // Trials of several commands must be named explicitly.
            Some(first) if all.iter().any(|on_trial| command_of(on_trial) != command_of(first)) => {
                let message =
                    format!("several changes are on trial: {}", joined(all.iter().map(|on_trial| &on_trial.tried)));
                Err(Failure::new(Exit::Usage, message, "name the document: KIND NAME"))
            }
            Some(_) => Ok(all),
        }
    }
}

/// The name to show for a version. The end of a trial is shown under the tried document.
pub(super) fn shown_name(signed: &Document) -> DocumentName {
    let ended = TrialDocument::read(signed).filter(|on_trial| on_trial.trial.result.is_some());
    ended.map_or_else(|| signed.name().clone(), |on_trial| on_trial.tried)
}

/// Refuses a trial that was signed elsewhere and has expired.
pub(super) fn check_time(signed: &[Document]) -> Result<(), Failure> {
    let is_expired = |trial: &Trial| trial.result.is_none() && trial.until <= clock::now_millis();
    let mut trials = signed.iter().filter_map(TrialDocument::read);
    let Some(expired) = trials.find(|on_trial| is_expired(&on_trial.trial)) else { return Ok(()) };

    let until = timestamp(expired.trial.until);
    let message = format!("{}: the time of the trial is over since {until:.0}", expired.tried);
    Err(Failure::new(Exit::Denied, message, "sign it again, for a longer time"))
}

/// Command that confirms a trial.
fn confirm_command(DocumentName { kind, namespace, name }: &DocumentName) -> String {
    if kind == MESH_KIND {
        return "starling confirm Mesh".to_owned();
    }
    format!("starling confirm {kind} {namespace}/{name}")
}

// `until` is in Unix milliseconds.
fn timestamp(until: u64) -> Timestamp {
    Timestamp::from_millisecond(until.cast_signed()).unwrap_or(Timestamp::MAX)
}

fn describe_trial(name: &DocumentName, until: Timestamp, hosts: &[String]) -> String {
    let hosts = if hosts.is_empty() { String::new() } else { format!(" on {}", hosts.join(", ")) };
    let name = if name.kind == MESH_KIND { "the policy default".to_owned() } else { name.to_string() };
    format!("{name} is on trial{hosts} until {}", time_and_remaining(until))
}

/// Prints to stderr which documents are on trial, because the command's output shows their previous version.
pub(super) fn print_trials(trials: &[TrialReport], is_shown: impl Fn(&DocumentName) -> bool) {
    for report in trials.iter().filter(|report| report.running) {
        let name =
            DocumentName { kind: report.kind.clone(), namespace: report.namespace.clone(), name: report.name.clone() };
        if is_shown(&name) {
            eprintln!("{}; `{}` keeps it", describe_trial(&name, report.until, &report.hosts), confirm_command(&name));
        }
    }
}

/// A host of the mesh with its trials.
struct HostTrials {
    name: String,
    is_this: bool,
    trials: Result<Vec<TrialReport>, QueryError>,
}

/// Why the trials of a host are unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueryError {
    NoResponse,
    /// The host refuses the key, for example because it does not know a new editor yet.
    Denied,
}

impl HostTrials {
    fn trial(&self, on_trial: &TrialDocument) -> Option<&TrialReport> {
        self.trials.as_ref().ok()?.iter().find(|report| report.id == on_trial.id.to_string())
    }
}

// Whether the local agent reports the trial as no longer running.
fn is_over_here(hosts: &[HostTrials], on_trial: &TrialDocument) -> bool {
    hosts.iter().filter(|host| host.is_this).filter_map(|host| host.trial(on_trial)).any(|report| !report.running)
}

async fn members(global: &Global) -> Result<Vec<MemberReport>, Failure> {
    let members = global.client().members().await?;
    Ok(members.into_iter().filter(|member| member.state != MemberState::Left).collect())
}

/// Queries all hosts for their trials.
async fn hosts(global: &Global, signer: &SharedSigner) -> Result<Vec<HostTrials>, Failure> {
    let (up, down): (Vec<_>, Vec<_>) = members(global).await?.into_iter().partition(is_up);
    let silent =
        |MemberReport { name, this, .. }| HostTrials { name, is_this: this, trials: Err(QueryError::NoResponse) };

    let responses = query_members(&global.client(), signer, up, |client| async move { client.trials().await }).await;
    let mut hosts: Vec<HostTrials> = down.into_iter().map(silent).collect();
    hosts.extend(responses.into_iter().map(|(member, trials)| {
        let trials = trials.map_err(|error| match error {
            ClientError::Refused { status: StatusCode::FORBIDDEN, .. } => QueryError::Denied,
            _ => QueryError::NoResponse,
        });
        HostTrials { name: member.name, is_this: member.this, trials }
    }));
    hosts.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(hosts)
}

/// Fails unless over half of the hosts are `good`.
fn check_majority(hosts: &[HostTrials], good: impl Fn(&HostTrials) -> bool, what: &str) -> Result<(), Failure> {
    let others: Vec<&str> = hosts.iter().filter(|host| !good(host)).map(|host| host.name.as_str()).collect();
    Ok(starling_documents::check_majority(hosts.len(), &others, what)?)
}

/// Checks that this revision is in effect here and on most hosts, without conflicts.
pub(super) async fn check_revision(
    global: &Global,
    signing: &Signing,
    name: &DocumentName,
    revision: u64,
) -> Result<(), Failure> {
    let store = store_of(&global.client().signed_documents().await?)?;
    starling_documents::check_revision(&store, name, revision)?;

    let hosts = hosts(global, &signing.signer).await?;
    let deadline = Instant::now() + MAX_START_TIME * size_factor(hosts.len());
    loop {
        let others = global.client().documents_spread().await?.behind;
        let has_same = |host: &HostTrials| host.trials != Err(QueryError::NoResponse) && !others.contains(&host.name);
        match check_majority(&hosts, has_same, "have the documents of this one") {
            // Another document may still be propagating.
            Err(_) if Instant::now() < deadline && !others.is_empty() => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

/// Returns and prints the hosts that should use a trial and do not. Fails if no host uses it.
async fn hosts_without_trial(
    global: &Global,
    signer: &SharedSigner,
    trials: &[TrialDocument],
) -> Result<Vec<String>, Failure> {
    let deadline = Instant::now() + MAX_START_TIME;
    loop {
        let mut missing = BTreeMap::<_, Vec<String>>::new();
        let mut is_in_use = false;
        let mut is_starting = false;
        for host in hosts(global, signer).await? {
            let expected = || trials.iter().filter(|on_trial| on_trial.is_for(&host.name));
            if expected().next().is_none() {
                continue;
            }

            let reason = match &host.trials {
                Err(QueryError::NoResponse) => "no response; the trial begins there if they are back in time",
                Err(QueryError::Denied) => "they refuse this key, so they may lack the latest documents",
                Ok(_) if expected().all(|on_trial| host.trial(on_trial).is_some_and(|report| report.running)) => {
                    is_in_use = true;
                    continue;
                }
                Ok(_) if expected().all(|on_trial| host.trial(on_trial).is_some()) => {
                    "the trial is over there: a clock is wrong, or node.data_dir cannot be written"
                }
                Ok(_) => {
                    is_starting = true;
                    "the trial has not begun there yet"
                }
            };
            missing.entry(reason).or_default().push(host.name);
        }

        if is_starting && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }

        for (reason, hosts) in &missing {
            output::report(&Finding::warning(format!("not on trial on {}", node_list(hosts))).with_hint(*reason));
        }
        let missing = missing.into_values().flatten().collect();
        if !is_in_use {
            return Err(Failure::new(Exit::Failed, "the change is on trial nowhere", ""));
        }
        return Ok(missing);
    }
}

/// Waits until trials are over. Fails if one was not confirmed.
async fn wait(global: &Global, trials: &[TrialDocument]) -> Result<(), Failure> {
    let client = global.client();
    let is_same_trial = |on_trial: &TrialDocument, report: &TrialReport| {
        (&on_trial.tried.kind, &on_trial.tried.namespace, &on_trial.tried.name)
            == (&report.kind, &report.namespace, &report.name)
            && on_trial.trial.content == report.spec
    };
    let is_any_running = |all: &[TrialReport]| {
        all.iter().any(|report| report.running && trials.iter().any(|on_trial| is_same_trial(on_trial, report)))
    };

    loop {
        match client.documents_spread().await {
            Ok(report) if is_any_running(&report.trials) => {}
            Ok(_) => break,
            // The agent may restart.
            Err(error)
                if error.is_unreachable()
                    && trials.iter().any(|on_trial| clock::now_millis() < on_trial.trial.until) => {}
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let store = store_of(&client.signed_documents().await?)?;
    let reverted = trials.iter().filter(|on_trial| store.ordinary(&on_trial.tried).value() != on_trial.trial.content);
    let reverted = joined(reverted.map(|on_trial| &on_trial.tried));
    if reverted.is_empty() {
        return Ok(());
    }
    let hint = "the previous version is in effect again; applying the same content permanently needs --force";
    Err(Failure::new(Exit::Failed, format!("{reverted}: tried and not confirmed"), hint))
}
