//! `starling ca`: the roots and enrollers of a mesh, and the identities of its nodes.
//!
//! An enroller is a node that issues and renews the certificates of other nodes. Roots and enrollers are both "authorities",
//! which the `Mesh` document lists.

mod remove;

use std::io::{BufRead as _, IsTerminal as _, Read as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::{Args, Subcommand};
use jiff::{Timestamp, Unit};
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use serde_json::json;
use starling_apply::{store_of, verified_documents};
use starling_config::{default, suggest};
use starling_documents::Store;
use starling_identity::Identity;
use starling_identity::ca::{self, EnrollerRequest, IssueRequest, Promotion, RecoveryKey};
use starling_proto::{Finding, POD_SUFFIX, ServiceNameError, ServicePattern, TrustDomain, joined};
use zeroize::Zeroizing;

use crate::admin::OwnerArguments;
use crate::args::{Global, duration, path};
use crate::documents::sign::{KnownArguments, agent_documents, publish, show_recovery_key};
use crate::failure::{Exit, Failure};
use crate::output::{self, print_result, time_and_remaining};

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Create the root of a new mesh: certificate, key, group key and administrator key. Keep the directory offline
    Init {
        /// Output directory
        #[arg(long, value_name = "DIR", value_parser = path())]
        dir: PathBuf,
        /// Name of the mesh, such as demo.example
        #[arg(long, value_name = "DOMAIN", required_unless_present = "recover")]
        trust_domain: Option<TrustDomain>,
        /// Replace a lost or stolen directory of the running mesh; reads the recovery key from stdin
        #[arg(long, conflicts_with = "trust_domain")]
        recover: bool,
    },
    /// Let the agent of --admin admit hosts and renew certificates, or create the identity of such a node
    Enroller(EnrollerArguments),
    /// Add a new root next to the old one
    Rotate(OwnerArguments),
    /// Remove an enroller that is retired or lost, or a root; known certificates stay valid until they expire
    Remove(remove::Arguments),
    /// Create the identity of a node: its certificate with its services, its keys, and the root certificate
    Issue {
        /// Directory that `ca init` created
        #[arg(long, value_name = "DIR", value_parser = path())]
        dir: PathBuf,
        /// Name of the node, unique in the mesh
        #[arg(long)]
        name: String,
        /// Service that the node may run, such as web, orders.shop or 'shop/*'; repeatable. With --force and without
        /// this option, the node keeps the services of its old certificate
        #[arg(long = "service", value_name = "SERVICE", value_parser = service)]
        services: Vec<ServicePattern>,
        /// Lifetime of the certificate, at most that of the root; renew it with --force before it expires
        #[arg(long, value_parser = duration, default_value = "365d")]
        ttl: Duration,
        /// Output directory
        #[arg(long, value_name = "DIR", value_parser = path())]
        out: PathBuf,
        /// Replace an existing identity; the node keeps its gossip key, and so its id
        #[arg(long)]
        force: bool,
    },
}

pub(super) async fn run(global: &Global, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Init { dir, recover: true, .. } => recover(global, &dir).await,
        Verb::Init { dir, trust_domain, .. } => {
            let trust_domain = trust_domain.expect("required without --recover");
            ca::init(&dir, &trust_domain)?;
            let shown = dir.display().to_string();
            print_result(
                global.output,
                &shown,
                &json!({ "dir": shown, "trust_domain": trust_domain }),
                &[("mesh", trust_domain.to_string()), ("wrote", shown.clone())],
            )
        }
        Verb::Enroller(arguments) => enroller(global, arguments).await,
        Verb::Rotate(owner) => rotate(global, &owner).await,
        Verb::Remove(arguments) => remove::run(global, &arguments).await,
        Verb::Issue { dir, name, services, ttl, out, force } => {
            let request = IssueRequest { dir, name, services, ttl, out, force };
            issue(global, &request)?;
            warn_of_removed_root(global, &request.out).await;
            Ok(())
        }
    }
}

