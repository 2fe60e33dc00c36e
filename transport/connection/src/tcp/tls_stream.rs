//! TLS over a TCP socket, with the buffered API of rustls. Unlike the streams of `tokio-rustls`, it reads and writes
//! several records per system call (docs/decisions/0019).
//!
//! To *seal* a record means to encrypt it and to queue it for the next write.

use std::future::Future;
use std::io::{self, BufRead, IoSlice, Write};
use std::mem;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use rustls::{ClientConfig, Connection, ServerConfig};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::Alpn;
use crate::link_faults::TcpLink;
use crate::mux::RECORD;
use crate::verifier::SERVER_NAME;

/// Maximum number of records in one write, so that urgent frames are not delayed.
pub(super) const MAX_BATCH: usize = 4;
/// Bytes that TLS 1.3 adds to each record: header, content type and authentication tag.
const RECORD_OVERHEAD: usize = 5 + 1 + 16;
/// Buffer sizes for low and high throughput, in bytes.
const SMALL_BUFFER: usize = RECORD + RECORD_OVERHEAD;
const LARGE_BUFFER: usize = MAX_BATCH * SMALL_BUFFER;
/// Maximum number of used plaintext blocks to keep for reuse.
const MAX_SPENT_BLOCKS: usize = 8;

pub(crate) struct HandshakeOutput {
    stream: TcpStream,
    connection: Box<Connection>,
    pub(crate) alpn: Option<Vec<u8>>,
}

impl HandshakeOutput {
    fn new(stream: TcpStream, connection: Connection) -> Self {
        let alpn = connection.alpn_protocol().map(<[u8]>::to_vec);
        Self { stream, connection: Box::new(connection), alpn }
    }
}

/// Client side of the handshake. The returned error contains the [`rustls::Error`], if any.
pub(crate) async fn connect(config: Arc<ClientConfig>, stream: TcpStream) -> io::Result<HandshakeOutput> {
    let name = ServerName::try_from(SERVER_NAME).expect("a constant that is a name");
    let (stream, connection) = Box::pin(TlsConnector::from(config).connect(name, stream)).await?.into_inner();
    Ok(HandshakeOutput::new(stream, connection.into()))
}

/// Server side of the handshake. The returned error contains the [`rustls::Error`], if any.
pub(crate) async fn accept(config: Arc<ServerConfig>, stream: TcpStream) -> io::Result<HandshakeOutput> {
    let (stream, connection) = Box::pin(TlsAcceptor::from(config).accept(stream)).await?.into_inner();
    Ok(HandshakeOutput::new(stream, connection.into()))
}

/// TLS over a TCP connection, record by record.
pub(super) struct TlsStream {
    stream: TcpStream,
    link: TcpLink,
    connection: Box<Connection>,
    /// Read from the socket, but not yet passed to rustls, which by itself reads as little as 4 KiB at a time.
    ciphertext: BytesMut,
    plaintext: BlockPool,
    /// Peers without a certificate get no large buffers.
    is_authenticated: bool,
    /// The last read filled a small buffer.
    is_bulk: bool,
    /// Records sealed since the last complete flush, and their bytes that are not yet written.
    batched_records: usize,
    unwritten_bytes: usize,
    /// The socket buffer is full.
    is_full: bool,
    /// Times the socket buffer had space again, which means that the peer's host acknowledged data.
    drained: u64,
}

impl TlsStream {
    pub(super) fn new(handshake: HandshakeOutput, alpn: Alpn, link: TcpLink) -> Self {
        let HandshakeOutput { stream, mut connection, .. } = handshake;
        // `has_room` limits the output instead, so that rustls never accepts only part of a record.
        connection.set_buffer_limit(None);

        Self {
            stream,
            link,
            connection,
            ciphertext: BytesMut::new(),
            plaintext: BlockPool::default(),
            is_authenticated: alpn != Alpn::Enroll,
            is_bulk: false,
            batched_records: 0,
            unwritten_bytes: 0,
            is_full: false,
            drained: 0,
        }
    }

