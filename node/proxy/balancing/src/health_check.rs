use std::time::{Duration, Instant};

use rand::Rng;

/// Consecutive refused connections after which an instance counts as failing: a single one may be a restart.
const MAX_REFUSED_CONNECTIONS: u32 = 3;
/// Delay before a result that contradicts the current state is checked again.
const RECHECK_DELAY: Duration = Duration::from_millis(250);
/// Maximum interval between checks of a failing instance: other nodes carry its load until it recovers.
const FAILING_INTERVAL: Duration = Duration::from_millis(500);
/// Relative jitter of the interval, so that checks do not synchronize.
const JITTER: f64 = 0.1;

/// Health check settings of one local instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HealthCheckPolicy {
    /// Check all the time. Otherwise refused connections count ([`HealthChecker::handle_refused`]), and checks run only
    /// while the instance fails.
    pub active: bool,
    /// Time between checks of a healthy instance, +-10 %.
    pub interval: Duration,
    /// Timeout of one check, enforced by the caller, who reports [`CheckOutcome::TimedOut`].
    pub timeout: Duration,
    /// Consecutive successful checks after which a failing instance is healthy.
    pub healthy_after: u32,
    /// Consecutive failed checks after which a healthy instance is failing.
    pub unhealthy_after: u32,
}

impl HealthCheckPolicy {
    /// Settings without active checks.
    pub const PASSIVE: Self = Self {
        active: false,
        interval: FAILING_INTERVAL,
        timeout: Duration::from_secs(1),
        // The check is a TCP connect; one success is conclusive.
        healthy_after: 1,
        unhealthy_after: MAX_REFUSED_CONNECTIONS,
    };
}

impl Default for HealthCheckPolicy {
    /// A check every two seconds with a timeout of one second; failing after three, healthy after two.
    fn default() -> Self {
        Self {
            active: true,
            interval: Duration::from_secs(2),
            timeout: Duration::from_secs(1),
            healthy_after: 2,
            unhealthy_after: 3,
        }
    }
}

/// Result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckOutcome {
    /// The check succeeded.
    Passed,
    /// Refused, or an unexpected response.
    Failed,
    /// No result within [`HealthCheckPolicy::timeout`].
    TimedOut,
}

/// The action that the caller must take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HealthAction {
    /// Nothing to do.
    Idle,
    /// Run a check and pass the result and this number to [`HealthChecker::handle_result`].
    Check(u32),
    /// Publish that the instance is healthy (`true`) or failing.
    Publish(bool),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Not checked yet; counts as healthy.
    Unknown,
    Healthy,
    Failing,
}

/// Health state machine of one local instance; it does no I/O.
///
/// The first result of a check decides alone, and is always published.
#[derive(Debug)]
pub struct HealthChecker {
    policy: HealthCheckPolicy,
    state: State,
    /// Consecutive results that contradict the state.
    contrary_results: u32,
    /// Timeout of the check in progress.
    checking: Option<Instant>,
    /// Number of the last check.
    number: u32,
    /// Time of the next check.
    next: Option<Instant>,
    /// End of the last check.
    last_result_at: Option<Instant>,
    /// Refused connections that a recovery has made obsolete.
    ignored_refusals: u32,
}

impl HealthChecker {
    /// With active checks the first one is due at once.
    #[must_use]
    pub const fn new(policy: HealthCheckPolicy, now: Instant) -> Self {
        let next = if policy.active { Some(now) } else { None };
        let state = State::Unknown;
        Self {
            policy,
            state,
            contrary_results: 0,
            checking: None,
            number: 0,
            next,
            last_result_at: None,
            ignored_refusals: 0,
        }
    }

