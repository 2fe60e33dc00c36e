//! Decides which keys a stolen authority has admitted, from the certificates that other hosts have seen. No I/O.
//!
//! The thief can write any key and any time into a certificate, and its hosts can report anything. So only the times at
//! which trusted hosts first saw a certificate count. The agent in use and the other enrollers are trusted, and so is each
//! host whose key they show to be older than the theft, or to come from another authority. A thief with the CA directory can
//! use any authority and add enrollers, so only the older hosts are trusted then.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use starling_admin::SeenCertificateReport;
use starling_documents::{Authority, MeshSpec};
use starling_proto::{MEMBER_LIMIT, NodeId};

/// A history with fewer certificates has never dropped any.
const MIN_TRUNCATED_HISTORY: usize = 4 * MEMBER_LIMIT;

/// The certificates that one host has seen: first the current ones of its members, and then the latest.
#[derive(Debug)]
pub(super) struct History {
    /// `None` for the agent in use, or the file of `--documents`.
    pub(super) host: Option<NodeId>,
    pub(super) certificates: Vec<SeenCertificateReport>,
}

/// How a key came into the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// It had a certificate before the theft.
    Earlier,
    /// Another enroller has admitted it with a token.
    OtherEnroller,
    /// It came with a certificate from a root that does not count as stolen.
    Root,
    StolenAuthority,
    /// It appeared after the theft, and no trusted host knows how.
    Unknown,
}

#[derive(Debug)]
pub(super) struct Theft<'m> {
    mesh: &'m MeshSpec,
    since: Timestamp,
    /// The keys of the stolen host.
    hosts: BTreeSet<NodeId>,
    /// The authorities that the thief could use at some time.
    pub(super) authorities: Vec<&'m Authority>,
    /// Whether the thief may have the CA directory too.
    pub(super) has_ca_directory: bool,
}

/// The result of [`Theft::investigate`].
#[derive(Debug)]
pub(super) struct Findings<'h> {
    /// All keys but those of the stolen host.
    pub(super) keys: BTreeMap<NodeId, Key<'h>>,
    /// The certificates that may stay valid, in the order of the histories.
    pub(super) trusted_certificates: Vec<&'h SeenCertificateReport>,
    /// False if no trusted host remembers the time of the theft. Older hosts then look like new ones.
    pub(super) reaches_back: bool,
}

#[derive(Debug)]
pub(super) struct Key<'h> {
    pub(super) origin: Origin,
    pub(super) current: &'h SeenCertificateReport,
    pub(super) first_seen: Timestamp,
    /// Whether it has had a certificate that does not end with the stolen authority.
    pub(super) has_other_certificate: bool,
}

/// When trusted hosts first saw each kind of certificate of a key.
#[derive(Debug, Default, Clone, Copy)]
struct Sightings {
    any: Option<Timestamp>,
    stolen: Option<Timestamp>,
    other: Option<Timestamp>,
    admission: Option<Timestamp>,
    root: Option<Timestamp>,
}

impl<'m> Theft<'m> {
    pub(super) fn of_hosts(mesh: &'m MeshSpec, hosts: BTreeSet<NodeId>, since: Timestamp) -> Self {
        let is_of_host = |authority: &&Authority| authority.node().is_some_and(|node| hosts.contains(&node));
        Self::of_authorities(mesh, mesh.authorities.iter().filter(is_of_host).collect(), since).with_hosts(hosts)
    }

    pub(super) fn of_authorities(mesh: &'m MeshSpec, mut authorities: Vec<&'m Authority>, since: Timestamp) -> Self {
        // Hosts record whole seconds, so the second of the theft counts as later.
        let since = Timestamp::from_second(since.as_second()).unwrap_or(since);
        authorities.retain(|authority| !was_removed_before(authority, since));

        let hosts = authorities.iter().filter_map(|authority| authority.node()).collect();
        Self { mesh, since, hosts, authorities, has_ca_directory: false }
    }

    fn with_hosts(self, hosts: BTreeSet<NodeId>) -> Self {
        Self { hosts, ..self }
    }

