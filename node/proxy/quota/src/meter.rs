//! The request rates of one key, at this node and at the others, and the rules that admit a share of the requests.

use std::time::Duration;

use starling_proto::NodeId;

/// Interval at which a node computes its odds and its allowance.
pub const STEP: Duration = Duration::from_millis(50);
pub(crate) const STEPS_PER_SECOND: u64 = 20;
const STEP_SECONDS: f64 = 0.05;
/// Time over which admitted and refused requests are averaged, in seconds. A longer time admits more of a rush after an
/// idle period. Demand is averaged over one second.
const AVERAGE_SECONDS: f64 = 1.5;
/// Steps in which a jump of the demand is detected: 0.2 s.
const JUMP_STEPS: usize = 4;
/// A demand that falls below this part of the usual one is reported at once, so that the others can use its share.
const DROP_PART: f64 = 0.25;
/// Steps in half a second.
const HALF_SECOND: usize = 10;
/// Weight of the difference between the limit and the admitted rate in the odds. It makes up for what the guard of some
/// nodes refuses while a load balancer moves the demand.
const MAX_GAIN: f64 = 3.0;
/// With slower reports than this, in seconds, the gain falls towards 1: old figures would make it overshoot.
const FULL_GAIN_DELAY: f64 = 0.2;
/// Steps after which all nodes know a demand, however slow the network is: 0.7 s.
const MAX_NEWS_STEPS: usize = 14;
/// Steps without a request after which the averages count as zero.
const IDLE_STEPS: u64 = 8 * STEPS_PER_SECOND;

/// Maximum number of requests that `nodes` nodes admit in a second, at a rate limit of `limit`.
pub fn max_per_second(limit: u64, nodes: usize) -> f64 {
    let (limit, nodes) = (limit as f64, nodes as f64);
    (limit + 6.0 * (nodes * limit / 2.0).sqrt() + 2.0 * nodes).min(nodes * limit)
}

/// A smaller demand is not reported: a twentieth of a node's equal share.
pub(crate) fn min_reported(limit: f64, nodes: f64) -> f64 {
    limit / nodes / 20.0
}

/// The requests that the nodes of one side may admit.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Budget {
    /// Requests per second.
    Rate(f64),
    /// The rest of an amount.
    Amount(u64),
}

/// The last report of another node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Remote {
    pub(crate) node: NodeId,
    pub(crate) demand: f64,
    pub(crate) admitted: f64,
    /// Orders the reports of one node: they can overtake each other.
    pub(crate) sequence: u64,
    /// The step in which it arrived.
    pub(crate) step: u64,
}

/// The state of a key that has had requests in the last seconds, here or elsewhere. Rates are requests per second.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// Includes refused requests.
    demand: f64,
    admitted: f64,
    refused: f64,
    current: StepCounts,
    /// Requests and the reported demand of the last steps, the latest first.
    past_arrived: [f32; HALF_SECOND],
    past_admitted: [f32; 2 * HALF_SECOND - 1],
    past_reported: [f32; MAX_NEWS_STEPS],
    idle_steps: u64,
    remotes: Vec<Remote>,
    odds: f64,
    /// Each request adds the odds, and passes if that makes 1.
    credit: f64,
    /// Requests that may still be admitted in this step.
    allowance: u64,
    /// The demand has risen or fallen suddenly, and the others do not know it.
    has_jumped: bool,
    reported_demand: f64,
    reported_step: u64,
}

#[derive(Debug, Default)]
struct StepCounts {
    arrived: u64,
    admitted: u64,
    refused: u64,
}

impl Meter {
    /// `credit`: random, 0 to 1.
    pub(crate) fn new(credit: f64, step: u64) -> Self {
        Self { credit, reported_step: step, ..Self::default() }
    }

    /// Counts a request as demand, and decides on it. `hits`: its weight; 0 only asks whether one would pass.
    pub(crate) fn offer(&mut self, hits: u64) -> bool {
        if hits == 0 {
            return self.allowance > 0;
        }
        self.current.arrived = self.current.arrived.saturating_add(hits);
        self.credit += self.odds;
        let has_credit = self.credit >= 1.0;
        if has_credit {
            self.credit -= 1.0;
        }
        has_credit && self.allowance > 0
    }

    pub(crate) const fn on_admitted(&mut self, hits: u64) {
        self.current.admitted += hits;
        self.allowance = self.allowance.saturating_sub(hits);
    }

    pub(crate) const fn on_refused(&mut self, hits: u64) {
        self.current.refused = self.current.refused.saturating_add(hits);
    }

    /// Ends the current step. If several have passed, its requests are spread over them.
    #[allow(clippy::cast_possible_truncation, reason = "24 bits are enough for the requests of a step")]
    pub(crate) fn advance(&mut self, steps: u64) {
        let StepCounts { arrived, admitted, refused } = std::mem::take(&mut self.current);
        self.idle_steps = if arrived == 0 { self.idle_steps.saturating_add(steps) } else { 0 };
        let [arrived, admitted, refused] = [arrived, admitted, refused].map(|count| count as f64 / steps as f64);
        for _ in 0..steps.min(IDLE_STEPS) {
            push(&mut self.past_arrived, arrived as f32);
            push(&mut self.past_admitted, admitted as f32);
            // Requests that catch up after a pause fill the short period, but not the long one.
            let periods = [JUMP_STEPS, HALF_SECOND];
            if periods.iter().all(|steps| self.exceeds_usual(*steps))
                || periods.iter().all(|steps| self.falls_short_of_usual(*steps))
            {
                self.demand = sum(&self.past_arrived[..JUMP_STEPS]) / (JUMP_STEPS as f64 * STEP_SECONDS);
                self.has_jumped = true;
            }
            self.demand += arrived - self.demand * STEP_SECONDS;
            self.admitted += (admitted - self.admitted * STEP_SECONDS) / AVERAGE_SECONDS;
            self.refused += (refused - self.refused * STEP_SECONDS) / AVERAGE_SECONDS;
            push(&mut self.past_reported, self.reported_demand as f32);
        }
        if self.idle_steps >= IDLE_STEPS {
            (self.demand, self.admitted, self.refused) = (0.0, 0.0, 0.0);
        }
    }

