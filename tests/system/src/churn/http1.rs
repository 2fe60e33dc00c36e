//! HTTP/1.1 for the churn test: a strict parser that checks the nonces in bodies, a client that often aborts its requests, and a
//! service that behaves as each request's path specifies.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use rand::RngExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use super::counters::{Counters, Outcome, Session};
use super::spec::{Action, BodyChecker, RequestSpec};
use super::tcp::exchange;

/// Requests per connection.
const MAX_REQUESTS: u32 = 16;
/// The service closes idle connections after this time, and some much earlier.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// Only a hanging request takes this long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Buffered read half of a connection.
#[derive(Debug)]
pub(super) struct Reader {
    from: OwnedReadHalf,
    pub(super) read: BytesMut,
}

/// Start line and headers, with names in lower case.
#[derive(Debug)]
pub(super) struct Head {
    pub(super) start: String,
    fields: Vec<(String, String)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    Nothing,
    Length(usize),
    Chunked,
    ToClose,
}

#[derive(Debug)]
pub(super) enum ReadError {
    /// The connection was closed or reset before the end of the message.
    Cut,
    /// The message is malformed or has the wrong content.
    Invalid(String),
}

impl From<io::Error> for ReadError {
    fn from(_: io::Error) -> Self {
        Self::Cut
    }
}

impl Head {
    fn field(&self, name: &str) -> Option<&str> {
        self.fields.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// Status of a response; 0 for a request.
    pub(super) fn status(&self) -> u16 {
        self.start.strip_prefix("HTTP/1.1 ").and_then(|rest| rest.get(..3)?.parse().ok()).unwrap_or(0)
    }

    fn closes(&self) -> bool {
        self.field("connection").is_some_and(|value| value.eq_ignore_ascii_case("close"))
    }

    /// Framing of the body; `otherwise` if no header specifies it.
    fn framing(&self, otherwise: Framing) -> Result<Framing, ReadError> {
        match (self.field("transfer-encoding"), self.field("content-length")) {
            (Some("chunked"), None) => Ok(Framing::Chunked),
            (None, Some(length)) => length
                .parse()
                .map(Framing::Length)
                .map_err(|_| ReadError::Invalid(format!("invalid content-length '{length}'"))),
            (None, None) => Ok(otherwise),
            (coding, length) => Err(ReadError::Invalid(format!("coding {coding:?} and length {length:?}"))),
        }
    }

    fn parse(text: &[u8]) -> Result<Self, ReadError> {
        let wrong = || ReadError::Invalid(format!("invalid head: {:?}", String::from_utf8_lossy(text)));
        let text = std::str::from_utf8(text).map_err(|_| wrong())?;
        let mut lines = text.trim_end().split("\r\n");
        let start = lines.next().filter(|start| start.contains("HTTP/1.1")).ok_or_else(wrong)?.to_owned();
        let fields = lines.map(|line| {
            let (name, value) = line.split_once(':').ok_or_else(wrong)?;
            Ok((name.to_ascii_lowercase(), value.trim().to_owned()))
        });
        Ok(Self { start, fields: fields.collect::<Result<_, ReadError>>()? })
    }
}

impl Reader {
    pub(super) fn split(stream: TcpStream) -> (Self, OwnedWriteHalf) {
        let (from, writer) = stream.into_split();
        (Self { from, read: BytesMut::new() }, writer)
    }

    pub(super) async fn head(&mut self) -> Result<Head, ReadError> {
        loop {
            if let Some(end) = self.read.windows(4).position(|four| four == b"\r\n\r\n") {
                return Head::parse(&self.read.split_to(end + 4));
            }
            self.read_required().await?;
        }
    }