    /// Payload of the next record. `None`: end of the connection.
    pub(super) fn poll_record(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<BytesMut>>> {
        let mut processed = 0;

        loop {
            let mut reader = self.connection.reader();
            match reader.fill_buf() {
                Ok([]) => return Poll::Ready(Ok(None)),
                Ok(payload) => {
                    let payload = if self.is_bulk { self.plaintext.copy(payload) } else { payload.into() };
                    reader.consume(payload.len());
                    return Poll::Ready(Ok(Some(payload)));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }

            // Records without payload, such as session tickets, must not keep other tasks waiting.
            if processed >= LARGE_BUFFER {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }

            if self.ciphertext.is_empty() && ready!(self.poll_socket(cx))? == 0 {
                return Poll::Ready(Ok(None));
            }

            processed += self.connection.read_tls(&mut (&mut self.ciphertext).reader())?;
            self.connection.process_new_packets().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        }
    }

    /// Replaces `ciphertext` with the next bytes of the socket. Returns their number, or 0 at the end.
    fn poll_socket(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        ready!(self.link.poll_uncut(cx));

        let size = if self.is_bulk { LARGE_BUFFER } else { SMALL_BUFFER };
        self.ciphertext.clear();
        if !self.ciphertext.try_reclaim(size) {
            self.ciphertext = BytesMut::with_capacity(size);
        }

        let len = ready!(pin!(self.stream.read_buf(&mut self.ciphertext)).poll(cx))?;
        self.is_bulk = self.is_authenticated && len >= SMALL_BUFFER;
        Poll::Ready(Ok(len))
    }

    /// Discards received data until the end of the connection.
    pub(super) fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while ready!(self.poll_socket(cx)).is_ok_and(|len| len > 0) {}
        Poll::Ready(())
    }

    /// Can another record be sealed?
    pub(super) fn has_room(&self) -> bool {
        self.batched_records < MAX_BATCH
    }

    /// Encrypts one record of at most 2^14 bytes for [`Self::poll_flush`].
    pub(super) fn seal(&mut self, pieces: &[&[u8]]) -> io::Result<()> {
        let slices: Vec<_> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
        let accepted = self.connection.writer().write_vectored(&slices)?;
        if accepted < pieces.iter().map(|piece| piece.len()).sum() {
            return Err(io::ErrorKind::WriteZero.into());
        }

        self.batched_records += 1;
        self.unwritten_bytes += accepted + RECORD_OVERHEAD;
        Ok(())
    }

    /// Writes all sealed records, and the alerts and key updates of rustls.
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.connection.wants_write() {
            if let Some(due) = ready!(self.link.poll_write(cx, self.unwritten_bytes)) {
                let mut ciphertext = Vec::new();
                let written = self.connection.write_tls(&mut ciphertext)?;
                self.unwritten_bytes = self.unwritten_bytes.saturating_sub(written);
                self.link.delay(due, ciphertext.into());
                continue;
            }

            match self.connection.write_tls(&mut SocketWriter { stream: &mut self.stream, cx }) {
                Ok(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Ok(written) => {
                    self.drained += u64::from(mem::take(&mut self.is_full));
                    self.unwritten_bytes = self.unwritten_bytes.saturating_sub(written);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.is_full = true;
                    return Poll::Pending;
                }
                Err(error) => return Poll::Ready(Err(error)),
            }
        }

        self.batched_records = 0;
        self.link.poll_room(cx, &mut self.stream)
    }

    /// Times the socket buffer had space again after being full.
    pub(super) const fn drained(&self) -> u64 {
        self.drained
    }

    /// Sends a TLS alert and closes the sending side of TCP.
    pub(super) fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Does nothing if rustls has already queued this alert or a fatal one.
        self.connection.send_close_notify();

        ready!(self.poll_flush(cx))?;
        ready!(self.link.poll_flush(cx, &mut self.stream))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    /// Frees the buffers of an idle connection.
    pub(super) fn release_buffers(&mut self) {
        self.plaintext = BlockPool::default();
        self.is_bulk = false;

        if self.ciphertext.is_empty() {
            self.ciphertext = BytesMut::new();
        }
    }
}

/// A socket as rustls writes to it. After `WouldBlock`, the task is woken when the socket has space.
struct SocketWriter<'a, 'b> {
    stream: &'a mut TcpStream,
    cx: &'a mut Context<'b>,
}

impl Write for SocketWriter<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match Pin::new(&mut *self.stream).poll_write_vectored(self.cx, slices) {
            Poll::Ready(written) => written,
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Memory for the payload of bulk transfers. A block is reused once the streams' readers have released it, which avoids
/// the page faults of new memory.
#[derive(Default)]
struct BlockPool {
    current: BytesMut,
    /// Earlier blocks, latest last.
    spent: Vec<BytesMut>,
}

impl BlockPool {
    fn copy(&mut self, payload: &[u8]) -> BytesMut {
        if self.current.capacity() < payload.len() {
            let free = self.spent.iter_mut().rposition(|block| block.try_reclaim(LARGE_BUFFER));
            let next = free.map_or_else(|| BytesMut::with_capacity(LARGE_BUFFER), |index| self.spent.remove(index));

            self.spent.push(mem::replace(&mut self.current, next));
            if self.spent.len() > MAX_SPENT_BLOCKS {
                self.spent.remove(0);
            }
        }

        self.current.extend_from_slice(payload);
        self.current.split()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use rustls::{AlertDescription, Error};
    use starling_identity::{Identity, ca};
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::Tls;
    use crate::verifier::{Expected, PeerVerification};

    /// Client and server after the handshake.
    async fn pair(alpn: Alpn) -> [TlsStream; 2] {
        let dir = tempfile::tempdir().unwrap();
        let request = ca::IssueRequest {
            dir: dir.path().join("ca"),
            name: "n".to_owned(),
            services: Vec::new(),
            ttl: Duration::from_hours(1),
            out: dir.path().join("node"),
            force: false,
        };
        ca::init(&request.dir, &"demo.example".parse().unwrap()).unwrap();
        ca::issue(&request).unwrap();
        let tls = Tls::try_new(&Identity::load(&request.out).unwrap()).unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialed = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (accepted, address) = listener.accept().await.unwrap();

        let (client, server) = tokio::join!(
            connect(tls.tcp_client(alpn, Expected::Member, &PeerVerification::default()), dialed),
            accept(tls.tcp_server(&PeerVerification::default()), accepted),
        );
        [client, server].map(|side| TlsStream::new(side.unwrap(), alpn, TcpLink::new(Arc::default(), address)))
    }

    async fn receive(stream: &mut TlsStream) -> Result<Option<BytesMut>, Error> {
        poll_fn(|cx| stream.poll_record(cx)).await.map_err(|error| error.downcast().unwrap())
    }

    /// Sends a full batch of records with `len` bytes each, and checks that each arrives whole.
    async fn transfer(from: &mut TlsStream, to: &mut TlsStream, len: usize) {
        let mut sent = Vec::new();
        while from.has_room() {
            let payload: Vec<u8> = (0..251).cycle().skip(sent.len()).take(len).collect();
            from.seal(&[&payload[..1], &[], &payload[1..]]).unwrap();
            sent.push(payload);
        }

        let mut received = Vec::new();
        let (flushed, ()) = tokio::join!(poll_fn(|cx| from.poll_flush(cx)), async {
            for _ in 0..MAX_BATCH {
                received.push(receive(to).await.unwrap().unwrap());
            }
        });

        flushed.unwrap();
        assert_eq!(received, sent);
    }

    #[tokio::test]
    async fn records_arrive_whole_across_key_updates() {
        let [mut near, mut far] = pair(Alpn::Data).await;

        for len in [1, RECORD, RECORD, 5_000, RECORD - 1, RECORD] {
            near.connection.refresh_traffic_keys().unwrap();
            transfer(&mut near, &mut far, len).await;
            transfer(&mut far, &mut near, len).await;
            mem::swap(&mut near, &mut far);
        }
    }

    /// QUIC uses the same TLS settings.
    #[tokio::test]
    async fn key_exchange_withstands_quantum_computers() {
        let [client, _server] = pair(Alpn::Data).await;

        let group = client.connection.negotiated_key_exchange_group().map(rustls::crypto::SupportedKxGroup::name);
        assert_eq!(group, Some(rustls::NamedGroup::X25519MLKEM768));
    }

    /// A resumed session would not verify the peer again.
    #[tokio::test]
    async fn server_sends_no_session_ticket() {
        let [mut client, mut server] = pair(Alpn::Data).await;
        transfer(&mut server, &mut client, 1).await;

        assert!(matches!(&*client.connection, Connection::Client(client) if client.tls13_tickets_received() == 0));
    }

    #[tokio::test]
    async fn peer_without_a_certificate_gets_no_large_buffers() {
        let [mut client, mut server] = pair(Alpn::Enroll).await;
        transfer(&mut client, &mut server, RECORD).await;

        assert!(!server.ciphertext.try_reclaim(LARGE_BUFFER));
        assert!(server.plaintext.spent.is_empty());
    }

    #[tokio::test]
    async fn corrupt_record_is_reported_to_both_sides() {
        let [mut client, mut server] = pair(Alpn::Data).await;
        client.stream.write_all(&[&[23, 3, 3, 0, 20][..], &[0; 20]].concat()).await.unwrap();
        assert_eq!(receive(&mut server).await, Err(Error::DecryptError));

        poll_fn(|cx| server.poll_shutdown(cx)).await.unwrap();
        assert_eq!(receive(&mut client).await, Err(Error::AlertReceived(AlertDescription::BadRecordMac)));
    }

    #[tokio::test]
    async fn shutdown_delivers_sealed_records_first() {
        let [mut client, mut server] = pair(Alpn::Data).await;
        client.seal(&[b"last"]).unwrap();
        poll_fn(|cx| client.poll_shutdown(cx)).await.unwrap();

        assert_eq!(receive(&mut server).await, Ok(Some("last".into())));
        assert_eq!(receive(&mut server).await, Ok(None));
    }
}
