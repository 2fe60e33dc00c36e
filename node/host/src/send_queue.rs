//! The bytes that a TCP socket has accepted, but that its peer has no room for yet. A reset discards them.

use std::os::fd::AsFd;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use socket2::SockRef;
use tokio::net::TcpStream;

/// Whether the socket has bytes that it has not sent. False once the connection has failed, or this direction is closed.
#[must_use]
pub fn has_unsent_bytes(stream: &TcpStream) -> bool {
    let socket = SockRef::from(stream);
    let Ok(threshold) = socket.tcp_notsent_lowat() else { return false };

    // With a threshold of one byte, a socket is writable only when it has sent everything. `SIOCOUTQNSD` would need `unsafe`.
    if socket.set_tcp_notsent_lowat(1).is_err() {
        return false;
    }
    let ready = poll(&mut [PollFd::new(stream.as_fd(), PollFlags::POLLOUT)], PollTimeout::ZERO);
    let _ = socket.set_tcp_notsent_lowat(threshold);

    ready == Ok(0)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn bytes_are_unsent_until_the_peer_has_room_for_them() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut reader = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (writer, _) = listener.accept().await.unwrap();
        writer.writable().await.unwrap();

        let mut written = 0;
        while !has_unsent_bytes(&writer) {
            written += writer.try_write(&[7; 16 << 10]).unwrap();
        }
        // The socket is far from full, and still takes more.
        written += writer.try_write(&[7; 16 << 10]).unwrap();

        reader.read_exact(&mut vec![0; written]).await.unwrap();
        assert!(!has_unsent_bytes(&writer));
    }
}
