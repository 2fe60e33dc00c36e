//! Expiry of the certificates in use: a gauge, a daily log warning, and findings for `check` and `validate`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use starling_config::{ConfigProblem, Loaded};
use starling_connection::edge::{CertificateFile, EdgeServer};
use starling_identity::Identity;
use starling_proto::{Finding, Severity, duration};
use tokio_util::sync::CancellationToken;

use crate::identity::{IdentityManager, renewal_time};
use crate::listeners;
use crate::state::State;

/// Warnings start this long before expiry, which leaves time for a manual renewal.
const WARN_BEFORE: Duration = Duration::from_hours(30 * 24);
/// A renewal by an enroller that is later than this causes a warning.
const MAX_RENEWAL_DELAY: Duration = Duration::from_hours(24);
pub(crate) const RENEWAL_HINT: &str = "no enroller has renewed it: `starling identity --renew` tries again at once";
const PROBLEM_HINT: &str = "the certificate in use stays valid, but a restart of the agent needs the files";
/// Minimum time between two equal warnings.
const WARN_INTERVAL: Duration = Duration::from_hours(24);
/// Expiry is polled, because hosts get suspended and clocks get set.
const CHECK_INTERVAL: Duration = Duration::from_mins(10);

/// Purpose of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// Identifies this node to its peers.
    Node,
    /// Root certificate of the mesh.
    Root,
    /// Server certificate of an ingress.
    Ingress,
}

/// A certificate in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Certificate {
    pub(crate) kind: Kind,
    pub(crate) file: CertificateFile,
    /// When an enroller renews it.
    pub(crate) renews: Option<SystemTime>,
    /// Why the certificate's files cannot be used or written.
    pub(crate) problem: Option<String>,
    /// Why the last renewal failed.
    pub(crate) failure: Option<String>,
}

impl Kind {
    const ALL: [Self; 3] = [Self::Node, Self::Root, Self::Ingress];

    const fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Root => "root",
            Self::Ingress => "ingress",
        }
    }

    const fn hint(self) -> &'static str {
        match self {
            Self::Node => "renew it with `starling ca issue --force`, then run `starling reload`",
            Self::Root => "replace it while both are valid: docs/guides/certificates.md, \"Replace the root\"",
            Self::Ingress => "renew it, then run `starling reload`",
        }
    }
}

impl Certificate {
    pub(crate) const fn new(kind: Kind, file: CertificateFile) -> Self {
        Self { kind, file, renews: None, problem: None, failure: None }
    }

    /// An error if the certificate is expired or not valid yet, and `None` if it needs no attention.
    pub(crate) fn finding(&self, now: SystemTime) -> Option<Finding> {
        let CertificateFile { path, not_before, not_after } = &self.file;
        let name = format!("the {} certificate {}", self.kind.as_str(), path.display());
        let left = not_after.duration_since(now).unwrap_or(Duration::ZERO);
        let hint = if self.renews.is_some() { RENEWAL_HINT } else { self.kind.hint() };
        let warn_from = match self.renews {
            Some(due) => due + MAX_RENEWAL_DELAY,
            None => not_after.checked_sub(WARN_BEFORE).unwrap_or(*not_before),
        };

        let (severity, mut message, hint) = if left.is_zero() {
            (Severity::Error, format!("{name} has expired: it ended on {}", date(*not_after)), hint)
        } else if *not_before > now {
            let hint = "wait until then, or set this host's clock";
            (Severity::Error, format!("{name} is not valid yet: it begins on {}", date(*not_before)), hint)
        } else if now >= warn_from {
            let left = duration::in_units(left, &[duration::DAY, duration::HOUR]);
            (Severity::Warning, format!("{name} ends in {left}, on {}", date(*not_after)), hint)
        } else {
            return self.problem.clone().map(|message| Finding::warning(message).with_hint(PROBLEM_HINT));
        };
        if let Some(cause) = self.failure.as_ref().or(self.problem.as_ref()) {
            message = format!("{message}: {cause}");
        }
        Some(Finding::new(severity, message).with_hint(hint))
    }
}

pub(crate) fn date(time: SystemTime) -> String {
    Timestamp::try_from(time).map_or_else(|_| "?".to_owned(), |time| time.strftime("%Y-%m-%d %H:%M UTC").to_string())
}

/// The certificates that a node uses.
fn collect(
    directory: &Path,
    identity: &Identity,
    renews: Option<SystemTime>,
    ingresses: &[EdgeServer],
) -> Vec<Certificate> {
    let of_identity = |kind, file: &str, (not_before, not_after), renews| Certificate {
        renews,
        ..Certificate::new(kind, CertificateFile { path: directory.join(file), not_before, not_after })
    };
    let root = (SystemTime::UNIX_EPOCH, identity.root_not_after());
    let mut all = vec![
        of_identity(Kind::Node, "node.crt", (identity.not_before(), identity.not_after()), renews),
        of_identity(Kind::Root, "ca.crt", root, None),
    ];
    all.extend(ingress_certificates(ingresses));
    all
}

fn ingress_certificates(ingresses: &[EdgeServer]) -> Vec<Certificate> {
    let mut files: Vec<_> = ingresses.iter().flat_map(EdgeServer::certificates).collect();
    files.sort();
    files.dedup();
    files.into_iter().map(|file| Certificate::new(Kind::Ingress, file)).collect()
}

