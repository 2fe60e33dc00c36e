//! Keeps the certificate of this node valid: renews it at an enroller, and loads replaced files from `identity.dir`.
//!
//! A renewed certificate is used before it is written, because the disk may be full or read-only.
//!
//! An enroller is a node that issues certificates to other nodes.

use std::fmt::Display;
use std::fs;
use std::mem::{Discriminant, discriminant};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use rand::RngExt;
use rand::seq::IteratorRandom;
use starling_admin::{ChangeReport, EnrollerReport, ReloadError};
use starling_documents::{Hash, MeshSpec, Signer};
use starling_identity::ca::{self, name};
use starling_identity::{Identity, IdentityFiles, IdentityMismatch, SigningKey};
use starling_membership::{EnrollClient, EnrollError, RenewRequest, known_addresses, renew_own_certificate};
use starling_proto::{NodeId, Seed};
use tokio_util::sync::CancellationToken;

use crate::state::State;

/// Interval of checking the files and the certificate.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A certificate from an enroller is renewed after a seventh of its lifetime: daily, if it is valid for a week.
const LIFETIME_DIVISOR: u32 = 7;
/// Other certificates are renewed this long before expiry, when `starling check` starts to warn.
const RENEW_BEFORE: Duration = Duration::from_hours(30 * 24);
/// Maximum delay of a renewal, so that not all nodes renew at once. It is a fraction of the certificate's age or of its
/// remaining time when it is due, whichever is less.
const JITTER: f64 = 0.1;
/// Delay after the first failed renewal. It doubles with each further failure.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Maximum delay between attempts while the certificate is far from expiry.
const MAX_RETRY_DELAY: Duration = Duration::from_hours(1);
const MAX_RETRY_DELAY_WHEN_EXPIRED: Duration = Duration::from_mins(1);
/// Minimum time between two log lines for the same kind of failure.
const LOG_INTERVAL: Duration = Duration::from_mins(10);
/// Number of up, down and stored members each that are queried for enrollers.
const MAX_SEEDS: usize = 8;
/// Maximum drift between the wall clock and the monotonic clock from one check to the next.
const MAX_CLOCK_JUMP: Duration = Duration::from_mins(1);
/// After a clock jump, a valid certificate is not renewed for this long: the clock may jump back.
const CLOCK_SETTLE_TIME: Duration = Duration::from_hours(1);
/// Time between two attempts to write renewed files.
const WRITE_INTERVAL: Duration = Duration::from_secs(30);

/// Renews and replaces the identity of a running node.
pub(crate) struct IdentityManager {
    state: Arc<State>,
    files: parking_lot::Mutex<IdentityDirState>,
    changing: tokio::sync::Mutex<()>,
}

impl IdentityManager {
    pub(crate) fn new(state: &Arc<State>) -> Self {
        let files = IdentityDirState::new(&state.config.load().identity.dir, &state.proxy.identity.load());
        Self { state: Arc::clone(state), files: files.into(), changing: tokio::sync::Mutex::default() }
    }

    /// Waits for other changes of the identity. Files that are read during a renewal may still hold the old certificate.
    pub(crate) async fn begin_change(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.changing.lock().await
    }

    /// Why the files cannot be used or written, and why the last renewal failed.
    pub(crate) fn problems(&self) -> (Option<String>, Option<RenewalFailure>) {
        let files = self.files.lock();
        (files.problem().map(str::to_owned), files.renewal_failure.clone())
    }