    /// Reads a body up to `max` bytes, checks that it consists of the nonce, and returns its length.
    pub(super) async fn body(&mut self, framing: Framing, nonce: u64, max: usize) -> Result<usize, ReadError> {
        let mut checker = BodyChecker::new(nonce);
        match framing {
            Framing::Nothing => {}
            Framing::Length(length) => self.exactly(length.min(max), &mut checker).await?,
            Framing::ToClose => loop {
                let here = self.read.split();
                check(&mut checker, &here)?;
                if checker.seen >= max || self.read_more().await? == 0 {
                    break;
                }
            },
            Framing::Chunked => loop {
                let size = self.line().await?;
                let size = usize::from_str_radix(&size, 16)
                    .map_err(|_| ReadError::Invalid(format!("invalid chunk size '{size}'")))?;
                if size == 0 {
                    while !self.line().await?.is_empty() {}
                    break;
                }
                self.exactly(size, &mut checker).await?;
                if !self.line().await?.is_empty() {
                    return Err(ReadError::Invalid("chunk without CRLF".to_owned()));
                }
                if checker.seen >= max {
                    break;
                }
            },
        }
        Ok(checker.seen)
    }

    async fn exactly(&mut self, mut left: usize, checker: &mut BodyChecker) -> Result<(), ReadError> {
        while left > 0 {
            if self.read.is_empty() {
                self.read_required().await?;
            }
            let here = self.read.split_to(left.min(self.read.len()));
            check(checker, &here)?;
            left -= here.len();
        }
        Ok(())
    }

    /// Reads a line, without the line break.
    pub(super) async fn line(&mut self) -> Result<String, ReadError> {
        loop {
            if let Some(end) = self.read.iter().position(|byte| *byte == b'\n') {
                let line = self.read.split_to(end);
                self.read.advance(1);
                let line = line.strip_suffix(b"\r").unwrap_or(&line);
                return Ok(String::from_utf8_lossy(line).into_owned());
            }
            self.read_required().await?;
        }
    }

    /// Waits for the end of the stream. False if data arrives first.
    async fn is_silent(&mut self) -> bool {
        self.read.is_empty() && !matches!(self.read_more().await, Ok(1..))
    }

    /// Reads more data; the end of the stream is an error.
    async fn read_required(&mut self) -> Result<(), ReadError> {
        if self.read_more().await? == 0 { Err(ReadError::Cut) } else { Ok(()) }
    }

    /// Returns 0 at the end of the stream.
    async fn read_more(&mut self) -> io::Result<usize> {
        self.read.reserve(16 * 1024);
        self.from.read_buf(&mut self.read).await
    }
}

/// Encodes a body in about `count` chunks, with trailers.
fn chunked(body: &[u8], count: usize, trailers: &str) -> Vec<u8> {
    let chunk = |chunk: &[u8]| [format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat();
    let mut chunked: Vec<u8> = body.chunks(body.len() / count + 1).flat_map(chunk).collect();
    chunked.extend_from_slice(format!("0\r\n{trailers}\r\n").as_bytes());
    chunked
}

/// Resets a connection. Dropping the write half would send a FIN first.
pub(super) fn reset(writer: OwnedWriteHalf) {
    let _ = writer.as_ref().set_zero_linger();
    writer.forget();
}

fn check(checker: &mut BodyChecker, bytes: &[u8]) -> Result<(), ReadError> {
    if checker.take(bytes) {
        return Ok(());
    }
    let shown = String::from_utf8_lossy(&bytes[..bytes.len().min(80)]).into_owned();
    Err(ReadError::Invalid(format!("a body with wrong content before byte {}: {shown:?}", checker.seen)))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    Get,
    Head,
    Length,
    Chunked,
    Expect,
}

struct ClientRequest {
    spec: RequestSpec,
    kind: RequestKind,
}

impl ClientRequest {
    fn random(session: &mut Session) -> Self {
        let kind = match session.rng.random_range(0..100) {
            0..45 => RequestKind::Get,
            45..52 => RequestKind::Head,
            52..75 => RequestKind::Length,
            75..95 => RequestKind::Chunked,
            _ => RequestKind::Expect,
        };
        let with_body = !matches!(kind, RequestKind::Get | RequestKind::Head);
        Self { spec: RequestSpec::random(&mut session.rng, with_body), kind }
    }

    /// A request that can be pipelined.
    fn without_expect(session: &mut Session) -> Self {
        let mut request = Self::random(session);
        if request.kind == RequestKind::Expect {
            request.kind = RequestKind::Length;
        }
        request
    }

    fn head(&self) -> String {
        let length = format!("content-length: {}\r\n", self.spec.request_len);
        let (method, framing) = match self.kind {
            RequestKind::Get => ("GET", String::new()),
            RequestKind::Head => ("HEAD", String::new()),
            RequestKind::Length => ("POST", length),
            RequestKind::Chunked => ("POST", "transfer-encoding: chunked\r\n".to_owned()),
            RequestKind::Expect => ("POST", length + "expect: 100-continue\r\n"),
        };
        format!("{method} {} HTTP/1.1\r\nhost: churn.mesh\r\n{framing}\r\n", self.spec.path())
    }

    fn body(&self) -> Vec<u8> {
        let body = self.spec.request_body();
        if self.kind == RequestKind::Chunked { chunked(&body, 7, "") } else { body.into() }
    }

    fn encoded(&self) -> Vec<u8> {
        [self.head().as_bytes(), &self.body()].concat()
    }
}

struct Client<'s> {
    session: &'s mut Session,
    reader: Reader,
    writer: OwnedWriteHalf,
}

pub(super) async fn run_client(session: &mut Session, stream: TcpStream) {
    let requests = session.rng.random_range(1..=MAX_REQUESTS);
    let (reader, writer) = Reader::split(stream);
    let mut client = Client { session, reader, writer };
    for _ in 0..requests {
        let is_open = match client.session.rng.random_range(0..100) {
            0..70 => client.send_one().await,
            70..80 => client.pipeline().await,
            80..84 => {
                let pause = Duration::from_millis(client.session.rng.random_range(1..20));
                tokio::time::sleep(pause).await;
                client.send_one().await
            }
            84..88 => return client.half_close().await,
            88..92 => return client.cut_within_request().await,
            92..96 => return client.cut_within_answer().await,
            _ => return client.cut_while_waiting().await,
        };
        if !is_open {
            return;
        }
    }
    client.end().await;
}

impl Client<'_> {
    /// Returns whether the connection can be reused.
    async fn send_one(&mut self) -> bool {
        let request = ClientRequest::random(self.session);
        self.session.begin();
        if request.kind == RequestKind::Expect {
            self.expect(&request).await
        } else {
            self.exchange(&request, &request.encoded()).await
        }
    }

