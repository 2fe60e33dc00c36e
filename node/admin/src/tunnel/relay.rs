//! Carries many connections to an admin socket over the stdin and stdout of one process, each as an HTTP/2 stream.

use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use bytes::{Bytes, BytesMut};
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use hyper::{Request, Response, StatusCode};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;

/// Flow control window in bytes, for each stream and for all together. It bounds the relay's memory.
const WINDOW: u32 = 4 << 20;
const CHUNK_BYTES: usize = 16 << 10;
/// The relay ends after this time without a new stream, since its client may have vanished. No admin connection lasts
/// that long.
const IDLE_TIMEOUT: Duration = Duration::from_mins(2);

/// Relays the streams on stdin and stdout to `socket`, until the client leaves.
pub async fn run(socket: &Path) -> anyhow::Result<()> {
    // Unchecked, because a container runtime may pass sockets instead of pipes.
    let stdin = pipe::Receiver::from_owned_fd_unchecked(nonblocking(io::stdin())?).context("stdin is not a pipe")?;
    let stdout = pipe::Sender::from_owned_fd_unchecked(nonblocking(io::stdout())?).context("stdout is not a pipe")?;
    serve(tokio::io::join(stdin, stdout), socket).await
}

fn nonblocking(stream: impl AsFd) -> io::Result<OwnedFd> {
    rustix::io::ioctl_fionbio(&stream, true)?;
    stream.as_fd().try_clone_to_owned()
}

async fn serve(client: impl AsyncRead + AsyncWrite + Unpin, socket: &Path) -> anyhow::Result<()> {
    let handshake =
        h2::server::Builder::new().initial_window_size(WINDOW).initial_connection_window_size(WINDOW).handshake(client);
    let mut connection = tokio::time::timeout(IDLE_TIMEOUT, handshake).await??;

    while let Ok(Some(stream)) = tokio::time::timeout(IDLE_TIMEOUT, connection.accept()).await {
        let (request, respond) = stream?;
        tokio::spawn(serve_stream(request.into_body(), respond, socket.to_owned()));
    }
    Ok(())
}

async fn serve_stream(incoming: RecvStream, mut respond: SendResponse<Bytes>, socket: PathBuf) -> anyhow::Result<()> {
    let agent = match UnixStream::connect(socket).await {
        Ok(agent) => agent,
        Err(error) => {
            let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
            let status = if is_denied { StatusCode::FORBIDDEN } else { StatusCode::BAD_GATEWAY };
            respond.send_response(Response::builder().status(status).body(())?, true)?;
            return Ok(());
        }
    };

    copy(agent, incoming, respond.send_response(Response::new(()), false)?).await;
    Ok(())
}

/// Why a relay opens no connection.
#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    /// The relay works, but no agent listens.
    #[error("its admin socket is closed")]
    Closed,
    /// The relay works, but its user lacks the right.
    #[error("its admin socket may not be opened")]
    Denied,
    /// The relay has ended, or something else responds.
    #[error(transparent)]
    Broken(#[from] h2::Error),
}

/// The command line's end of a relay.
pub struct RelayClient(h2::client::SendRequest<Bytes>);

