//! TLS with clients and servers outside the mesh, for ingress and egress. Independent of node identities: certificates
//! and roots are read from files.

use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::SystemTime;
use std::{fmt, io};

use arc_swap::ArcSwap;
use rustls::client::WebPkiServerVerifier;
use rustls::server::{Acceptor, ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::{CertificateDer, ServerName};
use starling_identity::certificate::validity;
use starling_identity::pem::{self, PemError};
use starling_proto::text_file;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor, TlsConnector, TlsStream};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;
use zeroize::Zeroizing;

use crate::tls::provider;

/// Application protocols offered in the handshake (ALPN, RFC 7301).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EdgeProtocol {
    /// HTTP/2 or HTTP/1.1, in this order.
    Http,
    /// HTTP/1.1 only.
    Http1,
    /// HTTP/2 only.
    Http2,
    /// No ALPN.
    Opaque,
}

impl EdgeProtocol {
    fn alpn(self) -> Vec<Vec<u8>> {
        let names: &[&[u8]] = match self {
            Self::Http => &[H2, b"http/1.1"],
            Self::Http1 => &[b"http/1.1"],
            Self::Http2 => &[H2],
            Self::Opaque => &[],
        };
        names.iter().map(|name| name.to_vec()).collect()
    }
}

const H2: &[u8] = b"h2";

/// A certificate, key or root file that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {what}")]
pub struct EdgeError {
    /// File.
    pub path: PathBuf,
    /// Problem.
    pub what: String,
    /// Error of reading the file; `None` if its content is invalid.
    pub unread: Option<io::ErrorKind>,
}

impl EdgeError {
    fn new(path: &Path, what: impl fmt::Display) -> Self {
        Self { path: path.to_owned(), what: what.to_string(), unread: None }
    }

    fn of_pem(path: &Path, error: &PemError) -> Self {
        let PemError { reason, hint } = error;
        if hint.is_empty() { Self::new(path, reason) } else { Self::new(path, format!("{reason}: {hint}")) }
    }
}

/// TLS server with one or more certificates, selected by the client's server name (SNI, RFC 6066, section 3).
#[derive(Clone)]
pub struct EdgeServer {
    config: Arc<ServerConfig>,
    certificates: Arc<ByName>,
}

/// TLS client for one host. Clones share its roots.
#[derive(Clone)]
pub struct EdgeClient {
    trusting: Arc<ArcSwap<Trusting>>,
    host: ServerName<'static>,
}

/// TLS configuration and a hash of its roots.
struct Trusting {
    config: Arc<ClientConfig>,
    /// Hash to detect changed roots.
    roots: u64,
}

/// A certificate file and its validity.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct CertificateFile {
    /// File.
    pub path: PathBuf,
    /// Start of its validity.
    pub not_before: SystemTime,
    /// End of its validity.
    pub not_after: SystemTime,
}

/// A TLS connection.
#[derive(Debug)]
pub struct EdgeStream(TlsStream<TcpStream>);

