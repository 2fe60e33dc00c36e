//! Opaque TCP for the churn test. The client sends a line with its [`RequestSpec`]; then both sides send the repeated nonce.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;

use super::counters::{Counters, Outcome, Session};
use super::http1::{Framing, ReadError, Reader, reset};
use super::spec::RequestSpec;

const GREETING: &[u8] = b"hello\r\n";
/// The service closes connections without a request after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn serve(stream: TcpStream, counters: Arc<Counters>, speaks_first: bool) {
    let (mut reader, mut writer) = Reader::split(stream);
    if speaks_first && writer.write_all(GREETING).await.is_err() {
        return;
    }
    let Ok(Ok(line)) = tokio::time::timeout(IDLE_TIMEOUT, reader.line()).await else { return };
    let Some(spec) = RequestSpec::parse(&line) else {
        return counters.violation(format!("the TCP service got the invalid line {line:?}"));
    };
    counters.check_unique(spec.nonce);
    let body = spec.response_body();
    if spec.action.resets_tcp() {
        let _ = writer.write_all(&body[..body.len() / 2]).await;
        return reset(writer);
    }
    // Send and receive concurrently.
    let (read, sent) = tokio::join!(reader.body(Framing::ToClose, spec.nonce, usize::MAX), async {
        writer.write_all(&body).await?;
        writer.shutdown().await
    });
    match read {
        // After a write that reported a reset, a read returns the end of the stream.
        Ok(seen) if sent.is_err() && seen < spec.request_len => counters.count(Outcome::Unserved),
        Ok(seen) if seen == spec.request_len => counters.count(Outcome::Served),
        Ok(seen) => counters.violation(format!(
            "{}: {seen} of {} bytes arrived before a regular close",
            spec.name(),
            spec.request_len
        )),
        Err(ReadError::Invalid(message)) => counters.violation(format!("{}: the service read {message}", spec.name())),
        Err(_) => counters.count(Outcome::Unserved),
    }
}

pub(super) async fn run_client(session: &mut Session, stream: TcpStream, speaks_first: bool) {
    session.begin();
    let spec = RequestSpec::random(&mut session.rng, true);
    if session.percent(10) {
        // Leave the connection unused.
        session.counters.count(Outcome::Cut);
        return;
    }
    let (mut reader, mut writer) = Reader::split(stream);
    if speaks_first {
        match reader.line().await {
            Ok(line) if line == "hello" => {}
            Ok(line) => return session.counters.violation(format!("wrong greeting {line:?}")),
            // The service always sends its greeting, so this is a collateral failure.
            Err(_) => return session.counters.failed(None, true),
        }
    }
    if writer.write_all(format!("{}\n", spec.path()).as_bytes()).await.is_err() {
        return session.counters.failed(None, !spec.action.resets_tcp());
    }
    exchange(session, reader, writer, spec, spec.response_len, 15).await;
}

/// Sends the request body, and concurrently reads `expected` bytes. In `cuts` percent of the calls, sends a part and resets.
pub(super) async fn exchange(
    session: &mut Session,
    mut reader: Reader,
    mut writer: OwnedWriteHalf,
    spec: RequestSpec,
    expected: usize,
    cuts: u32,
) {
    let body = spec.request_body();
    if session.percent(cuts) {
        let part = session.rng.random_range(0..body.len());
        let _ = writer.write_all(&body[..part]).await;
        // A FIN would look like the regular end of the data.
        reset(writer);
        return session.counters.count(Outcome::Cut);
    }
    let (sent, read) = tokio::join!(
        async {
            writer.write_all(&body).await?;
            writer.shutdown().await
        },
        reader.body(Framing::ToClose, spec.nonce, usize::MAX)
    );
    match read {
        // After a write that reported a reset, a read returns the end of the stream.
        Ok(seen) if sent.is_err() && seen < expected => session.counters.count(Outcome::Broken),
        Ok(seen) if seen == expected => session.counters.count(Outcome::Completed),
        Ok(seen) => {
            let message = format!(
                "{}: {seen} of {expected} bytes arrived before a regular close ({:?})",
                spec.name(),
                spec.action
            );
            session.counters.violation(message);
        }
        Err(ReadError::Invalid(message)) => session.counters.violation(format!("{}: {message}", spec.name())),
        Err(_) => session.counters.failed(None, !spec.action.resets_tcp()),
    }
}
