//! Paces the requests of a connection with hundreds of streams.
//!
//! A turn is a permit to serve one request beyond the first `TURNS` open streams. Long polls may pile up, because they hold
//! no data, so they give their turn back. Responses that the client does not read must not pile up, so they keep it.

use std::future::pending;
use std::pin::Pin;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, Sleep};

/// Number of open streams that need no turn, and the initial number of turns for further ones.
pub(super) const TURNS: usize = 256;
/// Age from which a request gives up its turn while it waits for its service.
const LONG_POLL_AGE: Duration = Duration::from_millis(500);
const BLOCKED_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The turns of one connection. While all turns are taken, each turn that ends without having waited for the client
/// adds another. So their number doubles with each round, until it meets the demand of a client that reads.
#[derive(Debug)]
pub(super) struct Turns(Semaphore);

/// The turn of one request. The default is for a request that needs no turn.
#[derive(Debug, Default)]
pub(super) struct Turn<'t>(Option<Taken<'t>>);

#[derive(Debug)]
struct Taken<'t> {
    turns: &'t Turns,
    _permit: SemaphorePermit<'t>,
    long_poll: Pin<Box<Sleep>>,
}

impl Turns {
    pub(super) const fn new() -> Self {
        Self(Semaphore::const_new(TURNS))
    }

    /// Waits for a free turn. Also waits while `is_blocked` says that the client reads nothing from its socket, because `h2`
    /// buffers whole small responses.
    pub(super) async fn take(&self, is_blocked: impl Fn() -> bool) -> Turn<'_> {
        let permit = self.0.acquire().await.expect("it is never closed");
        while is_blocked() {
            tokio::time::sleep(BLOCKED_CHECK_INTERVAL).await;
        }

        Turn(Some(Taken { turns: self, _permit: permit, long_poll: Box::pin(tokio::time::sleep(LONG_POLL_AGE)) }))
    }

    fn grow(&self) {
        if self.0.available_permits() == 0 {
            self.0.add_permits(1);
        }
    }
}

impl Turn<'_> {
    /// Gives the turn back once the request is old enough to be a long poll. Never returns. Poll it while the request waits
    /// for its service, but not while it waits for its client.
    pub(super) async fn wait_for_service(&mut self) -> ! {
        if let Some(taken) = &mut self.0 {
            taken.long_poll.as_mut().await;
            taken.turns.grow();
            self.0 = None;
        }
        pending().await
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        if let Some(taken) = self.0.as_ref().filter(|taken| Instant::now() < taken.long_poll.deadline()) {
            taken.turns.grow();
        }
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

    #[tokio::test(start_paused = true)]
    async fn turns_double_for_a_client_that_reads() {
        for (seconds, rounds) in [(0.4, 4), (5.0, 15)] {
            let turns = Turns::new();
            let duration = Duration::from_secs_f64(seconds);
            let request = async |_| {
                let _turn = turns.take(|| false).await;
                tokio::time::sleep(duration).await;
            };

            let began = Instant::now();
            join_all((0..15 * TURNS).map(request)).await;
            assert_eq!(began.elapsed().as_millis() / duration.as_millis(), rounds, "{seconds} s");
        }
    }
}
