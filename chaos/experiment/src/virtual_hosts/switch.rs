//! The process that applies the faults of links to all packets of the virtual hosts (decision 52).
//!
//! Without a fault, packets cross a bridge of the kernel. While a fault affects what a host sends, the kernel
//! [diverts](diversion) that host's frames to this process, which [forwards](forwarder) them as the [links](impairments)
//! allow. The switch reads the same signed documents as the agents, so no fault depends on an agent or a command.

mod diversion;
mod forwarder;
mod impairments;
mod packet;
mod port;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use starling_documents::{Document, Store};
use starling_history::FaultState;
use starling_launcher::{NamespaceId, TRUST_DOMAIN};
use starling_proto::{TrustDomain, clock};
use starling_routes::RouteTable;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use self::forwarder::Forwarder;
use self::impairments::Impairments;
pub(super) use self::port::SwitchPort;

/// Files in the directory of the hosts, which is the working directory of the switch.
const PORTS_FILE: &str = "switch.json";
const SOCKET_FILE: &str = "switch.sock";
const LOG_FILE: &str = "switch.log";

const START_TIMEOUT: Duration = Duration::from_mins(1);
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The switch asks one agent for its documents at this interval, in rotation. That finds the faults of `starling apply`.
const AGENT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A paused agent must not hold up the others for longer than the lead time of a fault.
const AGENT_TIMEOUT: Duration = Duration::from_millis(500);

/// The hits of each fault of links, by its name.
type Hits = BTreeMap<String, FaultState>;

/// Starts the switch with `command`, which enters `namespaces`, and waits until it responds.
pub(super) async fn start(
    mut command: Command,
    namespaces: &NamespaceId,
    directory: &Path,
    ports: &[SwitchPort],
) -> anyhow::Result<()> {
    fs::write(directory.join(PORTS_FILE), serde_json::to_vec(ports)?)?;
    let log = File::create(directory.join(LOG_FILE))?;
    let mut child = command.process_group(0).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
    namespaces.wait_for_entry(child.id());

    let deadline = Instant::now() + START_TIMEOUT;
    while let Err(error) = exchange(directory, "").await {
        if child.try_wait()?.is_some() {
            bail!("{}", fs::read_to_string(directory.join(LOG_FILE))?.trim());
        }
        ensure!(Instant::now() < deadline, error);
        sleep(START_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Hands signed documents to the switch, if there are any. Returns once their faults are in place.
pub(super) async fn exchange(directory: &Path, documents: &str) -> anyhow::Result<Hits> {
    let exchange = async {
        let mut stream = UnixStream::connect(directory.join(SOCKET_FILE)).await?;
        stream.write_all(documents.as_bytes()).await?;
        stream.shutdown().await?;

        let mut response = Vec::new();
        stream.read_to_end(&mut response).await?;
        anyhow::Ok(serde_json::from_slice::<Result<Hits, String>>(&response)?)
    };

    let response = timeout(EXCHANGE_TIMEOUT, exchange).await.map_err(anyhow::Error::from).flatten();
    let response = response.context("the switch of the virtual hosts does not respond")?;
    response.map_err(|cause| anyhow!("the switch of the virtual hosts cannot apply a fault: {cause}"))
}

/// Runs the switch. The holder of its namespaces ends it.
pub(super) async fn serve() -> anyhow::Result<()> {
    starling_host::fd_limit::raise_fd_limit();
    let ports: Vec<SwitchPort> = serde_json::from_slice(&fs::read(PORTS_FILE)?)?;
    diversion::create_taps(&ports).await?;

    let impairments = RefCell::new(Impairments::new(&ports));
    let forwarder = Forwarder::open(&ports, &impairments)?;
    let known = Mutex::new(KnownDocuments::new(TRUST_DOMAIN.parse()?));
    let switch = Switch { ports: &ports, impairments: &impairments, known };

    tokio::select! {
        result = forwarder.run() => result,
        result = switch.serve_commands() => result,
        () = switch.follow_agents() => Ok(()),
    }
}

struct Switch<'s> {
    ports: &'s [SwitchPort],
    impairments: &'s RefCell<Impairments>,
    known: Mutex<KnownDocuments>,
}

/// The documents of all agents together.
struct KnownDocuments {
    domain: TrustDomain,
    /// The text of `documents`, whose signatures are checked only once.
    lines: BTreeSet<String>,
    documents: Vec<Document>,
    table: RouteTable,
    /// False until the kernel has the rules for `table`.
    is_diverted: bool,
}

impl KnownDocuments {
    fn new(domain: TrustDomain) -> Self {
        Self { domain, lines: BTreeSet::new(), documents: Vec::new(), table: RouteTable::default(), is_diverted: true }
    }

    /// Returns whether any document was new.
    fn add(&mut self, text: &str) -> bool {
        let known = self.documents.len();
        for line in text.lines() {
            if self.lines.insert(line.to_owned()) {
                self.documents.extend(starling_documents::parse(line, &self.domain).0);
            }
        }
        if self.documents.len() == known {
            return false;
        }

        let store = Store::of_trusted(self.domain.clone(), self.documents.clone(), clock::now_secs());
        self.table = self.table.updated(&store, |_| true);
        true
    }
}

impl Switch<'_> {
    async fn serve_commands(&self) -> anyhow::Result<()> {
        let listener = UnixListener::bind(SOCKET_FILE)?;
        loop {
            let (stream, _) = listener.accept().await?;
            // A command that was interrupted gets no response.
            let _ = timeout(EXCHANGE_TIMEOUT, self.respond(stream)).await;
        }
    }

    async fn respond(&self, mut stream: UnixStream) -> anyhow::Result<()> {
        let mut documents = String::new();
        stream.read_to_string(&mut documents).await?;

        let hits = self.apply(&documents).await.map(|()| self.impairments.borrow().hits());
        Ok(stream.write_all(&serde_json::to_vec(&hits.map_err(|error| format!("{error:#}")))?).await?)
    }

    async fn follow_agents(&self) {
        for port in self.ports.iter().cycle() {
            sleep(AGENT_POLL_INTERVAL).await;
            if let Ok(Ok(report)) = timeout(AGENT_TIMEOUT, port.host.client().signed_documents()).await {
                // After an error, the next command applies the rules again and reports the error.
                let _ = self.apply(&report.signed.join("\n")).await;
            }
        }
    }

    /// Adds signed documents, and updates the kernel's rules if the faults of links have changed or the last update failed.
    async fn apply(&self, documents: &str) -> anyhow::Result<()> {
        let mut known = self.known.lock().await;
        if known.add(documents) && self.impairments.borrow_mut().set(&known.table, Instant::now(), clock::now_millis())
        {
            known.is_diverted = false;
        }

        if !known.is_diverted {
            let senders = self.impairments.borrow().affected_senders(Instant::now());
            diversion::divert(self.ports, &senders).await?;
            known.is_diverted = true;
        }
        Ok(())
    }
}