    /// Loads changed files and renews the certificate when it is due. Runs until `stop`.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut backoff = RenewalBackoff::default();
        let mut clock = SteadyClock::new(SystemTime::now(), Instant::now());
        let mut ticks = crate::ticks::every(CHECK_INTERVAL);
        // The fingerprint of the previous certificate, if the node has fallen back to it. Members remember the newer one,
        // so this one is always due for renewal.
        let mut fallback = None;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = ticks.tick() => {}
            }

            let change = self.begin_change().await;
            self.load_changed_files().await;
            self.retry_write().await;
            drop(change);

            let wall = SystemTime::now();
            let now = Instant::now();
            let is_steady = clock.is_steady(wall, now);
            let identity = self.state.proxy.identity.load_full();
            let is_valid = self.state.proxy.identity.check_certificate(&identity).is_ok();
            if !is_valid {
                fallback = self.use_previous_identity().await.or(fallback);
            }

            let is_current = is_valid && fallback != Some(identity.fingerprint());
            let left =
                if is_current { identity.not_after().duration_since(wall).unwrap_or_default() } else { Duration::ZERO };
            let needs_renewal = !is_current
                || self.is_unrecognizable_enroller(&identity)
                || (self.is_renewal_due(&identity, wall) && (is_steady || left < CLOCK_SETTLE_TIME));
            if !needs_renewal || !self.has_enroller() || !backoff.is_due(left, now) {
                continue;
            }

            match self.renew_certificate().await {
                Ok(()) => backoff = RenewalBackoff::default(),
                Err(error) => {
                    if backoff.on_failed(&error, rand::rng().random(), now) {
                        tracing::warn!(%error, "the certificate was not renewed; the agent keeps retrying");
                    }
                }
            }
        }
    }

    fn has_enroller(&self) -> bool {
        self.state.membership.documents().load().mesh().is_some_and(|mesh| mesh.spec.enrollers().next().is_some())
    }

    /// Nodes recognize an enroller by the gossip key in its certificate, which a certificate of 0.1.0 lacks.
    fn is_unrecognizable_enroller(&self, identity: &Identity) -> bool {
        !identity.names_gossip_key() && self.state.membership.documents().is_enroller(identity.node_id())
    }

    fn is_renewal_due(&self, identity: &Identity, now: SystemTime) -> bool {
        let store = self.state.membership.documents().load();
        let Some(due) = renewal_time(identity, store.mesh().map(|mesh| &mesh.spec)) else { return false };
        due + jitter(identity.not_before()..identity.not_after(), due, identity.node_id()) <= now
    }

    /// Creates the key of an enroller, unless this node has one.
    pub(crate) async fn prepare_enroller(&self) -> Result<EnrollerReport, String> {
        let _change = self.begin_change().await;
        let dir = self.identity_dir();
        let identity = self.state.proxy.identity.load_full();
        let store = self.state.membership.documents().load();

        let gossip_key = SigningKey::from_seed(identity.gossip_seed()).public_key();
        let preparing = move || ca::prepare_enroller(&dir, identity.spiffe(), store.mesh().map(|mesh| &mesh.spec));
        let prepared = tokio::task::spawn_blocking(preparing).await.map_err(|error| error.to_string())?;
        let certificate = BASE64_STANDARD.encode(prepared.map_err(|error| error.to_string())?);
        Ok(EnrollerReport { gossip_key, certificate })
    }

    /// Requests a new certificate from the enrollers and switches to it.
    pub(crate) async fn renew_certificate(&self) -> Result<(), EnrollError> {
        let renewed = self.try_renewal().await;
        let mut known = self.files.lock();
        let since = known.renewal_failure.as_ref().map_or_else(SystemTime::now, |failure| failure.since);
        let failure = renewed.as_ref().err().map(|error| RenewalFailure { since, error: error.to_string() });
        known.renewal_failure = failure;
        drop(known);
        renewed
    }

    async fn try_renewal(&self) -> Result<(), EnrollError> {
        let identity = self.state.proxy.identity.load_full();
        let dir = self.identity_dir();
        let is_valid = self.state.proxy.identity.check_certificate(&identity).is_ok();
        let request = || RenewRequest {
            certificate: Bytes::copy_from_slice(identity.certificate()),
            gossip_key: SigningKey::from_seed(identity.gossip_seed()),
            key: SigningKey::read(&dir.join(name::NODE_KEY)).ok(),
            documents: self.state.membership.documents().load().mesh_documents().cloned().collect(),
            seeds: self.known_nodes(is_valid),
        };
        let client = {
            let config = self.state.config.load();
            EnrollClient::new(config.mesh.bind, config.mesh.carriers)?
        };

        let (files, enroller) = match client.renew(request()).await {
            Ok(enrolled) => {
                tracing::info!(issuer = %enrolled.peer.issuer, "an enroller renewed the certificate");
                (enrolled.files, Some(enrolled.enroller))
            }
            // This host's clock is wrong, so it must not issue its own certificate.
            Err(error @ EnrollError::Clock(_)) => return Err(error),
            // Peers reject an enroller without a valid certificate, so an enroller renews its own.
            Err(error) if !is_valid || self.is_unrecognizable_enroller(&identity) => {
                match renew_own_certificate(&dir, &request())? {
                    Some(files) => (files, None),
                    None => return Err(error),
                }
            }
            Err(error) => return Err(error),
        };
        let unusable = |error: &dyn Display| EnrollError::Identity(format!("the renewed certificate: {error}"));

        let change = self.begin_change().await;
        let renewed = Identity::load_with(&dir, &files).map_err(|error| unusable(&error))?;
        self.replace_identity(renewed).await.map_err(|error| unusable(&error))?;
        self.write_files(files).await;
        drop(change);

        // Sync with the enroller, so that neighbors can withhold documents only until the next renewal.
        if let Some(enroller) = enroller
            && let Err(error) = self.state.membership.exchange_documents(enroller).await
        {
            tracing::debug!(%error, "no documents from the enroller");
        }
        Ok(())
    }

    /// Nodes that may know an enroller, best first. Includes down members, because of network partitions.
    fn known_nodes(&self, is_valid: bool) -> Vec<Seed> {
        let view = self.state.membership.view().load_full();
        let store = self.state.membership.documents().load();
        let config = self.state.config.load();

        let mut rng = rand::rng();
        let mut sample = |is_up: bool| {
            let members =
                view.members.values().filter(|member| member.id != view.this && member.state.is_up() == is_up);
            members.map(|member| member.address.quic()).sample(&mut rng, MAX_SEEDS)
        };
        let up = sample(true);
        let down = sample(false);

        let enrollers = store.mesh().into_iter().flat_map(|mesh| mesh.spec.enrollers());
        let enrollers = enrollers.filter_map(|(_, enroller)| view.members.get(&enroller.gossip_key.id()));
        // An enroller renews its own certificate, as long as that is valid.
        let enrollers = enrollers.filter(|member| is_valid || member.id != view.this);
        let enrollers = enrollers.map(|member| member.address.quic());

        let stored = known_addresses(&config.node.data_dir).into_iter().sample(&mut rand::rng(), MAX_SEEDS);
        let known = up.into_iter().chain(enrollers).map(Seed::Addr).chain(config.mesh.seeds.iter().cloned());
        known.chain(down.into_iter().chain(stored).map(Seed::Addr)).collect()
    }

    fn identity_dir(&self) -> PathBuf {
        self.state.config.load().identity.dir.clone()
    }

    /// Renewed files that override those on disk.
    pub(crate) fn unwritten_files(&self) -> IdentityFiles {
        let found = FileStamps::of(&self.identity_dir());
        self.files.lock().unwritten(&found)
    }

    /// Loads the identity if its files have changed.
    async fn load_changed_files(&self) {
        let dir = self.identity_dir();
        let found = FileStamps::of(&dir);
        if self.files.lock().is_unchanged(&found) {
            return;
        }

        let Ok(loaded) = tokio::task::spawn_blocking(move || Identity::load(&dir)).await else { return };
        let used = match loaded {
            Ok(identity) => {
                let certificate = identity.fingerprint();
                self.use_files(identity).await.map(|()| certificate)
            }
            Err(error) => Err(error.to_string()),
        };

        let mut known = self.files.lock();
        match used {
            Ok(certificate) => known.on_used(found, certificate),
            Err(problem) => {
                let problem = format!("the changed files of the identity are not used: {problem}");
                if known.on_unusable(found, &problem) {
                    tracing::error!("{problem}");
                }
            }
        }
    }

    async fn use_files(&self, identity: Identity) -> Result<(), String> {
        if self.files.lock().is_superseded(identity.fingerprint()) {
            return Ok(());
        }
        self.check_identity(&identity).await.map_err(|error| format!("{error}; {}", error.hint()))?;
        if !self.replace_identity(identity).await.map_err(|error| error.to_string())?.is_empty() {
            tracing::info!("the certificate was renewed");
        }
        Ok(())
    }

    /// Checks whether peers would accept the identity. Its directory may contain the documents that name a new
    /// authority.
    pub(crate) async fn check_identity(&self, identity: &Identity) -> Result<(), IdentityMismatch> {
        match self.state.proxy.identity.check(identity) {
            Err(IdentityMismatch::Refused(_)) if !identity.documents().is_empty() => {
                let documents = identity.documents().iter().map(|document| document.signed().clone()).collect();
                self.state.membership.documents().merge(documents).await;
                self.state.proxy.identity.check(identity)
            }
            checked => checked,
        }
    }

    /// Switches to a renewed certificate, unless it is already in use.
    pub(crate) async fn replace_identity(&self, identity: Identity) -> Result<Vec<ChangeReport>, ReloadError> {
        let current = self.state.proxy.identity.load_full();
        if current.credential() == identity.credential() && current.roots().eq(identity.roots()) {
            return Ok(Vec::new());
        }

        let credential = identity.credential();
        self.state.proxy.identity.replace(identity).map_err(|error| ReloadError::Refused(error.to_string()))?;
        self.files.lock().previous = Some(current);
        self.state.membership.renew_credential(credential).await.map_err(|_| ReloadError::Stopped)?;
        Ok(vec![ChangeReport::new("renewed", "certificate of this node")])
    }

    /// Falls back to the previous certificate, which may be valid if a clock was wrong during the renewal.
    /// Returns its fingerprint.
    async fn use_previous_identity(&self) -> Option<Hash> {
        let previous = self.files.lock().previous.take()?;
        self.state.proxy.identity.check_certificate(&previous).ok()?;
        self.replace_identity(Identity::clone(&previous)).await.ok()?;
        tracing::warn!("the renewed certificate is not valid now: using the one before it");
        Some(previous.fingerprint())
    }

    /// Writes the files of the certificate in use. After an error it stays in use, and the write is retried.
    pub(crate) async fn write_files(&self, files: IdentityFiles) {
        let dir = self.identity_dir();
        let writing = tokio::task::spawn_blocking(move || (files.write(&dir), FileStamps::of(&dir), files));
        let Ok((written, found, files)) = writing.await else { return };

        let certificate = self.state.proxy.identity.load().fingerprint();
        let mut known = self.files.lock();
        match written {
            Ok(()) => known.on_written(found, certificate),
            Err(error) => {
                let problem = format!("the renewed certificate is in use, but not on disk: {error}");
                if known.on_unwritten(found, files, problem.clone(), Instant::now()) {
                    tracing::error!("{problem}");
                }
            }
        }
    }

    async fn retry_write(&self) {
        let due = self.files.lock().due(Instant::now());
        if let Some(files) = due {
            self.write_files(files).await;
        }
    }
}