fn issue(global: &Global, request: &IssueRequest) -> Result<(), Failure> {
    let is_new = !request.out.join(ca::name::NODE_CERTIFICATE).exists();
    let issued = ca::issue(request)?;
    let not_after = timestamp(issued.not_after)?;

    if issued.ends_with_root {
        let message =
            format!("the certificate ends on {not_after:.0} with the root of the mesh, before the requested time");
        let hint = "make a new root in time; `starling ca init --dir NEW`, then issue all identities from it";
        output::report(&Finding::warning(message).with_hint(hint));
    }
    if request.force && is_new && issued.services.is_empty() {
        let message = format!(
            "{} had no certificate whose services could be kept, so the new one names none",
            request.out.display()
        );
        let hint = format!(
            "name each with --service. If the host has joined with a token, use `starling join --force` with \
             another one instead: this identity has a new key, and the mesh refuses a second key for {}",
            request.name
        );
        output::report(&Finding::warning(message).with_hint(hint));
    }
    if !issued.dropped.is_empty() {
        let message = format!("the replaced certificate also named {}", joined(&issued.dropped));
        let hint =
            "if the node still runs them, issue it again with one --service for each, or without --service to keep all";
        output::report(&Finding::warning(message).with_hint(hint));
    }
    if let Some(other) = &issued.replaced_node {
        let message = format!(
            "{} had the identity of node {other}; {} has a new gossip key, and with it a new id",
            request.out.display(),
            request.name
        );
        let hint = format!(
            "if an agent runs as {}, restart it after you install the files: a reload refuses a new key. Use \
             one --out directory for each node to keep keys and services",
            request.name
        );
        output::report(&Finding::warning(message).with_hint(hint));
    }
    for warning in ca::check_permissions(&request.dir) {
        output::report(&warning);
    }

    let shown = request.out.display().to_string();
    let spiffe = issued.spiffe.to_string();
    let value = json!({
        "dir": shown,
        "spiffe": spiffe,
        "id": issued.node_id,
        "not_after": not_after,
        "services": issued.services,
    });
    let rows = [
        ("node", spiffe),
        ("id", issued.node_id.to_string()),
        ("until", time_and_remaining(not_after)),
        ("wrote", shown.clone()),
        ("runs", if issued.services.is_empty() { "no service".to_owned() } else { joined(&issued.services) }),
    ];
    print_result(global.output, &shown, &value, &rows)
}

/// Parses a service for a certificate. Rejects the DNS suffix: `orders.mesh` would mean the service `orders` in the
/// namespace `mesh`.
pub(super) fn service(text: &str) -> Result<ServicePattern, String> {
    match text.strip_suffix(&format!(".{}", default::DNS_SUFFIX)) {
        Some(name) => Err(format!(
            "callers append .{0}, it is no part of the name: write {name} (for a namespace called {0}: {0}/{name})",
            default::DNS_SUFFIX
        )),
        None => text.parse().map_err(|error: ServiceNameError| match suggest::service(text) {
            Some(meant) => format!("{error}; did you mean {meant}?"),
            None => error.to_string(),
        }),
    }
}

fn timestamp(time: SystemTime) -> Result<Timestamp, Failure> {
    let exact = Timestamp::try_from(time).and_then(|time| time.round(Unit::Second));
    exact.map_err(|error| Failure::new(Exit::Failed, error.to_string(), "give a shorter --ttl"))
}

#[derive(Debug, Args)]
pub(super) struct EnrollerArguments {
    /// Directory that `ca init` created
    #[arg(long, value_name = "DIR", value_parser = path())]
    dir: PathBuf,
    /// Name of the node [default without --out: that of the agent]
    #[arg(long)]
    name: Option<String>,
    /// Service that it may grant to other nodes, and with --out run itself; '*/*' for all; repeatable
    #[arg(long = "service", value_name = "SERVICE", value_parser = service, required = true)]
    services: Vec<ServicePattern>,
    /// Lifetime of the certificates that it issues [default: as before, or 7d]
    #[arg(long, value_parser = duration)]
    lifetime: Option<Duration>,
    /// Write an identity instead of changing the running agent: to a new directory, or that of a node, which keeps its id
    #[arg(long, value_name = "DIR", value_parser = path(), requires = "name")]
    out: Option<PathBuf>,
    /// Remove rights from an existing enroller; hosts whose certificates need them are refused at once
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    known: KnownArguments,
}