/// Warnings for the certificates of a configuration that expire soon or are invalid.
pub fn certificate_warnings(loaded: &Loaded, identity: Option<&Identity>) -> Vec<ConfigProblem> {
    let now = SystemTime::now();
    let node_certificates = identity.map(|identity| {
        let renews = renewal_time(identity, identity.mesh().as_ref());
        (loaded.key("identity.dir"), collect(&loaded.config.identity.dir, identity, renews, &[]))
    });

    // Unreadable files are reported elsewhere, as errors.
    let ingresses = listeners::ingresses(loaded).unwrap_or_default();
    let per_ingress = ingresses.iter().enumerate().map(|(index, ingress)| {
        (loaded.key(&format!("ingress[{index}].address")), ingress_certificates(ingress.tls.as_slice()))
    });

    let by_key = node_certificates.into_iter().chain(per_ingress);
    let findings = by_key.flat_map(|(key, certificates)| {
        let findings = certificates.into_iter().filter_map(move |certificate| certificate.finding(now));
        findings.map(move |Finding { message, hint, .. }| key.problem(message, hint)).collect::<Vec<_>>()
    });
    findings.collect()
}

/// The certificates of a running node, with the state of their renewal.
pub(crate) fn in_use(state: &State, manager: &IdentityManager) -> Vec<Certificate> {
    let directory = state.config.load().identity.dir.clone();
    let identity = state.proxy.identity.load_full();
    let store = state.membership.documents().load();
    let (problem, failure) = manager.problems();

    // A renewal counts as late only after failed attempts: the host may have been off.
    let begin = failure.as_ref().map_or_else(SystemTime::now, |failure| failure.since);
    let renews = renewal_time(&identity, store.mesh().map(|mesh| &mesh.spec)).map(|due| due.max(begin));

    let mut all = collect(&directory, &identity, renews, &state.ingresses.load());
    for node in all.iter_mut().filter(|certificate| certificate.kind == Kind::Node) {
        node.problem.clone_from(&problem);
        node.failure = failure.as_ref().map(|failure| failure.error.clone());
    }
    all
}

/// Publishes the time until the first expiry, for each kind of certificate.
pub(crate) fn publish_expiry(certificates: &[Certificate]) {
    metrics::describe_gauge!(
        "starling_certificate_expires_seconds",
        "Seconds until the first certificate of this kind expires; negative after that."
    );
    let now = SystemTime::now();
    for kind in Kind::ALL {
        let ends = certificates.iter().filter(|certificate| certificate.kind == kind);
        if let Some(end) = ends.map(|certificate| certificate.file.not_after).min() {
            let left =
                end.duration_since(now).map_or_else(|late| -late.duration().as_secs_f64(), |left| left.as_secs_f64());
            metrics::gauge!("starling_certificate_expires_seconds", "kind" => kind.as_str()).set(left.floor());
        }
    }
}

/// Logs a daily warning for each certificate that expires soon. Runs until `stop`.
pub(crate) async fn log_warnings(state: Arc<State>, manager: Arc<IdentityManager>, stop: CancellationToken) {
    // The path and the expiry of each certificate that was warned of, and the time of the warning.
    let mut warned: Vec<(PathBuf, SystemTime, SystemTime)> = Vec::new();
    let mut ticks = crate::ticks::every(CHECK_INTERVAL);
    let mut renewals = state.proxy.identity.subscribe();
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => {}
            Ok(()) = renewals.changed() => {}
        }

        let now = SystemTime::now();
        warned.retain(|(.., at)| now.duration_since(*at).is_ok_and(|ago| ago < WARN_INTERVAL));
        for certificate in in_use(&state, &manager) {
            let CertificateFile { path, not_after, .. } = &certificate.file;
            let Some(Finding { severity, message, hint, .. }) = certificate.finding(now) else { continue };
            // Already logged when it was detected.
            if Some(&message) == certificate.problem.as_ref() {
                continue;
            }
            if warned.iter().any(|(file, end, _)| file == path && end == not_after) {
                continue;
            }
            if severity == Severity::Error {
                tracing::error!(hint, "{message}");
            } else {
                tracing::warn!(hint, "{message}");
            }
            warned.push((path.clone(), *not_after, now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finding_names_file_and_date_from_thirty_days_before_expiry() {
        let day = |day: u64| SystemTime::UNIX_EPOCH + Duration::from_hours(24 * day);
        let file = CertificateFile { path: "/etc/shop.pem".into(), not_before: day(10), not_after: day(100) };
        let certificate = Certificate::new(Kind::Ingress, file.clone());
        let finding =
            |now| certificate.finding(now).map(|finding| (finding.severity == Severity::Error, finding.message));
        assert_eq!(finding(day(69)), None);
        let name = "the ingress certificate /etc/shop.pem";
        for (now, is_invalid, message) in [
            (day(9), true, "is not valid yet: it begins on 1970-01-11 00:00 UTC"),
            (day(70), false, "ends in 30 days, on 1970-04-11 00:00 UTC"),
            (day(99), false, "ends in 24 hours, on 1970-04-11 00:00 UTC"),
            (day(100), true, "has expired: it ended on 1970-04-11 00:00 UTC"),
        ] {
            assert_eq!(finding(now), Some((is_invalid, format!("{name} {message}"))));
        }
        // An enroller renews it daily: a warning means that it has not.
        let mut renewed = Certificate { renews: Some(day(94)), ..Certificate::new(Kind::Node, file) };
        assert_eq!(renewed.finding(day(94)), None);
        assert!(renewed.finding(day(95)).unwrap().hint.contains("no enroller"));
        renewed.failure = Some("no node of the mesh responds".to_owned());
        assert!(
            renewed.finding(day(95)).unwrap().message.ends_with("1970-04-11 00:00 UTC: no node of the mesh responds")
        );
        // A valid certificate does not hide a broken file that the next start needs.
        renewed.problem = Some("/etc/node.key: this key does not belong to node.crt".to_owned());
        let Finding { severity, message, .. } = renewed.finding(day(50)).unwrap();
        assert_eq!((severity, &*message), (Severity::Warning, "/etc/node.key: this key does not belong to node.crt"));
    }
}
