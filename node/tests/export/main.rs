//! Data for other tools: real agents with a real Prometheus, an OTLP receiver, and the trace context that programs get.

mod otlp;
mod pair;
mod prometheus;
mod propagation;