/// When this node renews its certificate; `None` if the mesh has no enroller.
pub(crate) fn renewal_time(identity: &Identity, mesh: Option<&MeshSpec>) -> Option<SystemTime> {
    let mesh = mesh.filter(|mesh| mesh.enrollers().next().is_some())?;
    let issuer = mesh.authorities.iter().find(|authority| *authority.name == *identity.issuer());
    let not_before = identity.not_before();
    let not_after = identity.not_after();
    let lifetime = not_after.duration_since(not_before).unwrap_or_default();
    match issuer {
        Some(issuer) if issuer.removed.is_some() => Some(not_before),
        Some(issuer) if issuer.enroller.is_some() => Some(not_before + lifetime / LIFETIME_DIVISOR),
        _ => Some(not_after.checked_sub(RENEW_BEFORE.min(lifetime / 2)).unwrap_or(not_before)),
    }
}

/// The delay of a renewal. It is constant for a node, and differs between nodes.
fn jitter(validity: Range<SystemTime>, due: SystemTime, node: NodeId) -> Duration {
    let age = due.duration_since(validity.start).unwrap_or_default();
    let margin = validity.end.duration_since(due).unwrap_or_default();

    let [part, ..] = *node.as_bytes();
    age.min(margin).mul_f64(JITTER * f64::from(part) / 256.0)
}

