//! Runs against a mesh that only records the faults.

use std::future::ready;

use serde_json::{Value, json};
use starling_admin::Client;
use starling_documents::DocumentName;
use starling_history::FaultsReport;
use starling_proto::clock;
use starling_routes::{Fault, FaultBody, RouteTable};
use tempfile::TempDir;
use tokio::sync::Notify;

use super::*;
use crate::{Injection, VirtualHosts, fault_name};

struct FakeMesh {
    dir: TempDir,
    start_result: Result<(), RunError>,
    delete_result: Result<(), RunError>,
    /// Notified when a fault is published.
    signal: Notify,
    events: RefCell<Vec<String>>,
}

impl FakeMesh {
    fn new() -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
            start_result: Ok(()),
            delete_result: Ok(()),
            signal: Notify::new(),
            events: RefCell::default(),
        }
    }

    /// Plays a fault of one minute, and interrupts the run once the fault is published.
    async fn play(&self) -> (RunOutcome, RunError) {
        let spec = json!({ "services": ["orders.shop"], "hang": true, "for": "1m" });
        let scenario = Scenario::of_fault("hang".to_owned(), spec, Duration::from_secs(1));
        let player = Player::new(&scenario, self, self, self.dir.path()).unwrap();
        let next_signal = async || {
            self.signal.notified().await;
            "SIGINT"
        };

        let (outcome, result) = Box::pin(player.run(Duration::ZERO, next_signal)).await;
        (outcome, result.unwrap_err())
    }
}

impl FaultInjector for FakeMesh {
    type Signed = ();

    fn client(&self) -> Client {
        Client::new(self.dir.path().join("admin.sock"), Duration::from_secs(1))
    }

    fn hosts(&self) -> Option<&VirtualHosts> {
        None
    }

    fn absent(&self) -> Vec<String> {
        Vec::new()
    }

    fn faults(&self) -> impl Future<Output = Result<FaultsReport, RunError>> {
        ready(Ok(FaultsReport::default()))
    }

    fn check(&self, _: &Value) -> impl Future<Output = Result<(), RunError>> {
        ready(Ok(()))
    }

    fn prepare(&self, spec: &Value) -> impl Future<Output = Result<Injection<()>, RunError>> {
        let body = FaultBody { api_version: "starling/v1".to_owned(), until: None, spec: spec.clone() };
        let fault = Fault::read(&fault_name(spec, &RouteTable::default()), &body).unwrap();
        ready(Ok(Injection {
            fault: Arc::new(fault),
            period: clock::now_millis()..clock::now_millis() + 60_000,
            signed: (),
        }))
    }

    fn start(&self, injection: Injection<()>) -> impl Future<Output = Result<u64, RunError>> {
        self.events.borrow_mut().push(format!("start {}", injection.fault.name.name));
        self.signal.notify_one();
        ready(self.start_result.clone().map(|()| injection.period.start))
    }

    fn confirm_end(&self, _: &str) -> impl Future<Output = Result<FaultsReport, RunError>> {
        ready(Ok(FaultsReport::default()))
    }

    fn delete(&self, names: Vec<DocumentName>) -> impl Future<Output = Result<(), RunError>> {
        self.events.borrow_mut().extend(names.iter().map(|name| format!("delete {}", name.name)));
        ready(self.delete_result.clone())
    }

    fn excess_now(&self, _: &[&Fault]) -> impl Future<Output = Result<Option<String>, RunError>> {
        ready(Ok(None))
    }
}

impl RunObserver for FakeMesh {
    fn fault_starts(&self, _: &FaultRun) {}

    fn progress(&self, _: &LiveFigures) {}

    fn cleanup_failed(&self, error: &RunError) {
        self.events.borrow_mut().push(error.to_string());
    }
}

#[tokio::test]
async fn signal_deletes_the_running_fault() {
    let mesh = FakeMesh::new();
    let (outcome, error) = mesh.play().await;

    assert_eq!(error.kind, RunErrorKind::Interrupted("SIGINT"));
    assert_eq!(mesh.events.take(), ["start hang-orders", "delete hang-orders"]);
    assert!(outcome.faults[0].period.end <= clock::now_millis());
}

#[tokio::test]
async fn fault_is_deleted_if_publishing_it_fails() {
    let mesh = FakeMesh { start_result: Err(RunError::not_tested("no response")), ..FakeMesh::new() };
    let (outcome, error) = mesh.play().await;

    assert_eq!(error, RunError::not_tested("during: no response"));
    assert_eq!(outcome.verdict(), CheckResult::Error);
    assert_eq!(mesh.events.take(), ["start hang-orders", "delete hang-orders"]);
}

#[tokio::test]
async fn failed_deletion_is_reported_beside_the_first_error() {
    let mesh = FakeMesh { delete_result: Err(RunError::not_tested("not deleted")), ..FakeMesh::new() };
    let (_, error) = mesh.play().await;

    assert_eq!(error.message, "during: ended by SIGINT");
    assert_eq!(mesh.events.take().last().unwrap(), "not deleted");
}
