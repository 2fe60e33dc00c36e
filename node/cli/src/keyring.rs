//! `starling keyring`: lists and rotates the group keys of a mesh.
//!
//! Group keys encrypt gossip, and each key has a number, its epoch. A "statement" is the signed list of the keys and of the
//! key in use; each change raises its revision. A rotation has three steps: install a new key, use it, and remove the old
//! key.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use prost::Message as _;
use serde_json::json;
use starling_admin::{KeyReportLine, KeyState, KeyringReport};
use starling_apply::store_of;
use starling_identity::ca::{self, Administrator};
use starling_membership::key_rotation::{SignedStatement, Step, StepError};
use starling_proto::mesh::v1::{KeyringState, SignedKeyring};
use starling_proto::{clock, node_list};
use tokio::time::Instant;

use crate::agent_trust::{self, Targets};
use crate::args::{CaDirectory, Global, duration, path};
use crate::documents::sign::agent_documents;
use crate::failure::{Exit, Failure};
use crate::output::{Format, Listing, column, print_document, print_result, wide_column, write_stdout};

/// Interval of polling which members have a change.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// List the keys and the members that have them
    List,
    /// Add a new key: all members accept it, and none encrypts with it yet
    Install(SigningArguments),
    /// Encrypt with a key that all members accept
    Use(EpochArguments),
    /// Remove a key that is no longer in use
    Remove(EpochArguments),
    /// Replace the key: install, use and remove in one step; continues an interrupted rotation
    Rotate(SigningArguments),
    /// Send a change that `--out` wrote to the mesh
    Apply {
        /// File that `--out` wrote
        file: PathBuf,
        #[command(flatten)]
        wait: WaitArguments,
        /// Use the agent even if it is revoked, or reaches no member
        #[arg(long)]
        force: bool,
    },
}

/// The CA directory that signs a change, and the destination of the change.
#[derive(Debug, Args)]
pub(super) struct SigningArguments {
    #[command(flatten)]
    dir: CaDirectory,
    /// Write the signed change to a file instead, for `keyring apply` on any node; the file is secret
    #[arg(long, value_name = "FILE", value_parser = path())]
    out: Option<PathBuf>,
    #[command(flatten)]
    wait: WaitArguments,
    /// Use the agent even if it is revoked, or reaches no member. `use` and `remove` also continue without the members that lack the key
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
pub(super) struct EpochArguments {
    /// Epoch of the key; only needed if there are several
    epoch: Option<u32>,
    #[command(flatten)]
    signing: SigningArguments,
}

#[derive(Debug, Clone, Copy, Args)]
pub(super) struct WaitArguments {
    /// Maximum time until all live members have the change
    #[arg(long, value_parser = duration, default_value = "30s")]
    wait: Duration,
}

pub(super) async fn run(global: &Global, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::List => list(global).await,
        Verb::Install(signing) => step(global, &signing, Step::Install).await,
        Verb::Use(EpochArguments { epoch, signing }) => step(global, &signing, Step::Use(epoch)).await,
        Verb::Remove(EpochArguments { epoch, signing }) => step(global, &signing, Step::Remove(epoch)).await,
        Verb::Rotate(signing) => rotate(global, &signing).await,
        Verb::Apply { file, wait, force } => apply(global, &file, wait, force).await,
    }
}

/// Replaces the group key with one that no host has had so far. Prints only the progress.
pub(super) async fn replace_key(global: &Global, dir: &Path) -> Result<(), Failure> {
    let wait = WaitArguments { wait: Duration::from_secs(30) };
    let administrator = Administrator::open(dir).map_err(StepError::from)?;

    // The new key of an interrupted rotation may have reached a thief.
    let current = sync_statement(global, &administrator, wait).await?.0;
    if current.remaining_steps().first() != Some(&Step::Install) {
        rotate_all(global, &administrator, wait).await?;
    }
    rotate_all(global, &administrator, wait).await.map(drop)
}

const LISTING: Listing<KeyReportLine> = Listing {
    columns: &[
        column("EPOCH", |key| key.epoch.to_string()),
        column("STATE", |key| key.state.to_string()),
        wide_column("SINCE", |key| key.since.to_string()),
        column("MISSING", |key| node_list(&key.missing)),
        wide_column("DIGEST", |key| key.digest.clone()),
    ],
    name: |key| key.epoch.to_string(),
    empty: "no keys",
};

async fn list(global: &Global) -> Result<(), Failure> {
    let report = global.client().keyring().await?;
    match global.output {
        Format::Json | Format::Yaml => print_document(global.output, &report),
        Format::Name => LISTING.print(global.output, &report.keys),
        Format::Table | Format::Wide => {
            let summary = format!("revision {}, known to {}\n", report.revision, propagation(&report));
            write_stdout(&(LISTING.table(global.output, &report.keys, true) + &summary)).map_err(Failure::from)
        }
    }
}