    pub(super) fn has_issued(&self, certificate: &SeenCertificateReport) -> bool {
        self.authorities.iter().any(|authority| certificate.is_from(authority))
    }

    pub(super) fn investigate<'h>(&self, histories: &'h [History]) -> Findings<'h> {
        let is_of_others = |history: &&History| history.host.is_none_or(|host| !self.hosts.contains(&host));
        let all: Vec<&History> = histories.iter().filter(is_of_others).collect();
        let (trusted, sightings) = self.trusted_histories(&all);

        // If no host at all remembers an earlier time, the mesh is younger than the theft.
        let began_later = |history: &&History| {
            history.certificates.len() < MIN_TRUNCATED_HISTORY
                && !history.certificates.iter().any(|seen| seen.seen < self.since)
        };
        let reaches_back = trusted.iter().any(|history| self.is_covered_by(history)) || all.iter().all(began_later);

        // Without any trusted memory, the unproven one is all that keeps the older hosts in the mesh.
        let used = if reaches_back { trusted } else { all };
        let certificates = || {
            let all = used.iter().flat_map(|history| &history.certificates);
            all.filter(|certificate| !self.hosts.contains(&certificate.id))
        };

        let mut keys = BTreeMap::new();
        for certificate in certificates() {
            let seen = sightings.get(&certificate.id).copied().unwrap_or_default();
            let origin = match self.origin(seen) {
                Origin::StolenAuthority if !reaches_back => Origin::Unknown,
                origin => origin,
            };
            keys.entry(certificate.id).or_insert(Key {
                origin,
                current: certificate,
                first_seen: seen.any.unwrap_or(certificate.seen),
                has_other_certificate: seen.other.is_some(),
            });
        }

        let may_stay =
            |certificate: &&SeenCertificateReport| certificate.seen < self.since || !self.has_issued(certificate);
        let mut staying: BTreeSet<&str> =
            certificates().filter(may_stay).map(|certificate| &*certificate.sha256).collect();
        let trusted_certificates = certificates().filter(|certificate| staying.remove(&*certificate.sha256)).collect();
        Findings { keys, trusted_certificates, reaches_back }
    }

    /// Extends the trust from the agent in use and the enrollers to the hosts that they vouch for, and so on.
    fn trusted_histories<'h>(&self, all: &[&'h History]) -> (Vec<&'h History>, BTreeMap<NodeId, Sightings>) {
        let is_enroller = |host| self.mesh.enrollers().any(|(authority, _)| authority.node() == Some(host));
        let mut sightings: BTreeMap<NodeId, Sightings> = BTreeMap::new();
        let mut trusted = BTreeSet::new();

        loop {
            let is_vouched_for = |host| {
                let origin = self.origin(sightings.get(&host).copied().unwrap_or_default());
                let is_from_other_authority =
                    is_enroller(host) || matches!(origin, Origin::OtherEnroller | Origin::Root);
                origin == Origin::Earlier || (is_from_other_authority && !self.has_ca_directory)
            };
            let next =
                all.iter().find(|history| !trusted.contains(&history.host) && history.host.is_none_or(is_vouched_for));
            let Some(history) = next else {
                return (all.iter().copied().filter(|history| trusted.contains(&history.host)).collect(), sightings);
            };

            trusted.insert(history.host);
            for certificate in &history.certificates {
                self.add(sightings.entry(certificate.id).or_default(), certificate);
            }
        }
    }

    fn add(&self, sightings: &mut Sightings, certificate: &SeenCertificateReport) {
        let lower = |time: &mut Option<Timestamp>| {
            *time = Some(time.map_or(certificate.seen, |time| time.min(certificate.seen)));
        };

        lower(&mut sightings.any);
        if self.has_issued(certificate) {
            lower(&mut sightings.stolen);
            return;
        }

        lower(&mut sightings.other);
        if self.is_from_root(certificate) {
            lower(&mut sightings.root);
            lower(&mut sightings.admission);
        } else if certificate.admitted {
            lower(&mut sightings.admission);
        }
    }

    fn origin(&self, Sightings { any, stolen, other, admission, root }: Sightings) -> Origin {
        if any.is_some_and(|time| time < self.since) {
            return Origin::Earlier;
        }
        if admission.is_some_and(|admission| stolen.is_none_or(|stolen| admission <= stolen)) {
            return if root == admission { Origin::Root } else { Origin::OtherEnroller };
        }
        // An enroller records the certificate that it renews and the new one in the same second.
        if stolen.is_some_and(|stolen| other.is_none_or(|other| stolen <= other)) {
            return Origin::StolenAuthority;
        }
        Origin::Unknown
    }

    fn is_from_root(&self, certificate: &SeenCertificateReport) -> bool {
        self.mesh.authorities.iter().any(|authority| authority.enroller.is_none() && certificate.is_from(authority))
    }

    /// Whether a history has the certificates of the time of the theft. A full history in stored data before 0.5.0 has lost
    /// those that expire first, so the long-lived certificates from a root prove nothing there.
    fn is_covered_by(&self, history: &History) -> bool {
        let is_complete = history.certificates.len() < MIN_TRUNCATED_HISTORY;
        let mut earlier = history.certificates.iter().filter(|certificate| certificate.seen < self.since);
        earlier.any(|certificate| is_complete || !self.is_from_root(certificate))
    }
}

