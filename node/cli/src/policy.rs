//! `starling policy`: tests authorization policies, and sets their default, their reach and the trace header.

use clap::{Subcommand, ValueEnum};
use serde_json::json;
use starling_apply::store_of;
use starling_documents::{Authorization, DefaultAction, MeshDocument};
use starling_policy::Policies;
use starling_proto::TraceparentMode;

use crate::admin::OwnerArguments;
use crate::args::Global;
use crate::direct;
use crate::documents::file::{FileArguments, read};
use crate::documents::sign::{Signing, agent_documents};
use crate::failure::Failure;
use crate::output::print_result;
use crate::protection::Proposal;
use crate::trial::{TrialArguments, sign_change};

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Run the tests in the documents, as if they were in effect
    Test(FileArguments),
    /// Set what happens to requests that no document decides
    Default {
        /// Serve them, serve and count them, or refuse them
        action: DefaultName,
        #[command(flatten)]
        owner: OwnerArguments,
        #[command(flatten)]
        trial: TrialArguments,
        /// End a trial of the default, or set it after an unconfirmed trial
        #[arg(long)]
        force: bool,
    },
    /// Set whether policies guard further ports under other names and at the addresses of pods
    Ports {
        /// New meshes enforce; meshes from earlier versions audit
        mode: PortsMode,
        #[command(flatten)]
        owner: OwnerArguments,
    },
    /// Set the traceparent header that programs get if a request has none
    Traceparent {
        /// off: none, as in new meshes; start: a valid one; private: one with version ff, as in meshes from earlier versions
        mode: TraceparentMode,
        #[command(flatten)]
        owner: OwnerArguments,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum PortsMode {
    /// Count and log the calls to other names, and leave the ports of pods open
    Audit,
    /// Refuse those calls, and shut the ports of pods
    Enforce,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum DefaultName {
    /// Serve them
    Allow,
    /// Serve them, and count and log them
    Audit,
    /// Refuse them
    Deny,
}

impl From<DefaultName> for DefaultAction {
    fn from(name: DefaultName) -> Self {
        match name {
            DefaultName::Allow => Self::Allow,
            DefaultName::Audit => Self::Audit,
            DefaultName::Deny => Self::Deny,
        }
    }
}

pub(super) async fn run(global: &Global, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Test(arguments) => test(global, &arguments).await,
        Verb::Ports { mode, owner } => set_ports(global, &owner, mode).await,
        Verb::Traceparent { mode, owner } => set_traceparent(global, &owner, mode).await,
        Verb::Default { action, owner, trial, force } => {
            set_default(global, &owner, action.into(), (&trial, force)).await
        }
    }
}

/// `starling policy test`: with the documents of the mesh, if an agent runs here.
async fn test(global: &Global, arguments: &FileArguments) -> Result<(), Failure> {
    let manifests = read(&arguments.file)?;
    let store = agent_documents(global).await?.as_ref().map(store_of).transpose()?;
    let proposal = Proposal::load(global, store.as_ref(), &manifests).await;

    proposal.warn_of_unknown_names();
    proposal.warn_of_gaps(global).await;

    let count = proposal.test()?;
    print_result(global.output, "ok", &json!({ "tests": count, "failed": 0 }), &[("tests", format!("{count} passed"))])
}

/// `starling policy default`: sets the action for requests that no policy decides.
async fn set_default(
    global: &Global,
    owner: &OwnerArguments,
    default: DefaultAction,
    (trial, force): (&TrialArguments, bool),
) -> Result<(), Failure> {
    let signing = Signing::of_authority(global, owner.dir.path(global)?, &owner.known).await?;
    let name = MeshDocument::name();
    trial.check(global, (&signing, &owner.known), std::slice::from_ref(&name)).await?;

    let before = Policies::of_store(&signing.present);
    if default != DefaultAction::Allow {
        direct::warn_of_change(global, &signing.signer, &before, &before.clone().with_default(default)).await;
    }

    let content = json!(Authorization { default });
    let signed = sign_change(&signing, &name, Some(content), &trial.options(force))?;
    let published = signing.publish(global, &owner.out, &signed).await?;
    if trial.is_trial() {
        return trial.report(global, &signing, (&published, &signed)).await;
    }
    let name = format!("{default:?}");
    published.report(global, &name, "default", json!({ "default": name }), vec![("default", name.clone())])
}

/// `starling policy ports`.
async fn set_ports(global: &Global, owner: &OwnerArguments, mode: PortsMode) -> Result<(), Failure> {
    if mode == PortsMode::Enforce {
        let signing = Signing::of_authority(global, owner.dir.path(global)?, &owner.known).await?;
        let before = Policies::of_store(&signing.present);
        direct::warn_of_change(global, &signing.signer, &before, &before.clone().with_all_ports(true)).await;
    }

    let change = owner.change(global, |spec| {
        spec.all_ports = mode == PortsMode::Enforce;
        Ok(())
    });
    let published = owner.publish_change(global, &change.await?).await?;

    let name = format!("{mode:?}");
    published.report(global, &name, "ports", json!({ "ports": name }), vec![("ports", name.clone())])
}

/// `starling policy traceparent`.
async fn set_traceparent(global: &Global, owner: &OwnerArguments, mode: TraceparentMode) -> Result<(), Failure> {
    let name = mode.as_str();
    let change = owner.change(global, |spec| {
        spec.traceparent = Some(name.to_owned());
        Ok(())
    });
    let published = owner.publish_change(global, &change.await?).await?;

    published.report(
        global,
        name,
        "traceparent",
        json!({ "traceparent": name }),
        vec![("traceparent", name.to_owned())],
    )
}
