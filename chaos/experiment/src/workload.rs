//! The operations of a probe that writes to a store, on all its hosts: with the commands `write` and `read`, or with clients.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::join_all;
use starling_proto::duration;
use tokio::time::{Instant, sleep};

use crate::client::{Answer, Client, ClientFailure};
use crate::register::{Action, KEYS, RegisterLog, RegisterVerdict};
use crate::scenario::{CLIENTS_PER_HOST, MAX_OPERATIONS, Model, Probe};
use crate::selection::HostFilter;
use crate::shell::{Capture, run_to_end, within};
use crate::virtual_hosts::VirtualHost;
use crate::workplace::Workplace;
use crate::writes::{WriteLog, values_in};

/// Variable with the value that `write` stores.
const VALUE_VARIABLE: &str = "CHAOS_VALUE";
/// A read of all values has at least this time, however short the timeout of a write is.
const MIN_READ_TIMEOUT: Duration = Duration::from_secs(30);
const FINAL_READ_INTERVAL: Duration = Duration::from_millis(500);

/// The state that all hosts of a probe share. Probes that do not write leave it unused.
pub(crate) struct Workload {
    pub(crate) probe: Probe,
    workplace: Arc<Workplace>,
    /// The values of `write` or of a set.
    pub(crate) writes: WriteLog,
    /// The key of the set. The values of earlier runs stay in other keys.
    set_key: String,
    registers: RegisterLog,
    clients: Vec<Client>,
    operations: AtomicU64,
    failure: Arc<ClientFailure>,
}

impl Workload {
    /// `failure` receives the cause if a client is broken.
    pub(crate) fn new(probe: &Probe, workplace: &Arc<Workplace>, failure: &Arc<ClientFailure>) -> io::Result<Self> {
        let mut workload = Self {
            probe: probe.clone(),
            workplace: Arc::clone(workplace),
            writes: WriteLog::new(),
            set_key: format!("s{:08x}", rand::random::<u32>()),
            registers: RegisterLog::new(),
            clients: Vec::new(),
            operations: AtomicU64::new(0),
            failure: Arc::clone(failure),
        };
        if probe.client.is_none() {
            return Ok(workload);
        }

        let mut hosts = workload.writers();
        hosts.extend(workload.readers());
        hosts.sort_by_key(|host| host.map(|host| &host.name));
        hosts.dedup_by_key(|host| host.map(|host| &host.name));

        let copies = hosts.into_iter().flat_map(|host| (1..=CLIENTS_PER_HOST).map(move |copy| (host, copy)));
        let clients =
            copies.enumerate().map(|(index, (host, copy))| Client::new(probe, host, copy, index, workplace, failure));
        workload.clients = clients.collect::<io::Result<_>>()?;
        Ok(workload)
    }

    pub(crate) fn writers(&self) -> Vec<Option<&VirtualHost>> {
        self.probe.senders(self.workplace.hosts.as_ref())
    }

    pub(crate) fn readers(&self) -> Vec<Option<&VirtualHost>> {
        match self.probe.read_hosts.as_deref() {
            Some(names) => self.workplace.targets(HostFilter { hosts: Some(names), except: None }),
            None => self.writers(),
        }
    }

    /// Whether a failed read on this host is acceptable: a step has halted a service there, and `readHosts` is not set.
    pub(crate) fn may_be_silent(&self, host: Option<&VirtualHost>) -> bool {
        if self.probe.read_hosts.is_some() {
            return false;
        }
        self.workplace.hosts.as_ref().zip(host).is_some_and(|(hosts, host)| hosts.has_halted_service(host))
    }

    /// Tests once whether the store works on a host.
    pub(crate) async fn attempt(&self, host: Option<&VirtualHost>) -> Result<(), String> {
        if self.probe.check != Some(Model::Register) {
            return self.add(host, 0).await.map(drop);
        }

        // A replica may refuse every write, and work nevertheless.
        let client = self.client(host, 0);
        let answer = match self.registers.perform(client, 0, self.registers.next_write()).await {
            Answer::Fail(_) => self.registers.perform(client, 0, Action::Read(None)).await,
            answer => answer,
        };
        answer.into_result().map(drop)
    }