/// Exponential backoff after failed renewals.
#[derive(Debug, Default)]
struct RenewalBackoff {
    /// The time of the last failure, and the delay until the next attempt.
    failed: Option<(Instant, Duration)>,
    logged: Option<(Discriminant<EnrollError>, Instant)>,
}

impl RenewalBackoff {
    /// Whether the next attempt is due. Attempts get more frequent as `left`, the time until expiry, shrinks.
    fn is_due(&self, left: Duration, now: Instant) -> bool {
        let max_delay = (left / 8).clamp(MAX_RETRY_DELAY_WHEN_EXPIRED, MAX_RETRY_DELAY);
        self.failed.is_none_or(|(at, delay)| now.saturating_duration_since(at) >= delay.min(max_delay))
    }

    /// Records a failure, and returns true if it should be logged. `jitter`, from 0 to 1, shortens the delay by up to a
    /// quarter.
    fn on_failed(&mut self, error: &EnrollError, jitter: f64, now: Instant) -> bool {
        let delay = self.failed.map_or(FIRST_RETRY_DELAY, |(_, delay)| (delay * 2).min(MAX_RETRY_DELAY));
        self.failed = Some((now, delay.mul_f64(1.0 - jitter / 4.0)));

        let kind = discriminant(error);
        let before = self.logged;
        let is_new = before.is_none_or(|(last, at)| last != kind || now.saturating_duration_since(at) >= LOG_INTERVAL);
        if is_new {
            self.logged = Some((kind, now));
        }
        is_new
    }
}

