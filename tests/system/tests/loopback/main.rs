//! Short runs of the benchmarks that need only two agents on loopback.

mod churn;
mod first_byte;