    /// Sends the next request of a client. `copy` counts from 0. Returns `None` for a compare-and-set that the store has
    /// refused, which is neither a success nor a failure.
    pub(crate) async fn operate(&self, host: Option<&VirtualHost>, copy: usize) -> Option<Result<(), String>> {
        // Steps that wait for a probe may take much longer than planned.
        if self.operations.fetch_add(1, Relaxed) == 2 * MAX_OPERATIONS {
            self.failure.set(format!(
                "probe {} has sent {} requests: lower its rate",
                self.probe.name,
                2 * MAX_OPERATIONS
            ));
        }
        if self.probe.check == Some(Model::Set) {
            return Some(self.add(host, copy).await.map(drop));
        }

        // Only the first client writes. A blocked writer would miss the stale reads of an isolated member.
        let client = self.client(host, copy);
        let key = rand::random_range(0..KEYS);
        let action = if copy == 0 { self.registers.next_action(client, key) } else { Action::Read(None) };

        match (action, self.registers.perform(client, key, action).await) {
            (Action::Cas { .. }, Answer::Fail(_)) => None,
            (_, answer) => Some(answer.into_result().map(|_| self.registers.note_success(action))),
        }
    }

    /// Stores the next value with `write` or in the set, and returns it if the store acknowledges it.
    pub(crate) async fn add(&self, host: Option<&VirtualHost>, copy: usize) -> Result<u64, String> {
        let write = self.writes.begin(host.map(|host| host.name.clone()));
        let value = write.value;

        let result = if let Some(script) = &self.probe.write {
            let mut command = self.workplace.shell(host, script);
            command.env(VALUE_VARIABLE, value.to_string());
            within(self.probe.timeout(), run_to_end(command)).await
        } else {
            let request = format!("add {} {value}", self.set_key);
            self.client(host, copy).connect().await.request(&request).await.into_result().map(drop)
        };

        self.writes.end(write, result.clone().err());
        result.map(|()| value)
    }

    /// All stored values.
    pub(crate) async fn list(&self, host: Option<&VirtualHost>) -> Result<Vec<u64>, String> {
        let Some(script) = &self.probe.read else {
            return self.client(host, 0).connect().await.request(&format!("list {}", self.set_key)).await.into_result();
        };

        let capture = Capture::new()?;
        within(self.probe.timeout().max(MIN_READ_TIMEOUT), capture.run(self.workplace.shell(host, script))).await?;
        Ok(values_in(&capture.stdout()?))
    }

    /// Reads each key on each host after the steps, which reveals the writes that a store has lost at the end.
    pub(crate) async fn read_registers(&self) {
        let settle_time = self.probe.settle_time();
        let deadline = Instant::now() + settle_time;

        let read_all = async |host: Option<&VirtualHost>| {
            let client = self.client(host, 0);
            for key in 0..KEYS {
                while let Err(cause) = self.registers.perform(client, key, Action::Read(None)).await.into_result() {
                    if self.may_be_silent(host) {
                        return Ok(false);
                    }
                    if Instant::now() >= deadline {
                        let time = duration::format_compound(settle_time);
                        return Err(format!("after {time}, the final read of client {} fails: {cause}", client.name));
                    }
                    sleep(FINAL_READ_INTERVAL).await;
                }
            }
            Ok(true)
        };

        let results: Result<Vec<_>, _> = join_all(self.readers().into_iter().map(read_all)).await.into_iter().collect();
        self.registers.set_final_reads(match results {
            Ok(has_read) if has_read.contains(&true) => Ok(()),
            Ok(_) => Err("the final reads fail, because steps have halted services on all hosts".to_owned()),
            Err(cause) => Err(cause),
        });
    }

    /// Checks the operations on the registers. `zero`: the start of the run. `first_fault`: the time of the first fault or
    /// process step.
    pub(crate) fn judge_registers(&self, zero: u64, first_fault: Option<u64>) -> RegisterVerdict {
        let names: Vec<_> = self.clients.iter().map(|client| client.name.clone()).collect();
        self.registers.judge(&self.probe.name, &names, zero, first_fault)
    }

    /// Counts the restarts of the clients; `None` if there was none.
    pub(crate) fn restart_warning(&self) -> Option<String> {
        let exits: usize = self.clients.iter().map(|client| client.exits.load(Relaxed)).sum();
        let timeouts: usize = self.clients.iter().map(|client| client.timeouts.load(Relaxed)).sum();
        let name = &self.probe.name;
        (exits + timeouts > 0).then(|| {
            format!("clients of probe {name} were restarted: {exits} had exited, and {timeouts} did not answer in time")
        })
    }

    fn client(&self, host: Option<&VirtualHost>, copy: usize) -> &Client {
        let name = host.map(|host| &host.name);
        let mut of_host = self.clients.iter().filter(|client| client.host.as_ref().map(|host| &host.name) == name);
        of_host.nth(copy).expect("each writer and reader has its clients")
    }
}