    /// Sends and receives concurrently, because the response may come before the request is complete.
    async fn exchange(&mut self, request: &ClientRequest, bytes: &[u8]) -> bool {
        // A response may arrive even if the write fails.
        let (sent, response) =
            tokio::join!(self.writer.write_all(bytes), read_response(&mut self.reader, request, usize::MAX));
        self.record(request, response) && sent.is_ok()
    }

    /// Sends the body only after 100 Continue.
    async fn expect(&mut self, request: &ClientRequest) -> bool {
        if self.writer.write_all(request.head().as_bytes()).await.is_err() {
            return self.record(request, Err(ReadError::Cut));
        }
        let response = match self.reader.head().await {
            Ok(head) if head.status() == 100 => return self.exchange(request, &request.body()).await,
            Ok(head) => read_body(&mut self.reader, request, head, usize::MAX).await,
            Err(error) => Err(error),
        };
        self.record(request, response);
        // After a final response without 100 Continue, the client may send the body or close. This one closes.
        false
    }

    async fn pipeline(&mut self) -> bool {
        let count = self.session.rng.random_range(2..=8);
        let all: Vec<ClientRequest> = (0..count).map(|_| ClientRequest::without_expect(self.session)).collect();
        let bytes: Vec<u8> = all.iter().flat_map(ClientRequest::encoded).collect();
        for _ in &all {
            self.session.begin();
        }
        let (writer, reader) = (&mut self.writer, &mut self.reader);
        let reading = async {
            let mut responses = Vec::new();
            for request in &all {
                let response = read_response(reader, request, usize::MAX).await;
                let is_open = matches!(&response, Ok(response) if !response.closes);
                responses.push(response);
                if !is_open {
                    break;
                }
            }
            responses
        };
        let (sent, responses) = tokio::join!(writer.write_all(&bytes), reading);
        let received = responses.len();
        let mut is_open = true;
        for (request, response) in all.iter().zip(responses) {
            is_open = self.record(request, response);
        }
        // Requests after a response that closed the connection were never processed.
        for _ in &all[received..] {
            self.session.counters.count(Outcome::Broken);
        }
        is_open && sent.is_ok()
    }