/// Names of the members that are up and have another statement than the local agent.
fn behind(report: &KeyringReport) -> Vec<&str> {
    report.members.iter().filter(|member| !member.current).map(|member| member.name.as_str()).collect()
}

fn propagation(report: &KeyringReport) -> String {
    let behind = behind(report);
    let all = report.members.len();
    let count = format!("{} of {all} members", all - behind.len());
    if behind.is_empty() { count } else { format!("{count}, not to {}", node_list(behind)) }
}

impl From<StepError> for Failure {
    fn from(error: StepError) -> Self {
        let hint = match &error {
            StepError::Directory(_) => "",
            StepError::Change(_) | StepError::OnlyKey(_) => "`starling keyring list` shows the keys",
            StepError::Untrusted { .. } => {
                "is --dir the authority of this mesh? put other administrators in its admin.pub"
            }
        };
        Self::new(Exit::Failed, error.to_string(), hint)
    }
}

/// Runs one step of a rotation.
async fn step(global: &Global, signing: &SigningArguments, step: Step) -> Result<(), Failure> {
    let administrator = open(global, signing)?;
    if let Some(out) = &signing.out {
        return write_step(global, &administrator, step, out);
    }

    check_agent(global, Some(&administrator), signing.force).await?;
    let (report, epoch) = run_step(global, &administrator, step, signing.force, signing.wait).await?;
    print_keyring(global, &report, Some(format!("epoch {epoch} {}", past_tense(step))))
}

/// Runs the remaining steps of a rotation, and prints the result.
async fn rotate(global: &Global, signing: &SigningArguments) -> Result<(), Failure> {
    let administrator = open(global, signing)?;
    if signing.out.is_some() {
        let hint = "write the steps one by one, and apply each after all members have the previous one";
        return Err(Failure::new(Exit::Failed, "a whole rotation needs an agent", hint));
    }

    check_agent(global, Some(&administrator), signing.force).await?;
    let report = rotate_all(global, &administrator, signing.wait).await?;
    report.map_or(Ok(()), |report| print_keyring(global, &report, None))
}

/// The directory counts too, because a revoked agent may not know that it is revoked.
async fn check_agent(global: &Global, administrator: Option<&Administrator>, force: bool) -> Result<(), Failure> {
    // Without an agent, the next request fails. An agent without documents knows no revocations.
    let Some(report) = agent_documents(global).await? else { return Ok(()) };
    let mut store = store_of(&report)?;
    if let Some(administrator) = administrator {
        store.merge(ca::read_documents(administrator.dir(), administrator.trust_domain())?, clock::now_secs());
    }
    agent_trust::check(global, &Targets::default(), &store, force).await
}

/// Runs the remaining steps of a rotation.
async fn rotate_all(
    global: &Global,
    administrator: &Administrator,
    wait: WaitArguments,
) -> Result<Option<KeyringReport>, Failure> {
    let current = sync_statement(global, administrator, wait).await?.0;
    let mut report = None;
    for step in current.remaining_steps() {
        let (after, epoch) = run_step(global, administrator, *step, false, wait).await?;
        eprintln!("epoch {epoch} {}: revision {}, known to {}", past_tense(*step), after.revision, propagation(&after));
        report = Some(after);
    }
    Ok(report)
}

/// Publishes a file that `--out` wrote.
async fn apply(global: &Global, file: &Path, wait: WaitArguments, force: bool) -> Result<(), Failure> {
    let failed = |reason: String| Failure::new(Exit::Failed, format!("{}: {reason}", file.display()), "");
    let bytes = fs::read(file).map_err(|error| failed(error.to_string()))?;
    let state = KeyringState::decode(&*bytes).ok().filter(|state| state.signed.is_some());
    let state = state.ok_or_else(|| failed("no change of group keys".to_owned()))?;
    check_agent(global, None, force).await?;
    let report = publish(global, &state, wait).await?;
    print_keyring(global, &report, None)
}

fn open(global: &Global, signing: &SigningArguments) -> Result<Administrator, Failure> {
    Ok(Administrator::open(signing.dir.path(global)?).map_err(StepError::from)?)
}

/// The statement in effect. If the directory has a newer one than the mesh, publishes it first.
async fn sync_statement(
    global: &Global,
    administrator: &Administrator,
    wait: WaitArguments,
) -> Result<(SignedStatement, KeyringReport), Failure> {
    let mut report = global.client().keyring().await?;
    let domain = administrator.trust_domain().as_str();
    if report.mesh != domain {
        let message = format!("the agent is of mesh {}, the directory of {domain}", report.mesh);
        return Err(Failure::new(
            Exit::Failed,
            message,
            "name the mesh's agent with --admin, or its authority with --dir",
        ));
    }

    let signed = report
        .signed
        .as_deref()
        .and_then(|text| hex::decode(text).ok())
        .and_then(|signed| SignedKeyring::decode(&*signed).ok());
    let current = SignedStatement::find(administrator, signed.as_ref())?;
    if current.statement.revision > report.revision {
        report = publish(global, &current.state(administrator)?, wait).await?;
    }
    Ok((current, report))
}

