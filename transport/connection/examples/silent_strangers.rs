//! Holds connections without a certificate that ask for nothing: `silent_strangers NODE INGRESS COUNT`, both with a port. Half
//! of them go to the port of a node, the others to an ingress without TLS. Those that are closed come back after 5 s. Prints
//! `opened` once all have been tried, and runs until it is killed. For measurements with real hosts.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

#[path = "../tests/transport/hostile.rs"]
#[allow(dead_code, reason = "shared with the tests")]
mod hostile;

const RETURN_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between two bytes of a slow client.
const BYTE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of connections that are opened at the same time.
const MAX_OPENING: usize = 64;
const ENROLL: &[u8] = b"starling-enroll/1";

#[derive(Debug, Clone, Copy)]
enum Kind {
    /// TCP, without a byte.
    Tcp,
    /// TLS over TCP, for enrollment.
    Tls,
    /// QUIC, for enrollment.
    Quic,
    /// A request head to the ingress, byte by byte.
    SlowRequest,
}

/// Two of six stay at the ingress in silence.
const KINDS: [(Kind, bool); 6] = [
    (Kind::Tcp, false),
    (Kind::Tls, false),
    (Kind::Quic, false),
    (Kind::Tcp, true),
    (Kind::Tcp, true),
    (Kind::SlowRequest, true),
];

/// Opens a connection, and returns when the other side has closed it.
async fn hold(
    kind: Kind,
    address: SocketAddr,
    quic: &quinn::Endpoint,
    opening: &Semaphore,
    opened: &Semaphore,
) -> Result<(), Box<dyn Error>> {
    let permit = opening.acquire().await?;
    opened.add_permits(1);
    let mut buffer = [0; 64];
    match kind {
        Kind::Tcp => {
            let mut stream = TcpStream::connect(address).await?;
            drop(permit);
            _ = stream.read(&mut buffer).await?;
        }
        Kind::Tls => {
            let mut stream = hostile::tcp_client(None, ENROLL, address).await?;
            drop(permit);
            _ = stream.read(&mut buffer).await?;
        }
        Kind::Quic => {
            let connection = quic.connect(address, "localhost")?.await?;
            drop(permit);
            connection.closed().await;
        }
        Kind::SlowRequest => {
            let mut stream = TcpStream::connect(address).await?;
            drop(permit);
            for byte in b"GET / HTTP/1.1\r\nHost: shop.example\r\nX: ".iter().chain(std::iter::repeat(&b'x')) {
                stream.write_all(&[*byte]).await?;
                tokio::time::sleep(BYTE_INTERVAL).await;
            }
        }
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [node, ingress, count] = &arguments[..] else { panic!("silent_strangers NODE INGRESS COUNT") };
    let [node, ingress] = [node, ingress].map(|address| address.parse::<SocketAddr>().expect("an address"));
    let count: usize = count.parse().expect("a number");
    let quic = hostile::client(None, ENROLL);
    let opening = Arc::new(Semaphore::new(MAX_OPENING));
    let opened = Arc::new(Semaphore::new(0));
    for (kind, is_at_ingress) in KINDS.into_iter().cycle().take(count) {
        let quic = quic.clone();
        let opening = Arc::clone(&opening);
        let opened = Arc::clone(&opened);
        tokio::spawn(async move {
            let address = if is_at_ingress { ingress } else { node };
            loop {
                // The node may refuse some of them: they come back.
                let _ = hold(kind, address, &quic, &opening, &opened).await;
                tokio::time::sleep(RETURN_INTERVAL).await;
            }
        });
    }
    let _ = opened.acquire_many(u32::try_from(count).expect("not that many")).await;
    println!("opened");
    std::future::pending::<()>().await;
}
