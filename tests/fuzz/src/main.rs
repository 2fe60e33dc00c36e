//! Fuzzers of what peers send: no panic, no unbounded allocation, and whatever holds of each input holds.
//!
//! `starling-fuzz run all --seconds 60` mutates a kept corpus at random, but from a seed: one seed, one run. An input that
//! makes a target answer as none before it did is kept for further mutation; that stands in for coverage, which the stable
//! toolchain does not give. An input that breaks something is written down, and `starling-fuzz replay` runs it again.

mod targets;

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{fmt, fs, io, panic};

use anyhow::{Context, ensure};
use clap::{Parser, Subcommand};
use peak_alloc::PeakAlloc;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt, SeedableRng};
use targets::{Run, Target};

/// The most inputs that are mutated further.
const MAX_INPUTS: usize = 4_096;
/// The most that are kept in the repository, smallest first.
const MAX_SAVED_INPUTS: usize = 64;
/// None longer than this is kept there, in bytes.
const MAX_SAVED_LEN: usize = 4_096;

/// No input grows beyond this, in bytes.
const MAX_INPUT_LEN: usize = 70_000;
/// Numbers at which things break.
const EDGES: [u64; 12] =
    [0, 1, 2, 0x7f, 0x80, 0xff, 0x100, 0xffff, 0x1_0000, 0x7fff_ffff, 0xffff_ffff, 0x7fff_ffff_ffff_ffff];

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

