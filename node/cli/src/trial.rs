//! Trials, which are changes that expire unless confirmed: `--for`, `--if-revision`, `starling confirm` and `starling
//! undo`.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use http::StatusCode;
use jiff::Timestamp;
use serde_json::{Value, json};
use starling_documents::{
    Document, DocumentName, MAX_TRIAL, MESH_KIND, Ordinary, Store, Trial, TrialDocument, TrialResult,
};
use tokio::time::Instant;

use super::args::{Global, duration};
use super::documents::{KnownArguments, OutArguments, Published, SignerArguments, Signing, store_of};
use super::failure::{Exit, Failure};
use super::members::{is_up, query_members};
use super::output::{joined, time_and_remaining};
use super::policy::document_name;
use super::revoke::SeenCertificates;
use starling_admin::{ClientError, MemberReport, SharedSigner, TrialReport};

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
    /// End of this command's trial, in Unix milliseconds.
    #[arg(skip)]
    until: OnceLock<u64>,
}

/// Selects the trials for `confirm` and `undo`.
#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Kind of the document; without it, all trials of the last command
    kind: Option<String>,
    /// Names, or NAMESPACE/NAME
    names: Vec<String>,
    #[command(flatten)]
    signer: SignerArguments,
    #[command(flatten)]
    out: OutArguments,
    /// Confirm although no request met the trial, or half of the hosts do not respond; undo although the document was
    /// changed since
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
        if self.time.is_some_and(|time| time > MAX_TRIAL) {
            let days = MAX_TRIAL.as_secs() / 86_400;
            return Err(Failure::new(Exit::Usage, format!("a trial takes at most {days} days"), ""));
        }
        if !self.hosts.is_empty() {
            let hosts: Vec<String> = if known.documents.is_some() {
                let seen = SeenCertificates::of_mesh(global, &signing.signer, known).await?;
                seen.nodes().map(|(_, name)| name.to_owned()).collect()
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

    /// Signs a change of a document and the resulting change of its trial. `content`: `None` deletes it. Returns
    /// nothing if the content is unchanged.
    pub(super) fn sign(
        &self,
        signing: &Signing,
        name: &DocumentName,
        content: Option<Value>,
        force: bool,
    ) -> Result<Vec<Document>, Failure> {
        let before = signing.present.ordinary(name);
        let last = signing.present.trial_of(name).filter(|one| one.trial.result != Some(TrialResult::Confirmed));
        let is_tried = last.as_ref().is_some_and(|one| one.trial.content == content);
        let running = last.as_ref().filter(|one| is_running(one, signing));
        let is_unchanged = before.value() == content && conflicts(&signing.present, name) == 0;
        if is_unchanged && (self.is_trial() || !force || running.is_none()) {
            running.inspect(|one| {
                eprintln!("{}", describe_trial(&one.tried, timestamp(one.trial.until), &one.trial.hosts));
            });
            return Ok(Vec::new());
        }
        if let Some(one) = running.filter(|_| !(force || self.is_trial() && is_tried)) {
            let hint = format!("`{}` keeps the trial, `undo` reverts it, --force replaces it", confirm_command(name));
            return Err(Failure::new(
                Exit::Denied,
                describe_trial(name, timestamp(one.trial.until), &one.trial.hosts),
                hint,
            ));
        }
        if is_tried && !force && !self.is_trial() {
            let message = format!("{name}: this content was tried and not confirmed");
            return Err(Failure::new(
                Exit::Denied,
                message,
                "change it, try it again with --for, or apply it with --force",
            ));
        }
        if let Some(time) = self.time {
            if name.namespace.is_empty() && name.kind != MESH_KIND {
                let message = format!("{name} cannot be tried: its denials would end with the trial");
                return Err(Failure::new(Exit::Usage, message, "omit --for"));
            }
            let seconds = time.as_secs() + u64::from(time.subsec_nanos() > 0);
            let trial = Trial {
                kind: name.kind.clone(),
                name: name.name.clone(),
                content,
                covers: before.covered(),
                hosts: self.hosts.clone(),
                until: *self.until.get_or_init(|| now() + seconds * 1_000),
                seconds,
                result: None,
            };
            return Ok(vec![sign_trial(signing, name, &trial)?]);
        }
        match last {
            Some(one) if is_tried => swap_content(signing, one, TrialResult::Confirmed),
            Some(one) if is_running(&one, signing) => {
                let mut signed = Vec::new();
                if !is_unchanged {
                    signed.push(sign_content(signing, name, content)?);
                }
                signed.push(sign_undo(signing, one)?);
                Ok(signed)
            }
            _ => Ok(vec![sign_content(signing, name, content)?]),
        }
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
        let names: Vec<String> = trials.iter().map(|one| one.tried.to_string()).collect();
        let until = timestamp(first.trial.until);
        let hosts = if self.hosts.is_empty() { "all".to_owned() } else { self.hosts.join(", ") };
        let mut rows: Vec<_> = names.iter().map(|name| ("trying", name.clone())).collect();
        rows.extend([("until", time_and_remaining(until)), ("hosts", hosts)]);
        rows.extend(trials.iter().map(|one| ("next", format!("`{}` keeps it", confirm_command(&one.tried)))));
        let value = json!({ "trying": names, "until": until, "hosts": self.hosts, "missing": missing });
        published.report(global, &names.join("\n"), "trying", value, rows)?;
        if self.wait { wait(global, &trials).await } else { Ok(()) }
    }
}

/// `starling confirm`: makes a trial permanent on all hosts.
pub(super) async fn confirm_trials(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let Arguments { signer, out, force, .. } = arguments;
    let signing = signer.open(global).await?;
    let hosts = match hosts(global, &signing.signer).await {
        Err(failure) if *force && failure.exit() == Exit::Unreachable => Vec::new(),
        hosts => hosts?,
    };
    let chosen = arguments.choose(&signing, |one| is_running(one, &signing) && !is_over_here(&hosts, one))?;
    let mut requests = BTreeMap::new();
    for one in &chosen {
        let met =
            hosts.iter().filter_map(|host| Some((host.name.clone(), host.trial(one).filter(|one| one.here)?.requests)));
        requests.insert(one.tried.to_string(), met.collect::<BTreeMap<String, u64>>());
    }
    if !force {
        check_majority(&hosts, |host| host.trials != Err(QueryError::NoResponse), "respond")?;
        if let Some((name, met)) = requests.iter().find(|(_, met)| met.values().all(|count| *count == 0)) {
            let hint = "send some, or confirm it with --force; connections from before the trial do not count";
            let hosts = if met.is_empty() { "any host".to_owned() } else { joined(met.keys()) };
            let message = format!("{name}: no request met the trial on {hosts}");
            return Err(Failure::new(Exit::Denied, message, hint));
        }
    }
    let mut signed = Vec::new();
    for one in chosen {
        signed.extend(swap_content(&signing, one, TrialResult::Confirmed)?);
    }
    let published = signing.publish(global, out, &signed).await?;
    let names: Vec<&String> = requests.keys().collect();
    let mut rows: Vec<_> = names.iter().map(|name| ("confirmed", (*name).clone())).collect();
    for (name, met) in requests.iter().filter(|(_, met)| !met.is_empty()) {
        let met = joined(met.iter().map(|(host, count)| format!("{host} {count}")));
        rows.push(("requests", if requests.len() > 1 { format!("{met} ({name})") } else { met }));
    }
    let value = json!({ "confirmed": names, "requests": requests });
    published.report(global, &joined(&names), "confirmed", value, rows)
}

/// `starling undo`: restores the previous version, also after a confirmation.
pub(super) async fn undo(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let Arguments { names, signer, out, force, .. } = arguments;
    let signing = signer.open(global).await?;
    let is_confirmed = |one: &TrialDocument| one.trial.result == Some(TrialResult::Confirmed);
    let chosen =
        arguments.choose(&signing, |one| is_running(one, &signing) || (is_confirmed(one) && !names.is_empty()))?;
    let tried = joined(chosen.iter().map(|one| &one.tried));
    let mut signed = Vec::new();
    for one in chosen {
        if !is_confirmed(&one) {
            signed.push(sign_undo(&signing, one)?);
            continue;
        }
        let now = signing.present.ordinary(&one.tried).covered();
        if !force && now.content != one.trial.covers.content {
            let message =
                format!("{} was changed again since its trial: revision {} is in effect", one.tried, now.revision);
            return Err(Failure::new(Exit::Denied, message, "--force restores the version from before the trial"));
        }
        signed.extend(swap_content(&signing, one, TrialResult::TakenBack)?);
    }
    let published = signing.publish(global, out, &signed).await?;
    published.report(global, &tried, "undone", json!({ "undone": tried }), vec![("undone", tried.clone())])
}

impl Arguments {
    /// The named trials, or all trials of one command.
    fn choose(
        &self,
        signing: &Signing,
        is_selected: impl Fn(&TrialDocument) -> bool,
    ) -> Result<Vec<TrialDocument>, Failure> {
        let Self { kind, names, .. } = self;
        let kind = kind.as_deref().unwrap_or_default();
        if !names.is_empty() {
            let find = |name: &String| {
                let name = document_name(kind, name);
                let trial = signing.present.trial_of(&name);
                let (exit, what) = match trial.as_ref().map(|one| one.trial.result) {
                    None => (Exit::NotFound, "is not on trial"),
                    Some(Some(TrialResult::Confirmed)) => (Exit::Denied, "is not on trial any more: it was confirmed"),
                    Some(_) => {
                        (Exit::Denied, "is not on trial any more: the trial is over, or a newer version ended it")
                    }
                };
                let hint = "`starling get Trial` lists the last trials, `starling history` the versions";
                trial.filter(&is_selected).ok_or_else(|| Failure::new(exit, format!("{name} {what}"), hint))
            };
            return names.iter().map(find).collect();
        }
        let of_kind = |one: &TrialDocument| kind.is_empty() || one.tried.kind.eq_ignore_ascii_case(kind);
        let all: Vec<TrialDocument> = signing.present.trials().filter(|one| of_kind(one) && is_selected(one)).collect();
        let began = |one: &TrialDocument| (one.document.signer(), one.trial.until);
        match all.first() {
            None if kind.is_empty() => {
                Err(Failure::new(Exit::NotFound, "nothing is on trial", "`undo KIND NAME` reverts a confirmed change"))
            }
            None => {
                let message = format!("nothing of the kind '{}' is on trial", kind.escape_default());
                Err(Failure::new(Exit::NotFound, message, "name the document: KIND NAME"))
            }
            // Trials of several commands must be named explicitly.
            Some(first) if all.iter().any(|one| began(one) != began(first)) => {
                let message = format!("several changes are on trial: {}", joined(all.iter().map(|one| &one.tried)));
                Err(Failure::new(Exit::Usage, message, "name the document: KIND NAME"))
            }
            Some(_) => Ok(all),
        }
    }
}

/// The name to show for a version. The end of a trial is shown under the tried document.
pub(super) fn shown_name(signed: &Document) -> DocumentName {
    let ended = TrialDocument::read(signed).filter(|one| one.trial.result.is_some());
    ended.map_or_else(|| signed.name().clone(), |one| one.tried)
}

/// Refuses a trial that was signed elsewhere and has expired.
pub(super) fn check_time(signed: &[Document]) -> Result<(), Failure> {
    let trials = signed.iter().filter_map(TrialDocument::read);
    match trials.filter(|one| one.trial.result.is_none()).find(|one| one.trial.until <= now()) {
        Some(one) => {
            let message =
                format!("{}: the time of the trial is over since {:.0}", one.tried, timestamp(one.trial.until));
            Err(Failure::new(Exit::Denied, message, "sign it again, for a longer time"))
        }
        None => Ok(()),
    }
}

/// Whether a trial runs, according to the documents and this host's clock.
fn is_running(one: &TrialDocument, signing: &Signing) -> bool {
    one.is_open(&signing.present) && now() < one.trial.until
}

fn conflicts(store: &Store, name: &DocumentName) -> usize {
    match name.kind.as_str() {
        MESH_KIND => store.mesh_conflicts(),
        _ => store.effective(name).map_or(0, |found| found.conflicts.len()),
    }
}

/// Signs a permanent version. For the `Mesh` document, `content` is its `authorization`.
fn sign_content(signing: &Signing, name: &DocumentName, content: Option<Value>) -> Result<Document, Failure> {
    let Some(mesh) = signing.store.mesh().filter(|_| name.kind == MESH_KIND) else {
        let body = content.map(|content| serde_json::to_vec(&content)).transpose().map_err(anyhow::Error::from)?;
        return signing.sign(name.clone(), body);
    };
    let mut spec = mesh.spec.clone();
    spec.authorization = serde_json::from_value(content.unwrap_or_default()).map_err(anyhow::Error::from)?;
    signing.sign_mesh(&spec)
}

fn sign_trial(signing: &Signing, tried: &DocumentName, trial: &Trial) -> Result<Document, Failure> {
    signing.sign(TrialDocument::name(tried), Some(serde_json::to_vec(trial).map_err(anyhow::Error::from)?))
}

fn sign_undo(signing: &Signing, one: TrialDocument) -> Result<Document, Failure> {
    sign_trial(signing, &one.tried, &Trial { result: Some(TrialResult::TakenBack), ..one.trial })
}

/// Makes the content of a trial the next permanent version. The trial keeps the replaced content, for `undo`.
fn swap_content(signing: &Signing, one: TrialDocument, result: TrialResult) -> Result<Vec<Document>, Failure> {
    let TrialDocument { tried, trial, .. } = one;
    let content = signing.present.ordinary(&tried).value();
    let ordinary = sign_content(signing, &tried, trial.content.clone())?;
    let covers = Ordinary::of(&ordinary).covered();
    let trial = sign_trial(signing, &tried, &Trial { content, covers, result: Some(result), ..trial })?;
    Ok(vec![ordinary, trial])
}

/// Command that confirms a trial.
fn confirm_command(DocumentName { kind, namespace, name }: &DocumentName) -> String {
    if kind == MESH_KIND {
        return "starling confirm Mesh".to_owned();
    }
    format!("starling confirm {kind} {namespace}/{name}")
}

/// Unix milliseconds.
fn now() -> u64 {
    u64::try_from(Timestamp::now().as_millisecond()).unwrap_or(0)
}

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
    for one in trials.iter().filter(|one| one.running) {
        let name = DocumentName { kind: one.kind.clone(), namespace: one.namespace.clone(), name: one.name.clone() };
        if is_shown(&name) {
            eprintln!("{}; `{}` keeps it", describe_trial(&name, one.until, &one.hosts), confirm_command(&name));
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
    /// The host runs a version without trials.
    Unsupported,
}

impl HostTrials {
    fn trial(&self, one: &TrialDocument) -> Option<&TrialReport> {
        self.trials.as_ref().ok()?.iter().find(|report| report.id == one.id.to_string())
    }
}

fn is_over_here(hosts: &[HostTrials], one: &TrialDocument) -> bool {
    hosts.iter().filter(|host| host.is_this).filter_map(|host| host.trial(one)).any(|report| !report.running)
}

async fn members(global: &Global) -> Result<Vec<MemberReport>, Failure> {
    let members = global.client().members().await?;
    Ok(members.into_iter().filter(|member| member.state != "left").collect())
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
            // Older versions lack the route, or deny it to editors.
            ClientError::NotFound(_) | ClientError::Refused { status: StatusCode::FORBIDDEN, .. } => {
                QueryError::Unsupported
            }
            _ => QueryError::NoResponse,
        });
        HostTrials { name: member.name, is_this: member.this, trials }
    }));
    hosts.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(hosts)
}

