//! The calls that the services of this node have received in the last hour, for `starling plan`.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasher, Hasher};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use foldhash::fast::RandomState;
use http::Method;
use parking_lot::Mutex;
use starling_history::{Frame, Pair, RecentPath};
use starling_proto::{ServiceName, clock};

use crate::{RequestRecord, path_group};

/// Maximum number of combinations of caller, called service, port and method.
const MAX_GROUPS: usize = 1_000;
/// Maximum number of paths in each group.
const MAX_PATHS: usize = 100;
/// Maximum length of a stored path, in bytes. Longer ones are not stored.
const MAX_PATH_BYTES: usize = 512;
/// Minutes after which a call is forgotten.
const MINUTES: u64 = 60;
/// The recording counts as continuous if the node was off for at most this long, in seconds.
const MAX_RESTART_SECONDS: u64 = 60;
/// Slots for the calls that were recorded lately.
const SLOTS: usize = 512;
/// Number of calls of [`RecentCalls::tick`] after which the slots are cleared, so that a repeated call is stored with its
/// new time.
const RECORD_AGAIN: u64 = 60;

/// Calls of the last hour. Of paths that differ only in numbers and ids, one is kept.
#[derive(Debug)]
pub(crate) struct RecentCalls {
    /// Seeded randomly: clients choose the paths.
    hasher: RandomState,
    /// Hashes of recorded requests, and of similar ones: most repeat a recent one, and need no lock.
    recorded: [AtomicU64; SLOTS],
    ticks: AtomicU64,
    groups: Mutex<Groups>,
    /// Numbers of open connections, which are recorded only when they end.
    open: Mutex<HashMap<Group, usize>>,
    /// Minute of the last call that was not stored, because there are too many.
    missed: AtomicU64,
    /// Minute in which old groups were last removed.
    cleared: AtomicU64,
    /// Unix second of the start of the node, and of the recording, which may have begun in an earlier run.
    started: u64,
    since: AtomicU64,
}

type Groups = HashMap<Group, HashMap<u64, Path>>;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Group {
    src: Option<ServiceName>,
    dst: ServiceName,
    port: u16,
    is_pinned: bool,
    method: Option<Method>,
}

impl Group {
    fn of(record: &RequestRecord) -> Self {
        Self {
            src: record.src.clone(),
            dst: record.dst.clone(),
            port: record.port,
            is_pinned: record.is_pinned,
            method: record.method.clone(),
        }
    }

    fn call(&self, path: &str, last: SystemTime) -> RecentCall {
        let Self { src, dst, port, is_pinned, method } = self.clone();
        RecentCall { src, dst, port, is_pinned, method, path: path.to_owned(), last }
    }
}

#[derive(Debug, Clone)]
struct Path {
    text: String,
    minute: u64,
}

/// Similar calls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecentCall {
    /// Calling service; `None` if unknown.
    pub src: Option<ServiceName>,
    /// Called service.
    pub dst: ServiceName,
    /// Port of the called service; 0 if unknown.
    pub port: u16,
    /// The client named one instance.
    pub is_pinned: bool,
    /// Method; `None` for TCP and UDP.
    pub method: Option<Method>,
    /// Path of one of the calls, without query.
    pub path: String,
    /// Minute of the last call.
    pub last: SystemTime,
}

impl RecentCalls {
    pub(crate) fn new(now: u64) -> Self {
        Self {
            hasher: RandomState::default(),
            recorded: [const { AtomicU64::new(0) }; SLOTS],
            ticks: AtomicU64::new(0),
            groups: Mutex::default(),
            open: Mutex::default(),
            missed: AtomicU64::new(0),
            cleared: AtomicU64::new(0),
            started: now,
            since: AtomicU64::new(now),
        }
    }

    pub(crate) fn since(&self) -> u64 {
        self.since.load(Relaxed)
    }

    /// All calls, for the next run.
    pub(crate) fn save(&self, second: u64) -> Frame {
        let (calls, has_more_paths) = self.all(UNIX_EPOCH + Duration::from_secs(second));
        let path = |call: RecentCall| RecentPath {
            pair: Pair::new(call.src.as_ref().map_or("", ServiceName::path), call.dst.path()),
            method: call.method.map_or_default(|method| method.to_string()),
            path: call.path,
            last: minute(call.last) * 60,
            port: call.port.into(),
            is_pinned: call.is_pinned,
        };
        let paths = calls.into_iter().map(path).collect();
        Frame { second, paths, paths_since: self.since(), has_more_paths, ..Frame::default() }
    }

