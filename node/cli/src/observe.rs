//! Commands that show traffic, events, logs and traces.

mod breakdown;
pub(crate) mod edges;
pub(crate) mod events;
pub(crate) mod logs;
pub(crate) mod mesh;
pub(crate) mod search;
pub(crate) mod stat;
pub(crate) mod tap;
pub(crate) mod top;
pub(crate) mod trace;
