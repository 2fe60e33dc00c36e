//! Requests over connections that are opened, cut, half-closed and reset at random, through two real agents: each answer
//! carries its request's nonce, and at the end both agents hold what they held before.
//!
//! All that happens is drawn from a seed: what each connection does, and what its requests ask of the service (the service
//! obeys: it resets, hangs up, answers early). How the threads interleave is not, and need not be: what is held to account
//! holds under every order.

mod census;
mod http1;
mod http1_client;
mod http1_server;
mod http2_client;
mod http2_server;
mod ledger;
mod order;
mod report;
mod session;
mod tcp;
mod websocket;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use census::Census;
pub use census::Held;
use ledger::{Kind, Ledger, Tally};
pub use report::ChurnReport;
use session::Session;

use crate::pair::{Offer, Pair, Services, addresses, listen};

/// What to play.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct ChurnPlan {
    /// Requests, connections of opaque TCP among them.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1_000..))]
    pub requests: u64,
    /// Seed of the random choices.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Connections at a time.
    #[arg(long, default_value_t = 48, value_parser = clap::value_parser!(u16).range(1..=400))]
    pub connections: u16,
}

/// One connection may take so long. Nothing that is asked for takes a tenth of it: whatever is still there was forgotten.
const SESSION: Duration = Duration::from_secs(30);
/// Requests before the first count, so that all that stays for good is there.
const WARM_UP: u64 = 500;

/// The ways into the caller's agent: to a service of HTTP/1.1, to one of HTTP/2, to the first again by an agent that finds out
/// what is spoken, to one of opaque TCP, and to one that speaks first, found out as well.
type Ways = [SocketAddr; 5];

/// Plays it.
///
/// # Panics
/// If the agents do not start, or do not find each other.
#[track_caller]
pub fn play(plan: &ChurnPlan) -> ChurnReport {
    let ledger = Arc::new(Ledger::default());
    let (services, offers) = serve(&ledger);
    let addresses = addresses();
    let mut agents = Pair::start(addresses, addresses, offers);
    let ways = ["http1", "http2", "detected", "tcp", "first"].map(|name| agents.listener(name));
    let started = Instant::now();
    let wave = |number: u64, requests: u64| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let seed = plan.seed.wrapping_mul(4).wrapping_add(number);
        runtime.block_on(drive(ways, Arc::clone(&ledger), requests, seed, plan.connections));
    };
    wave(0, WARM_UP);
    let warm = Census::at_rest(&agents, None);
    wave(1, plan.requests / 2);
    let half = Census::at_rest(&agents, Some(&warm));
    wave(2, plan.requests - plan.requests / 2);
    let whole = Census::at_rest(&agents, Some(&warm));
    let took = started.elapsed();
    let ended = agents.failures();
    drop(services);
    ChurnReport::new(plan, &ledger, &[warm, half, whole], ended, took)
}

/// So many requests, by as many connections at a time as it is said.
async fn drive(ways: Ways, ledger: Arc<Ledger>, requests: u64, seed: u64, connections: u16) {
    let left = Arc::new(AtomicU64::new(requests));
    let mut workers = JoinSet::new();
    for worker in 0..u64::from(connections) {
        let mut rng = StdRng::seed_from_u64(seed ^ worker.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let (ledger, left) = (Tally::new(Arc::clone(&ledger), Kind::Http1), Arc::clone(&left));
        workers.spawn(async move {
            let mut session = Session { ledger, left, rng: StdRng::seed_from_u64(rng.random()) };
            while session.left.load(Ordering::Relaxed) > 0 {
                let left = session.left.load(Ordering::Relaxed);
                let choice = rng.random_range(0..100);
                let ended = tokio::time::timeout(SESSION, session.play(ways, choice)).await;
                if ended.is_err() {
                    session.ledger.violation(format!("a connection of kind {choice} hangs; {left} requests are left"));
                }
            }
        });
    }
    workers.join_all().await;
}

impl Session {
    /// Opens one connection and plays it to its end.
    async fn play(&mut self, ways: Ways, choice: u32) {
        let [http1, http2, detected, tcp, first] = ways;
        let (to, kind) = match choice {
            0..35 => (http1, Kind::Http1),
            35..45 => (http2, Kind::Http1),
            45..55 => (detected, Kind::Http1),
            55..70 => (http1, Kind::Http2),
            70..80 => (http2, Kind::Http2),
            80..88 => (tcp, Kind::Tcp),
            88..94 => (first, Kind::ServerFirst),
            _ => (if choice.is_multiple_of(2) { http1 } else { http2 }, Kind::Upgrade),
        };
        self.ledger = self.ledger.of(kind);
        let Ok(stream) = TcpStream::connect(to).await else {
            self.ledger.violation(format!("the agent at {to} accepts no connection"));
            return tokio::time::sleep(Duration::from_secs(1)).await;
        };
        match kind {
            Kind::Http1 => http1_client::play(self, stream).await,
            Kind::Http2 => http2_client::play(self, stream).await,
            Kind::Tcp => tcp::play(self, stream, false).await,
            Kind::ServerFirst => tcp::play(self, stream, true).await,
            Kind::Upgrade => websocket::play(self, stream).await,
        }
    }
}

fn serve(ledger: &Arc<Ledger>) -> (Services, Vec<Offer>) {
    let ledger = Arc::clone(ledger);
    Services::start(move || async move {
        let [one, two, three, four] = std::array::from_fn(|_| Arc::clone(&ledger));
        let http1 = listen(move |stream| http1_server::serve(stream, Arc::clone(&one))).await;
        let http2 = listen(move |stream| http2_server::serve(stream, Arc::clone(&two))).await;
        let tcp = listen(move |stream| tcp::serve(stream, Arc::clone(&three), false)).await;
        let first = listen(move |stream| tcp::serve(stream, Arc::clone(&four), true)).await;
        vec![
            Offer { name: "http1", protocol: "http", port: 9001, address: http1 },
            Offer { name: "http2", protocol: "http2", port: 9002, address: http2 },
            Offer { name: "detected", protocol: "detect", port: 9003, address: http1 },
            Offer { name: "tcp", protocol: "tcp", port: 9004, address: tcp },
            Offer { name: "first", protocol: "detect", port: 9005, address: first },
        ]
    })
}
