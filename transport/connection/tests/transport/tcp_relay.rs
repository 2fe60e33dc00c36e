//! Like `relay`, for TCP: nothing is lost, and nothing passes while it is cut.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::AbortHandle;

/// Forwards data between clients and a server.
pub(crate) struct TcpRelay {
    address: SocketAddr,
    cut: watch::Sender<bool>,
    task: AbortHandle,
}

impl TcpRelay {
    pub(crate) async fn to(server: SocketAddr) -> Self {
        Self::with_round_trip_time(server, Duration::ZERO).await
    }

    /// Delays the server's data. The kernel still accepts connections at once.
    pub(crate) async fn with_round_trip_time(server: SocketAddr, rtt: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (cut, is_cut) = watch::channel(false);
        let task = tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let far = TcpStream::connect(server).await.unwrap();
                let (near_in, near_out) = near.into_split();
                let (far_in, far_out) = far.into_split();
                tokio::spawn(carry(near_in, far_out, Duration::ZERO, is_cut.clone()));
                tokio::spawn(carry(far_in, near_out, rtt, is_cut.clone()));
            }
        });
        Self { address, cut, task: task.abort_handle() }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn cut(&self) {
        self.cut.send_replace(true);
    }

    pub(crate) fn heal(&self) {
        self.cut.send_replace(false);
    }
}

impl Drop for TcpRelay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay: Duration, mut cut: watch::Receiver<bool>) {
    let mut buffer = [0; 4096];
    while let Ok(len) = from.read(&mut buffer).await
        && len > 0
    {
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        if cut.wait_for(|cut| !cut).await.is_err() || to.write_all(&buffer[..len]).await.is_err() {
            return;
        }
    }
}
