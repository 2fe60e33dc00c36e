//! System tier: agents export to a real Prometheus and an OTLP receiver. `.ci/install` installs both.

mod otlp;
mod pair;
mod prometheus;
