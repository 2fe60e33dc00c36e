//! TLS 1.3 record layer after the handshake (RFC 8446, section 5), with the ciphers of rustls. rustls copies received
//! data twice and needs contiguous output; here records are decrypted in place and encrypted from several slices. See
//! docs/decisions/0029.

use bytes::{Buf, BytesMut};
use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, Iv, MessageDecrypter, MessageEncrypter, OutboundChunks, OutboundPlainMessage,
};
use rustls::kernel::KernelConnection;
use rustls::{
    AlertDescription, ConnectionTrafficSecrets, ContentType, Error, ExtractedSecrets, InvalidMessage, PeerMisbehaved,
    ProtocolVersion, Tls13CipherSuite,
};

use crate::mux::RECORD;

/// Type, version, length.
const HEADER: usize = 5;
/// Maximum record that our nodes send, in bytes: 2^14 of payload, its type and a tag of 16.
pub(super) const MAX_RECORD: usize = HEADER + RECORD + 1 + 16;
/// Maximum length after the record header: 2^14 bytes, plus up to 256 of overhead.
const MAX_SEALED: usize = RECORD + 256;
/// `KeyUpdate` message: type, length, and whether the other side must update its keys, too (section 4.6.3).
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
const KEY_UPDATE_REQUESTED: [u8; 5] = [24, 0, 0, 1, 1];
/// Maximum surplus of records without data, to detect abuse.
const MAX_EMPTY_RECORDS: u32 = 32;

/// Decrypts and encrypts the records of one connection.
pub(super) struct RecordLayer {
    suite: &'static Tls13CipherSuite,
    secrets: Box<dyn Secrets>,
    decrypter: Box<dyn MessageDecrypter>,
    opened: u64,
    encrypter: Box<dyn MessageEncrypter>,
    sealed: u64,
    /// Maximum number of records for one key.
    limit: u64,
    /// The peer requested a key update.
    is_update_due: bool,
    /// Records without data, minus those with data.
    empty_records: u32,
}

#[derive(Debug, PartialEq)]
pub(super) enum Opened {
    /// Application data, at least one byte.
    Data(BytesMut),
    /// The peer closed the connection.
    End,
}

/// Source of updated keys.
pub(super) trait Secrets: Send {
    fn next_to_open(&mut self) -> Result<ConnectionTrafficSecrets, Error>;
    fn next_to_seal(&mut self) -> Result<ConnectionTrafficSecrets, Error>;
}

impl<Data: Send> Secrets for KernelConnection<Data> {
    fn next_to_open(&mut self) -> Result<ConnectionTrafficSecrets, Error> {
        Ok(self.update_rx_secret()?.1)
    }

    fn next_to_seal(&mut self) -> Result<ConnectionTrafficSecrets, Error> {
        Ok(self.update_tx_secret()?.1)
    }
}