    /// Is the instance healthy?
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.state != State::Failing
    }

    /// When to call [`HealthChecker::handle_tick`] next; `None`: nothing is due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.checking.or(self.next)
    }

    /// Handles elapsed time. Early and repeated calls are harmless.
    pub fn handle_tick(&mut self, rng: &mut impl Rng, now: Instant) -> HealthAction {
        if self.checking.is_some_and(|until| until <= now) {
            // The caller reported no result: it counts as a timeout, so that checks continue.
            return self.handle_result(self.number, CheckOutcome::TimedOut, rng, now);
        }
        if self.checking.is_none() && self.next.is_some_and(|next| next <= now) {
            self.number = self.number.wrapping_add(1);
            // Slightly longer than the caller's own timeout.
            self.checking = Some(now + self.policy.timeout + RECHECK_DELAY);
            return HealthAction::Check(self.number);
        }
        HealthAction::Idle
    }

    /// Handles the result of a check. Results of earlier checks are ignored.
    pub fn handle_result(
        &mut self,
        number: u32,
        outcome: CheckOutcome,
        rng: &mut impl Rng,
        now: Instant,
    ) -> HealthAction {
        if self.checking.is_none() || number != self.number {
            return HealthAction::Idle;
        }

        self.checking = None;
        self.last_result_at = Some(now);
        let passed = outcome == CheckOutcome::Passed;
        let step = self.on_result(passed);
        self.next = self.next_check(passed, rng, now);
        step
    }

    /// Handles the number of consecutive connections that the instance has refused (0: the last one was accepted). May
    /// be called at any time.
    pub fn handle_refused(&mut self, in_a_row: u32, now: Instant) -> HealthAction {
        if in_a_row < self.ignored_refusals {
            self.ignored_refusals = 0;
        }
        let refused = in_a_row - self.ignored_refusals;

        if self.state == State::Failing {
            if in_a_row == 0 && !self.policy.active {
                self.checking = None;
                self.next = None;
                return self.set_state(State::Healthy);
            }
            // Connections refused while it fails must not count once a check has succeeded.
            self.ignored_refusals = in_a_row;
            return HealthAction::Idle;
        }

        if refused >= MAX_REFUSED_CONNECTIONS {
            self.ignored_refusals = in_a_row;
            self.schedule_check(now + if self.policy.active { RECHECK_DELAY } else { FAILING_INTERVAL });
            return self.set_state(State::Failing);
        }
        if refused > 0 && self.policy.active {
            // Check early, but not more often than after a failed check.
            self.schedule_check(
                self.last_result_at.map_or(now, |last_result_at| now.max(last_result_at + RECHECK_DELAY)),
            );
        }
        HealthAction::Idle
    }

    fn on_result(&mut self, passed: bool) -> HealthAction {
        match (self.state, passed) {
            (State::Unknown, true) => self.set_state(State::Healthy),
            (State::Unknown, false) => self.set_state(State::Failing),
            (State::Healthy, true) | (State::Failing, false) => {
                self.contrary_results = 0;
                HealthAction::Idle
            }
            (State::Healthy, false) => self.count_contrary(self.policy.unhealthy_after, State::Failing),
            (State::Failing, true) => self.count_contrary(self.policy.healthy_after, State::Healthy),
        }
    }

    fn count_contrary(&mut self, enough: u32, other: State) -> HealthAction {
        self.contrary_results += 1;
        if self.contrary_results >= enough { self.set_state(other) } else { HealthAction::Idle }
    }

    fn set_state(&mut self, state: State) -> HealthAction {
        self.state = state;
        self.contrary_results = 0;
        HealthAction::Publish(state != State::Failing)
    }

    /// Time of the next check: soon if the last result contradicted the state, else after the interval. `None` for a
    /// healthy instance without active checks.
    fn next_check(&self, passed: bool, rng: &mut impl Rng, now: Instant) -> Option<Instant> {
        let is_failing = self.state == State::Failing;
        if !is_failing && !self.policy.active {
            return None;
        }
        if self.contrary_results > 0 {
            return Some(now + RECHECK_DELAY.min(self.policy.interval));
        }
        // The instance has just failed, and may recover soon.
        if is_failing && passed {
            return Some(now + RECHECK_DELAY);
        }

        let interval = if is_failing { self.policy.interval.min(FAILING_INTERVAL) } else { self.policy.interval };
        let share = f64::from(rng.next_u32()) / f64::from(u32::MAX);
        Some(now + interval.mul_f64(1.0 + JITTER * (2.0 * share - 1.0)))
    }

    fn schedule_check(&mut self, at: Instant) {
        self.next = Some(self.next.map_or(at, |next| next.min(at)));
    }
}

#[cfg(test)]
mod tests {
    use CheckOutcome::{Failed, Passed, TimedOut};
    use HealthAction::{Idle, Publish};
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{epoch, rng};

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Runs the next due check; returns its time and the resulting action.
    fn check(health: &mut HealthChecker, outcome: CheckOutcome) -> (Instant, HealthAction) {
        let at = health.poll_timeout().unwrap();
        let HealthAction::Check(number) = health.handle_tick(&mut rng(1), at) else { panic!("a check was due") };
        (at, health.handle_result(number, outcome, &mut rng(1), at))
    }

