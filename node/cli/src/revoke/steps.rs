//! The steps that every form of `starling revoke` takes.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use jiff::Timestamp;
use starling_admin::{SeenCertificateReport, TokenReport};
use starling_apply::links::links_of;
use starling_apply::merge_checked;
use starling_documents::{Authority, Document, Revocation, Store};
use starling_identity::ca;
use starling_proto::{NodeId, POD_SUFFIX, clock, node_list};

use crate::agent_trust::{self, Targets};
use crate::args::Global;
use crate::documents::sign::{OutArguments, Published, SignerArguments, Signing};
use crate::failure::{Exit, Failure};
use crate::kept_certificates;
use crate::seen_certificates::SeenCertificates;

/// A revocation must outlast every certificate of its key. Those last up to ten years, and a partitioned enroller may
/// have renewed one meanwhile.
const REVOCATION_SECONDS: u64 = (10 * 365 + 365) * 86_400;

/// Keys, each with its node's name.
pub(super) type Keys = BTreeMap<NodeId, String>;
/// A row of a report: its title and its text.
pub(super) type Row = (&'static str, String);

#[derive(Debug, Args)]
pub(super) struct Request {
    /// Name of the node, for all its keys, or the id of one key
    pub(super) node: String,
    /// Reason, for other administrators
    #[arg(long, default_value = "")]
    pub(super) reason: String,
    #[command(flatten)]
    signer: SignerArguments,
    #[command(flatten)]
    pub(super) out: OutArguments,
    /// Use the agent even if it is revoked, reaches no member, or does not remember the time of --since
    #[arg(long)]
    pub(super) force: bool,
}

#[derive(Debug, Args)]
pub(super) struct TheftArguments {
    /// With --since, only list what would end
    #[arg(long, requires = "since")]
    pub(super) dry_run: bool,
    /// With --since, also revoke the keys of unknown origin
    #[arg(long, requires = "since")]
    pub(super) include_unknown: bool,
    /// With --since, state that the mesh's first host had no CA directory at that time
    #[arg(long, requires = "since")]
    pub(super) without_ca: bool,
}

impl Request {
    pub(super) async fn open(&self, global: &Global) -> Result<(Signing, SeenCertificates), Failure> {
        let signing = self.signer.open(global).await?;
        let known = &self.signer.known;
        let seen = SeenCertificates::of_mesh(global, &signing.signer, known, &signing.store, Some(&self.node)).await?;
        Ok((signing, seen))
    }

    pub(super) const fn uses_agent(&self) -> bool {
        self.signer.known.documents.is_none()
    }

    pub(super) fn names(&self, id: NodeId, name: &str) -> bool {
        name == self.node || id.to_string() == self.node
    }

    /// The keys of the node name, or the key with the id.
    pub(super) fn keys_in<'c>(
        &self,
        certificates: impl IntoIterator<Item = &'c SeenCertificateReport>,
    ) -> Result<Keys, Failure> {
        let node = &self.node;
        let named = certificates.into_iter().filter(|certificate| self.names(certificate.id, &certificate.name));
        let found: Keys = named.map(|certificate| (certificate.id, certificate.name.clone())).collect();
        if !found.is_empty() {
            return Ok(found);
        }

        let hint = "`starling members -o wide` lists names and ids; any key can be revoked by its id";
        let unknown =
            |_| Failure::new(Exit::NotFound, format!("no host of the mesh knows a node called '{node}'"), hint);
        Ok([(node.parse().map_err(unknown)?, node.clone())].into())
    }

    pub(super) async fn check_agent(&self, global: &Global, targets: &Targets, store: &Store) -> Result<(), Failure> {
        if !self.uses_agent() {
            return Ok(());
        }
        agent_trust::check(global, targets, store, self.force || self.out.is_given()).await
    }

    /// The uses of join tokens; none if they cannot be read, which must not delay a revocation.
    pub(super) async fn token_uses(&self, global: &Global) -> Vec<TokenReport> {
        let mut uses = if self.uses_agent() { global.client().tokens().await.unwrap_or_default() } else { Vec::new() };
        uses.retain(|token_use| !token_use.node.ends_with(POD_SUFFIX));
        uses
    }

    /// Publishes revocations. The owner also removes `authorities`, and keeps their certificates that are in `trusted`.
    /// Returns all documents afterwards.
    pub(super) async fn publish(
        &self,
        global: &Global,
        signing: Signing,
        revocations: &[Document],
        authorities: &[Authority],
        trusted: &[&SeenCertificateReport],
    ) -> Result<(Published, Store), Failure> {
        let Signing { signer, present, store, dir, .. } = signing;
        let mut store = merge_checked(&store, revocations)?;
        // The directory is locked while its key is open.
        drop(signer);

        if let Some(dir) = &dir {
            let authorities: Vec<_> = authorities.iter().collect();
            store = kept_certificates::remove(dir, &present, store, &authorities, trusted, true)?.store;
            ca::write_documents(dir, &store)?;
        }
        Ok((self.out.publish(global, &present, &store, revocations).await?, store))
    }
}

/// Signs a revocation for each key that the mesh has not revoked yet.
pub(super) fn sign(signing: &Signing, keys: &Keys, reason: &str) -> Result<Vec<Document>, Failure> {
    let revoked = signing.present.revocations();
    let expires = clock::now_secs() + REVOCATION_SECONDS;
    let sign = |(id, name): (&NodeId, &String)| {
        let revocation = Revocation { node: name.clone(), reason: reason.to_owned(), expires };
        signing.sign(Revocation::name(*id), Some(serde_json::to_vec(&revocation).map_err(anyhow::Error::from)?))
    };
    keys.iter().filter(|(id, _)| !revoked.has_key(**id)).map(sign).collect()
}

/// The authorities of the enrollers among `keys`.
pub(super) fn active_authorities(store: &Store, keys: &Keys) -> Vec<Authority> {
    let enrollers = store.mesh().into_iter().flat_map(|mesh| mesh.spec.enrollers());
    enrollers
        .filter(|(_, entry)| keys.contains_key(&entry.gossip_key.id()))
        .map(|(authority, _)| authority.clone())
        .collect()
}

/// The unexpired tokens that these keys, or other keys with their names, have used.
pub(super) fn ended_tokens(uses: &[TokenReport], keys: &Keys) -> BTreeSet<NodeId> {
    let names: BTreeSet<&String> = keys.values().collect();
    let is_ended = |token_use: &&TokenReport| {
        token_use.expires > Timestamp::now() && (keys.contains_key(&token_use.id) || names.contains(&token_use.node))
    };
    uses.iter().filter(is_ended).map(|token_use| token_use.token).collect()
}

pub(super) fn tokens_row(ended: &BTreeSet<NodeId>) -> Row {
    let older = "all older tokens that allow a revoked name, used or not, admit no more hosts";
    ("tokens", if ended.is_empty() { older.to_owned() } else { format!("{}, and {older}", node_list(ended)) })
}

pub(super) fn link_rows(store: &Store, keys: &Keys) -> Vec<Row> {
    let mut rows = Vec::new();
    for link in links_of(Some(store), &[]).iter().filter(|link| keys.values().any(|name| link.lists_gateway(name))) {
        let name = &link.name;
        let risk = format!(
            "a stolen gateway can call {name} as any listed caller, and hide this revocation until another gateway \
             connects or its certificate expires"
        );
        rows.extend([("link", risk), ("next", format!("after a theft, tell the owner of the mesh {name}"))]);
    }
    rows
}
