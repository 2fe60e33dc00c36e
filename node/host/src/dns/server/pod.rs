//! The DNS server of a pod. Its rules cannot see the names in a TCP connection, so all connections arrive here, and messages
//! for other names are relayed unchanged.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;

use socket2::{Domain, SockRef, Socket, Type};
use starling_proto::SOCKET_MARK;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::ReadHalf;
use tokio::sync::Mutex;

use super::{DnsCounts, DnsServer, HandledQuery, QueryHandler, QueryResult, serve_udp, write_message};
use crate::dns::{Upstreams, Zone};
use crate::netns::Netns;
use crate::{capture, dial, loopback};

impl DnsServer {
    /// Answers names of the mesh on a socket in the network namespace of a pod, and over TCP at the same address. `counts`
    /// may be shared with other servers.
    pub async fn for_pod(udp: UdpSocket, netns: &Arc<Netns>, zone: Zone, counts: &Arc<DnsCounts>) -> io::Result<Self> {
        let address = udp.local_addr()?;
        let tcp = netns.run_async(move || listen(address)).await??;

        let mut server = Self::of_sockets(tcp, udp, zone, Upstreams::Refuse)?;
        if let Some(handler) = Arc::get_mut(&mut server.handler) {
            // The addresses of the pod are not those of this host.
            handler.serves_others = true;
            handler.counts = Arc::clone(counts);
            handler.pod = Some(Arc::clone(netns));
        }
        Ok(server)
    }

    /// Answers names of the mesh on a socket in the network namespace of a container, over UDP only. Runs until it is dropped.
    pub fn for_container(udp: UdpSocket, zone: Zone, counts: Arc<DnsCounts>) -> io::Result<impl Future<Output = ()>> {
        udp.set_nonblocking(true)?;
        let udp = Arc::new(tokio::net::UdpSocket::from_std(udp)?);

        let handler =
            Arc::new(QueryHandler { serves_others: true, counts, ..QueryHandler::new(zone, Upstreams::Refuse) });
        Ok(async move { serve_udp(&udp, &handler).await })
    }
}

/// Shares the port with the previous agent.
fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    loopback::serve_this_host(&socket, address.ip());

    socket.bind(&address.into())?;
    socket.listen(128)?;
    Ok(socket.into())
}

impl QueryHandler {
    /// Relays a connection to the server that the pod has dialed, from the pod's own address, until that server closes it.
    pub(super) async fn relay(&self, mut client: TcpStream, first: &[u8], netns: &Arc<Netns>) -> io::Result<()> {
        // A connection that was not redirected, or one without the mark, would return here.
        let dialed = capture::original_destination(&client)?;
        if dialed.ip().is_loopback() {
            return Ok(());
        }
        let mut server = dial::connect_external(dialed, Some(netns)).await?;
        if SockRef::from(&server.stream).mark()? != SOCKET_MARK {
            return Err(io::ErrorKind::PermissionDenied.into());
        }

        let (mut from_server, mut to_server) = server.stream.split();
        let (mut from_client, to_client) = client.split();
        let to_client = Mutex::new(to_client);

        let queries = async {
            let mut next = Some(first.to_vec());
            while let Some(query) = next {
                if !self.zone.is_asked(&query) {
                    self.counts.on(QueryResult::Forwarded);
                    write_message(&mut to_server, &query).await?;
                } else if let HandledQuery::Reply(reply) = self.handle(&query, false) {
                    write_message(&mut *to_client.lock().await, &reply).await?;
                }
                next = read_message(&mut from_client).await;
            }
            to_server.shutdown().await
        };

        // Independent of the queries: a zone transfer has many responses.
        let responses = async {
            while let Some(response) = read_message(&mut from_server).await {
                write_message(&mut *to_client.lock().await, &response).await?;
            }
            io::Result::Ok(())
        };

        tokio::select! {
            Err(error) = queries => Err(error),
            result = responses => result,
        }
    }
}

/// `None` once the connection has ended.
async fn read_message(stream: &mut ReadHalf<'_>) -> Option<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await.ok()?.into()];
    stream.read_exact(&mut message).await.ok()?;
    Some(message)
}
