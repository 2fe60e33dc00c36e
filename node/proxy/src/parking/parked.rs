//! A paused connection outside any runtime, and its format in a parcel.

use std::io;
use std::net::TcpStream;
use std::os::fd::AsFd;

use bytes::Bytes;
use prost::Message;
use starling_host::parcel::Parcel;
use starling_http::Stream;
use starling_proto::mesh::v1::parked_connection::End;
use starling_proto::mesh::v1::{ClientEnd, ParkedConnection, ParkedConnections, ServerEnd};

/// Version of the parcels that this agent writes and reads.
pub const FORMAT_VERSION: u32 = 1;

/// The connection of a program. Dropping it resets the connection, unless the program has got all its data.
#[derive(Debug)]
pub(crate) struct LocalSocket {
    socket: TcpStream,
    unwritten: Bytes,
}

impl LocalSocket {
    /// `None` unless `stream` is plain TCP. `unwritten`: bytes not yet written to the program.
    pub(crate) fn new(stream: Stream, unwritten: Bytes) -> Option<Self> {
        let Stream::Plain(socket) = stream else { return None };
        Some(Self { socket: socket.into_std().ok()?, unwritten })
    }

    /// Moves the socket to the current runtime.
    pub(crate) fn open(self) -> io::Result<(Stream, Bytes)> {
        Ok((tokio::net::TcpStream::from_std(self.socket)?.into(), self.unwritten))
    }
}

#[derive(Debug)]
pub(crate) enum Parked {
    Client(LocalSocket, Box<ClientEnd>),
    Server(LocalSocket, Box<ServerEnd>),
    /// A client, and its server outside the mesh.
    Direct([LocalSocket; 2]),
    /// A connection whose last bytes remain to be written.
    Ending(LocalSocket),
    /// A tunnel through a link gateway.
    Crossing(Box<ServerEnd>),
}

impl Parked {
    const fn sockets(&self) -> &[LocalSocket] {
        match self {
            Self::Client(socket, _) | Self::Server(socket, _) | Self::Ending(socket) => std::slice::from_ref(socket),
            Self::Direct(sockets) => sockets,
            Self::Crossing(_) => &[],
        }
    }

    fn unwritten(&self) -> usize {
        self.sockets().iter().map(|socket| socket.unwritten.len()).sum()
    }

    fn add_to(&self, message: &mut ParkedConnections) {
        let end = match self {
            Self::Client(_, end) => Some(End::Client(ClientEnd::clone(end))),
            Self::Server(_, end) => Some(End::Server(ServerEnd::clone(end))),
            Self::Direct(_) | Self::Ending(_) => None,
            // A crossing has no socket, and each entry of `connections` needs one.
            Self::Crossing(end) => return message.crossings.push(ServerEnd::clone(end)),
        };
        let unwritten = self.sockets().iter().map(|socket| socket.unwritten.clone()).collect();
        message.connections.push(ParkedConnection { unwritten, end });
    }

    fn from_record(record: ParkedConnection, sockets: impl Iterator<Item = TcpStream>) -> Option<Self> {
        let mut own =
            record.unwritten.into_iter().zip(sockets).map(|(unwritten, socket)| LocalSocket { socket, unwritten });

        match (record.end, own.next()?, own.next(), own.next()) {
            (Some(End::Client(end)), socket, None, _) => Some(Self::Client(socket, end.into())),
            (Some(End::Server(end)), socket, None, _) => Some(Self::Server(socket, end.into())),
            (None, socket, None, _) => Some(Self::Ending(socket)),
            (None, client, Some(server), None) => Some(Self::Direct([client, server])),
            _ => None,
        }
    }
}

/// Resets the connections with the most unwritten bytes, until the others have at most `max_bytes` in total. Returns the
/// number of reset connections.
pub(super) fn limit(connections: &mut Vec<Parked>, max_bytes: usize) -> u64 {
    connections.sort_unstable_by_key(Parked::unwritten);

    let before = connections.len();
    let mut total = 0;
    connections.retain(|connection| {
        total += connection.unwritten();
        total <= max_bytes
    });
    (before - connections.len()) as u64
}

/// Builds the parcel for the next process. `reset` is the number of connections that could not be parked.
pub(super) fn pack(connections: &[Parked], reset: u64) -> io::Result<Parcel> {
    let sockets: Vec<_> = connections.iter().flat_map(Parked::sockets).map(|local| local.socket.as_fd()).collect();
    let mut message = ParkedConnections { version: FORMAT_VERSION, reset, ..Default::default() };
    for connection in connections {
        connection.add_to(&mut message);
    }
    Parcel::pack(&message.encode_to_vec(), &sockets)
}

/// Returns the connections of a parcel, and the number of connections that could not be parked.
pub(super) fn unpack(parcel: Parcel) -> io::Result<(Vec<Parked>, u64)> {
    let (message, sockets) = parcel.unpack()?;
    let ParkedConnections { version, connections, reset, crossings } = ParkedConnections::decode(&*message)?;
    if version != FORMAT_VERSION {
        return Err(io::Error::other(format!("they have the unknown format {version}")));
    }

    // Sockets are matched to records by their order. If one were missing, programs would get each other's connections.
    if sockets.len() != connections.iter().map(|connection| connection.unwritten.len()).sum::<usize>() {
        return Err(io::Error::other("they exceed the limit of open files"));
    }

    let mut sockets = sockets.into_iter().map(TcpStream::from);
    let connections = connections.into_iter().map(|record| Parked::from_record(record, &mut sockets));
    let crossings = crossings.into_iter().map(|end| Some(Parked::Crossing(end.into())));
    Ok((connections.chain(crossings).collect::<Option<_>>().ok_or(io::ErrorKind::InvalidData)?, reset))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn ending(unwritten: usize) -> Parked {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        Parked::Ending(LocalSocket { socket, unwritten: vec![0; unwritten].into() })
    }

    #[test]
    fn connections_with_the_most_data_are_dropped_at_the_limit() {
        let mut connections = [70, 0, 40, 50, 10].map(ending).into();

        assert_eq!(limit(&mut connections, 99), 2);
        assert_eq!(connections.iter().map(Parked::unwritten).collect::<Vec<_>>(), [0, 10, 40]);
    }

    #[test]
    fn parcel_with_a_missing_socket_or_of_another_version_is_refused() {
        let connection = ending(1);
        let is_accepted = |version, records| {
            let mut message = ParkedConnections { version, ..Default::default() };
            for _ in 0..records {
                connection.add_to(&mut message);
            }
            unpack(Parcel::pack(&message.encode_to_vec(), &[connection.sockets()[0].socket.as_fd()]).unwrap()).is_ok()
        };

        assert!(is_accepted(FORMAT_VERSION, 1));
        assert!(!is_accepted(FORMAT_VERSION, 2));
        assert!(!is_accepted(FORMAT_VERSION + 1, 1));
    }
}
