//! `starling register`, `deregister` and `drain`: change the services of the running agent without its configuration.

use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Map, Value, json};
use starling_admin::{ClientError, HeldReport, HomeReport, HomeSource, Registration, ServiceChange};
use starling_config::probe_keys;
use starling_proto::{InstanceName, MeshName, ServiceName};

use crate::args::{Global, duration, service};
use crate::configuration::print_changes;
use crate::failure::{Exit, Failure};
use crate::holds;

/// Status of the agent's response while a replacement does not pass its health check.
const NOT_HEALTHY: u16 = 424;
/// Maximum wait until other nodes release their instances, after a deregistration has ended a home.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum wait until the other members have said where a newly registered service lives.
const DECISION_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of polling whether a hold has ended.
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(super) struct Name {
    /// Name that callers use, such as orders or orders.shop; the certificate of this node must name it
    #[arg(value_parser = service)]
    name: ServiceName,
    /// Name of the instance, such as blue [default: that of the node]
    #[arg(long, value_name = "NAME")]
    instance: Option<InstanceName>,
}

impl From<Name> for MeshName {
    fn from(Name { name, instance }: Name) -> Self {
        Self { service: name, instance }
    }
}

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    name: Name,
    /// Address of the program, such as 127.0.0.1:8080
    #[arg(long)]
    address: String,
    /// Address from which the agent connects to the program, or per-node; 127.0.0.1 makes all callers look local [default: that of the configuration]
    #[arg(long, value_name = "IP")]
    source_address: Option<String>,
    /// Protocol of the program: http, http2, grpc, tcp, udp or detect [default: http]
    #[arg(long)]
    protocol: Option<String>,
    /// Port that callers use [default: that of the address]
    #[arg(long)]
    port: Option<u16>,
    /// Name of that port, for SRV records and Prometheus
    #[arg(long, value_name = "NAME")]
    port_name: Option<String>,
    /// Further port, such as metrics,address=127.0.0.1:9187; other keys: protocol, port, health, limit; repeatable
    #[arg(long = "named-port", value_name = "NAME,KEY=VALUE", value_parser = named_port)]
    named_ports: Vec<(String, Value)>,
    /// Label of the endpoint, such as version=v2; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,
    /// The instance has no data, or the same data as the others; only then do several hosts share TCP connections
    #[arg(long)]
    replicated: bool,
    /// User that the program runs as; its calls then have the identity of this service
    #[arg(long, value_name = "NAME|ID")]
    user: Option<String>,
    /// Control group of the program, such as /system.slice/orders.service; it identifies its calls, and its journal is read
    #[arg(long, value_name = "PATH")]
    cgroup: Option<String>,
    /// Log of the program, such as journal:orders.service or '/var/log/orders/*.log'
    #[arg(long, value_name = "SOURCE")]
    log: Option<String>,
    /// Any other key of [[service]], such as weight=50 or route.timeout=2s; repeatable
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = label)]
    other_keys: Vec<(String, String)>,
    /// Host name for an ingress with acme to serve, such as shop.example.com; repeatable
    #[arg(long, value_name = "HOST")]
    public: Vec<String>,
    /// Concurrency limit: adaptive, a queue time such as 2s, or a number of requests [default: off]
    #[arg(long)]
    limit: Option<String>,
    /// Health check: a path for GET such as /healthz, or tcp, or grpc
    #[arg(long, value_name = "PATH")]
    health: Option<String>,
    /// Refuse and close calls while the health check fails
    #[arg(long, requires = "health")]
    health_strict: bool,
    /// Port for the health check [default: that of the address]
    #[arg(long, value_name = "PORT", requires = "health")]
    health_port: Option<u16>,
    /// Host header of the health check [default: the checked address]
    #[arg(long, value_name = "HOST", requires = "health")]
    health_host: Option<String>,
    /// Further header of the health check; repeatable
    #[arg(long = "health-header", value_name = "NAME=VALUE", value_parser = label, requires = "health")]
    health_headers: Vec<(String, String)>,
    /// Time that a replacement has to pass its health check; the previous instance serves meanwhile
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "1m")]
    wait: Duration,
}

fn label(text: &str) -> Result<(String, String), &'static str> {
    let pair = text.split_once('=').filter(|(key, _)| !key.is_empty());
    pair.map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or("write KEY=VALUE, such as version=v2")
}

fn number_or_text(text: &str) -> Value {
    text.parse::<u32>().map_or_else(|_| text.into(), Value::from)
}

fn named_port(text: &str) -> Result<(String, Value), String> {
    const HINT: &str = "write a name and its keys, such as metrics,address=127.0.0.1:9187,protocol=http";
    let (name, pairs) = text.split_once(',').ok_or(HINT)?;

    let mut keys = Map::new();
    for pair in pairs.split(',') {
        let (key, text) = pair.trim().split_once('=').ok_or(HINT)?;
        let value = match key {
            "health" => probe_keys(text),
            _ => number_or_text(text),
        };
        if keys.insert(key.to_owned(), value).is_some() {
            return Err(format!("'{key}' is given twice"));
        }
    }
    Ok((name.to_owned(), keys.into()))
}

