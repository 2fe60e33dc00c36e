//! Upgrades a mesh of a release with all the data that the release can store, and checks that the data stays in effect.
//!
//! The previous release is upgraded host by host under load, and rolled back. Administrators use both versions meanwhile. Any
//! release can be upgraded with a full stop, after which only the files of the agents have the data.

mod homes;
mod mesh;
mod open_connection;
mod stored_data;
mod stored_hold;
mod stored_instances;
mod stored_link;
mod stored_tokens;

use std::path::PathBuf;
use std::time::Instant;

use anyhow::ensure;

use self::mesh::{CALLERS, CART, CONVERGENCE_TIMEOUT, ENROLLERS, REVOKED, SERVERS, Upgrade, Version};
use self::open_connection::OpenConnection;
use self::stored_data::{EARLY_CALLER, EARLY_LISTENER, LOG_FILE, StoredData};
use self::stored_hold::StoredHold;
use self::stored_instances::StoredInstances;
use self::stored_link::StoredLink;
use self::stored_tokens::StoredTokens;
use crate::goodput::testbed::PROXY_ADDRESS;
use crate::roll::{Clients, DEADLINE};
use crate::{MeshPlan, NodeConfig, Process, wait_until};

/// The members in the order of their upgrade, and of their rollback. The enrollers come first.
const ORDER: [usize; 5] = [SERVERS[0], CALLERS[0], SERVERS[1], CALLERS[1], SERVERS[2]];

/// Options of `starling-testbed upgrade`.
#[derive(Debug, Clone, clap::Args)]
pub struct UpgradeOptions {
    /// The program of a release. Without --full-stop, it must be the previous release.
    #[arg(long, value_name = "STARLING")]
    pub from: PathBuf,
    /// The data format of that release.
    #[arg(long)]
    pub format: DataFormat,
    /// Stop all agents before the new version starts.
    #[arg(long)]
    pub full_stop: bool,
    /// Requests per second of each of the two clients. The default suits debug builds on a slow machine.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=5_000))]
    #[arg(conflicts_with = "full_stop")]
    pub rate: u32,
}

/// The format of the data that a release stores. Each one includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum DataFormat {
    /// 0.1.0: certificates without a gossip key.
    #[value(name = "1")]
    Certificates,
    /// 0.2a: signed documents, enrollers and join tokens.
    #[value(name = "2")]
    Documents,
    /// 0.2b: routes, history, logs and quota counts.
    #[value(name = "3")]
    History,
    /// 0.2c: named instances, and logs by service.
    #[value(name = "4")]
    Instances,
    /// 0.3.0: containers with volumes. Its public sites need an ACME server, which `tests/stacks/test_released_sites.py` has.
    #[value(name = "5")]
    Volumes,
    /// 0.4.0: links between meshes, and holds of new databases.
    #[value(name = "6")]
    Links,
    /// 0.5.0: homes.
    #[value(name = "7")]
    Homes,
}

/// The data that a release has written, besides its policies and its revocation.
struct Stored {
    tokens: Option<StoredTokens>,
    data: Option<StoredData>,
    instances: Option<StoredInstances>,
    stores: Option<Vec<Process>>,
    hold: Option<StoredHold>,
    link: Option<StoredLink>,
}

impl Stored {
    fn create(upgrade: &Upgrade<'_>, format: DataFormat) -> Self {
        if format >= DataFormat::Documents {
            upgrade.administer(Version::Old);
            upgrade.check("before the upgrade");
        }

        Self {
            tokens: (format >= DataFormat::Documents).then(|| StoredTokens::create(upgrade)),
            data: (format >= DataFormat::History).then(|| StoredData::create(upgrade)),
            instances: (format >= DataFormat::Instances).then(|| StoredInstances::create(upgrade)),
            stores: (format >= DataFormat::Volumes).then(|| homes::start_stores(upgrade, format)),
            hold: (format >= DataFormat::Links).then(|| StoredHold::create(upgrade)),
            link: (format >= DataFormat::Links).then(|| StoredLink::create(upgrade)),
        }
    }

    fn check(&mut self, upgrade: &Upgrade<'_>) {
        if let Some(tokens) = &mut self.tokens {
            tokens.check(upgrade);
        }
        if let Some(data) = &self.data {
            data.check(upgrade);
        }
        if let Some(instances) = &self.instances {
            instances.check(upgrade);
        }
        if self.stores.is_some() {
            homes::check(upgrade);
        }
        if let Some(hold) = &self.hold {
            hold.check(upgrade);
        }
        if let Some(link) = &mut self.link {
            link.check(upgrade);
        }
    }
}

/// Upgrades the mesh, and fails if a request failed. Panics if a host does not rejoin, a command fails, data is lost, or an
/// authorization decision changes.
#[track_caller]
pub fn run(options: &UpgradeOptions) -> anyhow::Result<()> {
    let mut plan = MeshPlan::new("upgrade", REVOKED + 1).captured();
    if !options.full_stop {
        plan = plan.managed();
    }

    let (mut upgrade, _backends) = Upgrade::start(plan, &options.from, |number, node| configure(options, number, node));
    let mut stored = Stored::create(&upgrade, options.format);

    if options.full_stop {
        upgrade_with_full_stop(&mut upgrade, &mut stored, options.format);
        Ok(())
    } else {
        upgrade_and_roll_back(&mut upgrade, &mut stored, options.rate)
    }
}

