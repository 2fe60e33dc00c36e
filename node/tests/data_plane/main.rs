//! The data plane of whole nodes over real sockets: what goes in at one node comes out at another, or is said to have
//! failed, and why.

mod authorization;
mod backend;
mod caller;
mod frames;
mod health;
mod hosts;
mod process;

mod bodies;
mod detect;
mod drain;
mod early;
mod edge;
mod enrollment;
mod errors;
mod external_hosts;
mod fields;
mod grpc;
mod handover;
mod hedging;
mod hostile_applications;
mod hostile_clients;
mod http2;
mod http2_resets;
mod identity;
mod interim;
mod limit;
mod limits;
mod malformed;
mod own_restart;
mod resilience;
mod response_heads;
mod retries;
mod routes;
mod session_affinity;
mod smuggling;
mod tcp;
mod telemetry;
mod trailers;
mod udp;
mod uploads;
mod vanish;
mod ways;
mod websocket;
