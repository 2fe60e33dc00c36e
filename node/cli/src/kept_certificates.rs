//! Removes authorities, and selects their certificates that stay valid. The `Mesh` document has room for only some of those
//! that a large mesh has seen.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use jiff::{SignedDuration, Timestamp};
use starling_admin::SeenCertificateReport;
use starling_documents::{Authority, Hash, Store};
use starling_identity::ca::{self, CaError, MeshChange, RemoveRequest};
use starling_proto::{MEMBER_LIMIT, NodeId};

/// Maximum number of certificates of all removed authorities. They take 201 KB of the document's 256 KiB.
const MAX_LISTED: usize = MEMBER_LIMIT * 3 / 2;
/// Maximum time after its expiry at which an enroller still renews a certificate.
const MAX_RENEWAL_DELAY: SignedDuration = SignedDuration::from_hours(360 * 24);

/// How likely a host is to need a certificate, the most likely first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    /// The newest certificate of its node, still valid.
    InUse,
    /// The newest certificate of its node has expired, and can only be renewed.
    Expired,
    /// An earlier removal lists it, and no host remembers it.
    Unknown,
    /// The node has a newer certificate, but may be restored from a backup.
    Replaced,
    /// The certificate expired too long ago to be renewed.
    Never,
}

/// Signs the removal of authorities in the CA directory, which must not be open. `store` has the directory's documents, and
/// `present` those of the mesh. `trusted` is as for [`select`].
pub(super) fn remove(
    dir: &Path,
    present: &Store,
    store: Store,
    authorities: &[&Authority],
    trusted: &[&SeenCertificateReport],
    is_stolen: bool,
) -> Result<MeshChange, CaError> {
    let mut change = MeshChange { store, recovery_key: None, signed_again: Vec::new() };
    for authority in authorities {
        let kept = select(trusted, authority, &change.store, Timestamp::now());
        let request = RemoveRequest { is_stolen, is_active_in_mesh: is_active(authority, present), ..kept };
        change = ca::remove(dir, &request, change.store.documents().cloned().collect())?;
    }
    Ok(change)
}

pub(super) fn is_active(authority: &Authority, store: &Store) -> bool {
    let mut authorities = store.mesh().into_iter().flat_map(|mesh| &mesh.spec.authorities);
    authorities.any(|other| other.certificate == authority.certificate && other.removed.is_none())
}

/// Whether the removal of its authority lists a certificate as valid.
pub(super) fn is_kept(certificate: &SeenCertificateReport, store: &Store) -> bool {
    let authorities = store.mesh().into_iter().flat_map(|mesh| &mesh.spec.authorities);
    let mut removals = authorities.filter_map(|authority| authority.removed.as_ref());
    certificate.sha256.parse().is_ok_and(|hash| removals.any(|removed| removed.valid.contains(&hash)))
}

/// Builds the request that removes `authority`. `trusted` has the certificates of all authorities: those of members first,
/// and then the latest.
fn select(trusted: &[&SeenCertificateReport], authority: &Authority, store: &Store, now: Timestamp) -> RemoveRequest {
    let authorities = store.mesh().into_iter().flat_map(|mesh| &mesh.spec.authorities);
    let listed = authorities
        .filter(|other| other.certificate != authority.certificate)
        .filter_map(|other| other.removed.as_ref())
        .flat_map(|removed| removed.valid.iter().copied());
    select_beside(trusted, authority, listed.collect(), now)
}