pub(super) fn was_removed_before(authority: &Authority, time: Timestamp) -> bool {
    authority.removed.as_ref().is_some_and(|removed| removed.at.cast_signed() < time.as_second())
}

impl<'h> Findings<'h> {
    pub(super) fn keys_from(&self, origin: Origin) -> impl Iterator<Item = &Key<'h>> {
        self.keys.values().filter(move |key| key.origin == origin)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use starling_documents::{Hash, PublicKey};

    use super::*;

    /// The time of the theft.
    const T: i64 = 100;
    /// The keys of the enrollers `a`, which is stolen, and `b`.
    const A: u8 = 1;
    const B: u8 = 2;

    fn id(key: u8) -> NodeId {
        PublicKey([key; 32]).id()
    }

    fn mesh() -> MeshSpec {
        let enroller = |key| json!({ "gossipKey": PublicKey([key; 32]), "services": [], "maxLifetimeSeconds": 1 });
        let authorities = json!([
            { "name": "root", "certificate": "AAAA" },
            { "name": "a", "certificate": "AAAB", "enroller": enroller(A) },
            { "name": "b", "certificate": "AAAC", "enroller": enroller(B) },
        ]);
        let owner = PublicKey([0; 32]);
        serde_json::from_value(json!({ "term": 1, "owner": owner, "recovery": owner, "authorities": authorities }))
            .unwrap()
    }

    /// A certificate of `key`. An issuer with `!` has admitted the key with a token.
    fn seen(key: u8, issuer: &str, time: i64) -> SeenCertificateReport {
        let name = issuer.trim_end_matches('!');
        SeenCertificateReport {
            name: format!("n{key}"),
            id: id(key),
            issuer: name.to_owned(),
            not_after: Timestamp::MAX,
            sha256: Hash::of(format!("{key} {name}").as_bytes()).to_string(),
            seen: Timestamp::from_second(time).unwrap(),
            authority: mesh().authorities.iter().find(|authority| authority.name == name).map(Authority::id),
            admitted: issuer != name,
        }
    }

    fn history(host: Option<u8>, certificates: &[SeenCertificateReport]) -> History {
        History { host: host.map(id), certificates: certificates.to_vec() }
    }

    /// The origin of the key 9, and whether its certificate from `a` stays valid.
    fn verdict(histories: &[History]) -> (Origin, bool) {
        let mesh = mesh();
        let findings =
            Theft::of_hosts(&mesh, [id(A)].into(), Timestamp::from_second(T).unwrap()).investigate(histories);
        let is_kept = findings.trusted_certificates.iter().any(|kept| kept.id == id(9) && kept.issuer == "a");
        (findings.keys[&id(9)].origin, is_kept)
    }

