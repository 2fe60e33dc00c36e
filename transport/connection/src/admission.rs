//! Connection slots of a listener. No client can keep others out by holding connections on which it sends nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A limited number of connection slots. `K` identifies clients, for example by their address.
///
/// A connection is *silent* while its client is expected to send something. If no slot is free, a new connection takes
/// the slot of a silent one: the oldest of the client that holds the most slots.
pub struct Admission<K>(Arc<Shared<K>>);

struct Shared<K> {
    max: usize,
    places: Mutex<Places<K>>,
    freed: Notify,
    /// Number of connections that have lost their slot.
    displaced: AtomicU64,
}

/// The slots that are taken, in total and by client.
struct Places<K> {
    taken: usize,
    clients: BTreeMap<K, Client>,
    /// The same clients, ordered by their number of slots.
    by_size: BTreeSet<(usize, K)>,
}

#[derive(Default)]
struct Client {
    taken: usize,
    /// Oldest first. Closed connections are removed later.
    connections: VecDeque<Held>,
}

struct Held {
    slot: Arc<Slot>,
    /// The time since which the connection has been seen to be silent.
    silent_since: Option<Instant>,
}

#[derive(Default)]
struct Slot {
    /// `BUSY`, `SILENT` or `SEEN_SILENT`.
    activity: AtomicU8,
    /// The slot was given to another connection.
    is_displaced: AtomicBool,
    is_closed: AtomicBool,
    /// The task of the connection.
    task: Mutex<Option<Waker>>,
}

const BUSY: u8 = 0;
const SILENT: u8 = 1;
/// The connection was silent at the last search for a slot, and its task has not run since.
const SEEN_SILENT: u8 = 2;

/// Minimum silence before a connection loses its slot, because its first data may be in flight. It does not protect a
/// client that has at least two slots more than the new connection's client.
const MIN_SILENCE: Duration = Duration::from_millis(50);
/// Maximum number of clients, and of connections of each, that are examined for one new connection.
const MAX_CLIENTS: usize = 4;
const MAX_CONNECTIONS: usize = 64;

/// The slot of one connection, until dropped.
pub struct Place<K: Ord + Clone> {
    shared: Arc<Shared<K>>,
    client: K,
    activity: Activity,
}

/// Records whether a connection waits for its client. Cheap to clone and to change. The default belongs to no slot.
#[derive(Clone, Default)]
pub struct Activity(Arc<Slot>);

impl<K: Ord + Clone> Admission<K> {
    /// Slots for `max` connections.
    #[must_use]
    pub fn new(max: usize) -> Self {
        let places = Mutex::new(Places { taken: 0, clients: BTreeMap::new(), by_size: BTreeSet::new() });
        Self(Arc::new(Shared { max, places, freed: Notify::new(), displaced: AtomicU64::new(0) }))
    }

    /// Takes a slot for a new connection, which is silent at first. `None` if all slots are taken and no connection may be
    /// displaced. Connections of other clients with fewer slots are never displaced.
    #[must_use]
    pub fn try_enter(&self, client: K) -> Option<Place<K>> {
        let mut places = self.0.places.lock();
        if places.taken >= self.0.max {
            places.displace(&client)?;
            self.0.displaced.fetch_add(1, Ordering::Relaxed);
        }

        let slot = Arc::new(Slot { activity: AtomicU8::new(SILENT), ..Slot::default() });
        places.add(&client, Arc::clone(&slot));
        Some(Place { shared: Arc::clone(&self.0), client, activity: Activity(slot) })
    }

    /// Like [`Self::try_enter`], but waits for a slot.
    pub async fn enter(&self, client: K) -> Place<K> {
        loop {
            let freed = self.0.freed.notified();
            if let Some(place) = self.try_enter(client.clone()) {
                return place;
            }
            let _ = tokio::time::timeout(MIN_SILENCE, freed).await;
        }
    }

    /// Number of open connections.
    #[must_use]
    pub fn taken(&self) -> usize {
        self.0.places.lock().taken
    }

    /// Maximum number of connections.
    #[must_use]
    pub fn max(&self) -> usize {
        self.0.max
    }

    /// Number of connections that have lost their slot to another one.
    #[must_use]
    pub fn displaced(&self) -> u64 {
        self.0.displaced.load(Ordering::Relaxed)
    }
}

