//! Load balancing, retries and load shedding under simulated load, on virtual time.

mod call_tree;
mod cut_off;
mod load_balancing;
mod overload;