/// Detects jumps of the wall clock.
#[derive(Debug)]
struct SteadyClock {
    last: (SystemTime, Instant),
    jumped: Option<Instant>,
}

impl SteadyClock {
    const fn new(wall: SystemTime, now: Instant) -> Self {
        Self { last: (wall, now), jumped: None }
    }

    /// Returns false for some time after the wall clock has jumped.
    fn is_steady(&mut self, wall: SystemTime, now: Instant) -> bool {
        let expected = self.last.0 + now.saturating_duration_since(self.last.1);
        let gained = wall.duration_since(expected).unwrap_or_else(|behind| behind.duration());
        if gained > MAX_CLOCK_JUMP {
            tracing::warn!(
                minutes = gained.as_secs() / 60,
                "the clock of this host has jumped: certificates are renewed later"
            );
            self.jumped = Some(now);
        }
        self.last = (wall, now);
        self.jumped.is_none_or(|at| now.saturating_duration_since(at) >= CLOCK_SETTLE_TIME)
    }
}

/// Inode, size and ctime of each file. They change when a file is replaced or its permissions change.
#[derive(Debug, Clone, PartialEq, Eq)]
struct FileStamps([Option<(u64, u64, i64, i64)>; 5]);

impl FileStamps {
    fn of(dir: &Path) -> Self {
        let stamp = |file: &str| {
            let found = fs::metadata(dir.join(file)).ok()?;
            Some((found.ino(), found.len(), found.ctime(), found.ctime_nsec()))
        };
        let files = [name::NODE_CERTIFICATE, name::NODE_KEY, name::CA_CERTIFICATE, name::GOSSIP_KEY, name::GROUP_KEYS];
        Self(files.map(stamp))
    }
}

/// The last error, and the start of the current series of failed renewals.
#[derive(Debug, Clone)]
pub(crate) struct RenewalFailure {
    pub(crate) since: SystemTime,
    pub(crate) error: String,
}

/// State of the files in `identity.dir`, and of the renewals.
#[derive(Debug)]
struct IdentityDirState {
    stamp: FileStamps,
    /// Files that were unusable at the last check. A copy may still be in progress.
    unusable: Option<FileStamps>,
    /// The certificate on disk.
    certificate: Hash,
    /// Renewed files that are not on disk, and the time of the last write attempt.
    unwritten: Option<(IdentityFiles, Instant)>,
    /// Why files cannot be used or written. Names the file.
    problem: Option<String>,
    /// The identity before the one in use.
    previous: Option<Arc<Identity>>,
    renewal_failure: Option<RenewalFailure>,
}

