//! Finds the documents and certificates that a removal would end without its signer's knowledge.
//!
//! A removal is a new `Mesh` document that takes rights from an administrator, or removes a certificate authority. Documents
//! and certificates that depend on those rights then end. A removal that was signed with outdated documents may end some by
//! accident.
//!
//! The documents of a removed key become invalid, so the owner of the mesh signs copies of those that should stay: their
//! replacements. A removal is ordinary unless it answers a theft.

use std::collections::BTreeSet;

use jiff::Timestamp;
use starling_admin::SeenCertificateReport;
use starling_documents::{Document, Refusal, RefusalKind, Removal, Revocation, Store};
use starling_proto::{MEMBER_LIMIT, short_list};

/// Maximum number of names in a refusal.
const MAX_NAMES: usize = 20;

/// Describes each document and certificate that the removal ends by accident.
///
/// `certificates` has all certificates that the mesh knows, those in use first.
pub fn losses(
    removal: &Removal<'_>,
    after: &Store,
    certificates: &[SeenCertificateReport],
    now: Timestamp,
) -> Vec<String> {
    let mut nodes = BTreeSet::new();
    let latest = certificates.iter().filter(|certificate| nodes.insert(certificate.id));

    // Only the first `MEMBER_LIMIT` nodes count below. Any further nodes are gone, such as pods that were replaced, and a
    // removal may have no room to list their certificates.
    let revoked = after.revocations();
    let live =
        latest.filter(|certificate| certificate.not_after > now && !revoked.has_key(certificate.id)).take(MEMBER_LIMIT);
    let ending = live.filter(|certificate| {
        let issuers = removal.authorities.iter().filter(|authority| certificate.is_from(authority));
        let mut removals = issuers.filter_map(|authority| authority.removed.as_ref());
        certificate.sha256.parse().is_ok_and(|hash| removals.any(|removed| !removed.valid.contains(&hash)))
    });

    let ending_certificates = ending.map(|certificate| format!("the certificate of {}", certificate.name));
    removal.unseen_documents().map(describe).chain(ending_certificates).collect()
}

fn describe(version: &Document) -> String {
    let name = version.name();
    if version.body().is_none() {
        return format!("the deletion of {name}");
    }

    match Revocation::read(version) {
        Ok(Some(revocation)) => format!("the revocation of {} ({})", revocation.node.escape_default(), name.name),
        _ => name.to_string(),
    }
}

/// Builds the refusal of an ordinary removal that has `losses`.
///
/// The CA directory keeps the removal, so any later change from that directory is refused too.
pub fn refuse_removal(removal: &Removal<'_>, before: &Store, losses: &[String]) -> Refusal {
    let administrators = removal.unseen_documents().map(|version| before.signer_name(version.signer()));
    let mut commands: Vec<String> = administrators.map(|name| format!("`starling admin remove {name}`")).collect();
    commands.extend(removal.authorities.iter().map(|authority| format!("`starling ca remove {}`", authority.name)));
    commands.sort();
    commands.dedup();

    let message = format!("a removal would end what its signer did not see: {}", short_list(losses, MAX_NAMES));
    let hint =
        format!("repeat {} with --admin ssh://HOST, or with new --documents from this host", commands.join(" and "));
    Refusal::new(RefusalKind::Denied, message, hint)
}

/// Refuses a removal that arrives without the documents that the owner has signed again for it.
pub fn check_replacements(removal: &Removal<'_>, before: &Store) -> Result<(), Refusal> {
    let Some(first) = removal.unreplaced.first() else { return Ok(()) };

    let kept: Vec<String> = removal.unreplaced.iter().copied().map(describe).collect();
    let message = format!("a removal would end what its signer has kept: {}", short_list(&kept, MAX_NAMES));
    let hint = format!(
        "first apply the file that `starling admin remove {} --stolen` wrote, or repeat that command with --admin \
         ssh://HOST, or with new --documents from this host",
        before.signer_name(first.signer())
    );
    Err(Refusal::new(RefusalKind::Denied, message, hint))
}
