//! `serve ADDRESS` answers gRPC calls with each of their messages, as they come. `call ADDRESS STREAMS MESSAGES SECONDS` makes calls of so many messages
//! each, the next message when the last one is answered, over one connection, and prints how many were answered and how long they took, as JSON.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use h2::{RecvStream, SendStream, client, server};
use http::{HeaderMap, Request, Response};
use tokio::net::{TcpListener, TcpStream};

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A message with its prefix: not compressed, then its length.
const MESSAGE: &[u8] = &{
    let mut message = [7; 5 + 64];
    (message[0], message[1], message[2], message[3], message[4]) = (0, 0, 0, 0, 64);
    message
};

fn main() -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let words: Vec<String> = std::env::args().skip(1).collect();
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["serve", address] => runtime.block_on(serve(address.parse()?)),
        ["call", address, streams, messages, seconds] => {
            let until = Instant::now() + Duration::from_secs(seconds.parse()?);
            runtime.block_on(call(address.parse()?, streams.parse()?, messages.parse()?, until))
        }
        _ => Err("serve ADDRESS | call ADDRESS STREAMS MESSAGES SECONDS".into()),
    }
}

/// Reads the messages of a stream.
struct Messages {
    recv: RecvStream,
    rest: BytesMut,
}

impl Messages {
    fn new(recv: RecvStream) -> Self {
        Self { recv, rest: BytesMut::new() }
    }

    /// The next message, with its prefix; `None`: no more follow.
    async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            if let Some(prefix) = self.rest.first_chunk::<5>() {
                let length = 5 + u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
                if self.rest.len() >= length {
                    return Ok(Some(self.rest.split_to(length).freeze()));
                }
            }
            let Some(data) = self.recv.data().await else {
                return if self.rest.is_empty() { Ok(None) } else { Err("half a message".into()) };
            };
            let data = data?;
            self.recv.flow_control().release_capacity(data.len())?;
            self.rest.extend_from_slice(&data);
        }
    }
}

async fn serve(address: SocketAddr) -> Result<(), Failure> {
    let listener = TcpListener::bind(address).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        tokio::spawn(async move {
            let mut connection = server::handshake(stream).await?;
            while let Some(request) = connection.accept().await {
                let (request, mut respond) = request?;
                let answer = Response::builder().header("content-type", "application/grpc").body(())?;
                let send = respond.send_response(answer, false)?;
                tokio::spawn(echo(Messages::new(request.into_body()), send));
            }
            Ok::<_, Failure>(())
        });
    }
}

async fn echo(mut messages: Messages, mut send: SendStream<Bytes>) -> Result<(), Failure> {
    while let Some(message) = messages.next().await? {
        send.send_data(message, false)?;
    }
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", "0".parse()?);
    Ok(send.send_trailers(trailers)?)
}

async fn call(address: SocketAddr, streams: usize, messages: usize, until: Instant) -> Result<(), Failure> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (client, connection) = client::handshake(stream).await?;
    tokio::spawn(connection);
    let began = Instant::now();
    let callers: Vec<_> =
        (0..streams).map(|_| tokio::spawn(call_until(client.clone(), address, messages, until))).collect();
    let mut took = Vec::new();
    for caller in callers {
        took.append(&mut caller.await??);
    }
    let seconds = began.elapsed().as_secs_f64();
    took.sort_unstable();
    let at = |part: usize| took.get(took.len() * part / 1_000).map_or(0, Duration::as_micros);
    println!(
        r#"{{"answered": {}, "seconds": {seconds}, "p50": {}, "p99": {}, "p999": {}}}"#,
        took.len(),
        at(500),
        at(990),
        at(999)
    );
    Ok(())
}

/// Makes one call after the other; how long each message took.
async fn call_until(
    mut client: client::SendRequest<Bytes>,
    address: SocketAddr,
    messages: usize,
    until: Instant,
) -> Result<Vec<Duration>, Failure> {
    let mut took = Vec::new();
    while Instant::now() < until {
        client = client.ready().await?;
        let request = Request::post(format!("http://{address}/bench.Echo/Call"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        let mut began = Instant::now();
        let (answer, mut send) = client.send_request(request, false)?;
        send.send_data(Bytes::from_static(MESSAGE), messages == 1)?;
        let mut answers = Messages::new(answer.await?.into_body());
        for left in (0..messages).rev() {
            if answers.next().await?.as_deref() != Some(MESSAGE) {
                return Err("another message came than was sent".into());
            }
            took.push(began.elapsed());
            began = Instant::now();
            if left > 0 {
                send.send_data(Bytes::from_static(MESSAGE), left == 1)?;
            }
        }
        let trailers = answers.next().await?.is_none().then_some(answers.recv.trailers().await?).flatten();
        if trailers.is_none_or(|trailers| trailers.get("grpc-status").is_none_or(|status| status != "0")) {
            return Err("a call did not end with status 0".into());
        }
    }
    Ok(took)
}