    /// A checker in the given state.
    fn in_state(policy: HealthCheckPolicy, state: &str) -> HealthChecker {
        let mut health = HealthChecker::new(policy, epoch());
        let checks: &[CheckOutcome] = match state {
            "unknown" => &[],
            "healthy" => &[Passed],
            "healthy, failed twice" => &[Passed, Failed, TimedOut],
            "failing" => &[Failed],
            "failing, passed once" => &[Failed, Passed],
            _ => panic!("{state}"),
        };
        for outcome in checks {
            check(&mut health, *outcome);
        }
        health
    }

    #[test]
    fn each_state_handles_each_check_result() {
        for (state, outcome, step, healthy) in [
            ("unknown", Passed, Publish(true), true),
            ("unknown", Failed, Publish(false), false),
            ("unknown", TimedOut, Publish(false), false),
            ("healthy", Passed, Idle, true),
            ("healthy", Failed, Idle, true),
            ("healthy", TimedOut, Idle, true),
            ("healthy, failed twice", Passed, Idle, true),
            ("healthy, failed twice", Failed, Publish(false), false),
            ("healthy, failed twice", TimedOut, Publish(false), false),
            ("failing", Passed, Idle, false),
            ("failing", Failed, Idle, false),
            ("failing", TimedOut, Idle, false),
            ("failing, passed once", Passed, Publish(true), true),
            ("failing, passed once", Failed, Idle, false),
            ("failing, passed once", TimedOut, Idle, false),
        ] {
            let mut health = in_state(HealthCheckPolicy::default(), state);
            assert_eq!((check(&mut health, outcome).1, health.is_healthy()), (step, healthy), "{state}, {outcome:?}");
        }
    }

    #[test]
    fn each_state_handles_each_number_of_refusals() {
        for (state, refused, step) in [
            ("unknown", 0, Idle),
            ("unknown", 2, Idle),
            ("unknown", 3, Publish(false)),
            ("healthy", 0, Idle),
            ("healthy", 1, Idle),
            ("healthy", 3, Publish(false)),
            ("healthy", 40, Publish(false)),
            ("healthy, failed twice", 2, Idle),
            ("healthy, failed twice", 3, Publish(false)),
            ("failing", 0, Idle),
            ("failing", 5, Idle),
            ("failing, passed once", 0, Idle),
            ("failing, passed once", 3, Idle),
        ] {
            let mut health = in_state(HealthCheckPolicy::default(), state);
            let before = health.is_healthy();
            assert_eq!(health.handle_refused(refused, epoch()), step, "{state}, {refused} refused");
            assert_eq!(health.is_healthy(), before && step == Idle);
        }
    }

    #[test]
    fn first_check_is_immediate_and_the_interval_has_jitter() {
        let start = epoch();
        let mut health = HealthChecker::new(HealthCheckPolicy::default(), start);
        let mut rng = rng(4);
        let mut before = start;
        for number in 1..200 {
            let at = health.poll_timeout().unwrap();
            assert!(number > 1 || at == start);
            assert_eq!(health.handle_tick(&mut rng, at), HealthAction::Check(number));
            assert_eq!(health.handle_tick(&mut rng, at), Idle, "one at a time");
            assert_eq!(
                health.handle_result(number, Passed, &mut rng, at),
                if number == 1 { Publish(true) } else { Idle }
            );
            assert!(number == 1 || (ms(1_800)..=ms(2_200)).contains(&(at - before)), "{:?}", at - before);
            before = at;
        }
    }

    #[test]
    fn failure_is_confirmed_within_a_second() {
        let mut health = in_state(HealthCheckPolicy::default(), "healthy");
        let (first, _) = check(&mut health, Failed);
        let (second, _) = check(&mut health, Failed);
        let (third, step) = check(&mut health, Failed);
        assert_eq!((second - first, third - second, step), (RECHECK_DELAY, RECHECK_DELAY, Publish(false)));
        let (back, _) = check(&mut health, Passed);
        assert!((ms(450)..=ms(550)).contains(&(back - third)), "what fails is tried more often");
        let (again, step) = check(&mut health, Passed);
        assert_eq!((again - back, step), (RECHECK_DELAY, Publish(true)));
    }

    #[test]
    fn refused_connection_brings_the_next_check_forward() {
        let start = epoch();
        let mut health = HealthChecker::new(HealthCheckPolicy::default(), start);
        check(&mut health, Passed);
        assert_eq!(health.handle_refused(1, start + ms(100)), Idle);
        assert_eq!(health.poll_timeout(), Some(start + RECHECK_DELAY));
        check(&mut health, Passed);
        assert_eq!(health.handle_refused(2, start + ms(1_000)), Idle);
        assert_eq!(health.poll_timeout(), Some(start + ms(1_000)));
    }

