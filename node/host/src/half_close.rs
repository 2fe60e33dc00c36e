//! Keep-alives for half-closed connections.
//!
//! The kernel forgets the redirect of such a connection after 60 s without a packet (`nf_conntrack_tcp_timeout_close_wait`).
//! The response would then be lost, and the client would hang. Other connections get no frequent keep-alives: one that is
//! sent while a firewall reload has removed the rules resets its connection.

use std::future::pending;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::Interest;
use tokio::net::TcpStream;

/// Most connections end within this time, and need no system calls.
const DELAY: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(15);

/// Keeps a connection alive once its peer has half-closed it, even if data is still unread. Poll it while the peer waits.
pub async fn watch(stream: Option<&TcpStream>) -> ! {
    if let Some(stream) = stream {
        until_peer_has_finished(stream).await;
    }
    keep_alive(stream).await
}

/// Returns when the peer has closed or half-closed the connection, even if data is still unread.
pub async fn until_peer_has_finished(stream: &TcpStream) {
    // Tokio registers no socket for urgent data, so only the end of the peer's data completes this.
    let _ = stream.ready(Interest::PRIORITY).await;
}

/// Keeps a connection alive that one of its ends has half-closed.
pub async fn keep_alive(stream: Option<&TcpStream>) -> ! {
    if let Some(stream) = stream {
        tokio::time::sleep(DELAY).await;

        let keepalive = TcpKeepalive::new().with_time(INTERVAL).with_interval(INTERVAL);
        // The kernel sends the keep-alives from here on. The future never completes; the caller drops it.
        let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
    }
    pending().await
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    async fn is_kept_alive(stream: &TcpStream) -> bool {
        let _ = tokio::time::timeout(INTERVAL, watch(Some(stream))).await;
        SockRef::from(stream).keepalive().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn keep_alives_begin_with_the_half_close_and_not_with_unread_data() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();

        client.write_all(b"request").await.unwrap();
        server.readable().await.unwrap();
        assert!(!is_kept_alive(&server).await);

        client.shutdown().await.unwrap();
        while !server.ready(Interest::READABLE).await.unwrap().is_read_closed() {
            tokio::task::yield_now().await;
        }
        assert!(is_kept_alive(&server).await);
    }
}
