//! The services that the tests call through a [`Pair`].

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::Command;
use std::thread;
use std::time::Duration;

use starling_launcher::{Pair, PairPlan};

pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);
pub(crate) const TRACE: &str = "80f198ee56343ba864fe8b2a57d3eff7";
pub(crate) const SPAN: &str = "e457b5a2e4d86bd1";

/// A pair whose server offers three running programs.
pub(crate) fn plan() -> PairPlan {
    let mut plan = PairPlan::new(env!("CARGO_BIN_EXE_starling")).unwrap();

    for (service, protocol) in [("orders", "http"), ("stock", "http"), ("db", "tcp")] {
        let program = TcpListener::bind((plan.server.ip(), 0)).unwrap();
        plan.offer(service, protocol, program.local_addr().unwrap()).unwrap();
        thread::spawn(move || serve(&program));
    }
    plan
}

/// Body of the response.
pub(crate) fn call(pair: &Pair, service: &str, path: &str, headers: &[&str]) -> String {
    let headers: Vec<_> = headers.iter().flat_map(|header| ["-H", header]).collect();
    curl(&format!("http://{}{path}", pair.listeners[service]), &headers)
}

pub(crate) fn curl(url: &str, arguments: &[&str]) -> String {
    let output = Command::new("curl").args(["-s", "--noproxy", "*", "-m", "20", url]).args(arguments).output();
    String::from_utf8(output.expect("curl: run .ci/install").stdout).unwrap()
}

/// Responds with the head of the request. `/hang` gets no response.
fn serve(listener: &TcpListener) {
    for mut stream in listener.incoming().flatten() {
        thread::spawn(move || {
            let mut lines = BufReader::new(stream.try_clone().unwrap()).lines().map_while(Result::ok);
            let head = lines.by_ref().take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
            if head.starts_with("GET /hang") {
                lines.for_each(drop);
            } else if !head.is_empty() {
                _ = write!(
                    stream,
                    "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{head}",
                    head.len()
                );
            }
        });
    }
}