impl EdgeServer {
    /// Loads certificate chains, leaf first, and their keys. Clients without a server name get the first one.
    ///
    /// # Errors
    /// If a file cannot be used.
    pub fn load(pairs: &[(PathBuf, PathBuf)], protocol: EdgeProtocol) -> Result<Self, EdgeError> {
        let provider = Arc::new(provider());
        let load =
            |(chain, key): &(PathBuf, PathBuf)| ServerCertificate::new((chain, &read(chain)?), (key, &read(key)?));
        let certificates = Arc::new(ByName(ArcSwap::from_pointee(pairs.iter().map(load).collect::<Result<_, _>>()?)));

        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| EdgeError::new(Path::new(""), error))?
            .with_no_client_auth()
            .with_cert_resolver(Arc::clone(&certificates) as _);
        config.alpn_protocols = protocol.alpn();
        Ok(Self { config: Arc::new(config), certificates })
    }

    /// Takes over the certificates of a server that was loaded later; new handshakes use them. Returns true if they
    /// differ.
    pub fn adopt(&self, reloaded: &Self) -> bool {
        let current = &self.certificates.0;
        let reloaded = reloaded.certificates.0.load_full();
        let chains = |certificates: &[ServerCertificate]| {
            certificates.iter().map(|certificate| certificate.certified.cert.clone()).collect::<Vec<_>>()
        };

        let differs = chains(&current.load()) != chains(&reloaded);
        if differs {
            current.store(reloaded);
        }
        differs
    }

    /// Certificates in use, by file.
    pub fn certificates(&self) -> Vec<CertificateFile> {
        self.certificates.0.load().iter().map(|certificate| certificate.file.clone()).collect()
    }

    /// Whether one of its certificates is for this server name.
    pub fn covers(&self, name: &str) -> bool {
        self.certificates.0.load().iter().any(|certificate| certificate.is_for(name))
    }

    /// Like [`Self::accept`], but `find` may supply the certificate for a name that no file covers. Without files, it is also asked
    /// for a client that sends no name.
    pub async fn accept_with(
        &self,
        stream: TcpStream,
        find: impl FnOnce(Option<&str>) -> Option<ServerCertificate>,
    ) -> io::Result<EdgeStream> {
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;

        let mut config = Arc::clone(&self.config);
        let hello = handshake.client_hello();
        let name = hello.server_name();
        let has_file = name.map_or_else(|| !self.certificates.0.load().is_empty(), |name| self.covers(name));
        if !has_file && let Some(found) = find(name) {
            Arc::make_mut(&mut config).cert_resolver = Arc::new(SingleCertAndKey::from(found.certified));
        }

        Ok(EdgeStream(handshake.into_stream(config).await?.into()))
    }

    /// Performs the handshake.
    ///
    /// # Errors
    /// If the client aborts it, or has no protocol in common.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<EdgeStream> {
        let accepted = TlsAcceptor::from(Arc::clone(&self.config)).accept(stream).await?;
        Ok(EdgeStream(accepted.into()))
    }

    /// Like [`Self::accept`], but negotiates HTTP with a client that offers it. Other clients are not refused for their protocols.
    pub async fn accept_preferring_http(&self, stream: TcpStream) -> io::Result<EdgeStream> {
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;

        let http = EdgeProtocol::Http.alpn();
        let mut config = Arc::clone(&self.config);
        if handshake.client_hello().alpn().into_iter().flatten().any(|offered| http.iter().any(|name| name == offered))
        {
            Arc::make_mut(&mut config).alpn_protocols = http;
        }

        Ok(EdgeStream(handshake.into_stream(config).await?.into()))
    }
}

impl EdgeClient {
    /// A client for `host`, whose certificate must lead to one of the roots in the PEM file `roots`, or to one of the
    /// system's.
    ///
    /// # Errors
    /// If the host name is invalid, or there are no roots.
    pub fn load(host: &str, roots: Option<&Path>, protocol: EdgeProtocol) -> Result<Self, EdgeError> {
        match roots {
            Some(path) => Self::new(host, of_pem(&read(path)?, path)?, path, protocol),
            None => Self::new(host, of_system(), Path::new("the system's roots"), protocol),
        }
    }

    /// Like [`Self::load`], with the roots as PEM text.
    pub fn with_roots(host: &str, roots: &str, protocol: EdgeProtocol) -> Result<Self, EdgeError> {
        let name = Path::new("the roots");
        Self::new(host, of_pem(roots, name)?, name, protocol)
    }

    fn new(host: &str, store: RootCertStore, path: &Path, protocol: EdgeProtocol) -> Result<Self, EdgeError> {
        let failed = |what: &dyn fmt::Display| EdgeError::new(path, what);
        let host = ServerName::try_from(host.to_owned()).map_err(|error| failed(&error))?;
        let provider = Arc::new(provider());
        let roots_hash = hash(&store);
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(store), Arc::clone(&provider));
        let verifier = verifier.build().map_err(|error| failed(&error))?;

        let mut config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| failed(&error))?
            .with_webpki_verifier(verifier)
            .with_no_client_auth();
        config.alpn_protocols = protocol.alpn();

        let trusting = Trusting { config: Arc::new(config), roots: roots_hash };
        Ok(Self { trusting: Arc::new(ArcSwap::from_pointee(trusting)), host })
    }

    /// Takes over the roots of `reloaded`, a newer client for the same host. Returns true if the roots have changed.
    pub fn adopt(&self, reloaded: &Self) -> bool {
        let reloaded = reloaded.trusting.load_full();
        let differs = self.trusting.load().roots != reloaded.roots;
        if differs {
            self.trusting.store(reloaded);
        }
        differs
    }

    /// Performs the handshake.
    ///
    /// # Errors
    /// If the server's certificate is refused, or the server aborts the handshake.
    pub async fn connect(&self, stream: TcpStream) -> io::Result<EdgeStream> {
        let config = Arc::clone(&self.trusting.load().config);
        let connected = TlsConnector::from(config).connect(self.host.clone(), stream).await?;
        Ok(EdgeStream(connected.into()))
    }
}

fn hash(roots: &RootCertStore) -> u64 {
    let mut hasher = DefaultHasher::new();
    for root in &roots.roots {
        (&*root.subject, &*root.subject_public_key_info).hash(&mut hasher);
    }
    hasher.finish()
}

