//! The data plane of complete nodes over real sockets. Traffic that enters one node leaves at another, or fails with a cause.

// Test harness.
mod backend;
mod client;
mod frames;
#[path = "../support/matrix.rs"]
mod matrix;
mod nodes;
mod scratch;
#[path = "../support/wait.rs"]
mod wait;

mod accept_queue;
mod authorization;
mod bodies;
mod concurrency_limit;
mod defaults;
mod detection;
mod early_responses;
mod edge;
mod enrollment;
mod entry_points;
mod errors;
mod faults;
mod grpc;
mod guarded_releases;
mod headers;
mod health;
mod hedging;
mod hostile_applications;
mod hostile_clients;
mod http2;
mod inherited_deadlines;
mod instances;
mod invalid_requests;
mod outages;
mod pauses;
mod peers;
mod pipeline;
mod port_protection;
mod propagation;
mod quotas;
mod registry;
mod releases;
mod reports;
mod resets;
mod restarts;
mod results;
mod retries;
mod route_effects;
mod routed_protection;
mod routes;
mod routing;
mod sessions;
mod shared_connections;
mod shutdown;
mod source_address;
mod strict_health;
mod tcp;
mod telemetry;
mod udp;
mod websocket;