/// Fails unless over half of the hosts are `good`. Changes signed in a minority partition would take effect when it
/// heals.
fn check_majority(hosts: &[HostTrials], good: impl Fn(&HostTrials) -> bool, what: &str) -> Result<(), Failure> {
    let (good, others): (Vec<&HostTrials>, Vec<&HostTrials>) = hosts.iter().partition(|host| good(host));
    if good.len() * 2 > hosts.len() {
        return Ok(());
    }
    let message = format!(
        "only {} of {} hosts {what}, not {}",
        good.len(),
        hosts.len(),
        joined(others.iter().map(|one| &one.name))
    );
    let hint = "this host may be partitioned: run the command on another one; `starling force-leave` removes hosts that are gone";
    Err(Failure::new(Exit::Denied, message, hint))
}

/// Checks that this revision is in effect here and on most hosts, without conflicts.
async fn check_revision(global: &Global, signing: &Signing, name: &DocumentName, revision: u64) -> Result<(), Failure> {
    let store = store_of(&global.client().signed_documents().await?)?;
    let found = store.ordinary(name);
    let in_effect = if found.body.is_some() { found.revision } else { 0 };
    let hint = "`starling diff -f FILE` shows what you would change; then name the revision in effect";
    if in_effect != revision {
        let message = format!("{name}: revision {in_effect} is in effect, not {revision}");
        return Err(Failure::new(Exit::Denied, message, hint));
    }
    if conflicts(&store, name) > 0 {
        let message = format!("{name}: administrators contradict each other about revision {revision}");
        return Err(Failure::new(Exit::Denied, message, hint));
    }
    let (hosts, end) = (hosts(global, &signing.signer).await?, Instant::now() + MAX_START_TIME);
    loop {
        let spread = global.client().documents_spread().await?;
        let others = [spread.behind, spread.unsupported].concat();
        let has_same = |host: &HostTrials| host.trials != Err(QueryError::NoResponse) && !others.contains(&host.name);
        match check_majority(&hosts, has_same, "have the documents of this one") {
            // Another document may still be propagating.
            Err(_) if Instant::now() < end && !others.is_empty() => tokio::time::sleep(POLL_INTERVAL).await,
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
    let end = Instant::now() + MAX_START_TIME;
    loop {
        let (mut missing, mut uses, mut is_starting) = (BTreeMap::<_, Vec<String>>::new(), false, false);
        for host in hosts(global, signer).await? {
            let expected = || trials.iter().filter(|one| one.is_for(&host.name));
            let reason = match &host.trials {
                _ if expected().next().is_none() => continue,
                Err(QueryError::NoResponse) => "no response; the trial begins there if they are back in time",
                Err(QueryError::Unsupported) => {
                    "their version does not support trials, and keeps the previous document"
                }
                Ok(_) if expected().all(|one| host.trial(one).is_some_and(|report| report.running)) => {
                    uses = true;
                    continue;
                }
                Ok(_) if expected().all(|one| host.trial(one).is_some()) => {
                    "the trial is over there: a clock is wrong, or node.data_dir cannot be written"
                }
                Ok(_) => {
                    is_starting = true;
                    "the trial has not begun there yet"
                }
            };
            missing.entry(reason).or_default().push(host.name);
        }
        if is_starting && Instant::now() < end {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        for (reason, hosts) in &missing {
            eprintln!("warning: not on trial on {}\n  hint: {reason}", hosts.join(", "));
        }
        let missing = missing.into_values().flatten().collect();
        let failure = || Failure::new(Exit::Failed, "the change is on trial nowhere", "");
        return if uses { Ok(missing) } else { Err(failure()) };
    }
}

/// Waits until trials are over. Fails if one was not confirmed.
async fn wait(global: &Global, trials: &[TrialDocument]) -> Result<(), Failure> {
    let client = global.client();
    let is_it = |one: &TrialDocument, report: &TrialReport| {
        (&one.tried.kind, &one.tried.namespace, &one.tried.name) == (&report.kind, &report.namespace, &report.name)
            && one.trial.content == report.spec
    };
    let runs =
        |all: &[TrialReport]| all.iter().any(|report| report.running && trials.iter().any(|one| is_it(one, report)));
    loop {
        match client.documents_spread().await {
            Ok(report) if runs(&report.trials) => {}
            Ok(_) => break,
            // The agent may restart.
            Err(ClientError::Unreachable { .. }) if trials.iter().any(|one| now() < one.trial.until) => {}
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let store = store_of(&client.signed_documents().await?)?;
    let returned = trials.iter().filter(|one| store.ordinary(&one.tried).value() != one.trial.content);
    let returned = joined(returned.map(|one| &one.tried));
    if returned.is_empty() {
        return Ok(());
    }
    let hint = "the previous version is in effect again; applying the same content permanently needs --force";
    Err(Failure::new(Exit::Failed, format!("{returned}: tried and not confirmed"), hint))
}
