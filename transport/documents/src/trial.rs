//! Changes on trial. A `Trial` holds new content for one document, for some hosts and for a limited time.
//!
//! The *ordinary* version is the permanent version of that document, which the trial *covers*. When the trial ends, the
//! ordinary version applies again. Each host decides that by itself, from its clocks and the documents that it has.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{Document, DocumentName, Hash, MESH_KIND, MeshDocument, Store};

/// Kind of the document.
pub const TRIAL_KIND: &str = "Trial";
/// Maximum time of a trial.
pub const MAX_TRIAL: Duration = Duration::from_hours(30 * 24);
/// Maximum number of ended trials that a host remembers although their documents are gone.
const MAX_FORMER: usize = 1_000;

/// Body of a `Trial`. A field of a later version may restrict it, so a host that does not know the field keeps the version
/// before.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Trial {
    /// Kind of the tried document. `Mesh`: the trial is about the default of authorization alone.
    pub kind: String,
    /// Name of the tried document. Its namespace is that of the `Trial`, so that the same keys may sign both.
    pub name: String,
    /// The tried body; missing if the trial deletes the document. After a confirmation: the body that it replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<Value>,
    /// The version in effect without the trial.
    pub covers: Covered,
    /// Names of the hosts that use it; all hosts if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
    /// End time by the clock of the signer, in Unix milliseconds. The same in all trials of one command.
    pub until: u64,
    /// Maximum time on each host since it arrived there.
    pub seconds: u64,
    /// Set once an administrator has ended the trial.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<TrialResult>,
}

impl Trial {
    /// Whether it never ran, and only keeps the content from before a permanent change.
    #[must_use]
    pub const fn is_record(&self) -> bool {
        self.seconds == 0 && self.result.is_some()
    }
}

/// How an administrator ended a trial.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TrialResult {
    /// The tried content is an ordinary version now.
    Confirmed,
    /// The previous version is in effect again.
    TakenBack,
}

/// Identifies the ordinary version that a trial covers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Covered {
    /// The revision; 0 if the document did not exist.
    pub revision: u64,
    /// Hash of its body; missing if there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<Hash>,
}

/// A `Trial` document in effect, with its body.
#[derive(Debug, Clone, PartialEq)]
pub struct TrialDocument {
    /// The document.
    pub document: Document,
    /// The tried document.
    pub tried: DocumentName,
    /// The body.
    pub trial: Trial,
    /// Identifies the trial, also if another administrator signs it again.
    pub id: Hash,
}

impl TrialDocument {
    /// Name of the `Trial` for a document.
    #[must_use]
    pub fn name(tried: &DocumentName) -> DocumentName {
        let DocumentName { kind, namespace, name } = tried;
        let name = format!("{kind}.{name}");
        DocumentName { kind: TRIAL_KIND.to_owned(), namespace: namespace.clone(), name }
    }

    /// Reads a document; `None` if it is a deletion or cannot be read.
    #[must_use]
    pub fn read(document: &Document) -> Option<Self> {
        let trial: Trial = serde_json::from_slice(document.body()?).ok()?;
        let namespace = document.name().namespace.clone();
        let tried = DocumentName { kind: trial.kind.clone(), namespace, name: trial.name.clone() };
        // Revocations have no namespace, and must not end by themselves. The Mesh document belongs to no editor.
        let may_be_tried = tried == MeshDocument::name() || !(tried.namespace.is_empty() || tried.kind == MESH_KIND);
        let is_valid = may_be_tried && Self::name(&tried) == *document.name() && trial.seconds <= MAX_TRIAL.as_secs();
        is_valid.then(|| Self {
            document: document.clone(),
            tried,
            trial,
            id: Hash::of(document.body().unwrap_or(&[])),
        })
    }

    /// Whether the trial applies to this host.
    #[must_use]
    pub fn is_for(&self, host: &str) -> bool {
        self.trial.hosts.is_empty() || self.trial.hosts.iter().any(|name| name == host)
    }

    /// Whether neither a confirmation nor another version of the document has ended the trial. It may still have expired.
    #[must_use]
    pub fn is_open(&self, store: &Store) -> bool {
        let now = store.ordinary(&self.tried);
        let before = &self.trial.covers;
        // A lower revision is in effect where the covered one is missing: it has not arrived, or its signer was removed.
        self.trial.result.is_none() && (now.revision < before.revision || now.content() == before.content)
    }
}

/// An ordinary version with its body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ordinary {
    /// The revision; 0 if the document does not exist.
    pub revision: u64,
    /// The body; `None` if the document does not exist or is deleted.
    pub body: Option<Vec<u8>>,
}

impl Ordinary {
    /// The ordinary version once `document` is in effect. For a `Mesh` document, the body is only its `authorization`.
    #[must_use]
    pub fn of(document: &Document) -> Self {
        let mesh = MeshDocument::try_new(document.clone()).ok();
        let body = mesh.map_or_else(
            || document.body().map(<[u8]>::to_vec),
            |mesh| serde_json::to_vec(&mesh.spec.authorization).ok(),
        );
        Self { revision: document.revision(), body }
    }

    fn content(&self) -> Option<Hash> {
        self.body.as_deref().map(Hash::of)
    }

    /// The body as JSON.
    #[must_use]
    pub fn value(&self) -> Option<Value> {
        serde_json::from_slice(self.body.as_deref()?).ok()
    }