    /// Adds the calls that [`Self::save`] has stored. A later frame without them comes from a run that crashed and lost its
    /// calls, so the recording then counts from the start of this run.
    pub(crate) fn restore(&self, frame: &Frame) {
        let is_continued = frame.paths_since > 0 && frame.second + MAX_RESTART_SECONDS >= self.started;
        self.since.store(if is_continued { frame.paths_since } else { self.started }, Relaxed);
        if frame.has_more_paths {
            self.missed.store(frame.second / 60, Relaxed);
        }

        for RecentPath { pair, method, path, last, port, is_pinned } in &frame.paths {
            let Ok(dst) = ServiceName::from_path(&pair.destination) else { continue };
            let group = Group {
                src: ServiceName::from_path(&pair.source).ok(),
                dst,
                port: u16::try_from(*port).unwrap_or(0),
                is_pinned: *is_pinned,
                method: method.parse().ok(),
            };
            self.store(group, path.as_bytes(), last / 60);
        }
    }

    /// Records a finished request or connection. `edge`: any number that identifies its calling and called service.
    pub(crate) fn record(&self, record: &RequestRecord, edge: usize) {
        let mut hasher = self.hasher.build_hasher();
        hasher.write_usize(edge);
        hasher.write_u16(record.port);
        hasher.write_u8(record.is_pinned.into());
        hasher.write(record.method.as_ref().map_or("", Method::as_str).as_bytes());

        let mut whole = hasher.clone();
        whole.write(&record.target);
        self.once(whole.finish(), || self.record_path(record, hasher));
    }

    /// Like [`Self::record`], for services that have no number.
    #[allow(clippy::cast_possible_truncation, reason = "any bits do")]
    pub(crate) fn record_without_edge(&self, record: &RequestRecord) {
        self.record(record, self.hasher.hash_one((&record.src, &record.dst)) as usize);
    }

    #[inline(never)]
    fn record_path(&self, record: &RequestRecord, mut hasher: impl Hasher) {
        let path = record.path();
        let minute = minute(record.at);
        hasher.write_u64(minute);
        self.once(path_group::hash(hasher, path), || self.store(Group::of(record), path, minute));
    }

    pub(crate) fn on_opened(&self, connection: &RequestRecord) {
        *self.open.lock().entry(Group::of(connection)).or_default() += 1;
    }