    /// Closes the write half after the request, and expects the response.
    async fn half_close(&mut self) {
        let request = ClientRequest::without_expect(self.session);
        self.session.begin();
        let encoded = request.encoded();
        let (writer, reader) = (&mut self.writer, &mut self.reader);
        let sending = async {
            writer.write_all(&encoded).await?;
            writer.shutdown().await
        };
        let (_, response) = tokio::join!(sending, read_response(reader, &request, usize::MAX));
        if self.record(&request, response) && !self.reader.is_silent().await {
            let message = format!("{}: data after the last response", request.spec.name());
            self.session.counters.violation(message);
        }
    }

    async fn cut_within_request(mut self) {
        let request = ClientRequest::random(self.session);
        self.session.begin();
        let encoded = request.encoded();
        let part = self.session.rng.random_range(0..encoded.len());
        let _ = self.writer.write_all(&encoded[..part]).await;
        self.cut();
    }

    async fn cut_while_waiting(mut self) {
        let request = ClientRequest::without_expect(self.session);
        self.session.begin();
        let _ = self.writer.write_all(&request.encoded()).await;
        let pause = self.session.rng.random_range(0..4);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        self.cut();
    }

    async fn cut_within_answer(mut self) {
        let request = ClientRequest { spec: RequestSpec::random(&mut self.session.rng, false), kind: RequestKind::Get };
        self.session.begin();
        let _ = self.writer.write_all(&request.encoded()).await;
        let max = self.session.rng.random_range(0..request.spec.response_len);
        if let Err(ReadError::Invalid(message)) = read_response(&mut self.reader, &request, max).await {
            self.session.counters.violation(format!("{}: {message}", request.spec.name()));
        }
        self.cut();
    }

    /// Closes or resets the connection.
    fn cut(self) {
        self.session.counters.count(Outcome::Cut);
        if self.session.percent(50) {
            reset(self.writer);
        }
    }

    /// Closes a reusable connection, and checks that no unsolicited data has arrived.
    async fn end(&mut self) {
        let _ = self.writer.shutdown().await;
        if !self.reader.is_silent().await {
            let message = format!("unsolicited response: {:?}", self.reader.read);
            self.session.counters.violation(message);
        }
    }

    /// Counts the outcome of a request. Returns whether the connection can be reused.
    fn record(&mut self, request: &ClientRequest, response: Result<Response, ReadError>) -> bool {
        let counters = &self.session.counters;
        let expects_success = request.spec.action.expects_success();
        match response {
            Ok(Response { refused, closes }) => {
                match refused {
                    Some(code) => counters.failed(Some(&code), expects_success),
                    None => counters.count(Outcome::Completed),
                }
                return !closes;
            }
            Err(ReadError::Cut) => counters.failed(None, expects_success),
            Err(ReadError::Invalid(message)) => {
                counters.violation(format!(
                    "{} {:?} {:?}: {message}",
                    request.spec.name(),
                    request.kind,
                    request.spec.action
                ));
            }
        }
        false
    }
}

struct Response {
    /// Error code, if the response is from the mesh.
    refused: Option<String>,
    closes: bool,
}

/// Reads the final response, with up to `max` bytes of its body.
async fn read_response(reader: &mut Reader, request: &ClientRequest, max: usize) -> Result<Response, ReadError> {
    loop {
        let head = reader.head().await?;
        if !(100..200).contains(&head.status()) {
            return read_body(reader, request, head, max).await;
        }
    }
}

/// Reads and checks the body of a response.
async fn read_body(
    reader: &mut Reader,
    request: &ClientRequest,
    head: Head,
    max: usize,
) -> Result<Response, ReadError> {
    let ClientRequest { spec, kind } = request;
    let no_body = *kind == RequestKind::Head || matches!(head.status(), 204 | 304);
    let framing = if no_body { Framing::Nothing } else { head.framing(Framing::ToClose)? };
    let closes = head.closes() || framing == Framing::ToClose;
    if let Some(code) = head.field("starling-error") {
        if head.field("x-nonce").is_some() {
            return Err(ReadError::Invalid("an error of the mesh with a nonce".to_owned()));
        }
        match framing {
            Framing::Length(length) => skip(reader, length).await?,
            Framing::Nothing => {}
            _ => return Err(ReadError::Invalid("an error without a length".into())),
        }
        return Ok(Response { refused: Some(code.to_owned()), closes });
    }
    if head.field("x-nonce") != Some(&spec.name()) {
        return Err(ReadError::Invalid(format!("response to another request: {head:?}")));
    }
    let expected = if no_body || spec.action == Action::Empty { 0 } else { spec.response_len };
    let seen = reader.body(framing, spec.nonce, max).await?;
    if seen != expected && seen < max {
        return Err(ReadError::Invalid(format!(
            "a body of {expected} bytes ended without an error after {seen} ({framing:?})"
        )));
    }
    Ok(Response { refused: None, closes })
}

