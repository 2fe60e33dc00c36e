//! The Unix socket of the node agent. Its clients are the CNI plugin and the next agent of the same node, both root.
//!
//! A client sends one request as a line of JSON. Clients and the agent may have different versions.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use starling_host::capture::PodSockets;
use starling_host::fd_passing;
use starling_host::parcel::Parcel;
use starling_host::task::spawn;
use tokio::io::{AsyncBufReadExt, AsyncReadExt};
use tokio::net::UnixListener;
use tokio::sync::mpsc;

const SOCKET: &str = "agent.sock";
/// Maximum size of a request, in bytes.
const MAX_REQUEST: u64 = 16 << 10;
/// Size of the message that carries the sockets of one pod: the name of its network namespace, padded with zeros.
const HANDOVER_MESSAGE: usize = 256;
/// Takes the place of that name for the parked connections.
const PARKED: &str = "/parked";
/// Takes the place of that name for the lock of the active agent.
const LOCK: &str = "/lock";
/// Timeout of each read and write.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than a drain, at whose end the sockets arrive.
const HANDOVER_TIMEOUT: Duration = Duration::from_hours(24);

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// A pod has a new network namespace. The response follows when its containers may start.
    Add { uid: String, namespace: String, sandbox: Sandbox },
    /// The network namespace with this name is being removed.
    Delete { netns: String },
    /// The agent drains, and then sends the sockets of all pods.
    Handover,
    /// The agent sends its lock and the sockets of all pods at once, and serves until the client has taken over. An agent
    /// that drains already treats it as `Handover`.
    Overlap,
}

/// The network namespace of a pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sandbox {
    /// Name of its file in `/var/run/netns`.
    pub(crate) netns: String,
    pub(crate) ips: Vec<IpAddr>,
}

impl Sandbox {
    /// `result`: the result of a CNI plugin.
    pub(crate) fn new(netns: &str, result: &Value) -> Self {
        let ip = |entry: &Value| entry["address"].as_str()?.split('/').next()?.parse().ok();
        let ips = result["ips"].as_array().into_iter().flatten().filter_map(ip).collect();
        Self { netns: netns.rsplit('/').next().unwrap_or_default().to_owned(), ips }
    }
}

/// The sockets and connections that an agent inherits from its predecessor.
#[derive(Default)]
pub(crate) struct Inherited {
    /// By the name of their network namespace.
    pub(crate) pods: BTreeMap<String, PodSockets>,
    pub(crate) parked: Option<Parcel>,
    pub(crate) lock: Option<File>,
}

/// A client that waits for the response to its request.
#[derive(Debug)]
pub(crate) struct Client(UnixStream);

impl Client {
    /// Sends the response. A write error is ignored, because a client that has gone asks again later.
    pub(crate) fn respond(mut self, result: &Result<(), String>) {
        let _ = writeln!(self.0, "{}", serde_json::json!(result));
    }

    /// Passes the sockets of each network namespace. Both agents have them then.
    pub(crate) fn hand_over<'p>(
        self,
        pods: impl Iterator<Item = (&'p str, &'p PodSockets)>,
        parked: Option<&Parcel>,
    ) -> io::Result<()> {
        send_sockets(&self.0, pods, parked)
    }

    /// Makes the client the active agent, and passes the sockets of each network namespace.
    pub(crate) fn overlap<'p>(
        self,
        lock: File,
        pods: impl Iterator<Item = (&'p str, &'p PodSockets)>,
    ) -> io::Result<()> {
        send_fds(&self.0, LOCK, &[lock.as_fd()])?;
        drop(lock);
        send_sockets(&self.0, pods, None)
    }
}

/// Receives requests until the receiver is dropped. Replaces the socket of an earlier agent.
pub(crate) fn listen(dir: &Path) -> io::Result<mpsc::Receiver<(Request, Client)>> {
    let path = dir.join(SOCKET);
    let _ = std::fs::remove_file(&path);
    let listener = UnixListener::bind(path)?;

    let (sender, receiver) = mpsc::channel(16);
    spawn(async move {
        loop {
            let stream = tokio::select! {
                Ok((stream, _)) = listener.accept() => stream,
                () = sender.closed() => return,
                // A failed `accept` is repeated.
                () = tokio::time::sleep(TIMEOUT) => continue,
            };

            let sender = sender.clone();
            spawn(async move {
                match tokio::time::timeout(TIMEOUT, receive(stream)).await {
                    Ok(Ok(received)) => {
                        let _ = sender.send(received).await;
                    }
                    failed => tracing::debug!(?failed, "no request on the socket of the node agent"),
                }
            });
        }
    });
    Ok(receiver)
}