impl IdentityDirState {
    fn new(dir: &Path, identity: &Identity) -> Self {
        Self {
            stamp: FileStamps::of(dir),
            unusable: None,
            certificate: identity.fingerprint(),
            unwritten: None,
            problem: None,
            previous: None,
            renewal_failure: None,
        }
    }

    fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    fn is_unchanged(&self, found: &FileStamps) -> bool {
        self.stamp == *found
    }

    /// Whether `certificate` is the old one on disk, and a renewed one still waits to be written.
    fn is_superseded(&self, certificate: Hash) -> bool {
        self.unwritten.is_some() && self.certificate == certificate
    }

    /// Records that the files were loaded. They hold the identity in use, or a superseded one.
    fn on_used(&mut self, found: FileStamps, certificate: Hash) {
        if !self.is_superseded(certificate) {
            self.certificate = certificate;
            self.unwritten = None;
            self.problem = None;
        }
        self.stamp = found;
        self.unusable = None;
    }

    /// Records that the files are unusable. Returns true if they are unchanged since the last check, and so probably
    /// complete.
    fn on_unusable(&mut self, found: FileStamps, problem: &str) -> bool {
        let is_complete = self.unusable.as_ref() == Some(&found);
        if is_complete {
            self.stamp = found;
            self.unusable = None;
            self.problem = Some(problem.to_owned());
        } else {
            self.unusable = Some(found);
        }
        is_complete
    }

    /// Records that the certificate in use is on disk.
    fn on_written(&mut self, found: FileStamps, certificate: Hash) {
        self.unwritten = None;
        self.certificate = certificate;
        self.problem = None;
        self.stamp = found;
        self.unusable = None;
    }

    /// Records a failed write. Returns true if the error is new.
    fn on_unwritten(&mut self, found: FileStamps, files: IdentityFiles, problem: String, now: Instant) -> bool {
        let is_new = self.problem.as_ref() != Some(&problem);
        self.unwritten = Some((files, now));
        self.problem = Some(problem);
        // A part may have been written.
        self.stamp = found;
        self.unusable = None;
        is_new
    }

    /// Renewed files whose write is due for a retry.
    fn due(&self, now: Instant) -> Option<IdentityFiles> {
        let (files, at) = self.unwritten.as_ref()?;
        (now.saturating_duration_since(*at) >= WRITE_INTERVAL).then(|| files.clone())
    }