/// Discards the body of an error response.
async fn skip(reader: &mut Reader, length: usize) -> Result<(), ReadError> {
    while reader.read.len() < length {
        reader.read_required().await?;
    }
    drop(reader.read.split_to(length));
    Ok(())
}

pub(super) async fn run_upgrade_client(session: &mut Session, stream: TcpStream) {
    session.begin();
    let spec = RequestSpec::random(&mut session.rng, true);
    let expects_success = !spec.action.resets_tcp();
    let (mut reader, mut writer) = Reader::split(stream);
    let head =
        format!("GET {} HTTP/1.1\r\nhost: churn.mesh\r\nconnection: upgrade\r\nupgrade: churn\r\n\r\n", spec.path());
    if writer.write_all(head.as_bytes()).await.is_err() {
        return session.counters.failed(None, expects_success);
    }
    let response = match reader.head().await {
        Ok(response) => response,
        Err(ReadError::Invalid(message)) => return session.counters.violation(format!("{}: {message}", spec.name())),
        Err(ReadError::Cut) => return session.counters.failed(None, expects_success),
    };
    if let Some(code) = response.field("starling-error") {
        return session.counters.failed(Some(code), expects_success);
    }
    if response.field("x-nonce") != Some(&spec.name()) {
        return session.counters.violation(format!("response to another request: {response:?}"));
    }
    if response.status() != 101 {
        return session.counters.count(Outcome::Completed);
    }
    exchange(session, reader, writer, spec, spec.request_len, 20).await;
}

/// State of the connection after a response.
enum Next {
    Request,
    Close,
    Reset,
}

struct Server {
    reader: Reader,
    writer: OwnedWriteHalf,
    counters: Arc<Counters>,
}

pub(super) async fn serve(stream: TcpStream, counters: Arc<Counters>) {
    let (reader, writer) = Reader::split(stream);
    let mut server = Server { reader, writer, counters };
    let mut idle_timeout = IDLE_TIMEOUT;
    loop {
        let head = match tokio::time::timeout(idle_timeout, server.reader.head()).await {
            Ok(Ok(head)) => head,
            Ok(Err(ReadError::Invalid(message))) => {
                return server.counters.violation(format!("the service read {message}"));
            }
            Ok(Err(_)) | Err(_) => return,
        };
        let path = head.start.split(' ').nth(1).unwrap_or_default();
        let Some(spec) = RequestSpec::parse(path) else {
            return server.counters.violation(format!("the service got an unknown request: {}", head.start));
        };
        let Ok(served) = tokio::time::timeout(REQUEST_TIMEOUT, server.request(&head, spec)).await else {
            let message = format!("the service timed out reading a request: {path}");
            return server.counters.violation(message);
        };
        match served {
            Ok(Next::Request) => {}
            Ok(Next::Reset) => return reset(server.writer),
            Ok(Next::Close) | Err(ReadError::Cut) => return,
            Err(ReadError::Invalid(message)) => {
                return server.counters.violation(format!("{}: the service read {message}", spec.name()));
            }
        }
        // Close one in eight connections early, to race with the next request.
        idle_timeout =
            if spec.nonce.is_multiple_of(8) { Duration::from_millis(spec.nonce / 8 % 20) } else { IDLE_TIMEOUT };
    }
}