async fn receive(mut stream: tokio::net::UnixStream) -> io::Result<(Request, Client)> {
    let mut line = String::new();
    tokio::io::BufReader::new((&mut stream).take(MAX_REQUEST)).read_line(&mut line).await?;
    let stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok((serde_json::from_str(&line)?, Client(stream)))
}

fn send(dir: &Path, request: &Request, timeout: Duration) -> io::Result<UnixStream> {
    let mut stream = UnixStream::connect(dir.join(SOCKET))?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(format!("{}\n", serde_json::to_string(request)?).as_bytes())?;
    Ok(stream)
}

/// Sends a request. The outer error means that no agent has responded.
pub(crate) fn request(dir: &Path, request: &Request, timeout: Duration) -> io::Result<Result<(), String>> {
    let mut line = String::new();
    BufReader::new(send(dir, request, timeout)?).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

/// Asks a running agent for the sockets of its pods, and waits for them.
pub(crate) fn take_over(dir: &Path, request: &Request) -> io::Result<Inherited> {
    receive_sockets(&send(dir, request, HANDOVER_TIMEOUT)?)
}

pub(crate) fn send_sockets<'p>(
    stream: &UnixStream,
    mut pods: impl Iterator<Item = (&'p str, &'p PodSockets)>,
    parked: Option<&Parcel>,
) -> io::Result<()> {
    if let Some(parcel) = parked {
        send_fds(stream, PARKED, &[parcel.as_fd()])?;
    }
    pods.try_for_each(|(netns, sockets)| send_fds(stream, netns, &sockets.fds()))
}

/// Reads to the end of the stream.
pub(crate) fn receive_sockets(stream: &UnixStream) -> io::Result<Inherited> {
    let mut inherited = Inherited::default();
    while let Some((name, mut fds)) = receive_fds(stream)? {
        if name == PARKED {
            inherited.parked = fds.pop().map(Parcel::from);
        } else if name == LOCK {
            inherited.lock = fds.pop().map(File::from);
        } else {
            inherited.pods.extend(PodSockets::from_fds(fds).map(|sockets| (name, sockets)));
        }
    }
    Ok(inherited)
}

pub(crate) fn send_fds(stream: &UnixStream, name: &str, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut message = name.as_bytes().to_vec();
    message.resize(HANDOVER_MESSAGE, 0);

    fd_passing::send(stream, &message, fds)?;
    Ok(())
}

/// `None` at the end of the stream.
pub(crate) fn receive_fds(stream: &UnixStream) -> io::Result<Option<(String, Vec<OwnedFd>)>> {
    let mut message = [0; HANDOVER_MESSAGE];
    let (length, fds) = fd_passing::receive(stream, &mut message)?;
    if length == 0 {
        return Ok(None);
    }

    let name = String::from_utf8_lossy(&message).trim_end_matches('\0').to_owned();
    Ok(Some((name, fds)))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;

    #[tokio::test]
    async fn waiting_connection_is_accepted_by_the_next_agent() {
        let dir = tempfile::tempdir().unwrap();
        let bind = || PodSockets {
            capture: TcpListener::bind("127.0.0.1:0").unwrap(),
            dns: vec![UdpSocket::bind("127.0.0.1:0").unwrap()],
        };
        let a = bind();
        let b = bind();
        let waiting = TcpStream::connect(b.capture.local_addr().unwrap()).unwrap();
        let mut requests = listen(dir.path()).unwrap();
        let path = dir.path().to_owned();
        let next = tokio::task::spawn_blocking(move || take_over(&path, &Request::Handover));
        let (_, client) = requests.recv().await.unwrap();
        client.hand_over([("a", &a), ("b", &b)].into_iter(), None).unwrap();
        drop((a, b));
        let pods = next.await.unwrap().unwrap().pods;
        assert_eq!(pods["a"].dns.len(), 1);
        assert_eq!(pods["b"].capture.accept().unwrap().1, waiting.local_addr().unwrap());
    }
}
