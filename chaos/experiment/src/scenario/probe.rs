//! The probes of a scenario.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, Uri};
use serde::Deserialize;
use starling_documents::shown;
use starling_proto::ServiceName;

use crate::selection::{HostFilter, Selections, step_of};
use crate::virtual_hosts::{VirtualHost, VirtualHosts};
use crate::{percentage, read_duration};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
const DEFAULT_SETTLE_TIME: Duration = Duration::from_mins(1);
/// In requests a second.
const MAX_RATE: f64 = 1_000.0;
/// Number of copies of a `client` command on each host.
pub(crate) const CLIENTS_PER_HOST: usize = 2;
/// Maximum number of requests that the clients of one probe are planned to send. The history is kept in memory.
pub(crate) const MAX_OPERATIONS: u64 = 1_000_000;

/// A repeatable test of the services: a request, a command, a write, a client of a store, or figures of the mesh.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Probe {
    /// Unique among probes and steps.
    pub name: String,
    pub(crate) http: Option<HttpProbe>,
    pub(crate) run: Option<String>,
    pub(crate) mesh: Option<MeshProbe>,
    /// A command that stores `$CHAOS_VALUE`.
    pub(crate) write: Option<String>,
    /// A command that prints all stored values.
    pub(crate) read: Option<String>,
    /// A command that stays running, and answers requests to a store.
    pub(crate) client: Option<String>,
    pub(crate) check: Option<Model>,
    /// The virtual hosts or zones that run `read`; by default those that write.
    pub(crate) read_hosts: Option<Vec<String>>,
    #[serde(deserialize_with = "read_duration")]
    settle: Option<Duration>,
    /// The probe's output appears on the timeline.
    pub(crate) show: bool,
    when: Option<When>,
    /// Steps in which a continuous probe runs; all if there is none.
    pub during: Vec<String>,
    /// The virtual host that sends the probe.
    pub host: Option<String>,
    /// Virtual hosts or zones, each of which sends the probe.
    pub(crate) hosts: Option<Vec<String>>,
    rate: Option<f64>,
    #[serde(deserialize_with = "read_duration")]
    timeout: Option<Duration>,
}

/// The operations of a `client` probe, and the check of their results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Model {
    /// Reads, writes and compare-and-sets must be linearizable.
    Register,
    /// No acknowledged member of a set may be lost.
    Set,
}

/// The time at which a probe runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum When {
    /// Before the first step.
    Start,
    /// After the last step.
    End,
    /// Both.
    Edge,
    /// At a fixed rate, and once before the first step.
    Continuous,
    /// Only for a step that waits for it.
    Never,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a map such as { url: http://web.mesh/ }")]
pub(crate) struct HttpProbe {
    pub(crate) url: String,
    pub(crate) method: Option<String>,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: String,
    /// Empty: 200 to 299.
    pub(crate) status: Vec<u16>,
    pub(crate) contains: String,
}

/// Minimum values.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct MeshProbe {
    pub(crate) members: Option<usize>,
    pub(crate) service: Option<ServiceName>,
    pub(crate) endpoints: Option<usize>,
    #[serde(deserialize_with = "percentage")]
    pub(crate) success: Option<f64>,
}

impl Probe {
    /// By default, requests, writes and shown probes are continuous, and other probes run at the start and at the end.
    pub fn when(&self) -> When {
        let is_continuous = self.http.is_some() || self.writes() || self.show;
        self.when.unwrap_or(if is_continuous { When::Continuous } else { When::Edge })
    }

    /// Whether the probe writes to a store.
    pub(crate) fn writes(&self) -> bool {
        self.write.is_some() || self.client.is_some()
    }

    /// Whether the run ends with a check for lost writes.
    pub(crate) fn checks_lost_writes(&self) -> bool {
        self.write.is_some() || self.check == Some(Model::Set)
    }

    /// Whether a continuous probe runs in the step with this name.
    pub(crate) fn runs_during(&self, step: &str) -> bool {
        self.during.is_empty() || self.during.iter().any(|name| name == step)
    }

