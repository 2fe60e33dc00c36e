//! Whether a client has sent data while its stream is still being opened.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use starling_http::Stream;

/// Shared by the task of a connection and the opening of its stream, which may outlive that task.
#[derive(Debug, Clone, Default)]
pub(in crate::outbound) struct ClientData(Arc<AtomicBool>);

impl ClientData {
    /// Notes the client's first byte, without consuming it. `buffered`: the bytes that were read from it before.
    pub(in crate::outbound) async fn watch(&self, client: &Stream, buffered: &[u8]) -> ! {
        let has_arrived = match client.plain() {
            Some(client) if buffered.is_empty() => matches!(client.peek(&mut [0]).await, Ok(1..)),
            _ => !buffered.is_empty(),
        };

        self.0.store(has_arrived, Ordering::Relaxed);
        pending().await
    }

    pub(in crate::outbound) fn has_arrived(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
