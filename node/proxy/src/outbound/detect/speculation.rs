//! The connection to a service that is opened while the client is silent, in case the server speaks first.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use starling_proto::{ErrorCode, Protocol};

use crate::outbound::tcp::{self, ClientData, Opened};
use crate::outbound::{Caller, Context, Destination};
use crate::pods::called_address::CalledAddress;
use crate::relay::is_http_greeting;

/// Silence after which a service of protocol `http` is dialed. That is the default protocol, so a mail server or a database
/// may have it by mistake.
const HTTP_SILENCE: Duration = Duration::from_millis(500);
/// Time for the client's first bytes after the connection to the service failed: an HTTP client gets an error response.
const MAX_ERROR_DELAY: Duration = Duration::from_secs(1);
/// Time for which the connection is tried again, if HTTP requests would not have failed.
const MAX_SPARE_TIME: Duration = Duration::from_mins(1);

/// The server's behavior before the client's protocol was known.
pub(super) enum Greeting {
    Http,
    Opaque,
    Closed,
    /// The connection failed; [`Speculation::into_tunnel`] has the error.
    Failed,
}

pub(super) struct Speculation<'s> {
    context: &'s Arc<Context>,
    caller: &'s Caller,
    to: &'s Destination,
    opening: Option<BoxFuture<'static, Opened>>,
    opened: Option<Opened>,
    /// The serving node records a denial only for a stream that is not speculative.
    is_speculative: bool,
    client_data: ClientData,
}

impl<'s> Speculation<'s> {
    pub(super) fn new(context: &'s Arc<Context>, caller: &'s Caller, to: &'s Destination) -> Self {
        Self {
            context,
            caller,
            to,
            opening: None,
            opened: None,
            is_speculative: true,
            client_data: ClientData::default(),
        }
    }

    /// Tells the connection that is being opened whether its client has sent data.
    pub(super) fn client_data(&self) -> ClientData {
        self.client_data.clone()
    }

    /// Connects, and waits for the server's first bytes. The connection outlives a cancellation.
    pub(super) async fn greeting(&mut self, protocol: Protocol) -> Greeting {
        match protocol {
            Protocol::Detect => self.greeting_of_any_server().await,
            Protocol::Http => self.greeting_of_http_server().await,
            _ => pending().await,
        }
    }

    async fn greeting_of_any_server(&mut self) -> Greeting {
        let started = Instant::now();
        while self.open().await.is_err() {
            tokio::time::sleep(MAX_ERROR_DELAY).await;

            // The home may be down while other instances take requests. An HTTP client's spare connection must stay usable.
            let is_outdated = self.to.called_address.as_ref().is_some_and(CalledAddress::is_outdated);
            if started.elapsed() > MAX_SPARE_TIME
                || is_outdated
                || !self.context.state.discovery.expects_only_requests(self.to)
            {
                self.commit().await;
                break;
            }
            self.discard();
        }
        self.read().await
    }

    /// Connects only after `HTTP_SILENCE`, and never returns if the server sends nothing. A silent client of an HTTP service
    /// usually holds a spare connection, which must stay usable.
    async fn greeting_of_http_server(&mut self) -> Greeting {
        tokio::time::sleep(HTTP_SILENCE).await;

        let timeout = self.context.state.settings.load().limits.header_timeout;
        if let Ok(greeting @ (Greeting::Http | Greeting::Opaque)) = tokio::time::timeout(timeout, self.read()).await {
            return greeting;
        }

        self.discard();
        pending().await
    }

    async fn read(&mut self) -> Greeting {
        while let Ok(tunnel) = self.open().await {
            let failure = match tunnel.wait_for_data().await {
                Ok(true) if is_http_greeting(&tunnel.stream.hop.unwritten) => return Greeting::Http,
                Ok(true) => return Greeting::Opaque,
                Ok(false) => return Greeting::Closed,
                Err(failure) => failure,
            };

            if let Some(Ok(tunnel)) = self.opened.take() {
                self.opening = Some(Box::pin(tunnel.replace(failure)));
            }
        }

        Greeting::Failed
    }

    async fn open(&mut self) -> &mut Opened {
        if let Some(opened) = self.opened.take() {
            return self.opened.insert(opened);
        }

        let opening = self.opening.get_or_insert_with(|| {
            let context = Arc::clone(self.context);
            let caller = self.caller.clone();
            let to = self.to.clone();
            let is_speculative = self.is_speculative;
            let client_data = Some(self.client_data.clone());
            Box::pin(
                async move { tcp::open_for(&context, &caller, &to, Protocol::Tcp, is_speculative, client_data).await },
            )
        });

        let opened = opening.await;
        self.opening = None;
        self.opened.insert(opened)
    }

    /// Makes the connection a real call. One that was denied as a speculation is opened again.
    async fn commit(&mut self) {
        let was_speculative = self.is_speculative && (self.opening.is_some() || self.opened.is_some());
        self.is_speculative = false;

        if was_speculative && matches!(self.open().await, Err((_, failure)) if failure.code == ErrorCode::Denied) {
            self.discard();
        }
    }

    /// The connection for a client that does not speak HTTP.
    pub(super) async fn into_tunnel(mut self) -> Opened {
        // The program has refused while the client was silent. Its data has been accepted since, and may wait for the program.
        let was_refused = matches!(&self.opened, Some(Err((_, failure))) if failure.code == ErrorCode::UpstreamConnect);
        if was_refused && self.client_data.has_arrived() {
            self.discard();
        }

        self.commit().await;
        self.open().await;
        self.opened.take().expect("it was just opened")
    }

    /// Closes the connection without a record. One that is still opening is completed first, or the server would see a reset.
    fn discard(&mut self) {
        let close = |opened: Opened| match opened {
            Ok(tunnel) => tunnel.discard(),
            Err((mut observer, _)) => observer.discard(),
        };

        if let Some(opened) = self.opened.take() {
            close(opened);
        }
        if let Some(opening) = self.opening.take() {
            tokio::spawn(async move { close(opening.await) });
        }
    }
}

impl Drop for Speculation<'_> {
    fn drop(&mut self) {
        self.discard();
    }
}
