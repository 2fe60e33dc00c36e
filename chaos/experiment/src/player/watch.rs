//! Records the calls and the hits while a run goes on, and collects the rest after it.

use std::time::Duration;

use starling_proto::clock;
use starling_routes::Fault;
use tokio::time::{MissedTickBehavior, sleep};

use super::{LiveFigures, POLL_INTERVAL, Player};
use crate::{FaultInjector, HEALING_TIMEOUT, RunError, RunErrorKind, RunRecorder};

/// Period that the live figures cover, in milliseconds.
const LIVE_PERIOD: u64 = 2_000;
/// The period ends this many milliseconds ago, so that nodes have had time to deliver it.
const LIVE_DELAY: u64 = 1_000;
const MAX_LIVE_SUBJECTS: usize = 3;
/// Nodes report a call as hanging at most this long after its start, in milliseconds.
const HANGING_DELAY: u64 = 3_000;

impl<I: FaultInjector> Player<'_, I> {
    /// Records calls and hits, and shows them. Returns only if the run must end.
    pub(super) async fn watch(&self, recorder: &mut RunRecorder) -> RunError {
        let mut ticks = tokio::time::interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let running = self.running();
            let own: Vec<&Fault> = running.iter().map(|fault| &**fault).collect();
            let confirmed = self.injected.borrow().iter().filter(|injected| injected.is_confirmed).count();

            // The agent may restart meanwhile, so errors do not end the run.
            let faults = async { if own.is_empty() { None } else { self.injector.faults().await.ok() } };
            let (excess, (), faults) = tokio::join!(self.injector.excess_now(&own), recorder.poll(), faults);
            if let Ok(Some(excess)) = excess {
                return RunError::new(
                    RunErrorKind::NotTested,
                    format!("the blast radius is exceeded: {excess}"),
                    "--force lifts the limit",
                );
            }
            if let Some(report) = &faults
                && !report.members.is_empty()
                && let Some(name) = self.stopped_elsewhere(confirmed, report)
            {
                return RunError::new(
                    RunErrorKind::NotTested,
                    format!("another command has stopped the fault {name}"),
                    "",
                );
            }

            self.add_hits(faults);
            if let Some(live) = self.live_figures(recorder) {
                self.observer.progress(&live);
            }
        }
    }

    /// The step, and the recent figures of probes, named services, and the services with the most failures.
    fn live_figures(&self, recorder: &RunRecorder) -> Option<LiveFigures> {
        let outcome = self.outcome.borrow();
        let end = clock::now_millis() - LIVE_DELAY;
        let period = end - LIVE_PERIOD..end;

        let of_probes = self
            .probers
            .iter()
            .filter(|prober| !prober.probe().show)
            .map(|prober| (prober.subject(), prober.series().figures(&period)));
        let of_services = recorder.series().iter().map(|(subject, series)| (subject.clone(), series.figures(&period)));

        let mut subjects: Vec<_> = of_probes.chain(of_services).filter(|(_, figures)| figures.calls > 0).collect();
        subjects.sort_by_key(
            |(subject, figures)| if outcome.is_named(subject) { 0 } else { 1 + u8::from(figures.failed == 0) },
        );
        subjects.truncate(MAX_LIVE_SUBJECTS);

        let absent = self.injector.absent();
        let silent = recorder.silent().filter(|node| !absent.contains(node)).cloned().collect();
        let step = outcome.steps.iter().rfind(|step| step.period.start < end)?;
        Some(LiveFigures { elapsed: self.created.elapsed(), step: step.name.clone(), subjects, silent })
    }

    /// Gets the last seconds from all nodes. Waits for the nodes that a partition had cut off, and for the calls that an
    /// expectation concerns and that have not ended yet.
    pub(super) async fn collect(&self, recorder: &mut RunRecorder) {
        let run = self.outcome.borrow().period.clone();
        let absent = self.injector.absent();
        let has_cut = self.outcome.borrow().faults.iter().any(|run| run.fault.links.is_some());

        let expected = self.scenario.expectations().filter_map(|(_, expectation)| expectation.service.as_ref());
        let expected: Vec<_> = expected.map(ToString::to_string).collect();
        let last_second = if expected.is_empty() { run.end } else { run.end + HANGING_DELAY };

        loop {
            recorder.poll().await;
            let is_healed = !has_cut || recorder.silent().all(|node| absent.contains(node));
            let is_complete =
                is_healed && recorder.has_reached(last_second) && !recorder.has_hanging_request(&expected, &run);
            if is_complete || Duration::from_millis(clock::now_millis().saturating_sub(run.end)) > HEALING_TIMEOUT {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }

        recorder.add_hanging_calls(&expected, &run);
        if has_cut {
            self.add_hits(self.injector.faults().await.ok());
        }
    }
}
