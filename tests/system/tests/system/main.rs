//! System tier: real agents and programs on hosts in network namespaces. One test program runs them all in parallel.

mod address;
mod administration;
mod capture;
mod capture_choice;
mod carrier;
mod check;
mod churn;
mod container_bridge;
mod disk_faults;
mod examples;
mod experiments;
mod goodput;
mod headlines;
mod hostile;
mod hostile_member;
mod hosts;
mod identity;
mod instance_names;
mod large_mesh;
mod mesh;
mod names;
mod nat;
mod observability;
mod other_users;
mod pod_direct;
mod pod_dns;
mod pod_inbound;
mod pod_redirects;
mod pod_source;
mod policy;
mod quotas;
mod reach;
mod register;
mod reload;
mod resolvers;
mod restart;
mod route_cases;
mod shut_ports;
mod socks5;
mod trial;
mod virtual_hosts;

/// Tests that count failed requests under load share this lock. A test that needs two whole cores takes it alone.
static CPU: parking_lot::RwLock<()> = parking_lot::RwLock::new(());
