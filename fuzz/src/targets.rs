//! What is fuzzed. Each target answers an input with a number; answers that differ show that it went another way.

mod chitchat;
mod documents;
mod enrollment;
mod envelope;
mod member;
mod mux;
mod notice;
mod path;
mod people;
mod quota;
mod record;
mod route;
mod swim;
mod token;

/// Runs one input and gives the answer's number. Panics where something that should hold does not.
pub(crate) type Run = Box<dyn FnMut(&[u8]) -> u64>;

pub(crate) struct Target {
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    /// The most memory that one input may take while it is looked at, in bytes.
    pub(crate) memory: usize,
    /// A short run that finds fewer different answers tries nothing.
    pub(crate) least_answers: usize,
    /// Good inputs to begin with.
    pub(crate) seeds: fn() -> Vec<Vec<u8>>,
    pub(crate) start: fn() -> Run,
}

pub(crate) const ALL: [Target; 13] = [
    envelope::TARGET,
    swim::TARGET,
    notice::TARGET,
    record::TARGET,
    chitchat::TARGET,
    member::TARGET,
    mux::TARGET,
    documents::TARGET,
    token::TARGET,
    enrollment::TARGET,
    path::TARGET,
    route::TARGET,
    quota::TARGET,
];
