//! Parsing and encoding of request and response heads: as HTTP/1.1, and between nodes.

use bytes::{Bytes, BytesMut};
use starling_config::Limits;
use starling_http::http1::{HeadScan, RequestEncoder};
use starling_proto::frame;
use starling_proto::hop_header::{
    DecodeHeader, EncodeHeader, Head, HeaderCompression, RequestHeaderFields, ResponseHeaderFields,
};
use starling_proto::mesh::v1;

/// A GET as browsers send it: twelve fields.
pub const GET: &[u8] = b"GET /cart/items?page=2&sort=price HTTP/1.1\r\n\
    host: orders.mesh\r\n\
    user-agent: Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0\r\n\
    accept: text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8\r\n\
    accept-language: en-GB,en;q=0.5\r\n\
    accept-encoding: gzip, deflate, br, zstd\r\n\
    cookie: session=0123456789abcdef0123456789abcdef\r\n\
    referer: http://shop.example/cart\r\n\
    connection: keep-alive\r\n\
    cache-control: no-cache\r\n\
    sec-fetch-mode: navigate\r\n\
    sec-fetch-site: same-origin\r\n\
    traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\r\n\r\n";

const TRACE: [u8; 25] = [7; 25];

/// Parses and encodes HTTP/1.1 request heads.
#[derive(Debug, Default)]
pub struct Edge {
    limits: Limits,
    scan: HeadScan,
}

impl Edge {
    /// Parses a request head from a local program, and returns the number of its headers.
    ///
    /// # Panics
    /// If the head is invalid.
    pub fn parse(&mut self, head: &[u8]) -> usize {
        let mut read = BytesMut::from(head);
        let head = self.scan.take(&mut read, &self.limits).expect("a valid head").expect("a complete head");
        head.request.headers.len()
    }

    /// Encodes the head of a request from another node for the local program.
    ///
    /// # Panics
    /// If the head is invalid.
    #[must_use]
    pub fn forward(&self, head: &Head<v1::StreamHeader>) -> BytesMut {
        let head = RequestEncoder {
            head,
            source: None,
            authority: None,
            traceparent: b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        };
        head.encode().expect("a valid head")
    }
}

/// Heads on their way over the hop, from both ends of a connection.
#[derive(Debug)]
pub struct Heads {
    fields: Vec<(&'static [u8], &'static [u8])>,
    buffer: BytesMut,
    here: HeaderCompression,
    there: HeaderCompression,
}

impl Default for Heads {
    fn default() -> Self {
        let lines = GET.split(|byte| *byte == b'\n').skip(2).map(<[u8]>::trim_ascii);
        let field = |line: &'static [u8]| {
            let colon = line.iter().position(|byte| *byte == b':')?;
            Some((&line[..colon], line[colon + 1..].trim_ascii()))
        };
        let buffer = BytesMut::with_capacity(4096);
        Self {
            fields: lines.filter_map(field).collect(),
            buffer,
            here: HeaderCompression::default(),
            there: HeaderCompression::default(),
        }
    }
}

impl Heads {
    /// Of a connection that has carried the same before.
    #[must_use]
    pub fn warm() -> Self {
        let mut heads = Self::default();
        for _ in 0..20 {
            let request = heads.request();
            heads.read_request(request);
            let answer = heads.answer();
            heads.read_answer(answer);
        }
        heads
    }

    /// Writes that of a request.
    pub fn request(&mut self) -> Bytes {
        let head = RequestHeaderFields {
            protocol: v1::Protocol::Http,
            source: "ns/default/svc/web",
            destination: "ns/default/svc/orders",
            destination_port: 80,
            instance: 0,
            method: b"GET",
            target: b"/cart/items?page=2&sort=price",
            authority: b"orders.mesh",
            headers: self.fields.iter().copied(),
            deadline_ms: 15_000,
            attempt: 0,
            depth: 0,
            priority: 0,
            trace: &TRACE,
            no_body: true,
            content_length: None,
            upgrade: b"",
            relay: 0,
            takes_interim: true,
            time_runs: false,
            own_deadline_ms: None,
            tells_taken: false,
            client_connection: 0,
            mirrored: false,
            charged: false,
            parent: "",
            pinned: "",
            parent_target: &[],
            parent_port: 0,
            caller_address: None,
            caller_pod: &[],
            resumable: false,
            closes: false,
            names_instance: false,
            link_loss: v1::LinkLoss::Leave,
        };
        head.encode_to(&mut self.buffer, &mut self.here);
        self.buffer.split().freeze()
    }

    /// Writes that of an answer.
    pub fn answer(&mut self) -> Bytes {
        let load = v1::Load { in_flight: 3, latency_us: 900, limit: 0, epoch: 7, ..v1::Load::default() };
        let headers = self.fields[..4].iter().copied();
        let head = ResponseHeaderFields {
            status: 200,
            reason: Bytes::new(),
            headers,
            no_body: false,
            content_length: Some(128),
            load,
            tunnel: 0,
        };
        head.encode_to(&mut self.buffer, &mut self.there);
        self.buffer.split().freeze()
    }

    /// Reads that of a request.
    ///
    /// # Panics
    /// If it is none.
    pub fn read_request(&mut self, bytes: Bytes) -> Head<v1::StreamHeader> {
        DecodeHeader::read(bytes, frame::MAX_HEAD, &mut self.there).expect("what was written can be read")
    }

    /// Reads that of an answer.
    ///
    /// # Panics
    /// If it is none.
    pub fn read_answer(&mut self, bytes: Bytes) -> Head<v1::ResponseHead> {
        DecodeHeader::read(bytes, frame::MAX_HEAD, &mut self.here).expect("what was written can be read")
    }
}