    /// Renewed files that override those on disk.
    fn unwritten(&self, found: &FileStamps) -> IdentityFiles {
        match &self.unwritten {
            Some((files, _)) if self.is_unchanged(found) => files.clone(),
            _ => IdentityFiles::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_mins(1);

    #[test]
    fn retries_continue_and_get_more_frequent_near_expiry() {
        let mut backoff = RenewalBackoff::default();
        let start = Instant::now();
        let error = EnrollError::Unreachable(String::new());
        let mut at = start;
        let mut delays = Vec::new();
        for _ in 0..12 {
            assert!(backoff.is_due(Duration::from_hours(100), at));
            backoff.on_failed(&error, 0.0, at);
            let delay = (1..=3_600)
                .map(Duration::from_secs)
                .find(|delay| backoff.is_due(Duration::from_hours(100), at + *delay))
                .unwrap();
            delays.push(delay.as_secs());
            at += delay;
        }
        assert_eq!(delays, [10, 20, 40, 80, 160, 320, 640, 1280, 2560, 3600, 3600, 3600]);
        backoff.on_failed(&error, 1.0, at);
        assert!(!backoff.is_due(Duration::from_hours(2), at + 14 * MINUTE));
        assert!(backoff.is_due(Duration::from_hours(2), at + 15 * MINUTE));
        assert!(backoff.is_due(Duration::ZERO, at + MINUTE));
    }

    #[test]
    fn failure_is_logged_again_after_a_while_or_for_another_reason() {
        let mut backoff = RenewalBackoff::default();
        let start = Instant::now();
        let mut logs = |error: EnrollError, minute: u32| backoff.on_failed(&error, 0.5, start + MINUTE * minute);
        assert!(logs(EnrollError::NoEnroller, 0));
        assert!(!logs(EnrollError::NoEnroller, 9));
        assert!(logs(EnrollError::Outdated, 9));
        assert!(logs(EnrollError::Outdated, 19));
    }

    #[test]
    fn jitter_leaves_most_of_the_margin() {
        let day = |day: u64| SystemTime::UNIX_EPOCH + Duration::from_hours(24 * day);
        let latest = NodeId::from_bytes([255; 16]);

        assert_eq!(jitter(day(0)..day(365), day(335), latest).as_secs() / 3_600, 71);
        assert_eq!(jitter(day(0)..day(7), day(1), latest).as_secs() / 3_600, 2);
    }

    #[test]
    fn clock_that_jumps_is_steady_again_after_an_hour() {
        let wall = SystemTime::now();
        let start = Instant::now();
        let mut clock = SteadyClock::new(wall, start);
        let mut check =
            |minute: u32, ahead: Duration| clock.is_steady(wall + MINUTE * minute + ahead, start + MINUTE * minute);
        assert!(check(1, Duration::ZERO));
        assert!(check(2, Duration::from_secs(30)), "a time service corrects the clock");
        let two_days = Duration::from_hours(48);
        assert!(!check(3, two_days));
        assert!(!check(4, Duration::ZERO), "it has jumped back");
        assert!(!check(63, Duration::ZERO));
        assert!(check(64, Duration::ZERO));
    }

    const OLD: Hash = Hash([1; 32]);
    const RENEWED: Hash = Hash([2; 32]);

    fn known(dir: &Path) -> IdentityDirState {
        IdentityDirState { certificate: OLD, ..IdentityDirState::new(dir, &Identity::temporary().unwrap()) }
    }

    #[test]
    fn unusable_files_are_reported_only_once_they_stop_changing() {
        let dir = tempfile::tempdir().unwrap();
        let mut known = known(dir.path());
        let write = |text: &str| {
            fs::write(dir.path().join(name::NODE_CERTIFICATE), text).unwrap();
            FileStamps::of(dir.path())
        };
        let half = write("half");
        assert!(!known.is_unchanged(&half));
        assert!(!known.on_unusable(half, "it is cut off"));
        let more = write("a longer half");
        assert!(!known.on_unusable(more.clone(), "it is cut off"));
        assert_eq!(known.problem(), None);
        assert!(known.on_unusable(more.clone(), "it is cut off"));
        assert_eq!((known.problem(), known.is_unchanged(&more)), (Some("it is cut off"), true));
        known.on_used(write("a whole certificate"), RENEWED);
        assert_eq!(known.problem(), None);
    }

    #[test]
    fn unwritten_certificate_overrides_the_older_one_on_disk() {
        let dir = tempfile::tempdir().unwrap();
        let now = Instant::now();
        let mut known = known(dir.path());
        let files = IdentityFiles::of_certificate(b"renewed", &starling_identity::SigningKey::generate());
        let found = FileStamps::of(dir.path());
        assert!(known.on_unwritten(found.clone(), files.clone(), "the disk is full".to_owned(), now));
        assert!(!known.on_unwritten(found.clone(), files, "the disk is full".to_owned(), now));
        assert!(!known.unwritten(&found).is_empty(), "a reload uses it");
        assert!(known.due(now + WRITE_INTERVAL / 2).is_none());
        assert!(known.due(now + WRITE_INTERVAL).is_some());

        fs::write(dir.path().join(name::NODE_CERTIFICATE), "touched").unwrap();
        assert!(known.is_superseded(OLD));
        known.on_used(FileStamps::of(dir.path()), OLD);
        assert!(known.due(now + WRITE_INTERVAL).is_some(), "it is still to be written");
        known.on_used(FileStamps::of(dir.path()), Hash([3; 32]));
        assert!(known.due(now + WRITE_INTERVAL).is_none(), "an administrator has installed another one");
        known.on_written(found, RENEWED);
        assert_eq!(known.problem(), None);
    }
}