/// Signs and publishes a step. Also returns the epoch that it applies to.
async fn run_step(
    global: &Global,
    administrator: &Administrator,
    step: Step,
    force: bool,
    wait: WaitArguments,
) -> Result<(KeyringReport, u32), Failure> {
    let (current, report) = sync_statement(global, administrator, wait).await?;
    let epoch = current.epoch_of(step)?;
    if step != Step::Install && !force {
        check_members(&report, step, epoch)?;
    }

    if matches!(step, Step::Use(_)) && current.statement.in_use == epoch {
        return Ok((report, epoch));
    }

    let next = current.step(administrator, step)?;
    let report = publish(global, &next.state(administrator)?, wait).await;
    // After a timeout, the step is still in effect.
    if report.is_ok() || report.as_ref().is_err_and(|failure| failure.exit() == Exit::TimedOut) {
        next.save(administrator)?;
    }
    report.map(|report| (report, epoch))
}

/// Checks that all members that are up are ready for the step.
fn check_members(report: &KeyringReport, step: Step, epoch: u32) -> Result<(), Failure> {
    let behind = behind(report);
    let missing = report.keys.iter().find(|key| key.epoch == epoch).map_or_default(|key| &key.missing[..]);
    let (lacking, what): (Vec<&str>, _) = match step {
        Step::Use(_) => (missing.iter().map(String::as_str).collect(), "not known to accept that key"),
        _ => (behind, "not known to use another key"),
    };
    if lacking.is_empty() {
        return Ok(());
    }

    let hint = "check `starling keyring list` again in a moment; --force continues anyway";
    Err(Failure::new(Exit::Failed, format!("members are {what}: {}", node_list(lacking)), hint))
}

/// Sends a change to the agent, and waits until all members that are up have it.
async fn publish(global: &Global, state: &KeyringState, wait: WaitArguments) -> Result<KeyringReport, Failure> {
    let client = global.client();
    let deadline = Instant::now() + wait.wait;
    let mut report = client.change_keyring(state.encode_to_vec().into()).await?;

    while !behind(&report).is_empty() {
        if Instant::now() + POLL_INTERVAL > deadline {
            let hint = "the change is in effect, and they get it from other members later; see `starling keyring list`";
            let message = format!("revision {} is known to {}", report.revision, propagation(&report));
            return Err(Failure::new(Exit::TimedOut, message, hint));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        report = client.keyring().await?;
    }
    Ok(report)
}

/// Signs a step based on the directory alone, and writes it to a file.
fn write_step(global: &Global, administrator: &Administrator, step: Step, out: &Path) -> Result<(), Failure> {
    let current = SignedStatement::find(administrator, None)?;
    let next = current.step(administrator, step)?;
    write_secret_file(out, &next, administrator)
        .map_err(|error| Failure::new(Exit::Failed, format!("{}: {error}", out.display()), "choose another file"))?;
    next.save(administrator)?;

    let shown = out.display().to_string();
    let revision = next.statement.revision;
    let value = json!({ "file": shown, "revision": revision, "in_use": next.statement.in_use });
    let then = format!("copy this secret file to any node, then run: starling keyring apply {shown}");
    print_result(
        global.output,
        &shown,
        &value,
        &[("revision", revision.to_string()), ("wrote", shown.clone()), ("next", then)],
    )
}

fn write_secret_file(path: &Path, statement: &SignedStatement, administrator: &Administrator) -> std::io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(&statement.state(administrator).map_err(std::io::Error::other)?.encode_to_vec())?;
    file.sync_all()
}

const fn past_tense(step: Step) -> &'static str {
    match step {
        Step::Install => "installed",
        Step::Use(_) => "is in use",
        Step::Remove(_) => "removed",
    }
}

fn print_keyring(global: &Global, report: &KeyringReport, done: Option<String>) -> Result<(), Failure> {
    let accepted = report.keys.iter().filter(|key| key.state != KeyState::Removed).map(|key| key.epoch.to_string());
    let accepted: Vec<String> = accepted.collect();
    let value = json!({ "revision": report.revision, "in_use": report.in_use, "members": report.members.len() });
    let mut rows = vec![
        ("revision", report.revision.to_string()),
        ("in use", format!("epoch {}", report.in_use)),
        ("accepted", accepted.join(", ")),
        ("known to", propagation(report)),
    ];
    rows.splice(..0, done.map(|done| ("done", done)));
    print_result(global.output, &report.revision.to_string(), &value, &rows)
}