impl Server {
    async fn request(&mut self, head: &Head, spec: RequestSpec) -> Result<Next, ReadError> {
        let method = head.start.split(' ').next().unwrap_or_default();
        if method == "POST" {
            self.counters.check_unique(spec.nonce);
        }
        if head.field("upgrade").is_some() {
            return self.upgrade(spec).await;
        }
        let framing = head.framing(Framing::Nothing)?;
        let is_head = method == "HEAD";
        match spec.action {
            Action::NoResponse => return Ok(if spec.nonce.is_multiple_of(2) { Next::Reset } else { Next::Close }),
            Action::Early => self.respond(spec, is_head).await?,
            Action::EarlyClose => {
                self.respond(spec, is_head).await?;
                return Ok(Next::Close);
            }
            _ => {}
        }
        if head.field("expect").is_some() {
            self.writer.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").await?;
        }
        self.read_body(framing, spec).await?;
        match spec.action {
            Action::Early => return Ok(Next::Request),
            Action::Reset | Action::Cut if !is_head => return self.abort_response(spec).await,
            Action::Delayed => tokio::time::sleep(Duration::from_millis(spec.nonce % 8)).await,
            Action::Interim => {
                let hints = "HTTP/1.1 103 Early Hints\r\nlink: </x>; rel=preload\r\n\r\n";
                self.writer.write_all(hints.repeat(3).as_bytes()).await?;
            }
            _ => {}
        }
        self.respond(spec, is_head).await?;
        Ok(if matches!(spec.action, Action::Close | Action::SilentClose) { Next::Close } else { Next::Request })
    }

    /// A truncated body must never appear complete.
    async fn read_body(&mut self, framing: Framing, spec: RequestSpec) -> Result<(), ReadError> {
        let read = self.reader.body(framing, spec.nonce, usize::MAX).await;
        match &read {
            Ok(seen) if *seen == spec.request_len => self.counters.count(Outcome::Served),
            Ok(seen) => {
                let message = format!(
                    "{}: a body of {} bytes ended without an error after {seen}",
                    spec.name(),
                    spec.request_len
                );
                self.counters.violation(message);
            }
            Err(_) => self.counters.count(Outcome::Unserved),
        }
        read.map(drop)
    }

    async fn respond(&mut self, spec: RequestSpec, is_head: bool) -> Result<(), ReadError> {
        let body = spec.response_body();
        match spec.action {
            Action::Empty => self.send(204, spec, "", &[]).await,
            Action::Chunked if !is_head => {
                let body = chunked(&body, 5, &format!("x-nonce: {}\r\n", spec.name()));
                self.send(200, spec, "transfer-encoding: chunked\r\ntrailer: x-nonce\r\n", &body).await
            }
            action => {
                let close = if action == Action::Close { "connection: close\r\n" } else { "" };
                let fields = format!("content-length: {}\r\n{close}", spec.response_len);
                self.send(200, spec, &fields, if is_head { &[] } else { &body }).await
            }
        }
    }

    async fn send(&mut self, status: u16, spec: RequestSpec, fields: &str, body: &[u8]) -> Result<(), ReadError> {
        let head = format!("HTTP/1.1 {status} Test\r\nx-nonce: {}\r\n{fields}\r\n", spec.name());
        Ok(self.writer.write_all(&[head.as_bytes(), body].concat()).await?)
    }

    /// Sends half a response, with a length or chunked, then closes or resets.
    async fn abort_response(&mut self, spec: RequestSpec) -> Result<Next, ReadError> {
        let half = spec.response_body().slice(..spec.response_len / 2);
        if spec.nonce.is_multiple_of(2) {
            self.send(200, spec, &format!("content-length: {}\r\n", spec.response_len), &half).await?;
        } else {
            let chunk = [format!("{:x}\r\n", spec.response_len).as_bytes(), &half].concat();
            self.send(200, spec, "transfer-encoding: chunked\r\n", &chunk).await?;
        }
        Ok(if spec.action == Action::Reset { Next::Reset } else { Next::Close })
    }

    /// Switches to an echo protocol.
    async fn upgrade(&mut self, spec: RequestSpec) -> Result<Next, ReadError> {
        if !spec.action.expects_success() {
            self.respond(spec, false).await?;
            return Ok(Next::Close);
        }
        self.send(101, spec, "connection: upgrade\r\nupgrade: churn\r\n", &[]).await?;
        loop {
            self.writer.write_all(&self.reader.read).await?;
            self.reader.read.clear();
            if self.reader.read_more().await? == 0 {
                return Ok(Next::Close);
            }
        }
    }
}
