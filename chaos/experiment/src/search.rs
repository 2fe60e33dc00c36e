//! The search for failures with random faults, without I/O. `docs/reference/chaos-search.md` describes it.
//!
//! A [`SearchFile`] gives the [`Schedule`] of each round, and writes it as an ordinary scenario. A [`RoundResult`] judges
//! the run of that scenario. [`shrink`] looks for a shorter schedule that fails in the same way.

mod file;
mod generator;
mod options;
mod result;
mod schedule;
mod shrink;
mod split_mix;
mod steps;
#[cfg(test)]
mod tests;

pub use self::file::SearchFile;
pub use self::result::{ReportedCheck, RoundResult};
pub use self::schedule::Schedule;
pub use self::shrink::{Purpose, Replay, Replayer, Shrunk, shrink};
pub(crate) use self::split_mix::SplitMix64;