fn of_pem(text: &str, path: &Path) -> Result<RootCertStore, EdgeError> {
    let mut store = RootCertStore::empty();
    for root in pem::certificates(text).map_err(|error| EdgeError::of_pem(path, &error))? {
        store.add(root).map_err(|error| EdgeError::new(path, error))?;
    }
    Ok(store)
}

fn of_system() -> RootCertStore {
    let mut store = RootCertStore::empty();
    // Unreadable roots are skipped.
    store.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    store
}

/// Maximum size of a certificate or key file, in bytes: bundles of public roots have about 250 KiB.
const MAX_FILE: u64 = 8 << 20;

fn read(path: &Path) -> Result<Zeroizing<String>, EdgeError> {
    File::open(path).and_then(|file| text_file::read(file, MAX_FILE)).map(Zeroizing::new).map_err(|error| {
        // `InvalidData`: the file was read, but is no text.
        let unread = Some(error.kind()).filter(|kind| *kind != io::ErrorKind::InvalidData);
        EdgeError { unread, ..EdgeError::new(path, error) }
    })
}

/// A certificate with its key, and the server names that it covers.
#[derive(Debug, Clone)]
pub struct ServerCertificate {
    file: CertificateFile,
    names: Vec<String>,
    certified: Arc<CertifiedKey>,
}

impl ServerCertificate {
    /// Reads a key and its chain from one text. `path` names it in errors.
    pub fn from_pem(path: &Path, text: &str) -> Result<Self, EdgeError> {
        Self::new((path, text), (path, text))
    }

    /// The certificate itself, without its chain.
    pub fn leaf(&self) -> &CertificateDer<'static> {
        &self.certified.cert[0]
    }

    /// The certificate's file and validity.
    pub const fn file(&self) -> &CertificateFile {
        &self.file
    }

    fn new((chain, chain_text): (&Path, &str), (key, key_text): (&Path, &str)) -> Result<Self, EdgeError> {
        let certificates = pem::certificates(chain_text).map_err(|error| EdgeError::of_pem(chain, &error))?;
        let der = pem::private_key(key_text).map_err(|error| EdgeError::of_pem(key, &error))?;
        let signing = provider().key_provider.load_private_key(der);
        let signing = signing.map_err(|error| EdgeError::new(key, format!("its key cannot be used: {error}")))?;

        match pem::leaf_index(&certificates, &signing) {
            Some(0) => {}
            Some(index) => {
                let number = index + 1;
                let what = format!("wrong order: certificate {number} belongs to the key and must be the first");
                return Err(EdgeError::new(chain, what));
            }
            None => return Err(EdgeError::new(key, format!("its key does not belong to {}", chain.display()))),
        }

        let names = names(&certificates[0]).map_err(|what| EdgeError::new(chain, what))?;
        let unreadable = || EdgeError::new(chain, "its first certificate cannot be read");
        let (not_before, not_after) = validity(&certificates[0]).ok_or_else(unreadable)?;
        let file = CertificateFile { path: chain.to_owned(), not_before, not_after };
        Ok(Self { file, names, certified: Arc::new(CertifiedKey::new(certificates, signing)) })
    }

    /// Whether it covers this server name.
    pub fn is_for(&self, server: &str) -> bool {
        self.names.iter().any(|name| match name.strip_prefix("*.") {
            Some(parent) => server.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(parent)),
            None => name.eq_ignore_ascii_case(server),
        })
    }
}

fn names(leaf: &[u8]) -> Result<Vec<String>, String> {
    let damaged = |error: &dyn fmt::Display| format!("its first certificate is damaged ({error})");
    let (_, certificate) = parse_x509_certificate(leaf).map_err(|error| damaged(&error))?;
    let names = certificate.subject_alternative_name().map_err(|error| damaged(&error))?;
    let names = names.ok_or("its first certificate has no subjectAltName, and clients ignore the common name")?;
    let dns = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        _ => None,
    });
    Ok(dns.collect())
}

/// Selects a certificate by server name.
#[derive(Debug)]
struct ByName(ArcSwap<Vec<ServerCertificate>>);

impl ResolvesServerCert for ByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let all = self.0.load();
        let matching = hello.server_name().and_then(|server| all.iter().find(|certificate| certificate.is_for(server)));
        matching.or(all.first()).map(|certificate| Arc::clone(&certificate.certified))
    }
}

impl EdgeStream {
    /// Did both sides agree on HTTP/2?
    pub fn is_http2(&self) -> bool {
        self.0.get_ref().1.alpn_protocol() == Some(H2)
    }

    /// The TCP connection.
    pub fn tcp(&self) -> &TcpStream {
        self.0.get_ref().0
    }
}

impl AsyncRead for EdgeStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for EdgeStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

impl fmt::Debug for EdgeServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EdgeServer").finish_non_exhaustive()
    }
}

