//! The interface through which a player starts and ends faults, and the names of these faults.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};
use starling_admin::Client;
use starling_documents::DocumentName;
use starling_history::FaultsReport;
use starling_routes::{FAULT_KIND, Fault, RouteTable};

use crate::{RunError, VirtualHosts, namespace_of_fault};

/// Maximum time until members that a partition had cut off respond again.
pub const HEALING_TIMEOUT: Duration = Duration::from_secs(30);
/// The keys of a spec that name its effect. The first key that a spec has begins the name of its document.
const EFFECTS: [&str; 8] = ["abort", "hang", "reset", "delay", "partition", "loss", "bandwidth", "latency"];

/// Starts and ends faults on a mesh.
pub trait FaultInjector {
    /// The signed document of a fault.
    type Signed;

    /// A client of an agent that runs now. A step may have stopped the previous one.
    fn client(&self) -> Client;

    /// The virtual hosts; `None` on a live mesh.
    fn hosts(&self) -> Option<&VirtualHosts>;

    /// Members that were absent before the first fault, and virtual hosts whose agent a step has stopped.
    fn absent(&self) -> Vec<String>;

    /// The faults of all members that respond.
    fn faults(&self) -> impl Future<Output = Result<FaultsReport, RunError>>;

    /// Refuses a spec whose hosts do not fit the mesh.
    fn check(&self, spec: &Value) -> impl Future<Output = Result<(), RunError>>;

    /// Signs the fault of a spec. It has no effect yet.
    fn prepare(&self, spec: &Value) -> impl Future<Output = Result<Injection<Self::Signed>, RunError>>;

    /// Publishes a fault, and waits until the members report it. Returns the time from which it acts, in Unix milliseconds.
    fn start(&self, injection: Injection<Self::Signed>) -> impl Future<Output = Result<u64, RunError>>;

    /// Waits until no member reports a fault of requests whose time is over.
    fn confirm_end(&self, id: &str) -> impl Future<Output = Result<FaultsReport, RunError>>;

    /// Deletes the faults with these names, if they exist.
    fn delete(&self, names: Vec<DocumentName>) -> impl Future<Output = Result<(), RunError>>;

    /// Describes a service that now loses more than half through `own` faults, other faults and dead endpoints; else
    /// `None`.
    fn excess_now(&self, own: &[&Fault]) -> impl Future<Output = Result<Option<String>, RunError>>;
}

/// A signed fault that is not published yet.
pub struct Injection<S> {
    /// The fault as nodes will read it.
    pub fault: Arc<Fault>,
    /// The time in which the fault is active, in Unix milliseconds.
    pub period: Range<u64>,
    /// The signed document, which `FaultInjector::start` publishes.
    pub signed: S,
}

impl<S> Injection<S> {
    /// The name under which members report the fault.
    pub fn id(&self) -> String {
        Fault::label(&self.fault.name)
    }

    /// The end of its period.
    pub fn until(&self) -> Timestamp {
        Timestamp::from_millisecond(self.period.end.cast_signed()).unwrap_or_default()
    }
}

/// Names a fault after its effect and its first service. A number is appended if `table` already has a fault with that
/// name.
pub fn fault_name(spec: &Value, table: &RouteTable) -> DocumentName {
    let effect = EFFECTS.into_iter().find(|key| spec.get(key).is_some_and(|value| *value != json!(false)));
    let service = spec["services"][0].as_str().and_then(|name| name.split('.').next());
    let namespace = namespace_of_fault(spec);
    let base = effect.into_iter().chain(service).collect::<Vec<_>>().join("-");

    let mut names = [base.clone()].into_iter().chain((2..).map(|number| format!("{base}-{number}")));
    let name = names.find(|name| table.fault(&namespace, name).is_none()).unwrap_or_default();
    DocumentName { kind: FAULT_KIND.to_owned(), namespace, name }
}
