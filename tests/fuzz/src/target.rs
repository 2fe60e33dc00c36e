//! Runs one input of a fuzz target within its memory limit.

use std::path::Path;
use std::slice::Chunks;
use std::{fs, io};

use memchr::memmem;
use peak_alloc::PeakAlloc;

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

/// Separates the messages in the input of a stateful target.
pub(crate) const SEPARATOR: &[u8] = b"<next>";

/// Handles one message, and returns whether the parser accepted it. Panics if a property does not hold.
pub(crate) type Run = Box<dyn FnMut(&[u8]) -> bool>;

/// A parser with its seeds and properties.
pub struct Target {
    /// The name for `cargo fuzz run`.
    pub name: &'static str,
    /// Generates the inputs that mutation starts from.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Maximum heap growth while one message is handled, in bytes.
    pub(crate) max_memory: usize,
    /// Maximum number of messages in one input; 1 if the target has no state.
    pub(crate) max_messages: usize,
    /// Creates the state. Each input gets a new one, so that a saved input reproduces its failure.
    pub(crate) start: fn() -> Run,
}

impl Target {
    /// Returns whether the parser accepted all messages of the input. Memory is counted for the whole process, so no
    /// other thread may be at work.
    ///
    /// # Panics
    /// If a property does not hold.
    pub fn check(&self, input: &[u8]) -> bool {
        let mut run = (self.start)();
        let mut is_accepted = true;
        let mut start = 0;

        for end in memmem::find_iter(input, SEPARATOR).take(self.max_messages - 1).chain([input.len()]) {
            ALLOCATOR.reset_peak_usage();
            let before = ALLOCATOR.current_usage();

            is_accepted &= run(&input[start..end]);

            let growth = ALLOCATOR.peak_usage().saturating_sub(before);
            assert!(growth <= self.max_memory, "{}: {} bytes took {growth} bytes of memory", self.name, end - start);
            start = end + SEPARATOR.len();
        }

        is_accepted
    }

    /// Adds the seeds to the default corpus directory of cargo-fuzz.
    pub fn write_seeds(&self) -> io::Result<()> {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(self.name);
        fs::create_dir_all(&corpus)?;

        for (index, seed) in (self.seeds)().iter().enumerate() {
            fs::write(corpus.join(format!("seed-{index}")), seed)?;
        }
        Ok(())
    }
}

/// Splits an input into at most 128 small reads, whose size varies with its length.
pub(crate) fn small_reads(input: &[u8]) -> Chunks<'_, u8> {
    input.chunks(1 + input.len() % 7 + input.len() / 128)
}
