//! `starling revoke` and `starling unrevoke`, and the certificates of the mesh that they look up.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use jiff::Timestamp;
use serde_json::json;
use starling_admin::{Client, ClientError, MemberReport, SeenCertificateReport, SharedSigner};
use starling_apply::merge_checked;
use starling_documents::{Authority, Document, Hash, MeshSpec, REVOCATION_KIND, Revocation, Store};
use starling_identity::ca::{self, RemoveRequest};
use starling_proto::{NodeId, clock};

use crate::args::Global;
use crate::documents::sign::{KnownArguments, MAX_FILE, OutArguments, SignerArguments, Signing, read_text};
use crate::failure::{Exit, Failure};
use crate::members::{is_up, query_members};

/// A revocation must outlast every certificate of its key. Those last up to ten years, and a partitioned enroller may
/// have renewed one meanwhile.
const REVOCATION_SECONDS: u64 = (10 * 365 + 365) * 86_400;
/// Starts a certificate in a file of signed documents, where it is a comment.
const CERTIFICATE_PREFIX: &str = "# certificate ";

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
    let seen = SeenCertificates::of_mesh(global, &signing.signer, &signer.known).await?;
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
    let (store, mut rows) = remove_authorities(Signing { store, ..signing }, &seen, &keys)?;
    let published = out.publish(global, &store, &signed).await?;
    let ids: Vec<_> = keys.keys().map(ToString::to_string).collect();
    rows.splice(0..0, [("revoked", node.clone()), ("keys", ids.join(", "))]);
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
        let keep: Vec<Hash> = seen.issued_by(name, None, keys).filter_map(|one| one.sha256.parse().ok()).collect();
        let valid = keep.len();
        let known = store.documents().cloned().collect();
        let request = RemoveRequest { name: name.clone(), keep, is_stolen: true, is_active_in_mesh: false };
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
    let ids = |all: &[Document]| all.iter().map(|one| one.name().name.clone()).collect::<Vec<_>>();
    let (keys, still) = (ids(&last), ids(&others));
    let mut rows = vec![("unrevoked", node.clone()), ("keys", keys.join(", "))];
    if !still.is_empty() {
        rows.push((
            "revoked",
            format!("{}: keys of the same name, revoked before; name one by its id", still.join(", ")),
        ));
    }
    published.report(global, node, "unrevoked", json!({ "unrevoked": node, "keys": keys, "revoked": still }), rows)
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

/// The certificates that each host has seen, by host name; the first host is this one. The local agent alone may have
/// been installed after a certificate was last used.
pub(super) struct SeenCertificates(Vec<(String, Vec<SeenCertificateReport>)>);

impl SeenCertificates {
    /// Queries the local agent, and all other members if `signer` may read them. With `--documents`, reads that file
    /// instead.
    pub(super) async fn of_mesh(
        global: &Global,
        signer: &SharedSigner,
        known: &KnownArguments,
    ) -> Result<Self, Failure> {
        if let Some(file) = &known.documents {
            return Ok(Self(vec![(String::new(), parse_certificate_lines(&read_text(file, MAX_FILE)?))]));
        }
        let client = global.client();
        let members = match client.members().await {
            Ok(members) => members,
            Err(ClientError::Unreachable { .. }) => {
                let hint = "name an agent with --admin ssh://HOST, or the output of `starling get all --signed` with --documents";
                return Err(Failure::new(
                    Exit::Unreachable,
                    "the hosts and certificates of the mesh are not known here",
                    hint,
                ));
            }
            Err(error) => return Err(error.into()),
        };
        let mut reports = vec![(String::new(), known_certificates(&client).await?)];
        let others = members.into_iter().filter(|member| !member.this && is_up(member));
        for (MemberReport { name, .. }, seen) in
            query_members(&client, signer, others, |client| async move { client.seen_certificates().await }).await
        {
            match seen {
                Ok(seen) => reports.push((name, seen)),
                Err(ClientError::NotFound(_)) => {}
                Err(error) => eprintln!("warning: certificates that only {name} has seen are missing: {error}"),
            }
        }
        Ok(Self(reports))
    }

    /// Ids and names of all nodes that any host has seen.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.0.iter().flat_map(|(_, seen)| seen).map(|one| (one.id, &*one.name))
    }

    /// The certificates of an authority that were first seen before `since`. Ignores the certificates and the reports
    /// of the nodes in `except`: a stolen node could backdate them.
    pub(super) fn issued_by<'s>(
        &'s self,
        issuer: &'s str,
        since: Option<Timestamp>,
        except: &'s BTreeMap<NodeId, String>,
    ) -> impl Iterator<Item = &'s SeenCertificateReport> {
        let trusted = self.0.iter().filter(|(host, _)| !except.values().any(|name| name == host));
        let mut first: BTreeMap<&str, &SeenCertificateReport> = BTreeMap::new();
        for one in trusted.flat_map(|(_, seen)| seen) {
            let known = first.entry(&one.sha256).or_insert(one);
            if one.seen < known.seen {
                *known = one;
            }
        }
        let is_selected = move |one: &&SeenCertificateReport| {
            one.issuer == issuer && !except.contains_key(&one.id) && since.is_none_or(|since| one.seen < since)
        };
        first.into_values().filter(is_selected)
    }
}

/// The certificates that an agent knows: those of its members, and then all that it has seen, the latest first.
pub(super) async fn known_certificates(client: &Client) -> Result<Vec<SeenCertificateReport>, ClientError> {
    let mut seen = match client.seen_certificates().await {
        // Older agents only know the certificates of current members.
        Err(ClientError::NotFound(_)) => Vec::new(),
        seen => seen?,
    };
    seen.sort_by_key(|certificate| Reverse(certificate.seen));

    let mut all: Vec<_> = client.members().await?.iter().filter_map(current_certificate).collect();
    let current: BTreeSet<String> = all.iter().map(|certificate| certificate.sha256.clone()).collect();
    all.extend(seen.into_iter().filter(|certificate| !current.contains(&certificate.sha256)));
    Ok(all)
}

/// Formats certificates for a file of signed documents.
pub(super) fn certificate_lines(seen: &[SeenCertificateReport]) -> String {
    seen.iter().filter_map(|one| Some(format!("{CERTIFICATE_PREFIX}{}\n", serde_json::to_string(one).ok()?))).collect()
}

fn parse_certificate_lines(text: &str) -> Vec<SeenCertificateReport> {
    let lines = text.lines().filter_map(|line| line.trim().strip_prefix(CERTIFICATE_PREFIX));
    lines.filter_map(|line| serde_json::from_str(line).ok()).collect()
}

fn current_certificate(member: &MemberReport) -> Option<SeenCertificateReport> {
    let certificate = member.certificate.as_ref()?;
    Some(SeenCertificateReport {
        name: member.name.clone(),
        id: member.id,
        issuer: certificate.issuer.clone(),
        not_after: certificate.not_after,
        sha256: certificate.sha256.clone(),
        seen: certificate.seen,
    })
}