impl RecordLayer {
    /// Continues after the handshake.
    pub(super) fn new<Data: Send + 'static>(
        extracted: ExtractedSecrets,
        connection: KernelConnection<Data>,
    ) -> Result<Self, Error> {
        let suite = connection.negotiated_cipher_suite().tls13().ok_or(Error::HandshakeNotComplete)?;
        let ((opened, to_open), (sealed, to_seal)) = (extracted.rx, extracted.tx);
        // The ciphers treat the first sequence number they see as the first of all.
        if sealed != 0 {
            return Err(Error::General("records were sealed before the handshake was over".to_owned()));
        }
        Ok(Self {
            suite,
            secrets: Box::new(connection),
            decrypter: decrypter(suite, to_open)?,
            opened,
            encrypter: encrypter(suite, to_seal)?,
            sealed,
            limit: suite.common.confidentiality_limit,
            is_update_due: false,
            empty_records: 0,
        })
    }

    /// Decrypts the next record at the front of `input`. `None`: more bytes are needed.
    pub(super) fn open(&mut self, input: &mut BytesMut) -> Result<Option<Opened>, Error> {
        while let Some(len) = record_len(input)? {
            let mut record = input.split_to(len);
            if record[0] != u8::from(ContentType::ApplicationData) {
                return Err(PeerMisbehaved::IllegalMiddleboxChangeCipherSpec.into());
            }
            record.advance(HEADER);
            let sealed = InboundOpaqueMessage::new(ContentType::ApplicationData, ProtocolVersion::TLSv1_2, &mut record);
            let plain = self.decrypter.decrypt(sealed, self.opened)?;
            let (kind, len) = (plain.typ, plain.payload.len());
            self.opened += 1;
            // The payload was decrypted in place.
            record.truncate(len);
            match kind {
                ContentType::ApplicationData if record.is_empty() => self.count_empty()?,
                ContentType::ApplicationData => {
                    self.empty_records = self.empty_records.saturating_sub(1);
                    return Ok(Some(Opened::Data(record)));
                }
                ContentType::Alert => return handle_alert(&record).map(Some),
                ContentType::Handshake => self.handle_key_update(&record)?,
                _ => return Err(InvalidMessage::InvalidContentType.into()),
            }
        }
        Ok(None)
    }

    /// No other handshake message is valid here: our nodes use no session tickets and no post-handshake authentication.
    fn handle_key_update(&mut self, message: &[u8]) -> Result<(), Error> {
        if message != KEY_UPDATE && message != KEY_UPDATE_REQUESTED {
            return Err(InvalidMessage::UnexpectedMessage("after the handshake").into());
        }
        self.count_empty()?;
        self.is_update_due |= message == KEY_UPDATE_REQUESTED;
        self.decrypter = decrypter(self.suite, self.secrets.next_to_open()?)?;
        self.opened = 0;
        Ok(())
    }

    fn count_empty(&mut self) -> Result<(), Error> {
        self.empty_records += 1;
        if self.empty_records > MAX_EMPTY_RECORDS { Err(PeerMisbehaved::TooManyEmptyFragments.into()) } else { Ok(()) }
    }

    /// Encrypts one record of application data from `pieces`, at most 2^14 bytes. Passes the output to `write`, in
    /// order.
    pub(super) fn seal(&mut self, pieces: &[&[u8]], mut write: impl FnMut(Vec<u8>)) -> Result<(), Error> {
        // The last record of a key announces the next key.
        if self.is_update_due || self.sealed + 1 >= self.limit {
            write(self.seal_as(ContentType::Handshake, &[&KEY_UPDATE])?);
            self.encrypter = encrypter(self.suite, self.secrets.next_to_seal()?)?;
            self.sealed = 0;
            self.is_update_due = false;
        }
        write(self.seal_as(ContentType::ApplicationData, pieces)?);
        Ok(())
    }

    pub(super) fn seal_alert(&mut self, alert: AlertDescription) -> Result<Vec<u8>, Error> {
        let level = if alert == AlertDescription::CloseNotify { 1 } else { 2 };
        self.seal_as(ContentType::Alert, &[&[level, alert.into()]])
    }

    fn seal_as(&mut self, kind: ContentType, pieces: &[&[u8]]) -> Result<Vec<u8>, Error> {
        let payload = OutboundChunks::new(pieces);
        let plain = OutboundPlainMessage { typ: kind, version: ProtocolVersion::TLSv1_2, payload };
        let record = self.encrypter.encrypt(plain, self.sealed)?;
        self.sealed += 1;
        Ok(record.encode())
    }
}

/// Length of the first record including its header. `None`: it is incomplete.
pub(super) fn record_len(input: &[u8]) -> Result<Option<usize>, Error> {
    let Some(&[kind, major, _, high, low]) = input.first_chunk::<HEADER>() else { return Ok(None) };
    if !(ContentType::ChangeCipherSpec.into()..=ContentType::ApplicationData.into()).contains(&kind) {
        return Err(InvalidMessage::InvalidContentType.into());
    }
    if major != 3 {
        return Err(InvalidMessage::UnknownProtocolVersion.into());
    }
    let len = usize::from(u16::from_be_bytes([high, low]));
    if len > MAX_SEALED {
        return Err(Error::PeerSentOversizedRecord);
    }
    Ok((input.len() >= HEADER + len).then_some(HEADER + len))
}

fn handle_alert(message: &[u8]) -> Result<Opened, Error> {
    match *message {
        [_, description] if description == u8::from(AlertDescription::CloseNotify) => Ok(Opened::End),
        [_, description] => Err(Error::AlertReceived(description.into())),
        _ => Err(InvalidMessage::MessageTooShort.into()),
    }
}

fn decrypter(suite: &Tls13CipherSuite, secrets: ConnectionTrafficSecrets) -> Result<Box<dyn MessageDecrypter>, Error> {
    let (key, iv) = parts(secrets)?;
    Ok(suite.aead_alg.decrypter(key, iv))
}

fn encrypter(suite: &Tls13CipherSuite, secrets: ConnectionTrafficSecrets) -> Result<Box<dyn MessageEncrypter>, Error> {
    let (key, iv) = parts(secrets)?;
    Ok(suite.aead_alg.encrypter(key, iv))
}

