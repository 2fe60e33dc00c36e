//! How soon a service that speaks first is heard, through two real agents with a long path between them.
//!
//! With no mesh, over such a path, a caller has the first byte two round trips after it began to dial: SYN and SYN-ACK, then ACK
//! and greeting. That figure is reckoned, not measured: no program can delay a SYN. Through the mesh the caller dials its own agent, and
//! over a connection between the agents that is open already one round trip is enough: the stream's head out, the greeting back.

mod relay;
mod relay_tcp;
mod report;

use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::builder::TypedValueParser as _;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::pair::{Offer, Pair, Services, addresses, listen};
use relay::{Carried, ECHO, Relay};
pub use report::{Carriage, Figure, FirstByteReport, Greeted};

const GREETING: &[u8] = b"220 hello, speak\r\n";
/// A greeting that takes longer is none.
const PATIENCE: Duration = Duration::from_secs(10);
/// Sent through the relay and back, one after the other.
const ECHOES: usize = 20;

/// What to measure.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct FirstBytePlan {
    /// The path's round trip, in milliseconds.
    // Between the two agents; half of it each way.
    #[arg(long = "rtt", value_name = "MS", default_value = "40",
        value_parser = clap::value_parser!(u64).range(2..=2_000).map(Duration::from_millis))]
    pub round_trip: Duration,
    /// Connections to each of two services, behind the first.
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub connections: u16,
}

/// Measures it.
///
/// # Panics
/// If the agents do not start, or do not find each other.
#[track_caller]
pub fn measure(plan: &FirstBytePlan) -> FirstByteReport {
    let carried = Arc::new(Carried::default());
    let (nodes, fronts) = (addresses(), addresses());
    let relay = Relay { delay: plan.round_trip / 2, fronts, nodes, carried: Arc::clone(&carried) };
    let (_services, offers) = serve(relay);
    let mut failed = Vec::new();
    let path = echo(nodes[0], fronts[1], &mut failed);
    let mut agents = Pair::start(nodes, fronts, offers.clone());
    let before = Carriage::of(&carried);
    // The first connection of all comes as soon as the caller's agent knows the services, and nothing has been asked before.
    let firsts: Vec<_> = offers.iter().map(|offer| first_byte(agents.listener(offer.name))).collect();
    let mut greeted = Vec::new();
    for (offer, first) in offers.iter().zip(firsts) {
        let further = (0..plan.connections).map(|_| first_byte(agents.listener(offer.name)));
        greeted.push(Greeted::new(offer, plan.round_trip, first, further.collect(), &mut failed));
    }
    let carriage = Carriage::of(&carried).since(before);
    failed.extend(agents.failures());
    FirstByteReport::new(plan, path, greeted, carriage, failed)
}

/// The relay, and two services that speak first.
fn serve(relay: Relay) -> (Services, Vec<Offer>) {
    Services::start(move || async move {
        relay.start().await.expect("the relay's ports are free");
        let address = listen(greet).await;
        vec![
            Offer { name: "declared", protocol: "tcp", port: 9001, address },
            Offer { name: "detected", protocol: "detect", port: 9002, address },
        ]
    })
}

/// Speaks as soon as it has accepted, and goes when the caller does.
async fn greet(mut stream: tokio::net::TcpStream) {
    if stream.write_all(GREETING).await.is_ok() {
        let _ = tokio::time::timeout(PATIENCE, stream.read(&mut [0])).await;
    }
}

/// From the beginning of `connect()` to the first byte of the greeting, which must be right.
fn first_byte(way: SocketAddr) -> Result<Duration, String> {
    let failed = |what: &str, error: &std::io::Error| format!("{way}: {what}: {error}");
    let begun = Instant::now();
    let mut stream = TcpStream::connect_timeout(&way, PATIENCE).map_err(|error| failed("connect", &error))?;
    stream.set_read_timeout(Some(PATIENCE)).map_err(|error| failed("connect", &error))?;
    let mut greeting = vec![0; GREETING.len()];
    stream.read_exact(&mut greeting[..1]).map_err(|error| failed("first byte", &error))?;
    let took = begun.elapsed();
    stream.read_exact(&mut greeting[1..]).map_err(|error| failed("greeting", &error))?;
    if greeting == GREETING { Ok(took) } else { Err(format!("{way}: a greeting of {greeting:?}")) }
}

/// The median of what datagrams take through the relay and back. They need no mesh, and show what the path is.
fn echo(here: Ipv4Addr, at: Ipv4Addr, failed: &mut Vec<String>) -> Duration {
    let once = || {
        let socket = UdpSocket::bind((here, 0))?;
        socket.connect((at, ECHO))?;
        socket.set_read_timeout(Some(PATIENCE))?;
        let begun = Instant::now();
        socket.send(b"echo")?;
        socket.recv(&mut [0; 64])?;
        Ok::<_, std::io::Error>(begun.elapsed())
    };
    let mut took: Vec<Duration> = Vec::new();
    for _ in 0..ECHOES {
        match once() {
            Ok(round_trip) => took.push(round_trip),
            Err(error) => failed.push(format!("an echo through the relay: {error}")),
        }
    }
    took.sort_unstable();
    took.get(took.len() / 2).copied().unwrap_or_default()
}