impl fmt::Debug for EdgeClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EdgeClient").field("host", &self.host).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rcgen::{CertificateParams, KeyPair};
    use tempfile::TempDir;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Writes a self-signed certificate and its key to files.
    fn files(dir: &TempDir, name: &str) -> (PathBuf, PathBuf) {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new([name.to_owned()]).unwrap().self_signed(&key).unwrap();
        let file = name.replace('*', "any");
        let chain = dir.path().join(format!("{file}.pem"));
        let at = dir.path().join(format!("{file}.key"));
        fs::write(&chain, certificate.pem()).unwrap();
        fs::write(&at, key.serialize_pem()).unwrap();
        (chain, at)
    }

    async fn talk(server: &EdgeServer, client: &EdgeClient) -> io::Result<bool> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialed = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let accepted = listener.accept().await.unwrap().0;
        let serving = async {
            let mut stream = server.accept(accepted).await?;
            stream.write_all(b"hello").await?;
            stream.shutdown().await
        };
        let calling = async {
            let mut stream = client.connect(dialed).await?;
            let group =
                stream.0.get_ref().1.negotiated_key_exchange_group().map(rustls::crypto::SupportedKxGroup::name);
            assert_eq!(group, Some(rustls::NamedGroup::X25519MLKEM768));
            let mut word = [0; 5];
            stream.read_exact(&mut word).await?;
            assert_eq!(&word, b"hello");
            Ok::<_, io::Error>(stream.is_http2())
        };
        let (served, called) = tokio::join!(serving, calling);
        called.and_then(|http2| served.map(|()| http2))
    }

    #[tokio::test]
    async fn server_name_selects_the_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let shop = files(&dir, "shop.example");
        let api = files(&dir, "*.api.example");
        let server = EdgeServer::load(&[shop.clone(), api.clone()], EdgeProtocol::Http).unwrap();
        for (host, roots) in [("shop.example", &shop.0), ("v1.api.example", &api.0), ("V2.API.example", &api.0)] {
            let client = EdgeClient::load(host, Some(roots), EdgeProtocol::Http).unwrap();
            assert!(talk(&server, &client).await.unwrap(), "{host}");
        }
        // An unknown name gets the first certificate, which the client refuses.
        let client = EdgeClient::load("other.example", Some(&shop.0), EdgeProtocol::Http1).unwrap();
        assert!(talk(&server, &client).await.is_err());
        let client = EdgeClient::load("shop.example", Some(&api.0), EdgeProtocol::Http1).unwrap();
        assert!(talk(&server, &client).await.is_err(), "another root");
        let client = EdgeClient::load("shop.example", Some(&shop.0), EdgeProtocol::Http1).unwrap();
        assert!(!talk(&server, &client).await.unwrap());
    }

    #[tokio::test]
    async fn renewed_certificate_is_used_by_new_handshakes() {
        let dir = tempfile::tempdir().unwrap();
        let shop = files(&dir, "shop.example");
        let load = || EdgeServer::load(std::slice::from_ref(&shop), EdgeProtocol::Http);
        let server = load().unwrap();
        assert!(!server.adopt(&load().unwrap()), "nothing was renewed yet");
        let before = dir.path().join("before.pem");
        fs::copy(&shop.0, &before).unwrap();
        let renewed = files(&dir, "shop.example");
        // A new client each time, since an existing one resumes its session.
        let client = |root: &Path| EdgeClient::load("shop.example", Some(root), EdgeProtocol::Http).unwrap();
        let second = client(&renewed.0);
        assert!(talk(&server, &client(&before)).await.is_ok() && talk(&server, &second).await.is_err());
        assert!(server.adopt(&load().unwrap()));
        assert!(talk(&server, &client(&before)).await.is_err() && talk(&server, &second).await.is_ok());
        fs::write(&renewed.1, "half a key").unwrap();
        assert_eq!(load().unwrap_err().path, renewed.1);
        assert!(talk(&server, &second).await.is_ok());
    }

    #[test]
    fn error_names_the_unusable_file() {
        let dir = tempfile::tempdir().unwrap();
        let shop = files(&dir, "shop.example");
        let api = files(&dir, "api.example");
        let error = EdgeServer::load(&[(shop.0.clone(), api.1)], EdgeProtocol::Http).unwrap_err();
        assert!(error.to_string().contains("api.example.key"), "{error}");
        let missing = dir.path().join("nothing.pem");
        let error = EdgeServer::load(&[(missing.clone(), shop.1)], EdgeProtocol::Http).unwrap_err();
        assert_eq!(error.path, missing);
        fs::write(&missing, "").unwrap();
        let error = EdgeClient::load("a", Some(&missing), EdgeProtocol::Opaque).unwrap_err();
        assert!(error.to_string().contains("it is empty"), "{error}");
    }
}