impl Arguments {
    fn health_check(&self) -> Option<Value> {
        let mut check = probe_keys(self.health.as_ref()?);
        if self.health_strict {
            check["strict"] = true.into();
        }
        if let Some(port) = self.health_port {
            check["port"] = port.into();
        }
        if let Some(host) = &self.health_host {
            check["host"] = host.as_str().into();
        }
        for (name, value) in &self.health_headers {
            check["headers"][name] = value.as_str().into();
        }
        Some(check)
    }

    /// Has only the keys that are given, so that the agent applies its defaults to the others.
    fn into_change(self) -> Result<ServiceChange, Failure> {
        let mut ports = Map::new();
        for (name, keys) in &self.named_ports {
            if ports.insert(name.clone(), keys.clone()).is_some() {
                return Err(Failure::new(Exit::Usage, format!("two ports are called '{name}'"), "rename one of them"));
            }
        }

        let labels: Map<_, _> = self.labels.iter().map(|(key, value)| (key.clone(), json!(value))).collect();
        let options = [
            ("address", json!(self.address)),
            ("source_address", json!(self.source_address)),
            ("protocol", json!(self.protocol)),
            ("port", json!(self.port)),
            ("port_name", json!(self.port_name)),
            ("ports", json!((!ports.is_empty()).then_some(ports))),
            ("labels", json!(labels)),
            ("replicated", json!(self.replicated.then_some(true))),
            ("user", json!(self.user.as_deref().map(number_or_text))),
            ("cgroup", json!(self.cgroup)),
            ("log", json!(self.log)),
            ("public", json!((!self.public.is_empty()).then(|| self.public.join(",")))),
            ("limit", json!(self.limit.as_deref().map(number_or_text))),
            ("health", json!(self.health_check())),
        ];

        let given = options.into_iter().filter(|(_, value)| !value.is_null());
        let mut keys = given.map(|(key, value)| (key.to_owned(), value)).collect();
        for (path, text) in &self.other_keys {
            if set_key(&mut keys, path, text).is_none() {
                return Err(Failure::new(Exit::Usage, format!("'{path}' is given twice"), ""));
            }
        }
        Ok(ServiceChange::Register(self.name.into(), Registration(keys)))
    }
}

/// Sets a key such as `route.retries`; `None` if it has a value already. Text that is no JSON counts as a string.
fn set_key(table: &mut Map<String, Value>, path: &str, text: &str) -> Option<()> {
    if let Some((section, rest)) = path.split_once('.') {
        return set_key(table.entry(section).or_insert_with(|| json!({})).as_object_mut()?, rest, text);
    }

    let value = serde_json::from_str(text).unwrap_or_else(|_| json!(text));
    table.insert(path.to_owned(), value).is_none().then_some(())
}

pub(super) async fn register(global: &Global, arguments: Arguments) -> Result<(), Failure> {
    let wait = arguments.wait;
    let service = arguments.name.name.clone();
    let change = arguments.into_change()?;
    let started = Instant::now();
    let mut last_reason = String::new();

    // This loop needs no sleep, because the agent holds each request for some seconds.
    loop {
        match global.client().change_services(&change).await {
            Err(ClientError::Refused { status, response }) if status == NOT_HEALTHY && started.elapsed() < wait => {
                if response.error != last_reason {
                    eprintln!("waiting: {}", response.error);
                    last_reason = response.error;
                }
            }
            result => break print_changes(global, &result?)?,
        }
    }

    await_decision(global, &service).await;
    holds::print_effective(global, &[&service]).await;
    Ok(())
}

/// Waits while the agent holds an instance only because it is still asking where the service lives.
async fn await_decision(global: &Global, service: &ServiceName) {
    let is_asking = |report: &HomeReport| {
        // The record of a founder follows a moment after its home.
        let is_undecided = |held: &HeldReport| {
            report.source == HomeSource::None || (report.down && report.places.contains(&held.place))
        };
        report.service == *service && (report.deciding || report.held.iter().any(is_undecided))
    };

    let started = Instant::now();
    while started.elapsed() < DECISION_TIMEOUT
        && global.client().homes().await.unwrap_or_default().iter().any(is_asking)
    {
        tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
    }
}

/// Deregisters an instance, and prints the hold that its service still has.
pub(super) async fn deregister(global: &Global, name: Name) -> Result<(), Failure> {
    let service = name.name.clone();
    change(global, ServiceChange::Deregister(name.into())).await?;

    let started = Instant::now();
    loop {
        let reports = global.client().homes().await.unwrap_or_default();
        let report = reports.iter().find(|report| report.service == service);
        let Some(hold) = report.and_then(HomeReport::hold) else { return Ok(()) };

        if started.elapsed() >= RELEASE_TIMEOUT {
            holds::print_finding(hold);
            return Ok(());
        }
        tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
    }
}

pub(super) async fn change(global: &Global, change: ServiceChange) -> Result<(), Failure> {
    print_changes(global, &global.client().change_services(&change).await?)
}
