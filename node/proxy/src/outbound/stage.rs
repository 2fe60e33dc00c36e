//! A connection is served in stages: its destination is found, its protocol detected, and then it carries requests or bytes.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

/// The rest of a connection's life. A stage returns the next one instead of awaiting it, so an idle connection holds only the
/// state of its current stage, and a wake-up polls only that.
#[must_use = "dropping it closes the connection"]
pub(crate) struct Stage(Option<BoxFuture<'static, Self>>);

impl Stage {
    /// The connection has ended.
    pub(crate) const END: Self = Self(None);

    pub(crate) fn new(serving: impl Future<Output = Self> + Send + 'static) -> Self {
        Self(Some(Box::pin(serving)))
    }

    /// A stage that ends with its connection.
    pub(crate) fn last(serving: impl Future<Output = ()> + Send + 'static) -> Self {
        Self::new(serving.map(|()| Self::END))
    }

    /// Serves the connection until it ends.
    pub(crate) async fn run(mut self) {
        while let Some(serving) = self.0 {
            self = serving.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;
    use std::task::Poll;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn stage_is_freed_before_the_next_one_runs() {
        let state = Arc::new(());
        let observed = Arc::downgrade(&state);
        let (sender, holders) = oneshot::channel();
        let mut next = Some(Stage::last(async move { sender.send(observed.strong_count()).unwrap() }));

        // Unlike an async block, this future keeps its state after it has completed.
        let first = Stage::new(poll_fn(move |_| {
            assert_eq!(Arc::strong_count(&state), 1);
            Poll::Ready(next.take().unwrap())
        }));
        first.run().await;

        assert_eq!(holders.await, Ok(0));
    }
}
