//! Accepts TCP connections for the servers beside the data plane.

use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};

/// Keeps a lasting error, such as a lack of file descriptors, from using a whole core.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Waits for the next connection. Logs errors with the name of the `server`, and retries. Cancel safe.
pub async fn next_connection(listener: &TcpListener, server: &str) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) => {
                let address = listener.local_addr().ok().map(tracing::field::display);
                tracing::warn!(address, %error, "{server} cannot accept a connection");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}