    /// This version, as a trial of other content refers to it.
    #[must_use]
    pub fn covered(&self) -> Covered {
        Covered { revision: self.revision, content: self.content() }
    }
}

/// Clocks of a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostTime {
    /// Unix time in milliseconds.
    pub unix: u64,
    /// Milliseconds since the host was started; nobody can set it.
    pub uptime: u64,
    /// Identifies the start of the host: one word.
    pub boot: String,
}

impl HostTime {
    /// Milliseconds since `before`, by the wall clock or by the uptime, whichever shows more. `None` if the wall clock was
    /// set back to a time earlier than `before`.
    fn since(&self, before: &Self) -> Option<u64> {
        let by_clock = self.unix.checked_sub(before.unix)?;
        let was_up = self.boot == before.boot && self.uptime >= before.uptime;
        Some(by_clock.max(self.uptime - if was_up { before.uptime } else { 0 }))
    }
}

/// The time for which a trial, or another document that ends by itself, is in effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Period {
    /// Identifies the document.
    pub id: Hash,
    /// End time by the clock of the signer, in Unix milliseconds.
    pub until: u64,
    /// Maximum time on each host since it arrived there.
    pub seconds: u64,
}

/// The trials and other [periods](Period) that a host has got, and which of them are over there for good.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Arrivals(BTreeMap<Hash, Arrival>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Arrival {
    at: HostTime,
    until: u64,
    seconds: u64,
    is_over: bool,
}

impl Arrival {
    /// The remaining time; `None` once the period is over.
    fn left(&self, now: &HostTime) -> Option<Duration> {
        let until = self.until.checked_sub(now.unix)?;
        let left = self.seconds.saturating_mul(1_000).checked_sub(now.since(&self.at)?)?;
        (!self.is_over && until.min(left) > 0).then(|| Duration::from_millis(until.min(left)))
    }
}

impl Arrivals {
    /// Records the arrival of the store's trials and of the periods in `others`. Marks as over those that are gone, ended
    /// or expired. Returns the ids of the new arrivals.
    pub fn update(&mut self, store: &Store, others: &[Period], now: &HostTime) -> Vec<Hash> {
        let trials = store.trials().map(|document| {
            let period = Period { id: document.id, until: document.trial.until, seconds: document.trial.seconds };
            (period, document.is_open(store))
        });
        let all = trials.chain(others.iter().map(|period| (*period, true)));
        let trials: BTreeMap<Hash, (Period, bool)> =
            all.map(|(period, is_open)| (period.id, (period, is_open))).collect();

        let mut new = Vec::new();
        for (Period { id, until, seconds }, _) in trials.values() {
            self.0.entry(*id).or_insert_with(|| {
                new.push(*id);
                Arrival { at: now.clone(), until: *until, seconds: *seconds, is_over: false }
            });
        }

        for (id, arrival) in &mut self.0 {
            arrival.is_over |= trials.get(id).is_none_or(|(_, is_open)| !is_open);
        }

        // Of the periods whose documents are gone, remember only those that end last.
        let mut former: Vec<_> = self
            .0
            .iter()
            .filter(|(id, _)| !trials.contains_key(id))
            .map(|(id, arrival)| (arrival.until, *id))
            .collect();
        former.sort_unstable();
        for (_, id) in &former[..former.len().saturating_sub(MAX_FORMER)] {
            self.0.remove(id);
        }

        self.expire(now);
        new
    }

    /// Marks the periods that have expired by `now` as over. Returns whether there were any.
    pub fn expire(&mut self, now: &HostTime) -> bool {
        let mut has_ended = false;
        for arrival in self.0.values_mut() {
            if !arrival.is_over && arrival.left(now).is_none() {
                arrival.is_over = true;
                has_ended = true;
            }
        }
        has_ended
    }

    /// Ends some trials.
    pub fn end(&mut self, trials: &[Hash]) {
        for (id, arrival) in &mut self.0 {
            arrival.is_over |= trials.contains(id);
        }
    }

    /// Does a trial run here, or on other hosts if it is not for this one?
    #[must_use]
    pub fn is_running(&self, trial: Hash) -> bool {
        self.0.get(&trial).is_some_and(|arrival| !arrival.is_over)
    }

    /// Time until the next period ends; `None` if none is running.
    #[must_use]
    pub fn next_end(&self, now: &HostTime) -> Option<Duration> {
        self.0.values().filter(|arrival| !arrival.is_over).map(|arrival| arrival.left(now).unwrap_or_default()).min()
    }

    /// Serializes the arrivals, one per line.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        for (id, Arrival { at: HostTime { unix, uptime, boot }, until, seconds, is_over }) in &self.0 {
            let state = if *is_over { "over" } else { "running" };
            writeln!(text, "{id} {state} {until} {seconds} {unix} {uptime} {boot}").expect("a string takes all");
        }
        text
    }

    /// Reads [`Self::to_text`]. Damaged lines are left out.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let read = |line: &str| {
            let [id, state, until, seconds, unix, uptime, boot] = line.split(' ').collect::<Vec<_>>()[..] else {
                return None;
            };
            let at = HostTime { unix: unix.parse().ok()?, uptime: uptime.parse().ok()?, boot: boot.to_owned() };
            let until = until.parse().ok()?;
            let seconds = seconds.parse().ok()?;
            Some((id.parse().ok()?, Arrival { at, until, seconds, is_over: state != "running" }))
        };
        Self(text.lines().filter_map(read).collect())
    }
}
