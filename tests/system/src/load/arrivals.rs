//! The times at which a load sends its requests.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Arrivals {
    Even { rate: u32, lasts: Duration },
    Poisson { phases: Vec<LoadPhase>, seed: u64 },
}

/// A period with a constant mean rate.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct LoadPhase {
    /// Duration of the phase.
    pub lasts: Duration,
    /// Requests per second.
    pub rate: f64,
}

impl Arrivals {
    pub(super) fn duration(&self) -> Duration {
        match self {
            Self::Even { lasts, .. } => *lasts,
            Self::Poisson { phases, .. } => phases.iter().map(|phase| phase.lasts).sum(),
        }
    }

    /// The time of each request, since the start of the load.
    pub(super) fn schedule(&self) -> Vec<Duration> {
        match self {
            Self::Even { rate, lasts } => {
                (0..u64::MAX).map(|number| Duration::from_secs(number) / *rate).take_while(|at| at < lasts).collect()
            }
            Self::Poisson { phases, seed } => poisson(phases, *seed),
        }
    }
}

fn poisson(phases: &[LoadPhase], seed: u64) -> Vec<Duration> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut schedule = Vec::new();
    let mut end = Duration::ZERO;

    for phase in phases {
        let mut at = end;
        end += phase.lasts;

        loop {
            // 1 - u is never 0.
            at += Duration::from_secs_f64(-(1.0 - rng.random::<f64>()).ln() / phase.rate);
            if at >= end {
                break;
            }
            schedule.push(at);
        }
    }
    schedule
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn even_arrivals_start_at_once_and_exclude_the_end() {
        let arrivals = Arrivals::Even { rate: 4, lasts: Duration::from_secs(1) };
        assert_eq!(arrivals.schedule(), [0, 250, 500, 750].map(Duration::from_millis));
    }

    #[test]
    fn poisson_arrivals_have_the_rate_of_their_phase_and_are_reproducible() {
        let phase = |seconds, rate| LoadPhase { lasts: Duration::from_secs(seconds), rate };
        let phases = [phase(10, 600.0), phase(20, 1_500.0), phase(5, 600.0)];

        let schedule = poisson(&phases, 3);
        assert_eq!(schedule, poisson(&phases, 3));
        assert!(schedule.is_sorted());

        // The tolerances are four standard deviations.
        for (seconds, expected, tolerance) in [(0..10, 6_000, 310), (10..30, 30_000, 700), (30..35, 3_000, 220)] {
            let count = schedule.iter().filter(|at| seconds.contains(&at.as_secs())).count();
            assert!(count.abs_diff(expected) < tolerance, "{count} in {seconds:?}");
        }
    }
}
