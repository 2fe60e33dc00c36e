//! Paces the requests of a connection with hundreds of streams. Long polls may pile up, because they hold no data. Responses that
//! the client does not read must not.

use std::convert::Infallible;
use std::future::pending;
use std::pin::Pin;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Sleep;

/// Number of open streams that need no turn, and the number of turns for further ones.
pub(super) const TURNS: usize = 256;
/// Age from which a request gives up its turn while it waits for its service.
const LONG_POLL_AGE: Duration = Duration::from_millis(500);
const BLOCKED_CHECK_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct Turns(Semaphore);

/// The default is for a request that needs no turn.
#[derive(Debug, Default)]
pub(super) struct Turn<'t>(Option<(SemaphorePermit<'t>, Pin<Box<Sleep>>)>);

impl Turns {
    pub(super) const fn new() -> Self {
        Self(Semaphore::const_new(TURNS))
    }

    /// Also waits while the client reads nothing from its socket, because `h2` buffers whole small responses.
    pub(super) async fn take(&self, is_blocked: impl Fn() -> bool) -> Turn<'_> {
        let permit = self.0.acquire().await.expect("it is never closed");
        while is_blocked() {
            tokio::time::sleep(BLOCKED_CHECK_INTERVAL).await;
        }

        Turn(Some((permit, Box::pin(tokio::time::sleep(LONG_POLL_AGE)))))
    }
}

impl Turn<'_> {
    /// Poll it while the request waits for its service, but not while it waits for its client.
    pub(super) async fn wait_for_service(&mut self) -> Infallible {
        if let Some((_, long_poll)) = &mut self.0 {
            long_poll.await;
            self.0 = None;
        }
        pending().await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::timeout;

    use super::*;

    const MINUTE: Duration = Duration::from_mins(1);

    #[tokio::test(start_paused = true)]
    async fn long_poll_frees_its_turn_but_an_unread_response_does_not() {
        let turns = Turns::new();
        let mut taken = join_all((0..TURNS).map(|_| turns.take(|| false))).await;
        assert!(timeout(MINUTE, turns.take(|| false)).await.is_err());

        let _ = timeout(MINUTE, taken[0].wait_for_service()).await;
        assert!(timeout(MINUTE, turns.take(|| true)).await.is_err());
        assert!(timeout(MINUTE, turns.take(|| false)).await.is_ok());
    }
}
