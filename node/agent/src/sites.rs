//! The public sites of an ingress: follows the claims in the catalog, and with `acme` keeps a certificate for each name
//! (decision 96).
//!
//! A site is a public host name that the ingress serves. A service claims a name with a label on its instances, and one of
//! the claimants becomes the owner.

mod challenges;
mod claims;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use starling_acme::{Authority, Renewal, Status};
use starling_admin::{CheckReport, CheckState};
use starling_config::{Acme, Config};
use starling_connection::edge::{EdgeProtocol, EdgeServer};
use starling_history::EventKind;
use starling_host::state_file::{DamagedFiles, Durability, Options, StateFile, Stored};
use starling_host::task::spawn;
use starling_proto::{ServiceName, Services, is_public_name};
use starling_proxy::ProxyState;
use tokio_util::task::AbortOnDropHandle;

use self::challenges::PeeredIngress;
use self::claims::{Assignment, Claims, Owner, Owners};
use crate::certificates::date;
use crate::state::State;

const CHECK: &str = "sites";
const OWNERS_FILE: &str = "sites.json";
const OWNERS_OPTIONS: Options = Options::new(Durability::WithSpare, "only running services keep their public names");
/// Interval at which the results of orders are reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two scans of the catalog.
const SCAN_INTERVAL: Duration = Duration::from_millis(100);
const DAY: Duration = Duration::from_hours(24);

pub(crate) struct Sites {
    proxy: Arc<ProxyState>,
    directory: PathBuf,
    authority: Option<(Acme, Arc<Authority>)>,
    /// The certificate files of the ingress. Their names need no order.
    files: Option<EdgeServer>,
    owners: Owners,
    owners_file: StateFile<Owners>,
    /// Certificate renewals by host name.
    renewals: BTreeMap<String, RunningRenewal>,
    claim_reports: Vec<CheckReport>,
    /// Refused claims already recorded as events.
    recorded: BTreeSet<(ServiceName, String)>,
    /// A name has a second claimant, whose turn may come without a change of the catalog.
    is_contested: bool,
}

struct RunningRenewal {
    renewal: Arc<Renewal>,
    /// `None` while the node starts.
    task: Option<AbortOnDropHandle<()>>,
}

