//! Looks up the names of existing services without a pause. DNS runs on the gossip thread, so a slow response shows a stall.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use serde::Serialize;

const LOOKUP_INTERVAL: Duration = Duration::from_millis(5);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);
const SERVFAIL: u8 = 2;
pub(super) const NXDOMAIN: u8 = 3;

/// Results of the lookups.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct LookupReport {
    /// Responses that deny the name.
    pub nxdomain: u64,
    /// Responses that say that the agent does not know yet.
    pub servfail: u64,
    /// The slowest response, in milliseconds.
    pub slowest_ms: u128,
}

/// A thread that looks up names in rotation.
pub(super) struct Lookups {
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<LookupReport>,
}

impl Lookups {
    /// Lookups count from the first response on.
    pub(super) fn start(server: SocketAddr, services: Vec<String>) -> Self {
        let is_stopped = Arc::<AtomicBool>::default();
        let stop = Arc::clone(&is_stopped);

        let thread = thread::spawn(move || {
            let mut report = LookupReport::default();
            let mut has_responded = false;
            for service in services.iter().cycle().take_while(|_| !stop.load(Relaxed)) {
                let began = Instant::now();
                let code = response_code(server, service);
                if std::mem::replace(&mut has_responded, code.is_some()) {
                    report.slowest_ms = report.slowest_ms.max(began.elapsed().as_millis());
                }

                report.nxdomain += u64::from(code == Some(NXDOMAIN));
                report.servfail += u64::from(code == Some(SERVFAIL));
                thread::sleep(LOOKUP_INTERVAL);
            }
            report
        });
        Self { is_stopped, thread }
    }

    pub(super) fn stop(self) -> LookupReport {
        self.is_stopped.store(true, Relaxed);
        self.thread.join().expect("the lookups end")
    }
}

/// Asks for the AAAA record of a service, which opens no listener. `None` without a response.
pub(super) fn response_code(server: SocketAddr, service: &str) -> Option<u8> {
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in [service, "mesh", ""] {
        query.push(label.len().try_into().ok()?);
        query.extend(label.bytes());
    }
    query.extend([0, 28, 0, 1]);

    let socket = UdpSocket::bind("127.0.0.1:0").ok()?;
    socket.set_read_timeout(Some(LOOKUP_TIMEOUT)).ok()?;
    socket.connect(server).ok()?;
    socket.send(&query).ok()?;

    let mut response = [0; 512];
    socket.recv(&mut response).ok()?;
    Some(response[3] & 0x0f)
}
