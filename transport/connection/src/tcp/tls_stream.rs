//! TLS over a TCP socket: the handshake, with the unbuffered API of rustls, and then record by record.

use std::collections::VecDeque;
use std::future::Future;
use std::io::{self, IoSlice};
use std::mem;
use std::ops::Deref;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use rustls::client::{ClientConnectionData, UnbufferedClientConnection};
use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::unbuffered::{
    ConnectionState, EncodeError, EncodeTlsData, InsufficientSizeError, UnbufferedConnectionCommon, UnbufferedStatus,
};
use rustls::{AlertDescription, ClientConfig, Error, ServerConfig};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use super::record_layer::{self, MAX_RECORD, Opened, RecordLayer};
use crate::Alpn;
use crate::link_faults::TcpLink;
use crate::tls::SERVER_NAME;

/// Maximum number of records in one write, so that urgent frames are not delayed.
const MAX_BATCH: usize = 4;
/// Block sizes for low and high throughput, in records of maximum size. A partial record at the end of a block is moved
/// to the start of the next one.
const SMALL_BLOCK: usize = 2 * MAX_RECORD;
const LARGE_BLOCK: usize = 4 * MAX_RECORD;
/// Maximum number of earlier blocks to keep for a peer with a certificate. Others get no memory to keep.
const MAX_SPENT_BLOCKS: usize = 8;

/// TLS over a TCP connection, record by record.
pub(super) struct TlsStream {
    stream: TcpStream,
    link: TcpLink,
    records: RecordLayer,
    /// Read but not yet decrypted.
    input: ReadBuffer,
    /// Encrypted but not yet written, and the number of bytes written of the first record.
    sealed: VecDeque<Vec<u8>>,
    written: usize,
    /// The socket buffer is full.
    is_full: bool,
    /// Times the socket buffer had space again, which means that the peer's host acknowledged data.
    drained: u64,
    /// Alert sent on shutdown.
    alert: AlertDescription,
    is_ended: bool,
}

impl TlsStream {
    pub(super) fn new(
        HandshakeOutput { stream, records, input, .. }: HandshakeOutput,
        alpn: Alpn,
        link: TcpLink,
    ) -> Self {
        Self {
            stream,
            link,
            records,
            input: ReadBuffer::new(input, alpn),
            sealed: VecDeque::new(),
            written: 0,
            is_full: false,
            drained: 0,
            alert: AlertDescription::CloseNotify,
            is_ended: false,
        }
    }