    /// Had the last steps more requests than chance explains?
    fn exceeds_usual(&self, steps: usize) -> bool {
        let usual = self.demand * steps as f64 * STEP_SECONDS;
        sum(&self.past_arrived[..steps]) > usual + 4.0 * usual.sqrt() + 3.0
    }

    /// Had the last steps a small part of the usual requests, and fewer than chance explains?
    fn falls_short_of_usual(&self, steps: usize) -> bool {
        let usual = self.demand * steps as f64 * STEP_SECONDS;
        sum(&self.past_arrived[..steps]) < (usual - 4.0 * usual.sqrt() - 3.0).min(usual * DROP_PART)
    }

    /// Computes odds and allowance of the current step. `nodes`: the number of nodes that share the budget.
    /// `report_delay`: the time until they have an urgent report, in seconds.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "rounds down, and to zero")]
    pub(crate) fn plan(&mut self, budget: Budget, nodes: usize, report_delay: f64) {
        let nodes = nodes as f64;
        let (remote_demand, remote_admitted) = self.remote_rates();
        // Each of the others has one of these reports.
        let reports = &self.past_reported[..=((report_delay / STEP_SECONDS) as usize).min(MAX_NEWS_STEPS - 1)];
        let known = f64::from(reports.iter().copied().fold(f32::MAX, f32::min));
        let (wanted, demand, allowance) = match budget {
            Budget::Rate(limit) => {
                let known = known.max(self.demand.min(min_reported(limit, nodes)));
                let all_known = known + remote_demand;
                let share =
                    if all_known > limit { limit * known / all_known } else { known + (limit - all_known) / nodes };
                let allowance = with_margin(share).min(limit.ceil()) - sum(&self.past_admitted);
                let gain = (FULL_GAIN_DELAY / report_delay * MAX_GAIN).clamp(1.0, MAX_GAIN);
                let correction = (gain * (limit - self.admitted - remote_admitted)).min(limit);
                (limit + correction, self.demand + remote_demand, allowance)
            }
            Budget::Amount(left) => {
                let share = if known > 0.0 { known / (known + remote_demand) } else { 0.0 }.max(1.0 / nodes);
                let (left, recent) = (left as f64, sum(&self.past_admitted[..HALF_SECOND - 1]));
                (left, remote_demand * report_delay, (with_margin((left + recent) * share) - recent).min(left))
            }
        };
        self.odds = if wanted >= demand { 1.0 } else { (wanted / demand).max(0.0) };
        self.allowance = (allowance as u64).saturating_sub(self.current.admitted);
    }

    /// Demand and admitted requests of all other nodes.
    fn remote_rates(&self) -> (f64, f64) {
        self.remotes.iter().fold((0.0, 0.0), |sums, remote| (sums.0 + remote.demand, sums.1 + remote.admitted))
    }

    pub(crate) fn total_demand(&self) -> f64 {
        self.demand + self.remote_rates().0
    }

    /// Requests that all nodes have admitted in the last second, about.
    pub(crate) fn total_admitted(&self) -> f64 {
        sum(&self.past_admitted) + self.current.admitted as f64 + self.remote_rates().1
    }

    /// Demand, admitted and refused requests of this node.
    pub(crate) const fn rates(&self) -> [f64; 3] {
        [self.demand, self.admitted, self.refused]
    }

    pub(crate) fn remotes(&self) -> &[Remote] {
        &self.remotes
    }

    /// A report without demand removes the node.
    pub(crate) fn on_report(&mut self, report: Remote) {
        match (self.remotes.binary_search_by_key(&report.node, |remote| remote.node), report.demand > 0.0) {
            (Ok(index), _) if report.sequence < self.remotes[index].sequence => {}
            (Ok(index), true) => self.remotes[index] = report,
            (Err(index), true) => self.remotes.insert(index, report),
            (Ok(index), false) => drop(self.remotes.remove(index)),
            (Err(_), false) => {}
        }
    }

    pub(crate) fn retain_remotes(&mut self, keep: impl FnMut(&Remote) -> bool) {
        self.remotes.retain(keep);
    }

    pub(crate) const fn has_jumped(&self) -> bool {
        self.has_jumped
    }

    /// The demand that the others know, and the step of that report.
    pub(crate) const fn reported(&self) -> (f64, u64) {
        (self.reported_demand, self.reported_step)
    }

    pub(crate) const fn on_reported(&mut self, demand: f64, step: u64) {
        (self.reported_demand, self.reported_step, self.has_jumped) = (demand, step, false);
    }

    /// No node has had a request for some seconds.
    pub(crate) const fn is_idle(&self) -> bool {
        self.idle_steps >= IDLE_STEPS && self.remotes.is_empty()
    }
}

/// A number of requests, and three standard deviations of random arrivals.
fn with_margin(share: f64) -> f64 {
    (share + 3.0 * share.sqrt() + 2.0).floor()
}

fn push<const N: usize>(latest_first: &mut [f32; N], value: f32) {
    latest_first.copy_within(..N - 1, 1);
    latest_first[0] = value;
}

fn sum(values: &[f32]) -> f64 {
    values.iter().copied().map(f64::from).sum()
}
