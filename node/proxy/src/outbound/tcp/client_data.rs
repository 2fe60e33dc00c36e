//! Whether a client has sent data while its stream is still being opened.

use std::sync::Arc;

use parking_lot::Mutex;
use starling_host::half_close;
use starling_http::Stream;

/// How much of its data a client has sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Sent {
    #[default]
    Nothing,
    /// The client has sent data, and can still send more.
    Part,
    /// The client has sent data, and has closed its side. It may never see an error.
    All,
}

/// Shared by the task of a connection and the opening of its stream, which may outlive that task.
#[derive(Debug, Clone, Default)]
pub(in crate::outbound) struct ClientData(Arc<Mutex<Sent>>);

impl ClientData {
    /// Notes the client's first byte and its end, without consuming data, and then keeps the half-closed connection alive.
    /// `buffered`: the bytes that were read from it before.
    pub(in crate::outbound) async fn watch(&self, client: &Stream, buffered: &[u8]) -> ! {
        let has_arrived = match client.plain() {
            Some(client) if buffered.is_empty() => matches!(client.peek(&mut [0]).await, Ok(1..)),
            _ => !buffered.is_empty(),
        };

        if has_arrived {
            *self.0.lock() = Sent::Part;
            if let Some(client) = client.plain() {
                half_close::until_peer_has_finished(client).await;
                *self.0.lock() = Sent::All;
            }
        }
        half_close::keep_alive(client.plain()).await
    }

    pub(in crate::outbound) fn has_arrived(&self) -> bool {
        *self.0.lock() != Sent::Nothing
    }

    pub(super) fn is_complete(&self) -> bool {
        *self.0.lock() == Sent::All
    }
}
