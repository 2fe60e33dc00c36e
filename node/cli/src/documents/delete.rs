//! `starling delete`: signs and publishes the deletion of a document.

use clap::Args;
use serde_json::json;

use crate::args::Global;
use crate::documents::name::known_name;
use crate::documents::sign::{OutArguments, SignerArguments};
use crate::failure::{Exit, Failure};
use crate::trial::{TrialArguments, sign_change};

#[derive(Debug, Args)]
pub(crate) struct DeleteArguments {
    /// Kind, such as Revocation
    kind: String,
    /// Name, or NAMESPACE/NAME
    name: String,
    #[command(flatten)]
    signer: SignerArguments,
    #[command(flatten)]
    out: OutArguments,
    #[command(flatten)]
    trial: TrialArguments,
    /// End a trial of the document, or delete it after an unconfirmed trial
    #[arg(long)]
    force: bool,
}

pub(crate) async fn delete(global: &Global, arguments: &DeleteArguments) -> Result<(), Failure> {
    let DeleteArguments { kind, name, signer, out, trial, force } = arguments;
    let signing = signer.open(global).await?;
    let name = known_name(&signing.present, kind, name);
    if signing.present.effective(&name).is_none_or(|found| found.document.body().is_none()) {
        return Err(Failure::new(Exit::NotFound, format!("there is no {name}"), "`starling get KIND` lists all"));
    }
    trial.check(global, (&signing, &signer.known), std::slice::from_ref(&name)).await?;
    let signed = sign_change(&signing, &name, None, &trial.options(*force))?;
    let published = signing.publish(global, out, &signed).await?;
    if trial.is_trial() {
        return trial.report(global, &signing, (&published, &signed)).await;
    }
    let name = name.to_string();
    published.report(global, &name, "deleted", json!({ "deleted": name }), vec![("deleted", name.clone())])
}
