//! A limit as it applies now: the remaining budget of each key, and when a key must be reported to the other nodes.

use std::sync::Arc;

use crate::counter::Counter;
use crate::counters::Group;
use crate::document::{Allotment, Limit};
use crate::meter::{Budget, Meter, min_reported};

/// A limit, with its current window and the part of it that applies during a network partition.
#[derive(Debug)]
pub(crate) struct Terms {
    pub(crate) limit: Arc<Limit>,
    /// Part of the limit for this side of a partition.
    pub(crate) part: f64,
    /// Unix seconds; 0 for a rate.
    pub(crate) window_end: u64,
}

impl Terms {
    /// The rest of the amount. Each side of a partition gets its part of the amount that was left before.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a part of an amount")]
    pub(crate) fn left(&self, key: u64, counter: &Counter) -> u64 {
        let requests = self.limit.allotment(key).requests;
        if self.part >= 1.0 || requests == Allotment::UNLIMITED.requests {
            return requests.saturating_sub(counter.used);
        }

        let withheld = requests.saturating_sub(counter.used_before_partition) as f64 * (1.0 - self.part);
        requests.saturating_sub(withheld as u64).saturating_sub(counter.used)
    }

    pub(crate) fn budget(&self, key: u64, counter: &Counter) -> Budget {
        let allotment = self.limit.allotment(key);
        if allotment == Allotment::UNLIMITED {
            return Budget::Unlimited;
        }
        if self.limit.is_amount() {
            return Budget::Amount { left: self.left(key, counter), unreported: counter.unreported };
        }

        let Allotment { requests, burst } = allotment;
        Budget::Rate { limit: requests as f64 * self.part, reserve: (burst - requests) as f64 * self.part }
    }

    pub(crate) fn plan(&self, key: u64, counter: &mut Counter, group: &Group) {
        let budget = self.budget(key, counter);
        if let Some(meter) = &mut counter.meter {
            meter.plan(budget, group.reachable, group.report_delay);
        }
    }

    /// Requests of a key in this second or window, on all nodes.
    pub(crate) fn use_of(&self, counter: &Counter) -> f64 {
        match &counter.meter {
            Some(meter) if !self.limit.is_amount() => meter.total_admitted(),
            _ => counter.used as f64,
        }
    }
}

/// The demand to report, and whether the key is close enough to its limit to be reported in every round.
pub(crate) fn reported_demand(budget: Budget, meter: &Meter, group: &Group) -> (f64, bool) {
    let [demand, ..] = meter.rates();
    match budget {
        Budget::Rate { limit, .. } if demand < min_reported(limit, group.reachable as f64) => (0.0, false),
        Budget::Rate { limit, .. } => {
            let is_exceeded = meter.total_last_second() > limit;
            let reported = if is_exceeded { demand } else { demand.min(meter.last_second()) };
            (reported, meter.total_demand() >= limit / 2.0)
        }
        Budget::Amount { left, .. } => (demand, left > 0 && 2.0 * meter.total_demand() >= left as f64),
        Budget::Unlimited => (0.0, false),
    }
}

/// Whether the key must be reported before the next regular round.
pub(crate) fn is_urgent(budget: Budget, meter: &Meter, group: &Group) -> bool {
    match budget {
        Budget::Rate { .. } => meter.has_jumped() && reported_demand(budget, meter, group).0 > 0.0,
        Budget::Amount { left, unreported } => {
            let is_large = 4.0 * unreported as f64 * group.reachable as f64 >= left as f64;
            unreported > 0 && (is_large || 2.0 * meter.total_demand() >= left as f64)
        }
        Budget::Unlimited => false,
    }
}