pub(super) async fn enroller(global: &Global, arguments: EnrollerArguments) -> Result<(), Failure> {
    let (Some(name), Some(out)) = (arguments.name.clone(), arguments.out.clone()) else {
        return promote(global, arguments).await;
    };

    let EnrollerArguments { dir, services, lifetime, force, known, .. } = arguments;
    let documents = {
        let administrator = ca::Administrator::open(&dir)?;
        let documents = known.read(global, administrator.trust_domain()).await?;
        crate::removal::refuse_pending(global, &administrator, &documents).await?;
        documents
    };

    let request = EnrollerRequest { dir, name, services, lifetime, out, force };
    let (issued, change) = ca::enroller(&request, documents)?;
    show_recovery_key(change.recovery_key.as_ref());
    let is_published = publish_if_running(global, &change.store).await?;

    let shown = request.out.display().to_string();
    let fingerprint = change.store.fingerprint().map(|hash| hash.to_string());
    let value =
        json!({ "dir": shown, "spiffe": issued.spiffe.to_string(), "id": issued.node_id, "fingerprint": fingerprint });
    let next = format!("install {shown} on {}, then restart its agent: the mesh learns of it from there", request.name);
    let mut rows =
        vec![("enroller", issued.spiffe.to_string()), ("id", issued.node_id.to_string()), ("wrote", shown.clone())];
    rows.push(if is_published { ("mesh", "all members accept its certificates".to_owned()) } else { ("next", next) });
    print_result(global.output, &shown, &value, &rows)
}

/// Makes the running agent an enroller. It creates the key itself, and needs no restart.
async fn promote(global: &Global, arguments: EnrollerArguments) -> Result<(), Failure> {
    let EnrollerArguments { dir, name, services, lifetime, force, known, .. } = arguments;
    let client = global.client();
    let node = client.status().await?.node;
    if name.is_some_and(|name| name != node.name) {
        let hint = "name the host with --admin ssh://HOST, or write an identity with --out DIR";
        return Err(Failure::new(Exit::Usage, format!("--name is not that of the agent, {}", node.name), hint));
    }
    if node.name.ends_with(POD_SUFFIX) {
        return Err(Failure::new(Exit::Usage, "a pod would lose the key of an enroller", "choose a host"));
    }
    if client.identity().await?.ephemeral_seconds.is_some() {
        let hint = "choose another host, or join again with a token that is not ephemeral: `starling join --force`";
        return Err(Failure::new(Exit::Usage, "an ephemeral host would lose the key of an enroller", hint));
    }

    let administrator = ca::Administrator::open(&dir)?;
    let documents = known.read(global, administrator.trust_domain()).await?;
    crate::removal::refuse_pending(global, &administrator, &documents).await?;

    let report = client.prepare_enroller().await?;
    let certificate = BASE64_STANDARD.decode(report.certificate).map_err(Failure::failed)?;
    let request = Promotion { name: node.name, gossip_key: report.gossip_key, certificate, services, lifetime, force };
    let change = ca::promote(&administrator, &request, documents)?;
    show_recovery_key(change.recovery_key.as_ref());
    publish(global, &change.store, &[]).await?;

    let identity = client.identity().await?;
    let value = json!({ "spiffe": identity.spiffe, "id": identity.id, "fingerprint": identity.fingerprint });
    let rows = [
        ("enroller", identity.spiffe),
        ("id", identity.id.to_string()),
        ("mesh", "all members accept its certificates".to_owned()),
    ];
    print_result(global.output, &request.name, &value, &rows)
}

/// An outdated copy of the CA directory signs with a root that the mesh has removed. Needs an agent.
async fn warn_of_removed_root(global: &Global, out: &Path) -> Option<()> {
    let store = store_of(&global.client().signed_documents().await.ok()?).ok()?;
    let refused = Identity::load(out).ok()?.refusal_by(&store)?;

    refused.is_of_removed_authority().then(|| {
        let hint = "this is an outdated copy of the CA directory; use the current one";
        let message = format!("the mesh refuses this certificate: {}", refused.detail);
        output::report_multiline(&Finding::warning(message).with_hint(hint));
    })
}