    /// The hosts of the keys `hosts` and `host`.
    pub(crate) fn filter(&self) -> HostFilter<'_> {
        HostFilter { hosts: self.hosts.as_deref().or(self.host.as_ref().map(std::slice::from_ref)), except: None }
    }

    pub(crate) fn interval(&self) -> Duration {
        let default_rate = match self {
            Self { http: Some(_), .. } => 10.0,
            Self { write: Some(_), .. } | Self { client: Some(_), .. } => 5.0,
            _ => 1.0,
        };
        Duration::from_secs_f64(1.0 / self.rate.unwrap_or(default_rate))
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(DEFAULT_TIMEOUT)
    }

    /// The virtual hosts that send the probe, or `None` for the host of the command.
    pub(crate) fn senders<'h>(&self, hosts: Option<&'h VirtualHosts>) -> Vec<Option<&'h VirtualHost>> {
        VirtualHosts::targets(hosts, self.filter(), &Selections::default())
    }

    /// The name of its series on one of its [senders](Self::senders).
    pub(crate) fn name_on(&self, host: Option<&str>) -> String {
        match host {
            Some(host) if self.hosts.is_some() => format!("{} on {host}", self.name),
            _ => self.name.clone(),
        }
    }

    /// Time that a store has until all its hosts return the same values.
    pub(crate) fn settle_time(&self) -> Duration {
        self.settle.unwrap_or(DEFAULT_SETTLE_TIME)
    }

    /// The key and the cause of the first error in the probe's definition.
    pub(super) fn problem(&self) -> Option<(&'static str, String)> {
        let mesh_is_valid = |mesh: &MeshProbe| {
            let of_service = mesh.endpoints.is_some() || mesh.success.is_some();
            of_service == mesh.service.is_some() && (of_service || mesh.members.is_some())
        };
        let kinds =
            [self.http.is_some(), self.run.is_some(), self.mesh.is_some(), self.write.is_some(), self.client.is_some()];
        let commands = [(".run", &self.run), (".write", &self.write), (".read", &self.read), (".client", &self.client)];
        let empty_command =
            commands.iter().find(|(_, command)| command.as_ref().is_some_and(|text| text.trim().is_empty()));
        let lists = || self.hosts.iter().chain(&self.read_hosts);

        let (key, cause) = if kinds.into_iter().filter(|is_given| *is_given).count() != 1 {
            ("", "a probe has one of http, run, mesh, write and client")
        } else if self.write.is_some() != self.read.is_some() {
            ("", "write and read belong together")
        } else if self.client.is_some() != self.check.is_some() {
            ("", "client and check belong together: write `check: register` or `check: set`")
        } else if !self.writes() && (self.read_hosts.is_some() || self.settle.is_some()) {
            ("", "readHosts and settle belong to write and client")
        } else if self.rate.is_some_and(|rate| !(0.01..=MAX_RATE).contains(&rate)) {
            (".rate", "it is 0.01 to 1000 a second")
        } else if self.timeout().is_zero() {
            (".timeout", "it is above 0s")
        } else if self.settle_time().is_zero() {
            (".settle", "it is above 0s")
        } else if self.when() != When::Continuous && (self.rate.is_some() || !self.during.is_empty()) {
            ("", "rate and during need `when: continuous`")
        } else if self.when() != When::Continuous && (self.write.is_some() || self.show) {
            ("", "write and show need `when: continuous`")
        } else if self.when() != When::Continuous && self.client.is_some() {
            ("", "client needs `when: continuous`")
        } else if self.writes() && self.show {
            (".show", "the timeline shows the lost writes instead")
        } else if self.host.is_some() && self.hosts.is_some() {
            ("", "a probe has either host or hosts")
        } else if lists().any(Vec::is_empty) {
            ("", "a list of hosts is empty")
        } else if lists().flatten().chain(&self.host).any(|entry| step_of(entry).is_some()) {
            ("", "a probe starts before any host is selected: give it all hosts, and use $STEP in the expectations")
        } else if let Some((key, _)) = empty_command {
            (*key, "the command is empty")
        } else if self.mesh.as_ref().is_some_and(|mesh| !mesh_is_valid(mesh)) {
            (".mesh", "it has members, or service with endpoints or success")
        } else {
            return self.http.as_ref()?.request().err().map(|cause| (".http", cause));
        };
        Some((key, cause.to_owned()))
    }
}

impl HttpProbe {
    /// The request without its body.
    pub(crate) fn request(&self) -> Result<http::Request<()>, String> {
        let url = self.url.parse::<Uri>().ok().filter(|url| url.scheme_str() == Some("http"));
        let url =
            url.ok_or_else(|| format!("{} is no URL with http://; for TLS, use run with curl", shown(&self.url)))?;

        let method = self.method.as_deref().unwrap_or("GET");
        let method = Method::try_from(method).map_err(|_| format!("{} is no method", shown(method)))?;

        let mut request = http::Request::builder().method(method).uri(url);
        for (name, value) in &self.headers {
            let header = HeaderName::try_from(name).ok().zip(HeaderValue::try_from(value).ok());
            let (name, value) = header.ok_or_else(|| format!("the header {} is invalid", shown(name)))?;
            request = request.header(name, value);
        }
        request.body(()).map_err(|error| error.to_string())
    }
}
