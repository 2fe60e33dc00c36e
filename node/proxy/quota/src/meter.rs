//! The request rates of one key, at this node and at the others, and the rules that admit a share of the requests.
//!
//! *Demand* is the request rate, refused requests included. In each *step* of 50 ms, a node plans three values:
//!
//! - The *odds*: the probability with which a request is admitted. It falls below 1 when all nodes together exceed a
//!   rate.
//! - The *allowance*: the number of requests that the node may still admit of its share.
//! - The *reserve*: the node's part of the burst, for requests that the odds or the allowance would refuse.

use std::time::Duration;

use starling_proto::NodeId;

/// Interval at which a node computes its admission probability (`odds`) and its allowance.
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
/// Factor by which the odds correct the difference between the limit and the admitted rate.
///
/// The correction makes up for requests that the allowance of some nodes refuses while a load balancer moves the demand.
const MAX_GAIN: f64 = 3.0;
/// With slower reports than this, in seconds, the gain falls towards 1: old reports would make it overshoot.
const FULL_GAIN_DELAY: f64 = 0.2;
/// Steps after which all nodes know a demand, however slow the network is: 0.7 s.
const MAX_NEWS_STEPS: usize = 14;
/// Steps after the delay of a report until the others' requests from before its arrival are known here, too.
const REPLY_STEPS: usize = 4;
/// Number of past steps that make a second with the current one.
const PAST_STEPS: usize = 2 * HALF_SECOND - 1;
/// Steps without a request after which the averages count as zero.
const IDLE_STEPS: u64 = 8 * STEPS_PER_SECOND;
/// A few nodes admit at most this much more than a rate limit, on average over a minute.
const MAX_MINUTE_FACTOR: f64 = 1.03;
/// Many nodes admit at most this much more than a rate limit, without the excess of their worst second.
const STEADY_FACTOR: f64 = 1.01;

/// Maximum number of requests that `nodes` nodes admit in a second, at a rate limit of `limit`.
pub fn max_per_second(limit: u64, nodes: usize) -> f64 {
    let limit = limit as f64;
    let nodes = nodes as f64;
    (limit + 6.0 * (nodes * limit / 2.0).sqrt() + 2.0 * nodes).min(nodes * limit)
}

/// The highest mean rate over a minute. Later seconds do not make up for the excess of one second, which grows with the nodes.
pub fn max_minute_mean(limit: u64, nodes: usize) -> f64 {
    let rate = limit as f64;
    let excess = max_per_second(limit, nodes) - rate;
    (rate * MAX_MINUTE_FACTOR).max(rate * STEADY_FACTOR + excess / 60.0)
}

/// Maximum number of requests that `nodes` nodes admit of an amount: each rounds its share of the rest up.
pub fn max_of_amount(amount: u64, nodes: usize) -> u64 {
    let nodes = nodes as u64;
    (amount + nodes.saturating_sub(1)).min(amount.saturating_mul(nodes))
}

/// A smaller demand is not reported: a twentieth of a node's equal share.
pub(crate) fn min_reported(limit: f64, nodes: f64) -> f64 {
    limit / nodes / 20.0
}

/// The requests that this node and the nodes that it reaches may admit together.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Budget {
    /// Requests per second, and further ones after a quiet time.
    Rate {
        limit: f64,
        reserve: f64,
    },
    /// The rest of an amount, and the requests of this node that it has not reported.
    Amount {
        left: u64,
        unreported: u64,
    },
    Unlimited,
}

/// The last report of another node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Remote {
    pub(crate) node: NodeId,
    pub(crate) demand: f64,
    pub(crate) admitted: f64,
    /// The node's requests in the last second, refused ones included.
    pub(crate) last_second: f64,
    /// Orders the reports of one node: they can overtake each other.
    pub(crate) sequence: u64,
    /// The step in which the report arrived.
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
    past_arrived: [f32; 2 * HALF_SECOND],
    past_admitted: [f32; PAST_STEPS],
    past_reported: [f32; MAX_NEWS_STEPS],
    idle_steps: u64,
    remotes: Vec<Remote>,
    /// Probability that a request is admitted.
    odds: f64,
    /// Each request adds `odds` to the credit, and passes if the credit reaches 1.
    credit: f64,
    /// Requests that may still be admitted in this step.
    allowance: u64,
    /// Further requests of an amount that may be admitted in this step because they cannot wait.
    margin: u64,
    /// This node's part of the reserve for a burst, in requests.
    reserve: f64,
    /// The used part of `reserve`.
    spent: f64,
    /// The amount by which each step lowers `spent`.
    refill: f64,
    /// The demand has risen or fallen suddenly, and the others do not know it.
    has_jumped: bool,
    reported_demand: f64,
    reported_step: u64,
}

