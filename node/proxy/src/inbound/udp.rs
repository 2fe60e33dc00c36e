//! UDP flows to local applications. Each flow has a socket of its own, so that the application can tell its clients
//! apart.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

use crate::relay::{datagrams, record_end};
use bytes::Bytes;
use starling_balancing::ConcurrencyPermit;
use starling_connection::{RecvHalf, SendHalf};
use starling_http::Failure;
use starling_proto::ErrorCode;
use starling_proto::mesh::v1;
use starling_telemetry::{ByteCounts, RequestObserver};
use tokio::net::UdpSocket;

use crate::inbound::quota;
use crate::inbound::request::{InboundRequest, send_error};

pub(super) async fn serve(inbound: &InboundRequest, mut send: SendHalf, recv: RecvHalf) {
    let mut observer = inbound.observe();
    let (socket, _limit_permit) = match open_within_limit(inbound, &mut observer).await {
        Ok(opened) => opened,
        Err(failure) => {
            observer.fail(failure.code, &failure);
            return send_error(&mut send, failure, Some(inbound.load())).await;
        }
    };

    let accepted = v1::ResponseHead { load: Some(inbound.load()), ..Default::default() };
    if let Err(error) = send.send_head_and(&accepted, Bytes::new(), false).await {
        let failure = Failure::from(error);
        return observer.fail(failure.code, &failure);
    }

    let counts = Arc::<ByteCounts>::default();
    observer.on_switched(&counts);
    let application = ApplicationSocket { inbound, socket: &socket };
    record_end(
        &mut observer,
        datagrams::relay(
            inbound.context.state.flow_settings(),
            &counts,
            (application, application),
            (send, recv),
            &inbound.drain_hold,
        )
        .await,
    );
}

/// Opens a socket, within the quota and the flow limit of the application.
async fn open_within_limit(
    inbound: &InboundRequest,
    observer: &mut RequestObserver,
) -> Result<(UdpSocket, Option<ConcurrencyPermit>), Failure> {
    let limit_permit = quota::admit(inbound, observer, || inbound.admit_connection()).await?;
    let failed = |error| Failure::new(ErrorCode::UpstreamConnect, format!("{}: {error}", inbound.endpoint.application));
    Ok((inbound.application().connect_udp().await.map_err(failed)?, limit_permit))
}

/// The socket of a flow to the application.
#[derive(Clone, Copy)]
struct ApplicationSocket<'s> {
    inbound: &'s InboundRequest,
    socket: &'s UdpSocket,
}

impl datagrams::Source for ApplicationSocket<'_> {
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            match datagrams::receive(self.socket, |buffer| Ok((self.socket.try_recv(buffer)?, ()))).await {
                Ok((datagram, ())) => {
                    self.inbound.endpoint.on_connect_result(true);
                    return Some(datagram);
                }
                Err(error) if is_closed(self.inbound, &error) => return None,
                Err(_) => {}
            }
        }
    }
}

impl datagrams::Sink for ApplicationSocket<'_> {
    async fn deliver(&mut self, datagram: Bytes) -> ControlFlow<()> {
        // A successful send does not show that the port is open.
        match self.socket.send(&datagram).await {
            Err(error) if is_closed(self.inbound, &error) => ControlFlow::Break(()),
            _ => ControlFlow::Continue(()),
        }
    }
}

/// The kernel reports a closed port (ICMP) as `ConnectionRefused`. The flow ends then, so that the client's next datagram
/// may go to another endpoint.
fn is_closed(inbound: &InboundRequest, error: &io::Error) -> bool {
    let is_closed = error.kind() == io::ErrorKind::ConnectionRefused;
    if is_closed {
        inbound.endpoint.on_connect_result(false);
    }
    is_closed
}
