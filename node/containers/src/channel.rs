//! Messages with file descriptors on a Unix socket. Each is a line of JSON: the number of its descriptors, and its content.

use std::collections::VecDeque;
use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_host::fd_passing::{self, MAX_FDS};
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

/// Maximum size of a message, in bytes. 255 containers with the addresses of each other need about 2 MiB.
const MAX_MESSAGE: usize = 32 << 20;
/// Maximum number of messages that wait in each direction: more than one for each container.
const MAX_QUEUED: usize = 1_024;

type WithFds<T> = (T, Vec<OwnedFd>);

/// One end of a connection. It receives `In`, and sends `Out`.
#[derive(Debug)]
pub struct Channel<In, Out> {
    incoming: mpsc::Receiver<WithFds<In>>,
    outgoing: mpsc::Sender<WithFds<Vec<u8>>>,
    task: AbortOnDropHandle<()>,
    sends: PhantomData<fn(Out)>,
}

impl<In: DeserializeOwned + Send + 'static, Out: Serialize> Channel<In, Out> {
    /// Starts a task that reads and writes.
    pub fn new(stream: UnixStream) -> Self {
        let (received, incoming) = mpsc::channel(MAX_QUEUED);
        let (outgoing, queued) = mpsc::channel(MAX_QUEUED);

        let task = tokio::spawn(async move {
            let result = tokio::select! {
                result = read_messages(&stream, &received) => result,
                result = write_messages(&stream, queued) => result,
            };
            if let Err(error) = result {
                tracing::debug!(%error, "the connection between agent and connector has ended");
            }
        });
        Self { incoming, outgoing, task: AbortOnDropHandle::new(task), sends: PhantomData }
    }

    /// The next message; `None` once the connection has ended. Cancel-safe.
    pub async fn recv(&mut self) -> Option<WithFds<In>> {
        self.incoming.recv().await
    }

    /// Queues a message without waiting. If it cannot be queued, the connection ends, and the next connection starts with
    /// the whole state.
    pub fn send(&self, message: &Out, fds: &[BorrowedFd<'_>]) {
        if self.try_queue(message, fds).is_none() {
            self.task.abort();
        }
    }

    fn try_queue(&self, message: &Out, fds: &[BorrowedFd<'_>]) -> Option<()> {
        let mut line = serde_json::to_vec(&(fds.len(), message)).ok()?;
        line.push(b'\n');

        let fds = fds.iter().map(BorrowedFd::try_clone_to_owned).collect::<Result<_, _>>().ok()?;
        self.outgoing.try_send((line, fds)).ok()
    }
}

async fn read_messages<In: DeserializeOwned>(
    stream: &UnixStream,
    received: &mpsc::Sender<WithFds<In>>,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    let mut line = Vec::new();
    let mut fds = VecDeque::new();

    loop {
        let (length, new_fds) =
            stream.async_io(Interest::READABLE, || fd_passing::receive(stream, &mut buffer)).await?;
        if length == 0 {
            return Ok(());
        }
        fds.extend(new_fds);

        for part in buffer[..length].split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(part);
            if !line.ends_with(b"\n") {
                break;
            }

            let (count, message): (usize, In) = serde_json::from_slice(&std::mem::take(&mut line))?;
            if count > fds.len() {
                return Err(io::Error::other("file descriptors are missing"));
            }
            if received.send((message, fds.drain(..count).collect())).await.is_err() {
                return Ok(());
            }
        }

        if line.len() > MAX_MESSAGE || fds.len() > MAX_FDS {
            return Err(io::Error::other("a message is too large"));
        }
    }
}

async fn write_messages(stream: &UnixStream, mut queued: mpsc::Receiver<WithFds<Vec<u8>>>) -> io::Result<()> {
    while let Some((line, fds)) = queued.recv().await {
        let mut fds: Vec<_> = fds.iter().map(AsFd::as_fd).collect();
        let mut rest = &line[..];
        while !rest.is_empty() {
            let length = stream.async_io(Interest::WRITABLE, || fd_passing::send(stream, rest, &fds)).await?;
            rest = &rest[length..];
            // The descriptors travel only with the first part of a message.
            fds.clear();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[tokio::test]
    async fn descriptors_stay_with_their_messages_whatever_the_size() {
        let (left, right) = UnixStream::pair().unwrap();
        let sender = Channel::<(), String>::new(left);
        let mut receiver = Channel::<String, ()>::new(right);

        let mut sent = Vec::new();
        for (length, count) in [(1, 0), (1, 2), (1 << 20, 1), (5, 0), (70_000, 3), (1, 1)] {
            let sockets: Vec<_> = (0..count).map(|_| UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
            sender.send(&"\n".repeat(length), &sockets.iter().map(AsFd::as_fd).collect::<Vec<_>>());
            sent.push((length, sockets.iter().map(|socket| socket.local_addr().unwrap()).collect::<Vec<_>>()));
        }

        for expected in sent {
            let (text, fds) = receiver.recv().await.unwrap();
            let addresses = fds.into_iter().map(|fd| UdpSocket::from(fd).local_addr().unwrap()).collect();
            assert_eq!((text.len(), addresses), expected);
        }

        drop(sender);
        assert!(receiver.recv().await.is_none());
    }
}
