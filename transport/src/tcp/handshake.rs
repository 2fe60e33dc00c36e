//! TLS handshake over TCP, with the unbuffered API of rustls.

use std::io;
use std::ops::Deref;
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use rustls::client::{ClientConnectionData, UnbufferedClientConnection};
use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::unbuffered::{
    ConnectionState, EncodeError, EncodeTlsData, InsufficientSizeError, UnbufferedConnectionCommon, UnbufferedStatus,
};
use rustls::{ClientConfig, Error, ServerConfig};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::record_layer::{self, RecordLayer};
use crate::tls::SERVER_NAME;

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
