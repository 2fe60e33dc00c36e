//! `starling revoke` and `starling unrevoke`.

use std::collections::BTreeMap;

use clap::Args;
use jiff::Timestamp;
use serde_json::json;
use starling_apply::links::links_of;
use starling_apply::merge_checked;
use starling_documents::{Authority, Document, MeshSpec, REVOCATION_KIND, Revocation, Store};
use starling_identity::ca::{self, RemoveRequest};
use starling_proto::{NodeId, clock};

use crate::args::Global;
use crate::documents::sign::{OutArguments, SignerArguments, Signing};
use crate::failure::{Exit, Failure};
use crate::kept_certificates;
use crate::seen_certificates::SeenCertificates;

/// A revocation must outlast every certificate of its key. Those last up to ten years, and a partitioned enroller may
/// have renewed one meanwhile.
const REVOCATION_SECONDS: u64 = (10 * 365 + 365) * 86_400;

/// Rows of a report: titles and texts.
type Rows = Vec<(&'static str, String)>;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Name of the node, for all its keys, or the id of one key
    node: String,
    /// Reason, for other administrators
    #[arg(long, default_value = "")]
    reason: String,
    #[command(flatten)]
    signer: SignerArguments,
    #[command(flatten)]
    out: OutArguments,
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
    let Arguments { node, reason, signer, out } = arguments;
    let signing = signer.open(global).await?;
    let seen = SeenCertificates::of_mesh(global, &signing.signer, &signer.known, &signing.store).await?;
    let keys = keys_of(&seen, node)?;

    let revoked = signing.present.revocations();
    let mut signed = Vec::new();
    for (id, name) in keys.iter().filter(|(id, _)| !revoked.has_key(**id)) {
        let revocation =
            Revocation { node: name.clone(), reason: reason.clone(), expires: clock::now_secs() + REVOCATION_SECONDS };
        let body = serde_json::to_vec(&revocation).map_err(anyhow::Error::from)?;
        signed.push(signing.sign(Revocation::name(*id), Some(body))?);
    }

    let store = merge_checked(&signing.store, &signed)?;
    let present = signing.present.clone();
    let (store, mut rows) = remove_authorities(Signing { store, ..signing }, &seen, &keys)?;
    let published = out.publish(global, &present, &store, &signed).await?;

    let ids: Vec<_> = keys.keys().map(ToString::to_string).collect();
    rows.splice(0..0, [("revoked", node.clone()), ("keys", ids.join(", "))]);
    for link in links_of(Some(&store), &[]).iter().filter(|link| keys.values().any(|name| link.lists_gateway(name))) {
        let name = &link.name;
        let risk = format!(
            "a stolen gateway can call {name} as any listed caller, and hide this revocation until another gateway \
             connects or its certificate expires"
        );
        rows.extend([("link", risk), ("next", format!("after a theft, tell the owner of the mesh {name}"))]);
    }
    rows.push(("next", "after a theft, also replace the group key: `starling keyring rotate`".to_owned()));
    published.report(global, node, "revoked", json!({ "revoked": node, "keys": ids }), rows)
}

/// The keys of a node name, or the key with an id, each with its node's name.
fn keys_of(seen: &SeenCertificates, node: &str) -> Result<BTreeMap<NodeId, String>, Failure> {
    let id = node.parse::<NodeId>().ok();
    let named = seen.nodes().filter(|(known, name)| *name == node || Some(*known) == id);
    let found: BTreeMap<_, _> = named.map(|(known, name)| (known, name.to_owned())).collect();
    match (found.is_empty(), id) {
        (false, _) => Ok(found),
        (true, Some(id)) => Ok([(id, node.to_owned())].into()),
        (true, None) => {
            let hint = "`starling members -o wide` lists names and ids; any key can be revoked by its id";
            Err(Failure::new(Exit::NotFound, format!("no host of the mesh knows a node called '{node}'"), hint))
        }
    }
}

/// Ends the authority of revoked enrollers, which only the owner's key can do. Returns the documents and rows to report.
fn remove_authorities(
    signing: Signing,
    seen: &SeenCertificates,
    keys: &BTreeMap<NodeId, String>,
) -> Result<(Store, Rows), Failure> {
    let Signing { mut store, dir, signer, .. } = signing;
    // The directory is locked while its key is open.
    drop(signer);

    let mesh = store.mesh().map(|mesh| mesh.spec.clone());
    let enrollers = mesh.iter().flat_map(MeshSpec::enrollers);
    let revoked = enrollers.filter(|(_, entry)| keys.contains_key(&entry.gossip_key.id()));
    let mut rows = Vec::new();
    for (Authority { name, .. }, _) in revoked {
        let Some(dir) = &dir else {
            let command = format!("starling ca remove {name} --dir CA");
            rows.push(("next", format!("the node issues certificates; the owner must end that: `{command}`")));
            continue;
        };

        let kept = kept_certificates::select(&seen.trusted(name, None, keys), name, &store, Timestamp::now());
        let valid = kept.keep.len();
        let known = store.documents().cloned().collect();
        let request = RemoveRequest { is_stolen: true, ..kept };
        store = ca::remove(dir, &request, known)?.store;
        let what = format!("{name} issues no certificates any more, as after `starling ca remove`; {valid} stay valid");
        rows.push(("authority", what));
    }

    if let Some(dir) = &dir {
        ca::write_documents(dir, &store)?;
    }
    Ok((store, rows))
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
