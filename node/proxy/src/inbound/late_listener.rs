//! Waits briefly for a program that is about to listen, such as a cluster member that has just won an election.
//!
//! A direct client would be refused and try again. A client of the mesh has seen `connect()` succeed, and may take a
//! reset as final.

use std::io;
use std::time::Duration;

use starling_http::Stream;
use starling_proto::Protocol;
use tokio::time::Instant;

use super::application::{Application, LocalError, Resolver};
use super::request::InboundRequest;

const LISTEN_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Connects to the application. Waits only if no other instance can take the call, and no earlier call was refused.
pub(super) async fn connect(inbound: &InboundRequest) -> Result<Stream, LocalError> {
    let may_wait = !inbound.head.pinned.is_empty()
        && inbound.endpoint.protocol == Protocol::Tcp
        && inbound.endpoint.status.refused_connections() == 0;

    let timeout = if may_wait { LISTEN_TIMEOUT } else { Duration::ZERO };
    connect_within(inbound.application(), &inbound.context.resolver, timeout).await
}

async fn connect_within(
    application: &Application,
    resolver: &Resolver,
    timeout: Duration,
) -> Result<Stream, LocalError> {
    let deadline = Instant::now() + timeout;

    loop {
        match application.connect(resolver).await {
            Err(LocalError::Connect { source, .. })
                if source.kind() == io::ErrorKind::ConnectionRefused && Instant::now() < deadline => {}
            result => return result,
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn program_is_reached_only_if_it_listens_in_time() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let application = Application::local(socket.local_addr().unwrap());
        let resolver = Resolver::default();
        assert!(connect_within(&application, &resolver, LISTEN_TIMEOUT).await.is_err());

        let mut connecting = pin!(connect_within(&application, &resolver, LISTEN_TIMEOUT));
        assert!(tokio::time::timeout(LISTEN_TIMEOUT / 2, &mut connecting).await.is_err());

        let _listener = socket.listen(8).unwrap();
        connecting.await.unwrap();
    }
}