impl Sites {
    /// Serves the stored sites. Call it before the ingress accepts connections.
    pub(crate) async fn open(config: &Config, proxy: &Arc<ProxyState>, damaged: &DamagedFiles) -> Self {
        let directory = config.node.data_dir.join("acme");
        let (owners_file, stored) = StateFile::open(directory.join(OWNERS_FILE), OWNERS_OPTIONS, damaged);
        let owners = match stored {
            Stored::Found(owners) => owners,
            // A name that several services claim then has no owner, and is not served.
            Stored::Missing | Stored::Damaged(_) => Owners::new(),
        };

        let mut sites = Self {
            proxy: Arc::clone(proxy),
            directory,
            authority: None,
            files: None,
            owners,
            owners_file,
            renewals: BTreeMap::new(),
            claim_reports: Vec::new(),
            recorded: BTreeSet::new(),
            is_contested: false,
        };

        sites.configure(config).await;
        sites.update(config, &Services::default()).await;
        sites
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(mut self, state: Arc<State>) {
        let weak = Arc::downgrade(&state);
        state
            .membership
            .receive_challenges(Box::new(move |sender, challenge| challenges::receive(&weak, sender, challenge)));
        let mut reloads = state.reloads.subscribe();
        reloads.mark_changed();
        let mut services = state.discovery.subscribe();
        let mut policies = state.proxy.inbound.services.policy_changes();

        let mut scanned_on = today();
        loop {
            let is_public = state.config.load().public_ingress().is_some();
            let must_scan = tokio::select! {
                Ok(()) = reloads.changed() => {
                    self.configure(&state.config.load_full()).await;
                    true
                }
                Ok(()) = services.changed(), if is_public => true,
                Ok(()) = policies.changed(), if is_public => true,
                () = tokio::time::sleep(REPORT_INTERVAL), if is_public => scanned_on != today() || self.is_contested,
            };

            if must_scan {
                scanned_on = today();
                let refused = self.update(&state.config.load_full(), &state.discovery.services()).await;
                self.start_renewals(&state);
                self.record_refusals(&state, refused);
            }
            if self.owners_file.is_outdated() {
                let _ = self.owners_file.save(&self.owners).await;
            }

            self.report(&state);
            tokio::time::sleep(SCAN_INTERVAL).await;
        }
    }

    async fn configure(&mut self, config: &Config) {
        let Some((ingress, acme)) = config.public_ingress().and_then(|ingress| Some((ingress, ingress.acme.as_ref()?)))
        else {
            self.authority = None;
            return;
        };

        let pairs = ingress.tls.clone();
        let loading = tokio::task::spawn_blocking(move || EdgeServer::load(&pairs, EdgeProtocol::Http).ok());
        self.files = loading.await.ok().flatten();

        if self.authority.as_ref().is_some_and(|(before, _)| before == acme) {
            self.renewals.values().for_each(|running| running.renewal.retry_now());
            return;
        }

        let authority = Arc::new(Authority::new(acme.clone(), &self.directory));
        for (host, running) in &mut self.renewals {
            running.task = None;
            running.renewal = open_renewal(&self.proxy, &authority, host).await;
        }
        self.authority = Some((acme.clone(), authority));
    }

    /// Assigns the names to their owners, and adds or removes certificate renewals to match. Returns the refused claims.
    async fn update(&mut self, config: &Config, services: &Services) -> BTreeSet<(ServiceName, String)> {
        let mut hosts = BTreeSet::new();
        let mut refused_claims = BTreeSet::new();
        self.claim_reports.clear();

        if let Some(ingress) = config.public_ingress() {
            let discovery = Arc::clone(&self.proxy.discovery);
            let is_restarting = &|service: &ServiceName| discovery.is_restarting(service);
            let policies = self.proxy.inbound.services.policies();
            let admits_clients = &|service: &ServiceName| {
                ingress.source.as_ref().is_some_and(|source| policies.allows_caller(service, source))
            };

            // A name that has never had a certificate may be a typo, so it ends with its claim.
            let mut established = self.owners.clone();
            established.retain(|host, _| {
                self.renewals.get(host).is_none_or(|running| running.renewal.status().certificate.is_some())
            });

            let claims = Claims { ingress, services, admits_clients, is_restarting, today: today() };
            let Assignment { owners, sites, reports, refused } = claims.assign(&established);
            refused_claims = refused;
            self.claim_reports = reports;
            self.is_contested = sites.values().any(|site| site.successor.is_some());
            self.proxy.sites.set_sites(sites);

            if ingress.acme.is_some() {
                hosts.extend(owners.keys().chain(ingress.routed_hosts()).filter(|host| is_public_name(host)).cloned());
            } else {
                let served = |(host, owner): (&String, &Owner)| format!("{host} ({}) is served", owner.service);
                self.claim_reports.extend(owners.iter().map(|site| CheckReport::ok(CHECK, served(site))));
            }
            self.set_owners(owners).await;
        }
        hosts.retain(|host| self.files.as_ref().is_none_or(|files| !files.covers(host)));

        for (host, _) in self.renewals.extract_if(.., |host, _| !hosts.contains(host)) {
            self.proxy.sites.set_certificate(&host, None);
        }
        let Some((_, authority)) = &self.authority else { return refused_claims };
        for host in hosts {
            if !self.renewals.contains_key(&host) {
                let renewal = open_renewal(&self.proxy, authority, &host).await;
                self.renewals.insert(host, RunningRenewal { renewal, task: None });
            }
        }
        refused_claims
    }

    async fn set_owners(&mut self, owners: Owners) {
        if owners != self.owners {
            self.owners = owners;
            // `run` repeats a failed write.
            let _ = self.owners_file.save(&self.owners).await;
        }
    }

    fn start_renewals(&mut self, state: &Arc<State>) {
        for running in self.renewals.values_mut().filter(|running| running.task.is_none()) {
            let renewal = Arc::clone(&running.renewal);
            let ingress = PeeredIngress(Arc::clone(state));
            running.task = Some(AbortOnDropHandle::new(spawn(async move {
                // The peers must be known before the first challenge.
                ingress.0.ready().await;
                renewal.run(&ingress).await;
            })));
        }
    }

    /// Records refused claims as events. Only the ingress knows its `hosts`, and events are visible on the service's host.
    fn record_refusals(&mut self, state: &State, refused: BTreeSet<(ServiceName, String)>) {
        let node = &state.config.load().node.name;
        for (service, host) in refused.difference(&self.recorded) {
            let text = format!(
                "the ingress on host {node} refuses the claim of {service} to {host}; `starling check` there says why"
            );
            state.recorder.add_event(EventKind::Claim, node, &service.to_string(), text);
        }
        self.recorded = refused;
    }

    fn report(&self, state: &State) {
        let of_site = |(host, running): (&String, &RunningRenewal)| {
            let name =
                self.owners.get(host).map_or_else(|| host.clone(), |owner| format!("{host} ({})", owner.service));
            certificate_report(&name, running.renewal.status(), SystemTime::now())
        };
        let reports: Vec<_> = self.renewals.iter().map(of_site).chain(self.claim_reports.iter().cloned()).collect();

        let before = state.site_reports.swap(Arc::new(reports.clone()));
        for new in reports.iter().filter(|report| report.state != CheckState::Ok && !before.contains(report)) {
            tracing::warn!("{}", new.found);
        }
    }
}

/// Opens the renewal of a name, and serves its stored certificate. If none is stored, the certificate of the previous
/// authority serves until the first order succeeds.
async fn open_renewal(proxy: &ProxyState, authority: &Arc<Authority>, host: &str) -> Arc<Renewal> {
    let renewal = Renewal::open(Arc::clone(authority), host.to_owned()).await;
    if let Some(certificate) = &renewal.status().certificate {
        proxy.sites.set_certificate(host, Some(certificate));
    }
    Arc::new(renewal)
}

fn certificate_report(name: &str, status: Status, now: SystemTime) -> CheckReport {
    const HINT: &str =
        "the authority must reach port 80 of this ingress or of its acme.peers; `starling reload` tries again";

    let end = status.certificate.map(|certificate| certificate.file().not_after).filter(|end| *end > now);
    match (end.map(date), status.failure, status.store_failure) {
        (None, None, _) => CheckReport::ok(CHECK, format!("{name}: its certificate is being ordered")),
        (None, Some(cause), _) => CheckReport::failed(CHECK, format!("{name} has no valid certificate: {cause}"), HINT),
        (Some(end), Some(cause), _) => CheckReport::warning(
            CHECK,
            format!("{name}: its certificate ends on {end}, and is not renewed: {cause}"),
            HINT,
        ),
        (Some(_), None, Some(cause)) => {
            let found = format!("{name}: its certificate is in use, but cannot be stored: {cause}");
            CheckReport::warning(CHECK, found, "repair the disk: each restart orders another one")
        }
        (Some(end), None, None) => CheckReport::ok(CHECK, format!("{name}: its certificate ends on {end}")),
    }
}

fn today() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / DAY.as_secs()
}
