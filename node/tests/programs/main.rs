//! Agents export to a real Prometheus and an OTLP receiver. `.ci/install` installs both.
//! Also the pipeline with traffic capture.

#[path = "../support/matrix.rs"]
mod matrix;
#[path = "../support/wait.rs"]
mod wait;

mod otlp;
mod pipeline;
mod prometheus;
mod services;
mod traced;
