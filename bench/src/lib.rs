//! What the benchmarks of `benches/` are made of: the parts of a request's way, each with what it needs at hand.

mod decisions;
mod heads;
mod quota;
mod routes;

pub use decisions::{Authorization, Resilience};
pub use heads::{GET, Heads};
pub use quota::RateLimit;
pub use routes::Routes;
