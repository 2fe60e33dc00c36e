//! The seed of the tests that run random sequences of commands.

const VARIABLE: &str = "SEQUENCES_SEED";
/// Variables that change the number of sequences.
const CASE_VARIABLES: [&str; 2] = ["ALL_CASES", "PROPTEST_CASES"];

/// The seed of one test. If the test panics, a drop prints the command that repeats it.
pub(crate) struct Seed {
    /// `None` selects the fixed sequences of the test.
    pub(crate) value: Option<u64>,
}

impl Seed {
    pub(crate) fn from_environment() -> Self {
        let parse = |text: String| text.parse().unwrap_or_else(|_| panic!("{VARIABLE} is '{text}', not a number"));
        Self { value: std::env::var(VARIABLE).ok().map(parse) }
    }
}

impl Drop for Seed {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }

        let assignment = |name| Some(format!("{name}={} ", std::env::var(name).ok()?));
        let variables: String = CASE_VARIABLES.into_iter().chain([VARIABLE]).filter_map(assignment).collect();

        // The test harness names each thread after its test.
        let thread = std::thread::current();
        eprintln!("to repeat: {variables}cargo test --test loopback {}", thread.name().unwrap_or_default());
    }
}
