//! The certificates that the hosts of a mesh have seen, for commands that shut hosts out.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use starling_admin::{Client, ClientError, MemberReport, MemberState, SeenCertificateReport, SharedSigner};
use starling_documents::{MeshSpec, REVOCATION_KIND, Revocation, Store};
use starling_proto::Finding;

use crate::args::Global;
use crate::documents::sign::{KnownArguments, MAX_FILE, read_text};
use crate::failure::{Exit, Failure};
use crate::key_origins::History;
use crate::members::{is_named, is_up, query_members};
use crate::output;

/// Starts a certificate in a file of signed documents, where it is a comment.
const CERTIFICATE_PREFIX: &str = "# certificate ";
/// Maximum number of members whose history is read, besides the enrollers. Each history may have 7 MiB.
const MAX_WITNESSES: usize = 16;

/// The certificates that several hosts have seen.
///
/// The local agent alone is not enough: it may have been installed after a certificate was last used.
pub(super) struct SeenCertificates {
    /// The first is that of the agent in use.
    pub(super) histories: Vec<History>,
}

impl SeenCertificates {
    /// Queries the local agent, and some other members if `signer` may read them. With `--documents`, reads that file
    /// instead. `distrusted` is the name or id of a host that is not asked.
    pub(super) async fn of_mesh(
        global: &Global,
        signer: &SharedSigner,
        known: &KnownArguments,
        store: &Store,
        distrusted: Option<&str>,
    ) -> Result<Self, Failure> {
        if let Some(file) = &known.documents {
            let certificates = parse_certificate_lines(&read_text(file, MAX_FILE)?);
            return Ok(Self { histories: vec![History { host: None, certificates }] });
        }

        let client = global.client();
        let mut members = match client.members().await {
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
        // After a revocation, the name may belong to the host that has replaced the distrusted one.
        let revoked = store.revocations();
        let is_distrusted = |member: &MemberReport| distrusted.is_some_and(|host| is_named(member, host));
        let is_replaced = distrusted.is_some_and(|host| revoked_names(store).any(|name| name == host));
        members.retain(|member| !is_distrusted(member) || (is_replaced && !revoked.has_key(member.id)));

        let mut histories = vec![History { host: None, certificates: known_certificates(&client).await? }];
        let others = witnesses(members, store);
        for (MemberReport { name, id, .. }, seen) in
            query_members(&client, signer, others, |client| async move { client.seen_certificates().await }).await
        {
            match seen {
                Ok(mut certificates) => {
                    certificates.sort_by_key(latest_first);
                    histories.push(History { host: Some(id), certificates });
                }
                Err(error) => {
                    let message = format!("certificates that only {name} has seen are missing: {error}");
                    output::report_multiline(&Finding::warning(message));
                }
            }
        }
        Ok(Self { histories })
    }

    /// All certificates, each once. Those of this host's members come first, and then the latest.
    pub(super) fn all(&self) -> Vec<&SeenCertificateReport> {
        let mut listed = BTreeSet::new();
        let all = self.histories.iter().flat_map(|history| &history.certificates);
        all.filter(|certificate| listed.insert(&certificate.sha256)).collect()
    }
}

/// An enroller sees a certificate and its renewal in the same second.
const fn latest_first(certificate: &SeenCertificateReport) -> Reverse<(Timestamp, Timestamp)> {
    Reverse((certificate.seen, certificate.not_after))
}

fn revoked_names(store: &Store) -> impl Iterator<Item = String> {
    store.effective_of(REVOCATION_KIND).filter_map(|found| Some(Revocation::read(found.document).ok()??.node))
}

/// The members whose history is read: the enrollers, and those that have run longest. Each node sees the certificates of all
/// others, so more would add little.
fn witnesses(mut members: Vec<MemberReport>, store: &Store) -> Vec<MemberReport> {
    let enrollers = store.mesh().into_iter().flat_map(|mesh| MeshSpec::enrollers(&mesh.spec));
    let enrollers: BTreeSet<_> = enrollers.map(|(_, enroller)| enroller.gossip_key.id()).collect();

    members.retain(|member| !member.this && is_up(member));
    members.sort_by_key(|member| (!enrollers.contains(&member.id), member.generation));
    members.truncate(members.iter().filter(|member| enrollers.contains(&member.id)).count() + MAX_WITNESSES);
    members
}

/// The certificates that an agent knows: first the current ones of its members, starting with members that are up.
/// Then all others that it has seen, the latest first.
pub(super) async fn known_certificates(client: &Client) -> Result<Vec<SeenCertificateReport>, ClientError> {
    let mut seen = client.seen_certificates().await?;
    seen.sort_by_key(latest_first);

    let mut members = client.members().await?;
    members.sort_by_key(|member| (!is_up(member), member.state != MemberState::Down));

    // The history has more details than the member list, and the true expiry of a refused certificate.
    let recorded: BTreeMap<&str, _> = seen.iter().map(|certificate| (&*certificate.sha256, certificate)).collect();
    let detailed =
        |current: SeenCertificateReport| recorded.get(&*current.sha256).map_or(current, |&known| known.clone());
    let mut all: Vec<_> = members.iter().filter_map(current_certificate).map(detailed).collect();
    let current: BTreeSet<String> = all.iter().map(|certificate| certificate.sha256.clone()).collect();
    all.extend(seen.into_iter().filter(|certificate| !current.contains(&certificate.sha256)));
    Ok(all)
}

/// Formats certificates for a file of signed documents.
pub(super) fn certificate_lines(seen: &[SeenCertificateReport]) -> String {
    seen.iter()
        .filter_map(|certificate| Some(format!("{CERTIFICATE_PREFIX}{}\n", serde_json::to_string(certificate).ok()?)))
        .collect()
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
        authority: None,
        admitted: false,
    })
}
