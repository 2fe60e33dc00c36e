//! The multiplier by which delays grow with the mesh: the number of members divided by 500, rounded up.

use std::time::{Duration, Instant};

use starling_proto::size_factor;

/// The highest factor is kept for this time, so that it outlasts a partition.
const HOLD_TIME: Duration = Duration::from_hours(1);

/// The [`size_factor`] of the mesh.
#[derive(Debug)]
pub(crate) struct SizeFactor {
    highest: u32,
    until: Instant,
}

impl SizeFactor {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { highest: 1, until: now }
    }

    pub(crate) const fn get(&self) -> u32 {
        self.highest
    }

    /// Notes the number of members that are up, or that a join has named.
    pub(crate) fn observe(&mut self, members: usize, now: Instant) {
        let factor = size_factor(members);
        if factor >= self.highest || now >= self.until {
            self.highest = factor;
            self.until = now + HOLD_TIME;
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)]
mod tests {
    use super::*;

    #[test]
    fn factor_rises_at_once_and_falls_after_an_hour() {
        let start = Instant::now();
        let mut factor = SizeFactor::new(start);

        for (minute, members, expected) in [(0, 500, 1), (1, 501, 2), (2, 9_999, 4), (61, 700, 4), (62, 700, 2)] {
            factor.observe(members, start + Duration::from_mins(minute));
            assert_eq!(factor.get(), expected, "{members} members after {minute} minutes");
        }
    }
}
