//! The checks before the first step.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use starling_proto::clock;
use tokio::time::sleep;

use super::{POLL_INTERVAL, Player};
use crate::probe::Prober;
use crate::writes::Store;
use crate::{Check, CheckResult, FaultInjector, When, crashes};

/// On virtual hosts younger than this, a probe that fails at the start is tried again: a cluster listens before it has a leader.
const WARM_UP_TIME: Duration = Duration::from_secs(15);

impl<I: FaultInjector> Player<'_, I> {
    /// Returns whether the programs, the stores and the probes work.
    pub(super) async fn check_start(&self) -> bool {
        if let Some(hosts) = &self.workplace.hosts {
            crashes::check_before(hosts, self.scenario, &mut self.outcome.borrow_mut());
        }
        if !self.has_passed() {
            return false;
        }

        // A probe with `when: start` may create what the stores write to, or may need a cluster that takes writes. So it is
        // repeated while the run waits for the stores.
        let is_waiting = Cell::new(true);
        let stores = async {
            self.wait_for_stores().await;
            is_waiting.set(false);
        };
        tokio::join!(biased; stores, self.check_probes(|prober| prober.probe().when() == When::Start, &is_waiting));

        let is_due = |prober: &Prober| match prober.probe().when() {
            When::Continuous => prober.probe().during.is_empty() && !prober.probe().checks_lost_writes(),
            when => when == When::Edge,
        };
        if self.has_passed() {
            self.check_probes(is_due, &is_waiting).await;
        }
        self.has_passed()
    }

    /// Waits until each store that is checked for lost writes returns what is written to it.
    async fn wait_for_stores(&self) {
        for workload in &self.workloads {
            let probe = &workload.probe;
            if !probe.checks_lost_writes() || !probe.during.is_empty() || !self.has_passed() {
                continue;
            }

            let check = match Store(workload).wait_until_ready().await {
                Ok(()) => Check::new(CheckResult::Passed, clock::now_millis(), ""),
                Err(cause) => Check::new(CheckResult::Error, clock::now_millis(), cause),
            };
            self.outcome.borrow_mut().checks.push(check.named(format!("start: probe {}", probe.name)));
        }
    }

    /// Runs each selected probe, and adds its check. An attempt that began while `is_waiting` is repeated if it fails.
    async fn check_probes(&self, is_selected: impl Fn(&Prober) -> bool, is_waiting: &Cell<bool>) {
        let check = async |prober: &Prober| loop {
            let is_early = is_waiting.get();
            let attempt = prober.attempt().await;
            if attempt.failure.is_none() || !(is_early || self.is_warming_up()) {
                return self.check_of(prober, attempt, When::Start);
            }
            sleep(POLL_INTERVAL).await;
        };

        let checks = join_all(self.probers.iter().filter(|prober| is_selected(prober)).map(check)).await;
        self.outcome.borrow_mut().checks.extend(checks);
    }

    fn is_warming_up(&self) -> bool {
        self.workplace.hosts.as_ref().is_some_and(|hosts| hosts.age() < WARM_UP_TIME)
    }

    fn has_passed(&self) -> bool {
        self.outcome.borrow().checks.iter().all(|check| check.result == CheckResult::Passed)
    }
}