fn parts(secrets: ConnectionTrafficSecrets) -> Result<(AeadKey, Iv), Error> {
    match secrets {
        ConnectionTrafficSecrets::Aes128Gcm { key, iv }
        | ConnectionTrafficSecrets::Aes256Gcm { key, iv }
        | ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => Ok((key, iv)),
        _ => Err(Error::General("the keys are of a kind that is not known".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use rustls_pki_types::ServerName;
    use tempfile::TempDir;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;
    use crate::tcp::tls_stream::{self, HandshakeOutput};
    use crate::tls::{Expected, PeerVerification, SERVER_NAME};
    use crate::{Alpn, Tls};
    use starling_identity::{Identity, ca};

    fn tls(dir: &TempDir) -> Tls {
        let (authority, out) = (dir.path().join("ca"), dir.path().join("node"));
        ca::init(&authority, &"demo.example".parse().unwrap()).unwrap();
        let ttl = Duration::from_hours(1);
        let request =
            ca::IssueRequest { dir: authority, name: "n".to_owned(), services: Vec::new(), ttl, out, force: false };
        ca::issue(&request).unwrap();
        Tls::try_new(&Identity::load(&request.out).unwrap()).unwrap()
    }

    async fn sockets() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialed = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (dialed, listener.accept().await.unwrap().0)
    }

    /// Both ends of a connection after the handshake.
    async fn pair() -> (RecordLayer, RecordLayer) {
        let dir = TempDir::new().unwrap();
        let (tls, verdict) = (tls(&dir), PeerVerification::default());
        let (near, far) = sockets().await;
        let (client, server) =
            (tls.tcp_client(Alpn::Data, Expected::Member, &verdict), tls.tcp_server(&PeerVerification::default()));
        let (near, far) = tokio::join!(tls_stream::connect(client, near), tls_stream::accept(server, far));
        (near.unwrap().records, far.unwrap().records)
    }

    /// Encrypted form of these pieces.
    fn sealed(records: &mut RecordLayer, pieces: &[&[u8]]) -> BytesMut {
        let mut wire = BytesMut::new();
        records.seal(pieces, |record| wire.extend_from_slice(&record)).unwrap();
        wire
    }

    fn data(bytes: &[u8]) -> Opened {
        Opened::Data(bytes.into())
    }

    #[tokio::test]
    async fn pieces_arrive_as_one_record() {
        let (mut near, mut far) = pair().await;
        let wire = sealed(&mut near, &[b"some", b"", b"thing"]);
        for cut in 0..wire.len() {
            assert_eq!(far.open(&mut BytesMut::from(&wire[..cut])), Ok(None));
        }
        let mut both = wire;
        both.unsplit(sealed(&mut near, &[b"more"]));
        assert_eq!(far.open(&mut both), Ok(Some(data(b"something"))));
        assert_eq!(far.open(&mut both), Ok(Some(data(b"more"))));
        assert_eq!((far.open(&mut both), both.len()), (Ok(None), 0));
    }

    #[tokio::test]
    async fn keys_are_updated_at_their_limit_and_on_request() {
        let (mut near, mut far) = pair().await;
        near.limit = 4;
        for number in 0..100_u8 {
            let mut wire = sealed(&mut near, &[&[number]]);
            assert!(near.sealed <= near.limit);
            assert_eq!(far.open(&mut wire), Ok(Some(data(&[number]))));
        }
        // The last word under a key may ask for another one.
        let mut wire = BytesMut::from(&near.seal_as(ContentType::Handshake, &[&KEY_UPDATE_REQUESTED]).unwrap()[..]);
        near.encrypter = encrypter(near.suite, near.secrets.next_to_seal().unwrap()).unwrap();
        near.sealed = 0;
        assert_eq!(far.open(&mut wire), Ok(None));
        let mut answer = sealed(&mut far, &[b"yes"]);
        assert_eq!((near.open(&mut answer), near.opened), (Ok(Some(data(b"yes"))), 1), "under a new key");
        assert_eq!(far.open(&mut sealed(&mut near, &[b"good"])), Ok(Some(data(b"good"))));
    }

    #[tokio::test]
    async fn invalid_record_is_named() {
        let (mut near, mut far) = pair().await;
        let good = sealed(&mut near, &[b"good"]);
        let mut spoilt = good.clone();
        spoilt[HEADER] ^= 1;
        assert_eq!(far.open(&mut spoilt), Err(Error::DecryptError));
        assert_eq!(far.open(&mut BytesMut::from(&[23, 3, 3, 0xff, 0xff][..])), Err(Error::PeerSentOversizedRecord));
        let unsealed = far.open(&mut BytesMut::from(&[20, 3, 3, 0, 1, 1][..]));
        assert_eq!(unsealed, Err(PeerMisbehaved::IllegalMiddleboxChangeCipherSpec.into()));
        let noise = far.open(&mut BytesMut::from(&b"GET / HTTP/1.1"[..]));
        assert_eq!(noise, Err(InvalidMessage::InvalidContentType.into()));
        assert_eq!(far.open(&mut good.clone()), Ok(Some(data(b"good"))), "nothing of it was taken for a record");
        assert_eq!(far.open(&mut good.clone()), Err(Error::DecryptError), "none comes twice");
        let ticket = near.seal_as(ContentType::Handshake, &[&[4, 0, 0, 0]]).unwrap();
        assert_eq!(
            far.open(&mut ticket[..].into()),
            Err(InvalidMessage::UnexpectedMessage("after the handshake").into())
        );
    }

    #[tokio::test]
    async fn excessive_key_updates_close_the_connection() {
        let (mut near, mut far) = pair().await;
        let mut change = || {
            let mut wire = BytesMut::from(&near.seal_as(ContentType::Handshake, &[&KEY_UPDATE]).unwrap()[..]);
            near.encrypter = encrypter(near.suite, near.secrets.next_to_seal().unwrap()).unwrap();
            near.sealed = 0;
            far.open(&mut wire)
        };
        assert!((0..MAX_EMPTY_RECORDS).all(|_| change() == Ok(None)));
        assert_eq!(change(), Err(PeerMisbehaved::TooManyEmptyFragments.into()));
    }

    #[tokio::test]
    async fn excessive_empty_records_close_the_connection() {
        let (mut near, mut far) = pair().await;
        let mut wire = BytesMut::new();
        // A word now and then does not make up for them.
        (0..2 * MAX_EMPTY_RECORDS)
            .for_each(|at| wire.unsplit(sealed(&mut near, &[if at % 8 == 0 { b"x" } else { b"" }])));
        let opened = std::iter::repeat_with(|| far.open(&mut wire)).find(|opened| *opened != Ok(Some(data(b"x"))));
        assert_eq!(opened, Some(Err(PeerMisbehaved::TooManyEmptyFragments.into())));
    }

    #[tokio::test]
    async fn alert_distinguishes_close_from_error() {
        let (mut near, mut far) = pair().await;
        let mut end = BytesMut::from(&near.seal_alert(AlertDescription::CloseNotify).unwrap()[..]);
        assert_eq!(far.open(&mut end), Ok(Some(Opened::End)));
        let mut fault = BytesMut::from(&near.seal_alert(AlertDescription::BadRecordMac).unwrap()[..]);
        assert_eq!(far.open(&mut fault), Err(Error::AlertReceived(AlertDescription::BadRecordMac)));
    }

    /// Echo server that uses rustls for its records, and updates keys in between.
    async fn echo<S>(mut stream: tokio_rustls::TlsStream<S>)
    where
        S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
    {
        let mut buffer = vec![0; 5000];
        while let Ok(len) = stream.read(&mut buffer).await
            && len > 0
        {
            match &mut stream {
                tokio_rustls::TlsStream::Client(stream) => stream.get_mut().1.refresh_traffic_keys().unwrap(),
                tokio_rustls::TlsStream::Server(stream) => stream.get_mut().1.refresh_traffic_keys().unwrap(),
            }
            stream.write_all(&buffer[..len]).await.unwrap();
            stream.flush().await.unwrap();
        }
    }

    /// Sends records and reads them back.
    async fn talk(HandshakeOutput { mut stream, mut records, mut input, .. }: HandshakeOutput) {
        records.limit = 5;
        let said: Vec<u8> = (0..=255).cycle().take(200_000).collect();
        let mut heard = Vec::new();
        for piece in said.chunks(1 << 14) {
            stream.write_all(&sealed(&mut records, &[piece])).await.unwrap();
            let before = heard.len();
            while heard.len() < before + piece.len() {
                match records.open(&mut input).unwrap() {
                    Some(Opened::Data(bytes)) => heard.extend_from_slice(&bytes),
                    Some(Opened::End) => panic!("it goes on"),
                    None => assert!(stream.read_buf(&mut input).await.unwrap() > 0),
                }
            }
        }
        assert_eq!(heard, said);
    }

    /// Earlier versions of a node use rustls for their records.
    #[tokio::test]
    async fn record_layer_is_compatible_with_rustls() {
        let dir = TempDir::new().unwrap();
        let (tls, verdict) = (tls(&dir), PeerVerification::default());
        let (client, server) =
            (tls.tcp_client(Alpn::Data, Expected::Member, &verdict), tls.tcp_server(&PeerVerification::default()));

        let (near, far) = sockets().await;
        let acceptor = TlsAcceptor::from(Arc::clone(&server));
        let (near, far) = tokio::join!(tls_stream::connect(Arc::clone(&client), near), acceptor.accept(far));
        tokio::join!(talk(near.unwrap()), echo(far.unwrap().into()));

        let (near, far) = sockets().await;
        let (connector, name) = (TlsConnector::from(client), ServerName::try_from(SERVER_NAME).unwrap());
        let (near, far) = tokio::join!(connector.connect(name, near), tls_stream::accept(server, far));
        tokio::join!(echo(near.unwrap().into()), talk(far.unwrap()));
    }
}