/// Fuzzers of what peers send.
#[derive(Parser)]
struct Arguments {
    /// Where the corpora are, a directory for each target.
    #[arg(long, global = true, default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/corpus"))]
    corpus: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// What can be fuzzed.
    List,
    /// Runs a target, or `all`.
    Run {
        target: String,
        #[command(flatten)]
        limits: Limits,
        /// Write what was new into the corpus.
        #[arg(long)]
        keep: bool,
    },
    /// Runs one input again and says what came of it.
    Replay { target: String, file: PathBuf },
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    match arguments.command {
        Command::List => {
            for target in targets::ALL {
                println!("{:10} {}", target.name, target.about);
            }
        }
        Command::Run { target, limits, keep } => {
            for target in chosen(&target)? {
                let corpus = Corpus::load(&arguments.corpus.join(target.name), &(target.seeds)())?;
                if !run_and_report(&target, corpus, &limits, keep)? {
                    return Ok(ExitCode::FAILURE);
                }
            }
        }
        Command::Replay { target, file } => {
            let input = fs::read(&file).with_context(|| file.display().to_string())?;
            for target in chosen(&target)? {
                let (verdict, _) = measured(&target, &mut (target.start)(), &input);
                println!("{}: {verdict:?}", target.name);
                if !matches!(verdict, Verdict::Well(_)) {
                    return Ok(ExitCode::FAILURE);
                }
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn chosen(name: &str) -> anyhow::Result<Vec<Target>> {
    let chosen: Vec<Target> = targets::ALL.into_iter().filter(|target| name == "all" || target.name == name).collect();
    ensure!(!chosen.is_empty(), "there is no target '{name}'; see starling-fuzz list");
    Ok(chosen)
}

/// True if nothing broke, and the inputs got anywhere.
fn run_and_report(target: &Target, mut corpus: Corpus, limits: &Limits, keep: bool) -> anyhow::Result<bool> {
    let report = run(target, &mut corpus, limits);
    println!("{report}");
    if keep {
        corpus.save()?;
    }
    if let Some((input, verdict)) = &report.broken {
        let at = PathBuf::from(format!("{}-broken-{}", target.name, targets::of(input)));
        fs::write(&at, input)?;
        println!("{}: {verdict:?}\n  starling-fuzz replay {} {}", target.name, target.name, at.display());
    }
    let gets_somewhere = report.answers >= target.least_answers;
    if !gets_somewhere {
        println!("{}: it hardly gets anywhere", target.name);
    }
    Ok(report.broken.is_none() && gets_somewhere)
}

/// When to end, and where from.
#[derive(clap::Args)]
struct Limits {
    /// How long, for each.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// At most so many inputs of each.
    #[arg(long, default_value_t = u64::MAX)]
    runs: u64,
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// What came of one input.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    /// It was answered, this way.
    Well(u64),
    /// The target panicked: a bug, or something that should hold did not.
    Panic(String),
    /// It took more memory than it may, in bytes.
    Memory(usize),
}

struct Report {
    name: &'static str,
    seed: u64,
    runs: u64,
    took: Duration,
    /// The most that one input took, in bytes.
    memory: usize,
    answers: usize,
    broken: Option<(Vec<u8>, Verdict)>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, seed, runs, took, memory, answers, broken } = self;
        let verdict = if broken.is_some() { "BROKEN" } else { "well" };
        let (seconds, kib) = (took.as_secs_f64(), memory >> 10);
        write!(
            f,
            "{name}: {verdict}, {runs} inputs in {seconds:.1} s, {answers} answers, {kib} KiB at most, seed {seed}"
        )
    }
}

/// Runs what the corpus holds, then mutations of it, to the first that breaks something.
fn run(target: &Target, corpus: &mut Corpus, limits: &Limits) -> Report {
    // What a panic says is in the report.
    let hook = panic::take_hook();
    panic::set_hook(Box::new(|_| {}));
    let report = run_quietly(target, corpus, limits);
    panic::set_hook(hook);
    report
}

fn run_quietly(target: &Target, corpus: &mut Corpus, limits: &Limits) -> Report {
    let (start, time) = (Instant::now(), Duration::from_secs(limits.seconds));
    let mut rng = StdRng::seed_from_u64(limits.seed);
    let mut run = (target.start)();
    let mut report = Report {
        name: target.name,
        seed: limits.seed,
        runs: 0,
        took: Duration::ZERO,
        memory: 0,
        answers: 0,
        broken: None,
    };
    let mut kept = corpus.inputs().to_vec().into_iter();
    while report.runs < limits.runs && start.elapsed() < time {
        let input = kept.next().unwrap_or_else(|| mutate(corpus.pick(&mut rng), corpus.pick(&mut rng), &mut rng));
        report.runs += 1;
        let (verdict, memory) = measured(target, &mut run, &input);
        report.memory = report.memory.max(memory);
        match verdict {
            Verdict::Well(answer) => drop(corpus.on_answer(&input, answer)),
            broken => {
                report.broken = Some((input, broken));
                break;
            }
        }
    }
    report.took = start.elapsed();
    report.answers = corpus.answers();
    report
}

/// Runs one input. Gives also how much memory it took, in bytes.
fn measured(target: &Target, run: &mut Run, input: &[u8]) -> (Verdict, usize) {
    ALLOCATOR.reset_peak_usage();
    let before = ALLOCATOR.current_usage();
    let outcome = panic::catch_unwind(AssertUnwindSafe(|| run(input)));
    let memory = ALLOCATOR.peak_usage().saturating_sub(before);
    let verdict = match outcome {
        Err(panic) => Verdict::Panic(words(&*panic)),
        Ok(_) if memory > target.memory => Verdict::Memory(memory),
        Ok(answer) => Verdict::Well(answer),
    };
    (verdict, memory)
}

fn words(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(ToString::to_string);
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "something".to_owned())
}

/// Inputs that each made a target answer as none before did.
struct Corpus {
    directory: PathBuf,
    inputs: Vec<Vec<u8>>,
    /// The shortest input of each answer.
    answers: BTreeMap<u64, usize>,
}

impl Corpus {
    /// What is kept in a directory, if there is one, and the seeds that the target makes itself.
    fn load(directory: &Path, seeds: &[Vec<u8>]) -> io::Result<Self> {
        let mut inputs = seeds.to_vec();
        match fs::read_dir(directory) {
            Ok(entries) => {
                let mut paths: Vec<_> =
                    entries.map(|entry| entry.map(|entry| entry.path())).collect::<Result<_, _>>()?;
                paths.sort();
                for path in paths {
                    inputs.push(fs::read(path)?);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        Ok(Self { directory: directory.to_owned(), inputs, answers: BTreeMap::new() })
    }

    /// What it began with.
    fn inputs(&self) -> &[Vec<u8>] {
        &self.inputs
    }

    fn pick(&self, rng: &mut impl Rng) -> &[u8] {
        self.inputs.choose(rng).map_or(&[], |input| input)
    }

    /// Takes note of what came of an input. True if no other answered so.
    fn on_answer(&mut self, input: &[u8], answer: u64) -> bool {
        match self.answers.get(&answer) {
            Some(known) if self.inputs[*known].len() <= input.len() => false,
            Some(known) => {
                self.inputs[*known] = input.to_vec();
                false
            }
            None if self.inputs.len() < MAX_INPUTS => {
                self.answers.insert(answer, self.inputs.len());
                self.inputs.push(input.to_vec());
                true
            }
            None => false,
        }
    }

    /// How many different answers there were.
    fn answers(&self) -> usize {
        self.answers.len()
    }

    /// Writes the shortest inputs, one for each answer, in place of what was kept before.
    fn save(&self) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        for entry in fs::read_dir(&self.directory)? {
            fs::remove_file(entry?.path())?;
        }
        let mut kept: Vec<&Vec<u8>> = self.answers.values().map(|at| &self.inputs[*at]).collect();
        kept.retain(|input| input.len() <= MAX_SAVED_LEN);
        kept.sort_by_key(|input| input.len());
        for input in kept.into_iter().take(MAX_SAVED_INPUTS) {
            fs::write(self.directory.join(targets::of(input)), input)?;
        }
        Ok(())
    }
}

/// A changed copy of `input`; `other` is one that parts may come from.
fn mutate(input: &[u8], other: &[u8], rng: &mut impl Rng) -> Vec<u8> {
    let mut bytes = input.to_vec();
    for _ in 0..1 << rng.random_range(0..4) {
        change(&mut bytes, other, rng);
    }
    bytes.truncate(MAX_INPUT_LEN);
    bytes
}

fn change(bytes: &mut Vec<u8>, other: &[u8], rng: &mut impl Rng) {
    if bytes.is_empty() {
        bytes.extend_from_slice(&other[..other.len().min(64)]);
        bytes.push(rng.random());
        return;
    }
    let at = rng.random_range(0..bytes.len());
    match rng.random_range(0..11) {
        0 => bytes[at] ^= 1 << rng.random_range(0..8),
        1 => bytes[at] = rng.random(),
        2 => bytes[at] = bytes[at].wrapping_add(rng.random_range(0..3)).wrapping_sub(1),
        3 => number(bytes, at, rng),
        4 => bytes.insert(at, rng.random()),
        5 => drop(bytes.drain(at..(at + rng.random_range(1..17)).min(bytes.len()))),
        6 => bytes.truncate(at),
        7 => {
            // The same once more.
            let end = (at + rng.random_range(1..65)).min(bytes.len());
            let part = bytes[at..end].to_vec();
            bytes.splice(at..at, part);
        }
        8 if !other.is_empty() => {
            // Another's end.
            let from = rng.random_range(0..other.len());
            bytes.truncate(at);
            bytes.extend_from_slice(&other[from..]);
        }
        9 if !other.is_empty() => {
            // Another's middle.
            let from = rng.random_range(0..other.len());
            let end = (from + rng.random_range(1..65)).min(other.len());
            let over = (at + (end - from)).min(bytes.len());
            bytes.splice(at..over, other[from..end].iter().copied());
        }
        _ => {
            let count = *[1, 16, 300, 5_000].choose(rng).unwrap_or(&1);
            let byte = rng.random();
            bytes.splice(at..at, std::iter::repeat_n(byte, count));
        }
    }
}

/// Writes a number over what is there, in one of the ways that numbers travel.
fn number(bytes: &mut Vec<u8>, at: usize, rng: &mut impl Rng) {
    let value = match EDGES.choose(rng) {
        Some(edge) if rng.random_bool(0.8) => *edge,
        _ => u64::MAX,
    };
    let width = *[1, 2, 4, 8, 0].choose(rng).unwrap_or(&1);
    let encoded = match width {
        0 => varint(value),
        width if rng.random_bool(0.5) => value.to_le_bytes()[..width].to_vec(),
        width => value.to_be_bytes()[8 - width..].to_vec(),
    };
    let end = (at + encoded.len()).min(bytes.len());
    bytes.splice(at..end, encoded);
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    loop {
        let byte = (value & 0x7f) as u8;
        value >>= 7;
        if value == 0 {
            bytes.push(byte);
            return bytes;
        }
        bytes.push(byte | 0x80);
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn of_each_answer_the_shortest_input_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let mut corpus = Corpus::load(directory.path(), &[]).unwrap();
        assert!(corpus.on_answer(b"long", 1));
        assert!(!corpus.on_answer(b"s", 1));
        assert!(corpus.on_answer(b"other", 2));
        corpus.save().unwrap();
        let again = Corpus::load(directory.path(), &[b"seed".to_vec()]).unwrap();
        let mut inputs = again.inputs().to_vec();
        inputs.sort();
        assert_eq!(inputs, [b"other".to_vec(), b"s".to_vec(), b"seed".to_vec()]);
    }

    #[test]
    fn one_seed_makes_one_series_and_nothing_grows_without_bound() {
        let series = |seed| {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut input = b"something to begin with".to_vec();
            for _ in 0..2_000 {
                input = mutate(&input, b"and something else", &mut rng);
                assert!(input.len() <= MAX_INPUT_LEN);
            }
            input
        };
        assert_eq!(series(1), series(1));
        assert_ne!(series(1), series(2));
    }

    #[test]
    fn numbers_travel_as_protobuf_writes_them() {
        assert_eq!(varint(0), [0]);
        assert_eq!(varint(300), [0xac, 0x02]);
        assert_eq!(varint(u64::MAX).len(), 10);
    }
}
