//! `starling ca remove`: ends an authority, and keeps the certificates that hosts are known to have from it.

use std::collections::BTreeSet;
use std::sync::Arc;

use clap::Args;
use jiff::Timestamp;
use serde_json::json;
use starling_admin::{SeenCertificateReport, SharedSigner};
use starling_apply::present;
use starling_documents::{Authority, MeshSpec, Store};
use starling_identity::ca;
use starling_proto::{Finding, node_list};

use crate::admin::OwnerArguments;
use crate::agent_trust::{self, Targets};
use crate::args::Global;
use crate::documents::sign::show_recovery_key;
use crate::failure::Failure;
use crate::kept_certificates::{self, is_active, is_kept};
use crate::key_origins::{Findings, History, Origin, Theft, was_removed_before};
use crate::output;
use crate::seen_certificates::SeenCertificates;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Name of the enroller, or of the root
    name: String,
    #[command(flatten)]
    owner: OwnerArguments,
    /// Time of a theft: certificates that were first seen later are refused at once. For an enroller, prefer `revoke --since`
    #[arg(long, value_name = "TIME")]
    since: Option<Timestamp>,
    /// Use the agent even if it is revoked, or reaches no member
    #[arg(long)]
    force: bool,
}

pub(super) async fn run(global: &Global, arguments: &Arguments) -> Result<(), Failure> {
    let Arguments { name, owner, since, force } = arguments;
    let dir = owner.dir.path(global)?;
    let administrator = Arc::new(ca::Administrator::open(dir)?);
    let known = owner.known.read(global, administrator.trust_domain()).await?;
    let (store, recovery_key) = ca::open_store(&administrator, known.clone())?;
    show_recovery_key(recovery_key.as_ref());

    let present = present(&store, known);
    let mesh = &store.mesh().expect("`open_store` creates it").spec;
    let authorities = named(mesh, &present, name, *since);
    if authorities.is_empty() {
        return Err(Failure::failed(format!("no authority is called '{name}'")));
    }

    let signer: SharedSigner = administrator;
    let seen = SeenCertificates::of_mesh(global, &signer, &owner.known, &store, None).await?;
    // Unlock the directory: `ca::remove` opens it again.
    drop(signer);

    if owner.known.documents.is_none() {
        // Without a theft, the enroller's host stays a trusted member. If it is lost, it is not expected to be up.
        let hosts = authorities.iter().filter_map(|authority| authority.node()).collect();
        let targets = match since {
            Some(_) => Targets { distrusted: hosts, ..Targets::default() },
            None => Targets { others: hosts, ..Targets::default() },
        };
        agent_trust::check(global, &targets, &store, *force || owner.out.is_given()).await?;
    }

    let findings = since.map(|since| investigate(mesh, &authorities, since, &seen.histories));
    let trusted = findings.as_ref().map_or_else(|| seen.all(), |findings| findings.trusted_certificates.clone());
    let change = kept_certificates::remove(dir, &present, store.clone(), &authorities, &trusted, since.is_some())?;
    let published = owner.publish_change(global, &change).await?;

    // Only the current certificate of each node counts: a host that has renewed elsewhere needs none of this authority.
    let revoked = change.store.revocations();
    let mut nodes = BTreeSet::new();
    let mut current = findings
        .as_ref()
        .map_or_else(|| seen.all(), |findings| findings.keys.values().map(|key| key.current).collect());
    current.retain(|certificate| nodes.insert(certificate.id) && !revoked.has_key(certificate.id));

    let is_affected =
        |certificate: &&SeenCertificateReport| authorities.iter().any(|authority| certificate.is_from(authority));
    let is_valid = |certificate: &&SeenCertificateReport| is_kept(certificate, &change.store);
    let kept = trusted.iter().copied().filter(is_affected).filter(is_valid).filter(|kept| !revoked.has_key(kept.id));
    let valid: BTreeSet<&str> = kept.map(|certificate| &*certificate.name).collect();
    let refused = current.into_iter().filter(is_affected).filter(|certificate| !is_valid(certificate));
    let refused: BTreeSet<&str> = refused.map(|certificate| &*certificate.name).collect();

    let mut rows = vec![("removed", name.clone())];
    if !valid.is_empty() {
        let has_enroller = change.store.mesh().is_some_and(|mesh| mesh.spec.enrollers().next().is_some());
        let how = if has_enroller { "they renew elsewhere" } else { "issue them again before they expire" };
        rows.push(("valid", format!("{} until their certificates end; {how}", node_list(&valid))));
    }
    if !refused.is_empty() {
        rows.push(("refused", format!("{}: these hosts must join again", node_list(&refused))));
    }

    let renewed = findings.iter().flat_map(|findings| renewed_elsewhere(findings, &change.store));
    let renewed: Vec<String> =
        renewed.map(|certificate| format!("{} ({})", certificate.name, certificate.id)).collect();
    if let Some(since) = since.filter(|_| !renewed.is_empty()) {
        let message = format!("{name} has admitted hosts since then that stay in the mesh: {}", node_list(&renewed));
        let hint = if authorities.iter().any(|authority| authority.enroller.is_some()) {
            format!("`starling revoke {name} --since {since} --dir CA` shuts them out")
        } else {
            "revoke each that you do not know: `starling revoke ID --dir CA`".to_owned()
        };
        output::report(&Finding::warning(message).with_hint(hint));
    }

    let value = json!({ "removed": name, "valid": valid, "refused": refused, "renewed_elsewhere": renewed });
    published.report(global, name, "removed", value, rows)
}

fn investigate<'h>(
    mesh: &MeshSpec,
    authorities: &[&Authority],
    since: Timestamp,
    histories: &'h [History],
) -> Findings<'h> {
    let mut theft = Theft::of_authorities(mesh, authorities.to_vec(), since);
    theft.has_ca_directory = authorities.iter().any(|authority| authority.enroller.is_none());
    let findings = theft.investigate(histories);
    if findings.reaches_back || !theft.has_ca_directory {
        return findings;
    }

    // An agent that is younger than the theft vouches for no host, and the enrollers are better witnesses than all hosts.
    theft.has_ca_directory = false;
    theft.investigate(histories)
}

/// The authorities that a name stands for. A host may have been set up again under its name, after the removal of its
/// stolen predecessor. With the time of that theft, the name therefore stands for the predecessor.
fn named<'m>(mesh: &'m MeshSpec, present: &Store, name: &str, since: Option<Timestamp>) -> Vec<&'m Authority> {
    let all = || mesh.authorities.iter().filter(|authority| authority.name == name);
    let is_removed_since = |authority: &&Authority| {
        authority.removed.is_some() && since.is_some_and(|since| !was_removed_before(authority, since))
    };
    if let Some(stolen) = all().find(is_removed_since) {
        return all().filter(|authority| authority.node() == stolen.node()).collect();
    }

    // The directory may have a removal that never reached the mesh.
    let active = all().find(|authority| authority.removed.is_none());
    active.or_else(|| all().find(|authority| is_active(authority, present))).into_iter().collect()
}

fn renewed_elsewhere<'h>(findings: &Findings<'h>, store: &Store) -> Vec<&'h SeenCertificateReport> {
    let revoked = store.revocations();
    let renewed = findings.keys_from(Origin::StolenAuthority).filter(|key| key.has_other_certificate);
    renewed.map(|key| key.current).filter(|certificate| !revoked.has_key(certificate.id)).collect()
}