/// The budget that an admitted request is charged to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Allowance,
    Reserve,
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
    ///
    /// Returns the budget to charge, or `None` if the request is not admitted.
    pub(crate) fn offer(&mut self, hits: u64, can_wait: bool) -> Option<Source> {
        self.current.arrived = self.current.arrived.saturating_add(hits);

        let has_allowance = self.allowance > 0 || (!can_wait && self.margin > 0);
        if (hits == 0 || self.take_credit()) && has_allowance {
            return Some(Source::Allowance);
        }
        (self.spent + hits.max(1) as f64 <= self.reserve).then_some(Source::Reserve)
    }

    fn take_credit(&mut self) -> bool {
        self.credit += self.odds;
        let has_credit = self.credit >= 1.0;
        if has_credit {
            self.credit -= 1.0;
        }
        has_credit
    }

    pub(crate) const fn on_admitted(&mut self, hits: u64, source: Source) {
        self.current.admitted = self.current.admitted.saturating_add(hits);
        match source {
            Source::Allowance => {
                self.margin = self.margin.saturating_sub(hits.saturating_sub(self.allowance));
                self.allowance = self.allowance.saturating_sub(hits);
            }
            Source::Reserve => self.spent += hits as f64,
        }
    }

    pub(crate) const fn on_refused(&mut self, hits: u64) {
        self.current.refused = self.current.refused.saturating_add(hits);
    }

    /// Ends the current step. If several have passed, its requests are spread over them.
    #[allow(clippy::cast_possible_truncation, reason = "24 bits are enough for the requests of a step")]
    pub(crate) fn advance(&mut self, steps: u64) {
        let StepCounts { arrived, admitted, refused } = std::mem::take(&mut self.current);
        self.idle_steps = if arrived == 0 { self.idle_steps.saturating_add(steps) } else { 0 };
        self.spent = (self.spent - self.refill * steps as f64).max(0.0);

        let [arrived, admitted, refused] = [arrived, admitted, refused].map(|count| count as f64 / steps as f64);
        for _ in 0..steps.min(IDLE_STEPS) {
            push(&mut self.past_arrived, arrived as f32);
            push(&mut self.past_admitted, admitted as f32);

            // A jump must show in both periods: requests that catch up after a pause fill the short period, but not the
            // long one.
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
            self.demand = 0.0;
            self.admitted = 0.0;
            self.refused = 0.0;
        }
    }

    /// Whether the last steps had more requests than chance explains.
    fn exceeds_usual(&self, steps: usize) -> bool {
        let usual = self.demand * steps as f64 * STEP_SECONDS;
        sum(&self.past_arrived[..steps]) > usual + 4.0 * usual.sqrt() + 3.0
    }

    /// Whether the last steps had a small part of the usual requests, and fewer than chance explains.
    fn falls_short_of_usual(&self, steps: usize) -> bool {
        let usual = self.demand * steps as f64 * STEP_SECONDS;
        sum(&self.past_arrived[..steps]) < (usual - 4.0 * usual.sqrt() - 3.0).min(usual * DROP_PART)
    }

    /// Computes odds and allowance of the current step. `nodes`: the number of nodes that share the budget.
    /// `report_delay`: the time until they have an urgent report, in seconds.
    pub(crate) fn plan(&mut self, budget: Budget, nodes: usize, report_delay: f64) {
        self.odds = 1.0;
        self.reserve = 0.0;
        self.refill = self.spent;
        self.margin = 0;

        match budget {
            Budget::Rate { limit, reserve } => self.plan_rate(limit, reserve, nodes as f64, report_delay),
            Budget::Amount { left, unreported } => self.plan_amount(left, unreported, nodes as f64, report_delay),
            Budget::Unlimited => self.allowance = u64::MAX,
        }
    }

    fn plan_rate(&mut self, limit: f64, reserve: f64, nodes: f64, report_delay: f64) {
        let (remote_demand, remote_admitted) = self.remote_rates();
        let known = self.known_demand(report_delay).max(self.demand.min(min_reported(limit, nodes)));
        let all_known = known + remote_demand;
        let share = if all_known > limit { limit * known / all_known } else { known + (limit - all_known) / nodes };
        let allowance = with_margin(share).min(limit.ceil()) - sum(&self.past_admitted);
        self.allowance = whole(allowance).saturating_sub(self.current.admitted);

        let last_second = self.total_last_second();
        let gain = (FULL_GAIN_DELAY / report_delay * MAX_GAIN).clamp(1.0, MAX_GAIN);
        let wanted = limit + (gain * (limit - self.admitted - remote_admitted)).min(limit);
        let demand = self.demand + remote_demand;
        if last_second > limit && demand > wanted {
            self.odds = (wanted / demand).max(0.0);
        }

        self.reserve = (reserve / nodes).ceil();
        self.refill = (limit - last_second).max(0.0) / nodes * STEP_SECONDS;
    }

    /// The shares of all nodes add up to the rest: half of it is divided equally, and half by demand.
    fn plan_amount(&mut self, left: u64, unreported: u64, nodes: f64, report_delay: f64) {
        let known = self.known_demand(report_delay);
        let (remote_demand, _) = self.remote_rates();
        let all_known = known + remote_demand;
        let part = if all_known > 0.0 { f64::midpoint(1.0 / nodes, known / all_known) } else { 1.0 / nodes };

        // The others may have divided the rest without these requests.
        let steps = (steps_of(report_delay) + REPLY_STEPS).min(PAST_STEPS);
        let unknown = (sum(&self.past_admitted[..steps]) + self.current.admitted as f64).max(unreported as f64);

        let share = (left as f64 + unknown) * part;
        self.allowance = whole(share.ceil() - unknown).min(left);
        if remote_demand * report_delay < left as f64 {
            self.margin = whole(with_margin(share) - unknown).min(left).saturating_sub(self.allowance);
        }
    }

    /// The lowest demand that this node has reported within the last `report_delay`. Each other node has one of those
    /// reports, so all assume at least this demand.
    fn known_demand(&self, report_delay: f64) -> f64 {
        let reports = &self.past_reported[..=steps_of(report_delay).min(MAX_NEWS_STEPS - 1)];
        reports.iter().copied().fold(f32::MAX, f32::min).into()
    }

    /// Requests at this node in the last second, refused ones included.
    pub(crate) fn last_second(&self) -> f64 {
        sum(&self.past_arrived)
    }

    /// Requests at all nodes in the last second. A batch looks like a rush until it ends, so only this shows that a
    /// rate is exceeded.
    pub(crate) fn total_last_second(&self) -> f64 {
        self.last_second() + self.remotes.iter().map(|remote| remote.last_second).sum::<f64>()
    }

    /// Demand and admitted requests of all other nodes.
    fn remote_rates(&self) -> (f64, f64) {
        self.remotes.iter().fold((0.0, 0.0), |sums, remote| (sums.0 + remote.demand, sums.1 + remote.admitted))
    }

    pub(crate) fn total_demand(&self) -> f64 {
        self.demand + self.remote_rates().0
    }

    /// Approximate number of requests that all nodes have admitted in the last second.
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
            (Ok(index), false) => {
                self.remotes.remove(index);
            }
            (Err(_), false) => {}
        }
    }

    pub(crate) fn retain_remotes(&mut self, keep: impl FnMut(&Remote) -> bool) {
        self.remotes.retain(keep);
    }

    /// Requests left in this node's part of the burst.
    pub(crate) fn reserve_left(&self) -> u64 {
        whole(self.reserve - self.spent)
    }

    pub(crate) const fn has_jumped(&self) -> bool {
        self.has_jumped
    }

    /// The demand that the others know, and the step of that report.
    pub(crate) const fn reported(&self) -> (f64, u64) {
        (self.reported_demand, self.reported_step)
    }

    pub(crate) const fn on_reported(&mut self, demand: f64, step: u64) {
        self.reported_demand = demand;
        self.reported_step = step;
        self.has_jumped = false;
    }

    /// No node has had a request for some seconds, and the reserve is full.
    pub(crate) const fn is_idle(&self) -> bool {
        self.idle_steps >= IDLE_STEPS && self.remotes.is_empty() && self.spent == 0.0
    }
}

/// A number of requests, and three standard deviations of random arrivals.
fn with_margin(share: f64) -> f64 {
    (share + 3.0 * share.sqrt() + 2.0).floor()
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "rounds down, and to zero")]
fn whole(requests: f64) -> u64 {
    requests as u64
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "at most a second")]
fn steps_of(seconds: f64) -> usize {
    (seconds / STEP_SECONDS) as usize
}

fn push<const N: usize>(latest_first: &mut [f32; N], value: f32) {
    latest_first.copy_within(..N - 1, 1);
    latest_first[0] = value;
}

fn sum(values: &[f32]) -> f64 {
    values.iter().copied().map(f64::from).sum()
}