    #[test]
    fn first_certificate_decides_the_origin() {
        for (certificates, expected) in [
            (vec![("a", T - 1), ("b", T + 1)], (Origin::Earlier, true)),
            (vec![("b", T - 1), ("a", T + 1)], (Origin::Earlier, false)),
            (vec![("a", T)], (Origin::StolenAuthority, false)),
            (vec![("a", T + 1), ("b", T + 1)], (Origin::StolenAuthority, false)),
            (vec![("a", T + 1), ("b!", T + 2)], (Origin::StolenAuthority, false)),
            (vec![("b!", T + 1), ("a", T + 2)], (Origin::OtherEnroller, false)),
            (vec![("root", T + 1), ("a", T + 2)], (Origin::Root, false)),
            (vec![("root", T + 1), ("b", T + 1)], (Origin::Root, false)),
            (vec![("b", T + 1), ("a", T + 2)], (Origin::Unknown, false)),
            (vec![("b", T + 1)], (Origin::Unknown, false)),
        ] {
            let of_key = certificates.iter().map(|(issuer, time)| seen(9, issuer, *time));
            let all: Vec<_> = of_key.chain([seen(B, "root", 0)]).collect();
            assert_eq!(verdict(&[history(None, &all)]), expected, "{certificates:?}");
        }
    }

    #[test]
    fn reports_of_the_thief_and_of_its_hosts_do_not_count() {
        let honest =
            history(None, &[seen(B, "root", 0), seen(9, "a", T + 1), seen(8, "a", T + 1), seen(7, "b", T + 1)]);
        let lies = [seen(9, "a", 0), seen(9, "b!", 0), seen(8, "a", 0), seen(7, "b", 0)];
        let mut histories = vec![honest];
        histories.extend([A, 7, 8, 9].map(|host| history(Some(host), &lies)));

        assert_eq!(verdict(&histories), (Origin::StolenAuthority, false));
    }

    #[test]
    fn later_hosts_and_enrollers_cannot_pass_for_older_ones_if_the_thief_has_the_ca_directory() {
        let honest = [seen(7, "root", 0), seen(9, "root", T + 1), seen(8, "b!", T + 1), seen(B, "root", T + 1)];
        let lies = [seen(9, "root", 0), seen(8, "b", 0), seen(B, "root", 0)];
        let mut histories = vec![history(None, &honest)];
        histories.extend([B, 8, 9].map(|host| history(Some(host), &lies)));

        let mesh = mesh();
        let theft = Theft::of_hosts(&mesh, [id(A)].into(), Timestamp::from_second(T).unwrap());
        let findings = Theft { has_ca_directory: true, ..theft }.investigate(&histories);

        let origins = [B, 8, 9].map(|key| findings.keys[&id(key)].origin);
        assert_eq!(origins, [Origin::Root, Origin::OtherEnroller, Origin::Root]);
    }

    #[test]
    fn older_host_vouches_for_one_that_the_agent_saw_only_later() {
        let histories = [
            history(None, &[seen(9, "a", T + 5), seen(8, "a", T + 5)]),
            history(Some(8), &[seen(9, "a", T - 1)]),
            history(Some(B), &[seen(8, "a", T - 9)]),
        ];
        assert_eq!(verdict(&histories), (Origin::Earlier, true));
    }

    #[test]
    fn no_key_is_blamed_if_no_trusted_host_remembers_the_time() {
        let late = || history(None, &[seen(9, "a", T + 5)]);
        assert_eq!(verdict(&[late(), history(Some(9), &[seen(9, "a", T - 1)])]), (Origin::Unknown, true));
        assert_eq!(verdict(&[late()]), (Origin::StolenAuthority, false));

        let truncated = [vec![seen(B, "root", 0)], vec![seen(9, "a", T + 5); MIN_TRUNCATED_HISTORY]].concat();
        assert_eq!(verdict(&[history(None, &truncated)]).0, Origin::Unknown);
    }

    #[test]
    fn authority_with_the_name_of_the_stolen_one_is_told_apart() {
        let of_successor = SeenCertificateReport { authority: Some(Hash::of(b"new")), ..seen(9, "a!", T + 1) };
        assert_eq!(verdict(&[history(None, &[of_successor])]), (Origin::OtherEnroller, true));
    }
}
