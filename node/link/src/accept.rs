//! The link port of one shard. Anybody can connect to it.

use std::net::IpAddr;
use std::sync::Arc;

use starling_connection::{Admission, Connection, Incoming, Listener, Place};
use starling_proto::ErrorCode;

use crate::bulk::Bulk;
use crate::error::LinkError;
use crate::handshake::{self, Control, Purpose};
use crate::session;
use crate::worker::Worker;

/// Maximum number of connections in their handshake: with a certificate, and as many without one.
const MAX_HANDSHAKES: usize = 16;

/// Accepts connections until the listener is closed.
pub(crate) async fn serve(worker: &Arc<Worker>, listener: &mut Listener) {
    let certified = Admission::new(MAX_HANDSHAKES);
    let anonymous = Admission::new(MAX_HANDSHAKES);

    while let Some(incoming) = listener.accept().await {
        let (connection, places) = match incoming {
            Incoming::Enroll(connection) => (connection, &anonymous),
            Incoming::Data(connection) | Incoming::Control(connection) => {
                (worker.dialer.monitor(connection), &certified)
            }
        };

        let place = places.try_enter(connection.remote_address().ip().to_canonical());
        if worker.shared.proxy.drain.is_started() {
            connection.close(ErrorCode::Draining, "");
        } else if let Some(place) = place {
            tokio::spawn(admit(Arc::clone(worker), connection, place));
        } else {
            connection.close(ErrorCode::Overloaded, "");
        }
    }
}

/// Runs the link handshake while it holds the slot `place`, and starts what the connection is for. `None` if the handshake does not
/// complete.
async fn admit(worker: Arc<Worker>, connection: Connection, place: Place<IpAddr>) -> Option<()> {
    let first_stream = async { connection.accept().await.ok_or(LinkError::Closed) };
    let mut control = Control::new(place.run(handshake::limited(&connection, first_stream)).await?.ok()?);
    let (link, purpose) = place.run(handshake::limited(&connection, control.respond(&worker.shared))).await?.ok()?;
    drop(place);

    match purpose {
        Purpose::Session => session::start(&worker, &link, control, None),
        Purpose::Bulk { session, is_own } => Bulk { worker, link, session }.start(connection, is_own),
        Purpose::Documents => {}
    }
    Some(())
}
