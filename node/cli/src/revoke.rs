//! `starling revoke` and `starling unrevoke`.

mod ca_directory;
mod report;
mod steps;
mod theft;
mod verdict;

use std::collections::BTreeSet;

use clap::Args;
use jiff::Timestamp;
use serde_json::json;
use starling_documents::{Document, REVOCATION_KIND, Revocation, Store};
use starling_proto::node_list;

use self::steps::{Request, TheftArguments};
use crate::agent_trust::Targets;
use crate::args::Global;
use crate::documents::sign::{OutArguments, SignerArguments};
use crate::failure::{Exit, Failure};
use crate::kept_certificates::is_kept;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    request: Request,
    /// Time of a theft, such as 2026-12-24T18:00Z: also revokes the hosts that it has admitted since, and rotates the group key
    #[arg(long, value_name = "TIME")]
    since: Option<Timestamp>,
    #[command(flatten)]
    theft: TheftArguments,
}

#[derive(Debug, Args)]
pub(super) struct UnrevokeArguments {
    /// Name of the node, to undo its last revocation, or the id of one key
    node: String,
    #[command(flatten)]
    signer: SignerArguments,
    #[command(flatten)]
    out: OutArguments,
}

pub(super) async fn revoke(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let Arguments { request, since, theft } = arguments;
    if let Some(since) = since {
        return Box::pin(theft::respond(global, request, *since, theft)).await;
    }

    let node = &request.node;
    let (signing, seen) = request.open(global).await?;
    let mut certificates = seen.all();
    let keys = request.keys_in(certificates.iter().copied())?;
    let targets = Targets { distrusted: keys.keys().copied().collect(), ..Targets::default() };
    request.check_agent(global, &targets, &signing.store).await?;
    let token_uses = request.token_uses(global).await;

    certificates.retain(|certificate| !keys.contains_key(&certificate.id));
    let enrollers = steps::active_authorities(&signing.store, &keys);
    let is_owner = signing.dir.is_some();
    let revocations = steps::sign(&signing, &keys, &request.reason)?;
    let (published, store) = request.publish(global, signing, &revocations, &enrollers, &certificates).await?;

    let ids: Vec<_> = keys.keys().map(ToString::to_string).collect();
    let mut rows = vec![("revoked", node.clone()), ("keys", ids.join(", "))];
    let tokens = steps::ended_tokens(&token_uses, &keys);
    rows.push(steps::tokens_row(&tokens));

    for authority in &enrollers {
        let name = &authority.name;
        if !is_owner {
            let command = format!("starling ca remove {name} --dir CA");
            rows.push(("next", format!("the node issues certificates; the owner must end that: `{command}`")));
            continue;
        }

        let valid =
            certificates.iter().filter(|certificate| certificate.is_from(authority) && is_kept(certificate, &store));
        let hosts: BTreeSet<_> = valid.map(|certificate| &certificate.name).collect();
        let staying =
            if hosts.is_empty() { String::new() } else { format!("; those of {} stay valid", node_list(hosts)) };
        rows.push(("authority", format!("{name} issues no certificates any more{staying}")));
    }

    rows.extend(steps::link_rows(&store, &keys));
    rows.push(("next", format!("after a theft, also run `starling revoke {node} --since TIME --dir CA`")));
    published.report(global, node, "revoked", json!({ "revoked": node, "keys": ids, "tokens": tokens }), rows)
}

pub(super) async fn unrevoke(global: &Global, arguments: &UnrevokeArguments) -> Result<(), Failure> {
    let UnrevokeArguments { node, signer, out } = arguments;
    let signing = signer.open(global).await?;
    let (last, others) = revocations_of(&signing.present, node);
    if last.is_empty() {
        let hint = "`starling get Revocation` lists all";
        return Err(Failure::new(Exit::NotFound, format!("'{node}' is not revoked"), hint));
    }

    let mut deleted = Vec::new();
    for document in &last {
        deleted.push(signing.sign(document.name().clone(), None)?);
    }
    let published = signing.publish(global, out, &deleted).await?;

    let ids = |all: &[Document]| all.iter().map(|document| document.name().name.clone()).collect::<Vec<_>>();
    let keys = ids(&last);
    let still_revoked = ids(&others);
    let mut rows = vec![("unrevoked", node.clone()), ("keys", keys.join(", "))];
    if !still_revoked.is_empty() {
        rows.push((
            "revoked",
            format!("{}: keys of the same name, revoked before; name one by its id", still_revoked.join(", ")),
        ));
    }
    published.report(
        global,
        node,
        "unrevoked",
        json!({ "unrevoked": node, "keys": keys, "revoked": still_revoked }),
        rows,
    )
}

/// The revocation of a key or the latest ones of a node name, and the earlier ones of that name. Those may belong to a
/// stolen host with the same name.
fn revocations_of(store: &Store, node: &str) -> (Vec<Document>, Vec<Document>) {
    let all = || store.effective_of(REVOCATION_KIND).map(|found| found.document);
    if let Some(found) = all().find(|document| document.name().name == node) {
        return (vec![found.clone()], Vec::new());
    }

    let is_named = |document: &&Document| {
        Revocation::read(document).ok().flatten().is_some_and(|revocation| revocation.node == node)
    };
    let named: Vec<Document> = all().filter(is_named).cloned().collect();
    let last = named.iter().map(Document::signed_at).max();
    named.into_iter().partition(|document| Some(document.signed_at()) == last)
}
