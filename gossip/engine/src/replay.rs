//! Detects replayed packets and notices by their counters.

use starling_proto::Generation;

/// Replay protection for one sender: each (generation, counter) is accepted once.
///
/// A sliding window as in RFC 4303, section 3.4.3, of `64 * WORDS` counters below the highest. Older counters are
/// refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReplayWindow<const WORDS: usize> {
    generation: Generation,
    /// The highest accepted counter, or the floor.
    highest: u64,
    /// Counters up to this one are refused.
    floor: u64,
    /// One bit per counter, at `counter % SIZE`.
    seen: [u64; WORDS],
}

/// Why a counter is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stale {
    /// The counter belongs to an earlier generation.
    Generation,
    /// Seen before, not above the floor, or older than the window.
    Counter,
}

impl<const WORDS: usize> ReplayWindow<WORDS> {
    const SIZE: u64 = 64 * WORDS as u64;

    /// Accepts counters above `floor` in `generation`, and all counters of later generations.
    pub(crate) const fn new(generation: Generation, floor: u64) -> Self {
        Self { generation, highest: floor, floor, seen: [0; WORDS] }
    }

    pub(crate) const fn generation(&self) -> Generation {
        self.generation
    }

    /// The highest accepted counter, or the floor.
    pub(crate) const fn highest(&self) -> u64 {
        self.highest
    }

    /// Checks a counter without accepting it.
    pub(crate) fn check(&self, generation: Generation, counter: u64) -> Result<(), Stale> {
        if generation < self.generation {
            return Err(Stale::Generation);
        }
        if generation > self.generation {
            return if counter > 0 { Ok(()) } else { Err(Stale::Counter) };
        }
        let too_old = self.highest.saturating_sub(counter) >= Self::SIZE;
        let (word, bit) = Self::bit_of(counter);
        // Bits above the highest counter are left over from counters that fell out of the window.
        let seen = counter <= self.highest && self.seen[word] & bit != 0;
        if counter <= self.floor || too_old || seen { Err(Stale::Counter) } else { Ok(()) }
    }

    /// Accepts a counter that passes [`Self::check`]. In a later generation, all counters below the first accepted one
    /// are refused: their packets may have been captured before this node knew the generation.
    pub(crate) fn accept(&mut self, generation: Generation, counter: u64) -> Result<(), Stale> {
        self.check(generation, counter)?;
        if generation > self.generation {
            *self = Self::new(generation, counter - 1);
        }
        self.advance(counter);
        let (word, bit) = Self::bit_of(counter);
        self.seen[word] |= bit;
        Ok(())
    }

    /// Moves the window up to `counter` and clears the bits of counters that enter it.
    fn advance(&mut self, counter: u64) {
        let steps = counter.saturating_sub(self.highest);
        if steps >= Self::SIZE {
            self.seen = [0; WORDS];
        } else {
            for step in 1..=steps {
                let (word, bit) = Self::bit_of(self.highest + step);
                self.seen[word] &= !bit;
            }
        }
        self.highest = self.highest.max(counter);
    }

    #[allow(clippy::cast_possible_truncation)]
    const fn bit_of(counter: u64) -> (usize, u64) {
        let at = counter % Self::SIZE;
        ((at / 64) as usize, 1 << (at % 64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    const G: Generation = Generation(5);

    #[test]
    fn each_counter_is_accepted_once() {
        let mut window = ReplayWindow::<1>::new(G, 10);
        for (counter, good) in [(10, false), (11, true), (11, false), (13, true), (12, true), (12, false), (9, false)] {
            assert_eq!(window.accept(G, counter).is_ok(), good, "{counter}");
        }
    }

    #[test]
    fn counter_below_the_window_is_refused() {
        let mut window = ReplayWindow::<1>::new(G, 0);
        assert!(window.accept(G, 100).is_ok());
        assert_eq!(window.accept(G, 36), Err(Stale::Counter));
        assert_eq!(window.accept(G, 37), Ok(()));
        assert!(window.accept(G, u64::MAX).is_ok());
        assert_eq!(window.accept(G, 101), Err(Stale::Counter));
    }

    #[test]
    fn counter_is_not_confused_with_one_that_left_the_window() {
        let mut window = ReplayWindow::<1>::new(G, 0);
        assert!(window.accept(G, 10).is_ok());
        assert!(window.accept(G, 74).is_ok());
        assert!(window.accept(G, 138).is_ok());
    }

    #[test]
    fn higher_generation_resets_the_window() {
        let mut window = ReplayWindow::<1>::new(G, 10);
        assert!(window.accept(Generation(6), 5).is_ok());
        assert_eq!(window.accept(Generation(6), 5), Err(Stale::Counter));
        assert_eq!(window.accept(Generation(6), 4), Err(Stale::Counter));
        assert_eq!(window.accept(Generation(6), 6), Ok(()));
        assert_eq!(window.accept(G, 11), Err(Stale::Generation));
        assert_eq!(window.check(Generation(7), 0), Err(Stale::Counter));
    }

    proptest! {
        #[test]
        fn no_counter_is_accepted_twice(counters in proptest::collection::vec(0_u64..400, 0..300)) {
            let mut window = ReplayWindow::<2>::new(G, 3);
            let mut accepted = BTreeSet::new();
            let mut highest = 3;
            for counter in counters {
                let good = counter > 3 && !accepted.contains(&counter) && counter + 128 > highest;
                prop_assert_eq!(window.accept(G, counter).is_ok(), good, "{}", counter);
                if good {
                    accepted.insert(counter);
                    highest = highest.max(counter);
                }
            }
            prop_assert_eq!(window.highest(), highest);
        }
    }
}