impl<K: Ord + Clone> Places<K> {
    fn add(&mut self, key: &K, slot: Arc<Slot>) {
        let client = self.clients.entry(key.clone()).or_default();
        client.connections.push_back(Held { slot, silent_since: None });
        client.taken += 1;
        self.taken += 1;
        let taken = client.taken;
        self.by_size.remove(&(taken - 1, key.clone()));
        self.by_size.insert((taken, key.clone()));
    }

    fn remove(&mut self, key: &K) {
        let Some(client) = self.clients.get_mut(key) else { return };
        client.taken -= 1;
        self.taken -= 1;
        let taken = client.taken;
        self.by_size.remove(&(taken + 1, key.clone()));
        if taken == 0 {
            self.clients.remove(key);
            return;
        }
        self.by_size.insert((taken, key.clone()));
        // Cleaned only when most of it is closed, which keeps the average cost low.
        if client.connections.len() > 2 * taken + MAX_CONNECTIONS {
            client.connections.retain(|held| !held.slot.is_closed.load(Ordering::Relaxed));
        }
    }

    /// Frees the slot of a silent connection for `newcomer`. `None` if no connection may be displaced.
    fn displace(&mut self, newcomer: &K) -> Option<()> {
        let now = Instant::now();
        let own = self.clients.get(newcomer).map_or(0, |client| client.taken);
        let larger = self.by_size.iter().rev().take_while(|(taken, _)| *taken > own).take(MAX_CLIENTS);
        let candidates: Vec<(usize, K)> = larger.cloned().chain([(own, newcomer.clone())]).collect();

        for (taken, key) in candidates {
            // A client that would still have as many slots as the newcomer loses one, however briefly it has been silent.
            let min_silence = if taken > own + 1 { Duration::ZERO } else { MIN_SILENCE };
            if let Some(slot) = self.clients.get_mut(&key).and_then(|client| client.take_silent(min_silence, now)) {
                self.remove(&key);
                slot.is_displaced.store(true, Ordering::Release);
                if let Some(task) = slot.task.lock().take() {
                    task.wake();
                }
                return Some(());
            }
        }
        None
    }
}

impl Client {
    /// Removes the first connection that has been silent for this time. Those before it go to the end, so that the next
    /// search begins with others.
    fn take_silent(&mut self, min_silence: Duration, now: Instant) -> Option<Arc<Slot>> {
        for _ in 0..self.connections.len().min(MAX_CONNECTIONS) {
            let mut held = self.connections.pop_front()?;
            if held.slot.is_closed.load(Ordering::Relaxed) {
                continue;
            }

            held.silent_since = match held.slot.activity.load(Ordering::Relaxed) {
                BUSY => None,
                SEEN_SILENT => held.silent_since.or(Some(now)),
                _ => {
                    held.slot.activity.store(SEEN_SILENT, Ordering::Relaxed);
                    Some(now)
                }
            };

            if held.silent_since.is_some_and(|since| now - since >= min_silence) {
                return Some(held.slot);
            }
            self.connections.push_back(held);
        }
        None
    }
}

impl<K: Ord + Clone> Place<K> {
    /// The handle with which the connection's task reports whether the connection is silent or busy.
    #[must_use]
    pub fn activity(&self) -> &Activity {
        &self.activity
    }

    /// Serves the connection until it ends. `None` if its slot was given to another connection while it was silent.
    pub async fn run<T>(&self, connection: impl Future<Output = T>) -> Option<T> {
        let mut connection = pin!(connection);
        let slot = &*self.activity.0;
        let mut task: Option<Waker> = None;
        poll_fn(|cx| {
            if !task.as_ref().is_some_and(|known| known.will_wake(cx.waker())) {
                task = Some(cx.waker().clone());
                slot.task.lock().clone_from(&task);
            }

            if slot.is_displaced.load(Ordering::Acquire) {
                return Poll::Ready(None);
            }

            // The task was woken after the last search for a slot, so the silence must be measured anew.
            if slot.activity.load(Ordering::Relaxed) == SEEN_SILENT {
                slot.activity.store(SILENT, Ordering::Relaxed);
            }
            connection.as_mut().poll(cx).map(Some)
        })
        .await
    }
}

impl Activity {
    /// The connection waits for its client.
    pub fn silent(&self) {
        self.0.activity.store(SILENT, Ordering::Relaxed);
    }

    /// The client has sent something, or gets something.
    pub fn busy(&self) {
        self.0.activity.store(BUSY, Ordering::Relaxed);
    }
}

impl<K: Ord + Clone> Drop for Place<K> {
    fn drop(&mut self) {
        let slot = &self.activity.0;
        slot.is_closed.store(true, Ordering::Relaxed);

        let mut places = self.shared.places.lock();
        // The slot of a displaced connection already belongs to another one.
        if !slot.is_displaced.load(Ordering::Relaxed) {
            places.remove(&self.client);
            drop(places);
            self.shared.freed.notify_one();
        }
    }
}