fn upgrade_with_full_stop(upgrade: &mut Upgrade<'_>, stored: &mut Stored, format: DataFormat) {
    if let Some(link) = &mut stored.link {
        link.prepare_full_stop(upgrade);
    }
    for number in 0..=REVOKED {
        upgrade.mesh.agent(number).terminate();
    }
    for number in 0..=REVOKED {
        upgrade.mesh.agent(number).wait(CONVERGENCE_TIMEOUT);
    }

    // The revoked host is upgraded too, so that only its revocation keeps it out.
    upgrade.versions = &[Version::New];
    for number in ORDER.into_iter().chain([REVOKED]) {
        upgrade.install(Version::New, number);
        upgrade.install_capture(number);
        upgrade.mesh.start_agent(number);
        if ENROLLERS.contains(&number) {
            wait_until(CONVERGENCE_TIMEOUT, "the enroller runs", || upgrade.mesh.state(number, number).is_some());
        }
    }
    upgrade.wait_for_members();
    upgrade.wait_for_backends(&CALLERS);

    // The certificates of 0.1.0 must also serve in a mesh that gets its first documents.
    if format < DataFormat::Documents {
        upgrade.administer(Version::New);
    }
    upgrade.wait_for_refusal_of_revoked_host();
    upgrade.check("after the upgrade");

    if stored.stores.is_some() {
        homes::register_newcomer(upgrade);
    }
    stored.check(upgrade);

    // The stored keys of administrators and enrollers still sign.
    upgrade.renew_certificates(Version::New);
    upgrade.change_policies();
    upgrade.change_members();
    upgrade.check("after changes with the new version");
}

fn upgrade_and_roll_back(upgrade: &mut Upgrade<'_>, stored: &mut Stored, rate: u32) -> anyhow::Result<()> {
    let open_connection = OpenConnection::create(&upgrade.mesh, CALLERS[0], SERVERS[0]);
    upgrade.versions = &[Version::Old, Version::New];

    let begin = Instant::now();
    let clients = Clients::start(&upgrade.mesh, CALLERS, rate, DEADLINE);
    for (version, change) in [(Version::New, "upgrade"), (Version::Old, "rollback")] {
        for (step, number) in ORDER.into_iter().enumerate() {
            if let Some(link) = &mut stored.link {
                link.prepare_restart_of(number);
            }

            upgrade.install(version, number);
            upgrade.mesh.restart_agent(number, CONVERGENCE_TIMEOUT);
            upgrade.wait_for_members();
            upgrade.install_capture(number);

            match (version, step) {
                (Version::New, 0) => {
                    upgrade.change_policies();
                    homes::register_newcomer(upgrade);
                    homes::forward_document(upgrade);
                }
                (Version::New, 1) => upgrade.change_members(),
                // The rollback must cope with certificates that the new version has issued and stored.
                (Version::New, 4) => upgrade.renew_certificates(Version::New),
                _ => {}
            }

            upgrade.check(&format!("after the {change} of node-{number}"));
            open_connection.check();
            stored.check(upgrade);
            println!("{change} of node-{number} done after {:.1} s", begin.elapsed().as_secs_f64());
        }
    }

    let reports = clients.stop();
    for report in &reports {
        print!("{report}");
    }
    ensure!(reports.iter().all(|report| report.failed == 0), "requests failed during the upgrade or the rollback");
    Ok(())
}

/// Gives a host what the release needs to store its data.
fn configure(options: &UpgradeOptions, number: usize, node: &mut NodeConfig) {
    let format = options.format;

    if SERVERS.contains(&number) {
        let log = node.identity().with_file_name(LOG_FILE);
        let orders = node.service("orders", "127.0.0.1:9000").protocol("http").port(80);
        if format >= DataFormat::History {
            orders.set("log", log.display().to_string());
        }
        if format >= DataFormat::Instances && number == stored_instances::SERVER {
            StoredInstances::configure(node);
        }
    } else {
        // Programs of a host with one service belong to it.
        node.service("web", "127.0.0.1:9100");
        node.listener(&PROXY_ADDRESS.to_string(), "orders").listener_of(CART, "orders", "cart");
        node.listener_of(EARLY_LISTENER, "orders", EARLY_CALLER);
    }
    if !options.full_stop && number == CALLERS[0] {
        OpenConnection::configure_caller(node);
    }
    if !options.full_stop && number == SERVERS[0] {
        OpenConnection::configure_server(node);
    }
    if format >= DataFormat::Volumes {
        homes::configure(number, node);
    }
    if format >= DataFormat::Links {
        StoredHold::configure(number, node);
        StoredLink::configure(number, node);
    }
}