    pub(crate) fn on_closed(&self, connection: &RequestRecord) {
        if let Entry::Occupied(mut count) = self.open.lock().entry(Group::of(connection)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Call it once a second.
    pub(crate) fn tick(&self) {
        if self.ticks.fetch_add(1, Relaxed).is_multiple_of(RECORD_AGAIN) {
            self.recorded.iter().for_each(|slot| slot.store(0, Relaxed));
        }
    }

    /// Runs `store`, unless a call with this hash was recorded lately and still has its slot.
    fn once(&self, hash: u64, store: impl FnOnce()) {
        #[allow(clippy::cast_possible_truncation, reason = "any bits do")]
        let slot = &self.recorded[hash as usize % SLOTS];
        if slot.load(Relaxed) != hash {
            store();
            slot.store(hash, Relaxed);
        }
    }

    #[cold]
    fn store(&self, group: Group, path: &[u8], minute: u64) {
        let Ok(text) = std::str::from_utf8(path) else { return };

        let mut groups = self.groups.lock();
        if groups.len() >= MAX_GROUPS && !groups.contains_key(&group) && !self.remove_old(&mut groups, minute) {
            self.missed.store(minute, Relaxed);
            return;
        }

        let paths = groups.entry(group).or_default();
        let key = path_group::hash(self.hasher.build_hasher(), path);
        if let Some(known) = paths.get_mut(&key) {
            known.minute = known.minute.max(minute);
        } else if text.len() > MAX_PATH_BYTES || (paths.len() >= MAX_PATHS && !remove_old_paths(paths, minute)) {
            self.missed.store(minute, Relaxed);
        } else {
            paths.insert(key, Path { text: text.to_owned(), minute });
        }
    }

    /// Removes expired groups, at most once a minute. Returns whether there is room for another group.
    fn remove_old(&self, groups: &mut Groups, minute: u64) -> bool {
        if self.cleared.swap(minute, Relaxed) == minute {
            return false;
        }
        groups.retain(|_, paths| paths.values().any(|path| path.minute + MINUTES >= minute));
        groups.len() < MAX_GROUPS
    }

    /// The calls of the last hour and the open connections, and whether there were more than could be stored.
    pub(crate) fn all(&self, now: SystemTime) -> (Vec<RecentCall>, bool) {
        let since = minute(now).saturating_sub(MINUTES);
        let open = self.open.lock().clone();
        let mut calls: Vec<_> = open.keys().map(|group| group.call("", now)).collect();

        for (group, paths) in self.groups.lock().iter().filter(|(group, _)| !open.contains_key(*group)) {
            let recent = paths.values().filter(|path| path.minute >= since);
            calls.extend(recent.map(|path| group.call(&path.text, UNIX_EPOCH + Duration::from_mins(path.minute))));
        }
        (calls, self.missed.load(Relaxed) >= since.max(1))
    }
}

/// Removes expired paths. Returns whether there is room for another path.
fn remove_old_paths(paths: &mut HashMap<u64, Path>, minute: u64) -> bool {
    paths.retain(|_, path| path.minute + MINUTES >= minute);
    paths.len() < MAX_PATHS
}

fn minute(at: SystemTime) -> u64 {
    clock::since_epoch(at).as_secs() / 60
}

#[cfg(test)]
mod tests {
    use foldhash::fast::FixedState;
    use starling_proto::Protocol;

    use super::*;
    use crate::Direction;

    fn request(src: &str, path: &str, minute: u64) -> RequestRecord {
        let src = src.parse().ok();
        let dst = "orders".parse().unwrap();
        RequestRecord {
            at: UNIX_EPOCH + Duration::from_mins(minute),
            method: Some(Method::GET),
            target: path.to_owned().into(),
            ..RequestRecord::new(Direction::Inbound, Protocol::Http, src, dst)
        }
    }

    fn record(calls: &RecentCalls, request: &RequestRecord) {
        let mut hasher = FixedState::with_seed(0).build_hasher();
        hasher.write(request.src.as_ref().unwrap().path().as_bytes());
        #[allow(clippy::cast_possible_truncation)]
        calls.record(request, hasher.finish() as usize);
    }

    fn paths(calls: &RecentCalls, minute: u64) -> Vec<String> {
        let mut paths: Vec<String> =
            calls.all(UNIX_EPOCH + Duration::from_mins(minute)).0.into_iter().map(|call| call.path).collect();
        paths.sort();
        paths
    }

    #[test]
    fn similar_calls_are_kept_once_and_for_an_hour() {
        let calls = RecentCalls::new(0);
        for path in ["/v1/items/1?a=2", "/v1/items/2", "/v2/items/1", "/v1/items/9f86d081"] {
            record(&calls, &request("web", path, 100));
        }
        assert_eq!(paths(&calls, 100), ["/v1/items/1", "/v2/items/1"]);
        record(&calls, &request("web", "/v2/items/7", 130));
        assert_eq!(paths(&calls, 165), ["/v2/items/1"]);
        record(&calls, &request("cart", "/v2/items/7", 130));
        assert_eq!(calls.all(UNIX_EPOCH + Duration::from_mins(130)).0.len(), 3);
        assert!(!calls.all(UNIX_EPOCH + Duration::from_mins(130)).1);
    }

    #[test]
    fn call_that_goes_on_is_not_forgotten() {
        let calls = RecentCalls::new(0);
        for minute in [100, 130] {
            record(&calls, &request("web", "/items/1", minute));
            (0..RECORD_AGAIN).for_each(|_| calls.tick());
        }
        assert_eq!(paths(&calls, 165), ["/items/1"]);
    }

    #[test]
    fn number_of_calls_is_limited_and_the_excess_reported() {
        let calls = RecentCalls::new(0);
        (0..2 * MAX_PATHS)
            .for_each(|index| record(&calls, &request("web", &format!("/{}", "a".repeat(index + 1)), 100)));
        for index in 0..2 * MAX_GROUPS {
            record(&calls, &request(&format!("s{index}"), "/", 100));
        }
        let (stored, is_incomplete) = calls.all(UNIX_EPOCH + Duration::from_mins(100));
        assert_eq!((stored.len(), is_incomplete), (MAX_PATHS + MAX_GROUPS - 1, true));
        // After an hour there is room again.
        record(&calls, &request("new", "/", 161));
        assert_eq!(paths(&calls, 161), ["/"]);
        assert!(calls.all(UNIX_EPOCH + Duration::from_hours(5)).0.is_empty());
    }
}