    /// Payload of the next record. `None`: end of the connection.
    pub(super) fn poll_record(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<BytesMut>>> {
        loop {
            match self.records.open(&mut self.input.bytes) {
                Ok(Some(Opened::Data(bytes))) => return Poll::Ready(Ok(Some(bytes))),
                Ok(Some(Opened::End)) => return Poll::Ready(Ok(None)),
                Ok(None) => {}
                Err(error) => {
                    self.alert = alert_for(&error);
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, error)));
                }
            }
            if ready!(self.input.poll_read(&mut self.stream, cx))? == 0 {
                return Poll::Ready(Ok(None));
            }
        }
    }

    /// Discards received data until the end of the connection.
    pub(super) fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            self.input.bytes.clear();
            if ready!(self.input.poll_read(&mut self.stream, cx)).map_or(true, |len| len == 0) {
                return Poll::Ready(());
            }
        }
    }

    /// Can another record be sealed?
    pub(super) fn has_room(&self) -> bool {
        self.sealed.len() < MAX_BATCH
    }

    /// Encrypts one record of at most 2^14 bytes for [`Self::poll_flush`].
    pub(super) fn seal(&mut self, pieces: &[&[u8]]) -> io::Result<()> {
        self.records.seal(pieces, |record| self.sealed.push_back(record)).map_err(io::Error::other)
    }

    /// Writes all sealed records.
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(first) = self.sealed.front() {
            ready!(self.link.poll_write(cx, || self.sealed.iter().map(Vec::len).sum::<usize>() - self.written));
            let mut slices = [IoSlice::new(&first[self.written..]); MAX_BATCH + 1];
            let count = self.sealed.len().min(slices.len());
            for (slice, record) in slices.iter_mut().zip(&self.sealed).skip(1) {
                *slice = IoSlice::new(record);
            }
            let Poll::Ready(written) = Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..count]) else {
                self.is_full = true;
                return Poll::Pending;
            };
            let written = written?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.drained += u64::from(std::mem::take(&mut self.is_full));
            self.on_written(written);
        }
        Poll::Ready(Ok(()))
    }

    fn on_written(&mut self, bytes: usize) {
        self.written += bytes;
        while let Some(first) = self.sealed.front()
            && self.written >= first.len()
        {
            self.written -= first.len();
            self.sealed.pop_front();
        }
    }

    /// Times the socket buffer had space again after being full.
    pub(super) const fn drained(&self) -> u64 {
        self.drained
    }

    /// Sends a TLS alert and closes the sending side of TCP.
    pub(super) fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_ended {
            self.is_ended = true;
            self.sealed.push_back(self.records.seal_alert(self.alert).map_err(io::Error::other)?);
        }
        ready!(self.poll_flush(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    /// Frees the buffers of an idle connection.
    pub(super) fn release_buffers(&mut self) {
        self.input.release_buffers();
        if self.sealed.is_empty() {
            self.sealed = VecDeque::new();
        }
    }
}

/// Alert for an error (RFC 8446, section 6.2).
fn alert_for(error: &Error) -> AlertDescription {
    match error {
        // The peer reported the error itself.
        Error::AlertReceived(_) => AlertDescription::CloseNotify,
        Error::DecryptError => AlertDescription::BadRecordMac,
        Error::PeerSentOversizedRecord => AlertDescription::RecordOverflow,
        _ => AlertDescription::UnexpectedMessage,
    }
}

/// Receive buffer of a socket. Records are decrypted in place, so a block stays in use until the streams' readers have
/// released it; then it is reused while still cached. Allocating new memory each time would cost a sixth of the CPU
/// time.
#[derive(Debug, Default)]
struct ReadBuffer {
    /// Unprocessed data in the current block.
    bytes: BytesMut,
    /// Earlier blocks, latest last.
    spent: Vec<BytesMut>,
    /// Maximum number of earlier blocks to keep for reuse.
    max_spent: usize,
    /// The last read filled its buffer.
    is_bulk: bool,
}

impl ReadBuffer {
    fn new(bytes: BytesMut, alpn: Alpn) -> Self {
        let max_spent = if alpn == Alpn::Enroll { 0 } else { MAX_SPENT_BLOCKS };
        Self { bytes, max_spent, ..Self::default() }
    }

    /// Reads as much as fits; 0 at the end.
    fn poll_read(&mut self, stream: &mut TcpStream, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.bytes.len() == self.bytes.capacity() {
            self.take_block();
        }
        let room = self.bytes.capacity() - self.bytes.len();
        let len = ready!(pin!(stream.read_buf(&mut self.bytes)).poll(cx))?;
        self.is_bulk = len >= room.min(SMALL_BLOCK / 2);
        Poll::Ready(Ok(len))
    }

    /// Continues in a reusable block, or in a new one.
    fn take_block(&mut self) {
        let size = if self.is_bulk && self.max_spent > 0 { LARGE_BLOCK } else { SMALL_BLOCK };
        let free = self.spent.iter_mut().rposition(|block| block.try_reclaim(size));
        let mut block = free.map_or_else(|| BytesMut::with_capacity(size), |at| self.spent.remove(at));
        block.extend_from_slice(&self.bytes);
        let mut spent = mem::replace(&mut self.bytes, block);
        spent.clear();
        self.spent.push(spent);
        if self.spent.len() > self.max_spent {
            self.spent.remove(0);
        }
    }

    /// Frees the memory of an idle connection.
    fn release_buffers(&mut self) {
        self.spent = Vec::new();
        self.is_bulk = false;
        if self.bytes.is_empty() {
            self.bytes = BytesMut::new();
        }
    }
}

/// Maximum input of a handshake: rustls accepts messages of up to 64 KiB.
const MAX_INPUT: usize = 80 << 10;
const READ_SIZE: usize = 4 << 10;

pub(crate) struct HandshakeOutput {
    pub(super) stream: TcpStream,
    pub(super) records: RecordLayer,
    /// Data received after the handshake.
    pub(super) input: BytesMut,
    pub(crate) alpn: Option<Vec<u8>>,
}

/// Client side of the handshake. The returned error contains the rustls [`Error`], if any.
pub(crate) async fn connect(config: Arc<ClientConfig>, stream: TcpStream) -> io::Result<HandshakeOutput> {
    let name = ServerName::try_from(SERVER_NAME).expect("a constant that is a name");
    Box::pin(handshake(UnbufferedClientConnection::new(config, name).map_err(invalid)?, stream)).await
}

/// Server side of the handshake. The returned error contains the rustls [`Error`], if any.
pub(crate) async fn accept(config: Arc<ServerConfig>, stream: TcpStream) -> io::Result<HandshakeOutput> {
    Box::pin(handshake(UnbufferedServerConnection::new(config).map_err(invalid)?, stream)).await
}

/// One side of a handshake. rustls has the same methods on both types, but no trait.
trait Side: Deref<Target = UnbufferedConnectionCommon<Self::Data>> + Sized {
    type Data;
    fn process<'c, 'i>(&'c mut self, input: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::Data>;
    fn into_records(self) -> Result<RecordLayer, Error>;
}

macro_rules! side {
    ($connection:ty, $data:ty) => {
        impl Side for $connection {
            type Data = $data;

            fn process<'c, 'i>(&'c mut self, input: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Self::Data> {
                self.process_tls_records(input)
            }

            fn into_records(self) -> Result<RecordLayer, Error> {
                let (secrets, connection) = self.dangerous_into_kernel_connection()?;
                RecordLayer::new(secrets, connection)
            }
        }
    };
}

side!(UnbufferedClientConnection, ClientConnectionData);

side!(UnbufferedServerConnection, ServerConnectionData);

async fn handshake<S: Side>(side: S, mut stream: TcpStream) -> io::Result<HandshakeOutput> {
    let mut handshake = Handshake { side, input: BytesMut::new(), offered: 0, output: Vec::new() };
    loop {
        match handshake.step() {
            Ok(Step::Write) => {
                stream.write_all(&handshake.output).await?;
                handshake.output.clear();
            }
            Ok(Step::Read) => {
                if handshake.input.len() > MAX_INPUT {
                    return Err(invalid(Error::PeerSentOversizedRecord));
                }
                handshake.input.reserve(READ_SIZE);
                if stream.read_buf(&mut handshake.input).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
            Ok(Step::Done) => break,
            Err(error) => {
                handshake.take_alert();
                // Best effort: the peer may be gone.
                let _ = stream.write_all(&handshake.output).await;
                return Err(invalid(error));
            }
        }
    }
    let alpn = handshake.side.alpn_protocol().map(<[u8]>::to_vec);
    let records = handshake.side.into_records().map_err(invalid)?;
    Ok(HandshakeOutput { stream, records, input: handshake.input, alpn })
}

/// A handshake in progress, without I/O.
struct Handshake<S> {
    side: S,
    /// Received but not yet processed.
    input: BytesMut,
    /// Length of the complete records passed to rustls, one at a time: data after the handshake must not be passed.
    offered: usize,
    /// To be written.
    output: Vec<u8>,
}

impl<S: Side> Handshake<S> {
    fn step(&mut self) -> Result<Step, Error> {
        loop {
            match self.process()? {
                Some(Step::Read) if !self.side.is_handshaking() => return Ok(Step::Done),
                Some(Step::Read) => match record_layer::record_len(&self.input[self.offered..])? {
                    Some(len) => self.offered += len,
                    None => return Ok(Step::Read),
                },
                Some(step) => return Ok(step),
                None => {}
            }
        }
    }

    /// Runs one step of rustls.
    fn process(&mut self) -> Result<Option<Step>, Error> {
        let UnbufferedStatus { discard, state } = self.side.process(&mut self.input[..self.offered]);
        let step = state.and_then(|state| match state {
            ConnectionState::EncodeTlsData(data) => encode(data, &mut self.output).map(|()| None),
            ConnectionState::TransmitTlsData(data) => {
                data.done();
                Ok(Some(Step::Write))
            }
            ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) => Ok(Some(Step::Read)),
            _ => Err(Error::HandshakeNotComplete),
        });
        self.input.advance(discard);
        self.offered -= discard;
        step
    }

    /// Collects the alert after an error.
    fn take_alert(&mut self) {
        while self.side.wants_write() && matches!(self.process(), Ok(None)) {}
    }
}

enum Step {
    Write,
    Read,
    Done,
}

fn encode<D>(mut data: EncodeTlsData<'_, D>, output: &mut Vec<u8>) -> Result<(), Error> {
    let at = output.len();
    loop {
        match data.encode(&mut output[at..]) {
            Ok(len) => {
                output.truncate(at + len);
                return Ok(());
            }
            Err(EncodeError::InsufficientSize(InsufficientSizeError { required_size })) => {
                output.resize(at + required_size, 0);
            }
            Err(error) => return Err(Error::General(error.to_string())),
        }
    }
}

fn invalid(error: Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