impl RelayClient {
    /// Does not wait for the relay.
    pub async fn start(relay: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Result<Self, RelayError> {
        let handshake = h2::client::Builder::new()
            .initial_window_size(WINDOW)
            .initial_connection_window_size(WINDOW)
            .handshake(relay);
        let (sender, connection) = handshake.await?;
        tokio::spawn(connection);
        Ok(Self(sender))
    }

    /// Returns once the relay is connected to the agent. So after an error, no request has been sent.
    pub async fn connect(&self) -> Result<DuplexStream, RelayError> {
        let request = Request::post("http://localhost/admin").body(()).expect("the request is valid");
        let (response, outgoing) = self.0.clone().ready().await?.send_request(request, false)?;
        let response = response.await?;
        match response.status() {
            StatusCode::OK => {}
            StatusCode::FORBIDDEN => return Err(RelayError::Denied),
            _ => return Err(RelayError::Closed),
        }

        let (near, far) = tokio::io::duplex(CHUNK_BYTES);
        tokio::spawn(copy(far, response.into_body(), outgoing));
        Ok(near)
    }
}

/// Copies in both directions until both have ended. HTTP inside the stream detects a truncated message.
async fn copy(local: impl AsyncRead + AsyncWrite, incoming: RecvStream, outgoing: SendStream<Bytes>) {
    let (reader, mut writer) = tokio::io::split(local);
    let receiving = async {
        let _ = receive(incoming, &mut writer).await;
        writer.shutdown().await
    };
    let _ = tokio::join!(receiving, send(reader, outgoing));
}

async fn receive(mut incoming: RecvStream, mut writer: impl AsyncWrite + Unpin) -> anyhow::Result<()> {
    while let Some(chunk) = incoming.data().await.transpose()? {
        writer.write_all(&chunk).await?;
        incoming.flow_control().release_capacity(chunk.len())?;
    }
    Ok(())
}

async fn send(mut reader: impl AsyncRead + Unpin, mut outgoing: SendStream<Bytes>) -> anyhow::Result<()> {
    let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
    while reader.read_buf(&mut chunk).await.is_ok_and(|length| length > 0) {
        while !chunk.is_empty() {
            outgoing.reserve_capacity(chunk.len());
            while outgoing.capacity() == 0 {
                poll_fn(|cx| outgoing.poll_capacity(cx)).await.context("the stream is closed")??;
            }

            let length = outgoing.capacity().min(chunk.len());
            outgoing.send_data(chunk.split_to(length).freeze(), false)?;
        }
        chunk.reserve(CHUNK_BYTES);
    }

    Ok(outgoing.send_data(Bytes::new(), true)?)
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::net::UnixListener;
    use tokio::task::JoinHandle;

    use super::*;

    async fn start(socket: PathBuf) -> (RelayClient, JoinHandle<anyhow::Result<()>>) {
        let (near, far) = tokio::io::duplex(CHUNK_BYTES);
        let relay = tokio::spawn(async move { serve(far, &socket).await });
        (RelayClient::start(near).await.unwrap(), relay)
    }

    async fn echo(listener: UnixListener) {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            tokio::spawn(async move {
                let mut request = Vec::new();
                stream.read_to_end(&mut request).await?;
                stream.write_all(&request).await
            });
        }
    }

    async fn assert_echoed(client: &RelayClient, request: Vec<u8>) {
        let mut stream = client.connect().await.unwrap();
        stream.write_all(&request).await.unwrap();
        stream.shutdown().await.unwrap();

        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.unwrap();
        assert!(response == request, "{} of {} bytes", response.len(), request.len());
    }

    #[tokio::test]
    async fn one_relay_carries_large_concurrent_and_many_small_connections() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("admin.sock");
        tokio::spawn(echo(UnixListener::bind(&socket).unwrap()));
        let (client, _relay) = start(socket).await;

        join_all((0..3).map(|byte| assert_echoed(&client, vec![byte; WINDOW as usize + 1]))).await;
        for _ in 0..25 {
            join_all((0..48).map(|byte| assert_echoed(&client, vec![byte; 50]))).await;
        }
    }

    #[tokio::test]
    async fn lost_agent_or_relay_fails_before_a_request_is_sent() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("admin.sock");
        let (client, relay) = start(socket.clone()).await;
        assert_eq!(client.connect().await.unwrap_err().to_string(), "its admin socket is closed");

        let _listener = UnixListener::bind(socket).unwrap();
        let mut open = client.connect().await.unwrap();
        relay.abort();

        assert_eq!(open.read(&mut [0]).await.unwrap(), 0);
        assert!(client.connect().await.is_err());
    }
}