impl<K> Clone for Admission<K> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<K> fmt::Debug for Admission<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admission").field("max", &self.0.max).finish_non_exhaustive()
    }
}

impl<K: Ord + Clone + fmt::Debug> fmt::Debug for Place<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Place").field(&self.client).finish()
    }
}

impl fmt::Debug for Activity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Activity").field(&self.0.activity).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use proptest::prelude::*;

    use super::*;

    /// Places for `max` connections, all taken by client 1.
    fn full(max: usize) -> (Admission<u8>, Vec<Place<u8>>) {
        let admission = Admission::new(max);
        let places = (0..max).map(|_| admission.try_enter(1).unwrap()).collect();
        (admission, places)
    }

    async fn is_displaced(place: &Place<u8>) -> bool {
        tokio::time::timeout(Duration::from_millis(1), place.run(pending::<()>())).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn another_client_gets_the_place_of_the_oldest_silent_connection() {
        let (admission, places) = full(3);
        places[0].activity().busy();
        let newcomer = admission.try_enter(2).unwrap();
        let displaced =
            [is_displaced(&places[0]).await, is_displaced(&places[1]).await, is_displaced(&places[2]).await];
        assert_eq!((displaced, admission.taken(), admission.displaced()), ([false, true, false], 3, 1));
        drop(places);
        assert_eq!(admission.taken(), 1, "a displaced connection frees nothing");
        drop(newcomer);
        assert_eq!(admission.taken(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn client_with_most_places_cannot_displace_others() {
        let (admission, mut places) = full(3);
        let other = admission.try_enter(2).unwrap();
        assert!(admission.try_enter(1).is_none(), "its own connections may have just begun");
        tokio::time::advance(MIN_SILENCE).await;
        places.push(admission.try_enter(1).unwrap());
        assert!(!is_displaced(&other).await);
        places.iter().chain([&other]).for_each(|place| place.activity().busy());
        assert!(admission.try_enter(1).is_none() && admission.try_enter(3).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn newcomer_waits_until_a_connection_ends_or_falls_silent() {
        let (admission, mut places) = full(2);
        for place in &places {
            place.activity().busy();
        }
        let entering = tokio::spawn({
            let admission = admission.clone();
            async move { admission.enter(1).await }
        });
        tokio::time::sleep(MIN_SILENCE * 3).await;
        assert!(!entering.is_finished());
        places[1].activity().silent();
        let place = entering.await.unwrap();
        assert!(is_displaced(&places[1]).await);
        let entering = tokio::spawn({
            let admission = admission.clone();
            async move { admission.enter(1).await }
        });
        place.activity().busy();
        tokio::task::yield_now().await;
        drop(places.remove(0));
        assert!(!is_displaced(&entering.await.unwrap()).await && !is_displaced(&place).await);
    }

    #[tokio::test(start_paused = true)]
    async fn connection_that_goes_on_keeps_its_place() {
        let (admission, places) = full(1);
        assert!(admission.try_enter(1).is_none());
        tokio::time::advance(MIN_SILENCE).await;
        places[0].activity().busy();
        places[0].activity().silent();
        assert!(admission.try_enter(1).is_none(), "it was silent for no time");
        assert_eq!(places[0].run(async { 7 }).await, Some(7));
    }

    proptest! {
        /// Clients come, go and fall silent in any order.
        #[test]
        fn number_of_places_is_never_exceeded(steps in prop::collection::vec((0_u8..4, 0_u8..6), 1..200)) {
            let admission = Admission::new(5);
            let mut places = Vec::new();
            for (step, client) in steps {
                match step {
                    0 | 1 => places.extend(admission.try_enter(client)),
                    2 if !places.is_empty() => {
                    places.remove(usize::from(client) % places.len());
                    }
                    _ => places.iter().skip(client.into()).for_each(|place: &Place<u8>| place.activity().busy()),
                }
                let open = places.iter().filter(|place| !place.activity.0.is_displaced.load(Ordering::Relaxed)).count();
                prop_assert_eq!(admission.taken(), open);
                prop_assert!(open <= 5);
                let places = admission.0.places.lock();
                prop_assert_eq!(places.by_size.len(), places.clients.len());
                prop_assert_eq!(places.clients.values().map(|client| client.taken).sum::<usize>(), open);
            }
        }
    }
}
