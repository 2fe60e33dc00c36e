//! Sends a request to many members at once, with one deadline for all.
//!
//! A member is *late* if its last request timed out or failed slowly, and *punctual* otherwise.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use starling_history::Missing;
use starling_proto::size_factor;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout_at};

/// Time for which members that failed last time are awaited after all others have responded.
const GRACE_PERIOD: Duration = Duration::from_millis(100);
/// A member that fails later than this delays the result, and is awaited only for the grace period next time.
const QUICK_FAILURE: Duration = Duration::from_millis(250);

/// Asks members concurrently. A member that hangs delays one result until the deadline, and no later one.
#[derive(Debug)]
pub struct FanOut {
    deadline: Duration,
    permits: Arc<Semaphore>,
    /// Members that did not respond in time, and whether a request to them is running.
    late: Arc<Mutex<BTreeMap<String, bool>>>,
}

/// The name of a member, its response, and the time that the response took.
pub type Timed<T> = (String, T, Duration);

impl FanOut {
    /// A query gets `deadline` once for every 500 members that it asks. `concurrency` limits the concurrent requests of
    /// all queries together.
    pub fn new(deadline: Duration, concurrency: usize) -> Self {
        Self { deadline, permits: Arc::new(Semaphore::new(concurrency)), late: Arc::default() }
    }

    /// Returns the responses, and the members that did not respond. An error from `ask` becomes the member's reason.
    pub async fn run<T, F>(&self, nodes: Vec<String>, ask: impl Fn(&str) -> F) -> (Vec<Timed<T>>, Vec<Missing>)
    where
        T: Send + 'static,
        F: Future<Output = Result<T, String>> + Send + 'static,
    {
        let mut deadline = Instant::now() + self.deadline * size_factor(nodes.len());
        let (sender, mut results) = mpsc::unbounded_channel();
        // Members without a result yet, and whether each was punctual last time.
        let mut pending: BTreeMap<String, bool> = BTreeMap::new();

        let was_late = self.late.lock().clone();
        let (late, punctual): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|node| was_late.contains_key(node));
        let mut awaited = punctual.len();
        for node in punctual.into_iter().chain(late) {
            let is_running = self.late.lock().get_mut(&node).map(|is_running| std::mem::replace(is_running, true));
            let was_punctual = !was_late.contains_key(&node);
            pending.insert(node.clone(), was_punctual);

            // A late member gets no second request while its previous one is running.
            if was_punctual || is_running != Some(true) {
                // The request continues after the result is returned, so that a slow member becomes punctual again.
                tokio::spawn(self.request(node.clone(), ask(&node), deadline, sender.clone()));
            }
        }
        drop(sender);

        let mut responses = Vec::new();
        let mut missing = Vec::new();
        while let Ok(Some((node, result, elapsed))) = timeout_at(deadline, results.recv()).await {
            if pending.remove(&node) == Some(true) {
                awaited -= 1;
                if awaited == 0 {
                    deadline = deadline.min(Instant::now() + GRACE_PERIOD);
                }
            }
            match result {
                Ok(response) => responses.push((node, response, elapsed)),
                Err(reason) => missing.push(Missing { node, reason: reason.into() }),
            }
        }

        for (node, _) in pending.iter().filter(|(_, was_punctual)| **was_punctual) {
            self.late.lock().entry(node.clone()).or_insert(false);
        }
        missing.extend(pending.into_keys().map(|node| Missing { node, reason: "no response in time".into() }));
        (responses, missing)
    }

    /// Forgets members that are gone.
    pub fn retain(&self, is_member: impl Fn(&str) -> bool) {
        self.late.lock().retain(|node, _| is_member(node));
    }

    fn request<T, F: Future<Output = Result<T, String>>>(
        &self,
        node: String,
        ask: F,
        deadline: Instant,
        results: mpsc::UnboundedSender<Timed<Result<T, String>>>,
    ) -> impl Future<Output = ()> + use<T, F> {
        let permits = Arc::clone(&self.permits);
        let late = Arc::clone(&self.late);
        async move {
            let mut started = Instant::now();
            let asking = async {
                let _permit = permits.acquire().await;
                started = Instant::now();
                ask.await
            };
            let result = timeout_at(deadline, asking).await.ok();
            let elapsed = started.elapsed();

            match &result {
                Some(result) if result.is_ok() || elapsed < QUICK_FAILURE => late.lock().remove(&node),
                _ => late.lock().insert(node.clone(), false),
            };

            if let Some(result) = result {
                // The caller may have returned already.
                let _ = results.send((node, result, elapsed));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_secs(2);

    /// Node `n` responds after `delay(n)` milliseconds. Returns the time, and the numbers of responses and missing nodes.
    async fn ask(fan_out: &FanOut, nodes: u64, delay: impl Fn(u64) -> u64) -> (Duration, usize, usize) {
        let start = Instant::now();
        let nodes = (0..nodes).map(|n| n.to_string()).collect();
        let respond = |node: &str| {
            let delay = Duration::from_millis(delay(node.parse().unwrap()));
            async move {
                tokio::time::sleep(delay).await;
                Ok(())
            }
        };
        let (responses, missing) = fan_out.run(nodes, respond).await;
        (start.elapsed(), responses.len(), missing.len())
    }

    #[tokio::test(start_paused = true)]
    async fn no_more_than_the_limit_are_asked_at_a_time() {
        assert_eq!(ask(&FanOut::new(DEADLINE, 64), 129, |_| 100).await, (Duration::from_millis(300), 129, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_grows_with_the_mesh() {
        let (_, responses, missing) = ask(&FanOut::new(DEADLINE, 64), 2_000, |_| 200).await;
        assert_eq!((responses, missing), (2_000, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn members_that_hang_delay_one_result_and_cost_no_response() {
        let fan_out = FanOut::new(DEADLINE, 64);
        let delay = |node| if node < 20 { 1_000_000 } else { 20 };
        assert_eq!(ask(&fan_out, 500, delay).await, (DEADLINE, 480, 20));
        for _ in 0..10 {
            let (elapsed, responses, missing) = ask(&fan_out, 500, delay).await;
            assert!(
                elapsed <= Duration::from_millis(400) && (responses, missing) == (480, 20),
                "{elapsed:?} {responses}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_member_is_awaited_again_after_one_response() {
        let fan_out = FanOut::new(DEADLINE, 64);
        ask(&fan_out, 2, |node| node * 1_000_000).await;
        tokio::task::yield_now().await;
        assert_eq!(ask(&fan_out, 2, |node| node * 500).await.1, 1);
        tokio::time::sleep(DEADLINE).await;
        assert_eq!(ask(&fan_out, 2, |node| node * 500).await.1, 2);
    }
}