/// Publishes a new `Mesh` document if an agent runs here. Returns whether one does.
async fn publish_if_running(global: &Global, store: &Store) -> Result<bool, Failure> {
    if agent_documents(global).await?.is_none() {
        return Ok(false);
    }
    publish(global, store, &[]).await.map(|()| true)
}

/// Replaces a lost or stolen directory with the recovery key, and rotates the group keys.
async fn recover(global: &Global, dir: &Path) -> Result<(), Failure> {
    let report = agent_documents(global).await?.ok_or_else(|| {
        let hint = "name an agent with --admin ssh://HOST, or run it on any host of the mesh";
        Failure::new(Exit::Unreachable, "no agent runs here to provide the documents of the mesh", hint)
    })?;
    let domain = report.mesh.parse().map_err(Failure::failed)?;

    let line = read_secret("Recovery key: ")?;
    let key: RecoveryKey = line.parse().map_err(Failure::failed)?;

    let keys = global.client().group_keys().await?;
    let keys =
        keys.iter().filter_map(|entry| Some((entry.epoch, hex::decode(&entry.key).ok()?.try_into().ok()?))).collect();
    let change = ca::recover(dir, &domain, verified_documents(&report, &domain)?, &key, keys)?;
    show_recovery_key(change.recovery_key.as_ref());
    publish(global, &change.store, &change.signed_again).await?;
    super::keyring::replace_key(global, dir).await?;

    let shown = dir.display().to_string();
    let again = change.signed_again.len();
    let value = json!({ "dir": shown, "trust_domain": domain, "signed_again": again });
    let next = "after a theft, review `starling get all -o yaml`, remove all unknown entries, and run `starling ca remove root --since TIME`";
    print_result(
        global.output,
        &shown,
        &value,
        &[
            ("recovered", domain.to_string()),
            ("wrote", shown.clone()),
            ("documents", format!("{again} of the old owner signed again: `starling get all`")),
            ("tokens", "those of the old owner admit no more hosts; replace any that are in use".to_owned()),
            ("next", next.to_owned()),
        ],
    )
}

/// Reads a line from stdin, without echo on a terminal.
fn read_secret(prompt: &str) -> Result<Zeroizing<String>, Failure> {
    let stdin = std::io::stdin();
    let original_mode = stdin.is_terminal().then(|| tcgetattr(&stdin).ok()).flatten();
    if let Some(original_mode) = &original_mode {
        eprint!("{prompt}");
        let mut hidden = original_mode.clone();
        hidden.local_flags.remove(LocalFlags::ECHO);
        tcsetattr(&stdin, SetArg::TCSAFLUSH, &hidden).map_err(std::io::Error::from)?;
    }

    let mut line = Zeroizing::new(String::new());
    let read = stdin.lock().take(1_000).read_line(&mut line);
    if let Some(original_mode) = &original_mode {
        eprintln!();
        tcsetattr(&stdin, SetArg::TCSANOW, original_mode).map_err(std::io::Error::from)?;
    }
    read?;
    Ok(line)
}

pub(super) async fn rotate(global: &Global, owner: &OwnerArguments) -> Result<(), Failure> {
    let documents = {
        let administrator = ca::Administrator::open(owner.dir.path(global)?)?;
        owner.known.read(global, administrator.trust_domain()).await?
    };
    let (name, change) = ca::rotate(owner.dir.path(global)?, documents)?;

    if !owner.out.is_given() && agent_documents(global).await?.is_none() {
        show_recovery_key(change.recovery_key.as_ref());
        let message = "no agent runs here";
        let hint = "run any `starling ca` command beside an agent, which passes the new root on, or use --out";
        output::report(&Finding::warning(message).with_hint(hint));
        let value = json!({ "root": name, "published": false });
        return print_result(global.output, &name, &value, &[("root", name.clone())]);
    }

    let published = owner.publish_change(global, &change).await?;
    let value = json!({ "root": name, "published": !owner.out.is_given() });
    let rows = vec![("root", name.clone()), ("next", "renew the identities, then remove the old root".to_owned())];
    published.report(global, &name, "root", value, rows)
}