/// Fills the room in order of [`Need`]. `listed` has the certificates that earlier removals have kept; they compete for the
/// same room, and those that no longer fit go into `forget`.
fn select_beside(
    trusted: &[&SeenCertificateReport],
    authority: &Authority,
    mut listed: BTreeSet<Hash>,
    now: Timestamp,
) -> RemoveRequest {
    let mut newest: BTreeMap<NodeId, Timestamp> = BTreeMap::new();
    let mut candidates = Vec::new();
    for certificate in trusted {
        let is_newest = newest.get(&certificate.id).is_none_or(|end| *end < certificate.not_after);
        if is_newest {
            newest.insert(certificate.id, certificate.not_after);
        }

        let Ok(hash) = certificate.sha256.parse::<Hash>() else { continue };
        let is_of_authority = certificate.is_from(authority);
        if listed.remove(&hash) || is_of_authority {
            candidates.push((need(certificate, is_newest, now), hash, is_of_authority));
        }
    }
    candidates.extend(listed.into_iter().map(|hash| (Need::Unknown, hash, false)));
    candidates.sort_by_key(|(need, ..)| *need);

    let mut request = RemoveRequest::of(authority.id());
    for (position, (need, hash, is_of_authority)) in candidates.into_iter().enumerate() {
        let is_kept = position < MAX_LISTED && need != Need::Never;
        if is_kept && is_of_authority {
            request.keep.push(hash);
        } else if !is_kept && !is_of_authority {
            request.forget.insert(hash);
        }
    }
    request
}

fn need(certificate: &SeenCertificateReport, is_newest: bool, now: Timestamp) -> Need {
    if now.duration_since(certificate.not_after) > MAX_RENEWAL_DELAY {
        Need::Never
    } else if !is_newest {
        Need::Replaced
    } else if certificate.not_after > now {
        Need::InUse
    } else {
        Need::Expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    /// The certificate that a node got some days ago, for seven days.
    fn certificate(node: usize, age: i64, issuer: &str) -> SeenCertificateReport {
        let seen = NOW - SignedDuration::from_hours(24 * age);
        SeenCertificateReport {
            name: format!("n{node}"),
            id: NodeId::from_public_key(&node.to_be_bytes()),
            issuer: issuer.to_owned(),
            not_after: seen + SignedDuration::from_hours(7 * 24),
            sha256: Hash::of(format!("{node} {age}").as_bytes()).to_string(),
            seen,
            authority: None,
            admitted: false,
        }
    }

    fn hashes<'c>(certificates: impl IntoIterator<Item = &'c SeenCertificateReport>) -> Vec<Hash> {
        certificates.into_iter().map(|certificate| certificate.sha256.parse().unwrap()).collect()
    }

    fn remove(seen: &[SeenCertificateReport], authority: &str, listed: &[Hash]) -> RemoveRequest {
        let authority = serde_json::from_value(serde_json::json!({ "name": authority, "certificate": "" })).unwrap();
        select_beside(&seen.iter().collect::<Vec<_>>(), &authority, listed.iter().copied().collect(), NOW)
    }

    #[test]
    fn small_mesh_keeps_all_that_can_be_used_or_renewed() {
        let seen = [(1, 0, "a"), (2, 0, "b"), (3, 20, "a"), (1, 1, "a"), (4, 400, "a"), (5, 400, "old")];
        let seen = seen.map(|(node, age, issuer)| certificate(node, age, issuer));
        let request = remove(&seen, "a", &[hashes(&seen)[5], Hash::of(b"unknown")]);

        assert_eq!(request.keep, hashes([&seen[0], &seen[2], &seen[3]]));
        assert_eq!(request.forget, BTreeSet::from([hashes(&seen)[5]]));
    }

    #[test]
    fn full_mesh_keeps_the_newest_of_each_node_through_two_removals() {
        let of_day = |age, issuer| (0..MEMBER_LIMIT).map(move |node| certificate(node, age, issuer));
        let earlier: Vec<_> = (1..9).flat_map(|age| of_day(age, "a")).collect();
        let first = remove(&earlier, "a", &[]);
        assert_eq!(first.keep.len(), MAX_LISTED);
        assert_eq!(first.keep[..MEMBER_LIMIT], hashes(&earlier[..MEMBER_LIMIT]));

        // All but the last node have renewed at another enroller.
        let mut seen: Vec<_> = of_day(0, "b").take(MEMBER_LIMIT - 1).collect();
        seen.extend(earlier.iter().cloned());
        let second = remove(&seen, "b", &first.keep);
        assert_eq!(second.keep, hashes(&seen[..MEMBER_LIMIT - 1]));
        assert_eq!(first.keep.len() - second.forget.len() + second.keep.len(), MAX_LISTED);
        assert!(!second.forget.contains(&first.keep[MEMBER_LIMIT - 1]));
    }
}
