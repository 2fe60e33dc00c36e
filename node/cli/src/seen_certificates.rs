//! The certificates that the hosts of a mesh have seen, for commands that shut hosts out.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use starling_admin::{Client, ClientError, MemberReport, MemberState, SeenCertificateReport, SharedSigner};
use starling_documents::{MeshSpec, Store};
use starling_proto::{Finding, NodeId};

use crate::args::Global;
use crate::documents::sign::{KnownArguments, MAX_FILE, read_text};
use crate::failure::{Exit, Failure};
use crate::members::{is_up, query_members};
use crate::output;

/// Starts a certificate in a file of signed documents, where it is a comment.
const CERTIFICATE_PREFIX: &str = "# certificate ";
/// Maximum number of members whose history is read, besides the enrollers. Each history may have 7 MiB.
const MAX_WITNESSES: usize = 16;

/// The certificates that each host has seen, by host name. The first entry is this host, with an empty name.
///
/// The local agent alone is not enough: it may have been installed after a certificate was last used.
pub(super) struct SeenCertificates(Vec<(String, Vec<SeenCertificateReport>)>);

impl SeenCertificates {
    /// Queries the local agent, and some other members if `signer` may read them. With `--documents`, reads that file
    /// instead.
    pub(super) async fn of_mesh(
        global: &Global,
        signer: &SharedSigner,
        known: &KnownArguments,
        store: &Store,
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
        let others = witnesses(members, store);
        for (MemberReport { name, .. }, seen) in
            query_members(&client, signer, others, |client| async move { client.seen_certificates().await }).await
        {
            match seen {
                Ok(seen) => reports.push((name, seen)),
                Err(ClientError::NotFound(_)) => {}
                Err(error) => {
                    let message = format!("certificates that only {name} has seen are missing: {error}");
                    output::report_multiline(&Finding::warning(message));
                }
            }
        }
        Ok(Self(reports))
    }

    /// Ids and names of all nodes that any host has seen.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (NodeId, &str)> {
        self.0.iter().flat_map(|(_, seen)| seen).map(|certificate| (certificate.id, &*certificate.name))
    }

    /// All certificates, without those of `issuer` that were first seen at or after `since`.
    ///
    /// The certificates of this host's members come first, and then the latest. The certificates and the reports of the
    /// nodes in `except` are ignored, because a stolen node could backdate them.
    pub(super) fn trusted(
        &self,
        issuer: &str,
        since: Option<Timestamp>,
        except: &BTreeMap<NodeId, String>,
    ) -> Vec<&SeenCertificateReport> {
        let reports = || {
            let trusted = self.0.iter().filter(|(host, _)| !except.values().any(|name| name == host));
            trusted.flat_map(|(_, seen)| seen)
        };
        let is_early = |certificate: &&SeenCertificateReport| {
            certificate.issuer != issuer || since.is_none_or(|since| certificate.seen < since)
        };
        let mut early: BTreeSet<&str> = reports().filter(is_early).map(|certificate| &*certificate.sha256).collect();

        reports()
            .filter(|certificate| !except.contains_key(&certificate.id) && early.remove(&*certificate.sha256))
            .collect()
    }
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
    let mut seen = match client.seen_certificates().await {
        // Older agents only know the certificates of current members.
        Err(ClientError::NotFound(_)) => Vec::new(),
        seen => seen?,
    };
    seen.sort_by_key(|certificate| Reverse(certificate.seen));

    let mut members = client.members().await?;
    members.sort_by_key(|member| (!is_up(member), member.state != MemberState::Down));
    let mut all: Vec<_> = members.iter().filter_map(current_certificate).collect();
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
    })
}