    #[test]
    fn refusals_before_a_recovery_are_ignored() {
        let now = epoch();
        let mut health = in_state(HealthCheckPolicy::default(), "healthy");
        assert_eq!(health.handle_refused(4, now), Publish(false));
        check(&mut health, Passed);
        assert_eq!(check(&mut health, Passed).1, Publish(true));
        // Nobody asked it since: the count of requests stands where it stood.
        assert_eq!(health.handle_refused(4, now), Idle);
        assert_eq!(health.handle_refused(6, now), Idle);
        assert_eq!(health.handle_refused(7, now), Publish(false));
        let mut health = in_state(HealthCheckPolicy::default(), "healthy");
        health.handle_refused(4, now);
        check(&mut health, Passed);
        check(&mut health, Passed);
        assert_eq!(health.handle_refused(0, now), Idle);
        assert_eq!(health.handle_refused(3, now), Publish(false));
    }

    #[test]
    fn passive_checks_fail_after_three_refusals_and_probe_until_recovery() {
        let start = epoch();
        let mut health = HealthChecker::new(HealthCheckPolicy::PASSIVE, start);
        assert_eq!((health.poll_timeout(), health.handle_tick(&mut rng(1), start)), (None, Idle));
        assert_eq!(health.handle_refused(2, start + ms(250)), Idle);
        assert_eq!(health.poll_timeout(), None);
        assert_eq!(health.handle_refused(3, start + ms(500)), Publish(false));
        assert_eq!(health.handle_refused(4, start + ms(750)), Idle);
        let (first, step) = check(&mut health, Failed);
        assert_eq!((first, step), (start + ms(1_000), Idle));
        let (second, step) = check(&mut health, Passed);
        assert!((ms(450)..=ms(550)).contains(&(second - first)));
        assert_eq!((step, health.poll_timeout()), (Publish(true), None));
    }

    #[test]
    fn accepted_connection_ends_a_passive_failure() {
        let start = epoch();
        let mut health = HealthChecker::new(HealthCheckPolicy::PASSIVE, start);
        assert_eq!(health.handle_refused(3, start), Publish(false));
        let HealthAction::Check(number) = health.handle_tick(&mut rng(1), start + ms(1_000)) else { panic!("due") };
        assert_eq!(health.handle_refused(0, start + ms(1_100)), Publish(true));
        assert_eq!(health.handle_result(number, Failed, &mut rng(1), start + ms(1_200)), Idle, "it is old news");
        assert!(health.is_healthy() && health.poll_timeout().is_none());
    }

    #[test]
    fn missing_result_counts_as_a_timeout() {
        let start = epoch();
        let mut health = HealthChecker::new(HealthCheckPolicy::default(), start);
        assert_eq!(health.handle_tick(&mut rng(1), start), HealthAction::Check(1));
        let cut = health.poll_timeout().unwrap();
        assert_eq!(cut, start + ms(1_250));
        assert_eq!(health.handle_tick(&mut rng(1), cut), Publish(false));
        assert_eq!(health.handle_result(1, Passed, &mut rng(1), cut), Idle);
        assert_eq!(health.handle_result(7, Passed, &mut rng(1), cut), Idle);
        assert!(!health.is_healthy());
    }

    proptest! {
        /// Whatever happens: it is told when it changes and only then, and it never goes unwatched.
        #[test]
        fn it_tells_each_change_once_and_never_stops_checking(
            active: bool,
            inputs in prop::collection::vec((0u64..3_000, 0u8..5, 0u32..6), 1..200),
        ) {
            let policy = if active { HealthCheckPolicy::default() } else { HealthCheckPolicy::PASSIVE };
            let mut now = epoch();
            let mut health = HealthChecker::new(policy, now);
            let mut rng = rng(9);
            let mut number = 0;
            for (pause, input, refused) in inputs {
                now += ms(pause);
                let before = health.is_healthy();
                let state_before = health.state;
                let step = match input {
                    0 => health.handle_tick(&mut rng, now),
                    1 => health.handle_result(number, Passed, &mut rng, now),
                    2 => health.handle_result(number, Failed, &mut rng, now),
                    3 => health.handle_result(number, TimedOut, &mut rng, now),
                    _ => health.handle_refused(refused, now),
                };
                if let HealthAction::Check(next) = step {
                    number = next;
                }
                let told = if let Publish(healthy) = step { healthy } else { before };
                prop_assert_eq!((health.is_healthy(), health.state != state_before), (told, matches!(step, Publish(_))));
                let watched = health.poll_timeout().is_some_and(|at| at <= now + ms(2_200));
                prop_assert!(watched || (!active && health.is_healthy()), "{:?}", health);
            }
        }
    }
}
