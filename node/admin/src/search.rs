//! Searches in the requests and log lines of nodes. They contain paths and text of programs, so only the admin socket of
//! the same host serves them, and other hosts need the key of an auditor.
//!
//! A following reader polls for new results. It passes the cursor of each node's previous response, and gets only what came
//! after it.

mod continuation;
mod log_page;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use starling_documents::VERSION_PATHS_PATH;
use starling_history::{
    Dimension, HOUR, MemberState, Missing, MissingReason, NodeBreakdown, Span, SpanKind, StatusPattern, VersionPaths,
};
use starling_logs::{Level, Position};
use starling_proto::ServiceName;
use tokio::time::Instant;

pub use self::continuation::Continuation;
pub use self::log_page::LogPage;
use crate::breakdown::{BreakdownQuery, PATHS_PATH};
use crate::client::{Client, ClientError, SharedSigner, path};
use crate::fan_out::FanOut;
use crate::report::ErrorResponse;

/// Path of the request search.
pub const REQUESTS_PATH: &str = "/v1/requests";
/// Path of the log search.
pub const LOGS_PATH: &str = "/v1/logs";
/// Maximum number of requests or lines in the response of one node.
pub const MAX_FOUND: usize = 5_000;
/// A node searches for up to 2.5 s, and each read takes two round trips.
const DEADLINE: Duration = Duration::from_secs(4);
/// Each read takes one of the 64 connections of the admin socket.
const MAX_CONCURRENT: usize = 48;
/// Time for which the list of members is reused.
const MEMBERS_TTL: Duration = Duration::from_secs(5);
/// A node's timestamps are corrected if its clock offset exceeds this plus the duration of the request.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

/// The query string of `GET /v1/requests`. All conditions must hold.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestsQuery {
    /// Called service.
    pub service: Option<ServiceName>,
    /// Calling service.
    pub from: Option<ServiceName>,
    /// HTTP method.
    pub method: Option<String>,
    /// The whole path; `*` stands for any text.
    pub path: Option<String>,
    /// HTTP status.
    pub status: Option<StatusPattern>,
    /// Trace id.
    pub trace: Option<String>,
    /// Only requests with a trace id; connections have none.
    pub traced: bool,
    /// Failed or slow.
    pub kind: Option<SpanKind>,
    /// Text in a service, the request, the result or the trace id.
    pub grep: Option<String>,
    /// Maximum age in seconds; an hour by default.
    pub since: Option<u64>,
    /// The cursor of an earlier response: only what came after it.
    pub after: Option<String>,
    /// Maximum number of results, the newest; 200 by default.
    pub limit: Option<usize>,
}

/// The query string of `GET /v1/logs`. All conditions must hold.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogsQuery {
    /// The service.
    pub service: Option<ServiceName>,
    /// Plain text, in any case.
    pub grep: Option<String>,
    /// Trace id.
    pub trace: Option<String>,
    /// Minimum level.
    pub level: Option<Level>,
    /// Only lines of this kind.
    pub only: Option<LogKind>,
    /// Limit access log lines to failed, slow and retried requests.
    pub notable: bool,
    /// Maximum age in seconds; an hour by default.
    pub since: Option<u64>,
    /// Latest time, on the clock of the node.
    pub until: Option<Timestamp>,
    /// Continues a search that stopped early.
    #[serde(rename = "continue")]
    pub continuation: Option<Continuation>,
    /// Number of lines of the same program to add before each of its matches.
    pub before_context: Option<usize>,
    /// Number of lines of the same program to add after each of its matches.
    pub after_context: Option<usize>,
    /// The cursor of an earlier response: only what came after it.
    pub after: Option<String>,
    /// Maximum number of results, the newest; 200 by default.
    pub limit: Option<usize>,
}

impl LogsQuery {
    /// The highest position that matches. `until` includes its whole millisecond, as times are printed.
    pub fn highest_position(&self) -> Position {
        let until = self.until.map_or(u64::MAX, |until| (until.as_millisecond() * 1000 + 999).try_into().unwrap_or(0));
        let continued = self.continuation.as_ref().map_or(Position::MAX, |continuation| continuation.position);
        continued.min(Position::end_of(until))
    }

    /// Whether context lines are requested.
    pub fn has_context(&self) -> bool {
        self.before_context.max(self.after_context) > Some(0)
    }

    fn for_node(&self, node: &str, after: Option<String>) -> Self {
        let continuation = self.continuation.as_ref().map(|continuation| continuation.for_node(node));
        Self { continuation, after, ..self.clone() }
    }
}

/// Maximum age in seconds and number of results of a query.
pub fn search_bounds(since: Option<u64>, limit: Option<usize>) -> (u64, usize) {
    (since.unwrap_or(HOUR).min(HOUR), limit.unwrap_or(200).min(MAX_FOUND))
}

/// Origin of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogKind {
    /// The program wrote it.
    Program,
    /// The agent recorded a request.
    Access,
}

/// A log line, as `starling logs` prints it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    /// When it was written.
    pub time: Timestamp,
    /// The host.
    pub node: String,
    /// The service.
    pub service: String,
    /// Program log or access log.
    pub kind: LogKind,
    /// Log level.
    pub level: Level,
    /// May contain control characters and HTML.
    pub text: String,
    /// Trace id of its request.
    pub trace_id: Option<String>,
    /// Identifies the line on its host.
    pub position: Position,
    /// The line is included because it is near a match.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub context: bool,
}

/// The result of a search on one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Found<T> {
    /// Clock of the node.
    pub now: Timestamp,
    /// Oldest first.
    pub items: Vec<T>,
    /// For `after` of the next query.
    pub cursor: String,
    /// A limit of number or time was reached: there may be older results.
    pub incomplete: bool,
    /// With `incomplete`: the highest position that is left to search.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped_at: Option<Position>,
    /// With `after`: requests or lines that the reader was too slow for.
    pub missed: u64,
    /// Why lines may be missing, such as a log that the agent may not read.
    pub problems: Vec<ErrorResponse>,
}

impl<T> Found<T> {
    /// A result that contains all matching items.
    pub fn complete(items: Vec<T>) -> Self {
        Self {
            now: Timestamp::now(),
            items,
            cursor: String::new(),
            incomplete: false,
            stopped_at: None,
            missed: 0,
            problems: Vec::new(),
        }
    }
}

/// The result of a search on all nodes.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct MeshFound<T> {
    /// Oldest first.
    pub items: Vec<T>,
    /// Nodes that were searched.
    pub nodes: BTreeSet<String>,
    /// Members that could not be searched.
    pub missing: Vec<Missing>,
    /// Number of members that were not asked, for lack of a key.
    pub need_key: usize,
    /// There may be older results.
    pub incomplete: bool,
    /// Requests or lines that the reader was too slow for.
    pub missed: u64,
    /// Why lines may be missing; each names its host.
    pub problems: Vec<ErrorResponse>,
}

impl<T> MeshFound<T> {
    const fn new(missing: Vec<Missing>, need_key: usize) -> Self {
        Self {
            items: Vec::new(),
            nodes: BTreeSet::new(),
            missing,
            need_key,
            incomplete: false,
            missed: 0,
            problems: Vec::new(),
        }
    }
}

/// The position of a following reader on each node.
#[derive(Debug, Default)]
pub struct Cursors(BTreeMap<String, String>);

/// Searches this host, and with a key all other members through the local agent.
pub struct MeshSearch {
    client: Client,
    key: Option<SharedSigner>,
    fan_out: FanOut,
    members: Mutex<Option<(Instant, Arc<MemberNames>)>>,
}

#[derive(Debug, Default)]
struct MemberNames {
    /// The agent that listed the members. A tunnel may lead to another one later.
    location: String,
    this: String,
    up: Vec<String>,
    down: Vec<String>,
}

/// The results of one node, before they are merged.
struct NodeItems<T> {
    name: String,
    items: Vec<T>,
    /// The time by which its clock is behind; zero within the tolerance.
    offset: SignedDuration,
    stopped_at: Option<Position>,
}

impl MeshSearch {
    /// `client` connects to the local agent. `key` is the key of an auditor or the owner.
    pub fn new(client: Client, key: Option<SharedSigner>) -> Self {
        Self { client, key, fan_out: FanOut::new(DEADLINE, MAX_CONCURRENT), members: Mutex::default() }
    }

    /// Finds requests, on all nodes or `only` one. With `cursors`, each call continues after the one before.
    ///
    /// The times of a search for one trace stay as each node has them: the waterfall corrects them more exactly.
    pub async fn requests(
        &self,
        query: &RequestsQuery,
        only: Option<&str>,
        cursors: Option<&mut Cursors>,
    ) -> Result<MeshFound<Span>, ClientError> {
        // The cursors advance past all items, so an item that the limit dropped would never be shown. A following reader
        // therefore has no limit.
        let limit = if cursors.is_some() { usize::MAX } else { search_bounds(None, query.limit).1 };
        let target = |_: &str, after| path(REQUESTS_PATH, &RequestsQuery { after, ..query.clone() });
        let (mut found, nodes) = self.ask_nodes::<Span, _>(target, all_or(only), cursors).await?;

        for node in nodes {
            for mut span in node.items {
                if query.trace.is_none() {
                    span.time = span.time.checked_add(node.offset).unwrap_or(span.time);
                }
                found.items.push(span);
            }
        }
        found.items.sort_by_key(|span| span.time);

        let excess = found.items.len().saturating_sub(limit);
        found.items.drain(..excess);
        found.incomplete |= excess > 0;
        Ok(found)
    }

    /// Finds log lines, on all nodes or `only` one. After the first call with `cursors`, the limit applies to each node.
    pub async fn logs(
        &self,
        query: &LogsQuery,
        only: Option<&str>,
        cursors: Option<&mut Cursors>,
    ) -> Result<LogPage, ClientError> {
        let started = Timestamp::now();
        let mut query = query.clone();
        if let Some(since) = query.continuation.as_ref().and_then(|continuation| continuation.since) {
            query.since = Some(started.duration_since(since).unsigned_abs().as_secs() + 1);
        }

        let follows = cursors.as_ref().is_some_and(|cursors| !cursors.0.is_empty());
        let limit = if follows { usize::MAX } else { search_bounds(None, query.limit).1 };
        let target = |node: &str, after| path(LOGS_PATH, &query.for_node(node, after));
        let (found, nodes) = self.ask_nodes(target, all_or(only), cursors).await?;
        Ok(LogPage::merge(&query, limit, started, found, nodes))
    }

    /// The requests to a service by path. Each table comes with the name of its node.
    pub async fn paths(
        &self,
        query: &BreakdownQuery,
        only: Option<&str>,
    ) -> Result<MeshFound<(String, NodeBreakdown)>, ClientError> {
        let (mut found, nodes) = self.ask_nodes(|_, _| path(PATHS_PATH, query), all_or(only), None).await?;
        for NodeItems { name, items, .. } in nodes {
            found.items.extend(items.into_iter().map(|table| (name.clone(), table)));
        }
        Ok(found)
    }

    /// The attempts that the instances of a service on these nodes have received in the last seconds, by version and path.
    pub async fn version_paths(
        &self,
        service: &ServiceName,
        seconds: u64,
        nodes: &BTreeSet<&str>,
    ) -> Result<MeshFound<VersionPaths>, ClientError> {
        let query = BreakdownQuery { service: service.clone(), by: Dimension::Path, since: Some(seconds) };
        let target = |_: &str, _| path(VERSION_PATHS_PATH, &query);
        let (found, nodes) = self.ask_nodes::<_, VersionPaths>(target, |node| nodes.contains(node), None).await?;
        Ok(MeshFound { items: nodes.into_iter().flat_map(|node| node.items).collect(), ..found })
    }

    /// Returns a result without items, and the items of each node. `target` gets the node and its cursor.
    async fn ask_nodes<T: DeserializeOwned + Send + 'static, M>(
        &self,
        target: impl Fn(&str, Option<String>) -> String,
        is_asked: impl Fn(&str) -> bool,
        mut cursors: Option<&mut Cursors>,
    ) -> Result<(MeshFound<M>, Vec<NodeItems<T>>), ClientError> {
        let members = self.members().await?;
        let is_meant = |node: &&String| is_asked(node);
        let (asked, locked): (Vec<_>, Vec<_>) =
            members.up.iter().filter(is_meant).cloned().partition(|node| self.key.is_some() || *node == members.this);

        let ask = |node: &str| {
            let client = match &self.key {
                Some(key) if node != members.this => self.client.clone().at(node, Arc::clone(key)),
                _ => self.client.clone(),
            };
            let target = target(node, cursors.as_ref().and_then(|cursors| cursors.0.get(node).cloned()));
            let prefix = format!("{node}: ");
            async move {
                let found: Found<T> = client.get(&target).await.map_err(|error| reason(error, &prefix))?;
                Ok((found, Timestamp::now()))
            }
        };

        let (responses, mut missing) = self.fan_out.run(asked, ask).await;
        if self.key.is_some() {
            let down = members.down.iter().filter(is_meant);
            missing.extend(down.map(|node| Missing { node: node.clone(), reason: MissingReason::Down }));
        }
        missing.sort();

        let mut all = MeshFound::new(missing, locked.len());
        let mut nodes = Vec::new();
        for (node, (found, received), elapsed) in responses {
            let offset = received.duration_since(found.now);
            nodes.push(NodeItems {
                name: node.clone(),
                items: found.items,
                offset: if offset.unsigned_abs() > CLOCK_TOLERANCE + elapsed { offset } else { SignedDuration::ZERO },
                stopped_at: found.stopped_at,
            });

            all.incomplete |= found.incomplete;
            all.missed = all.missed.saturating_add(found.missed);
            let named = |ErrorResponse { error, hint }| ErrorResponse { error: format!("host {node}: {error}"), hint };
            all.problems.extend(found.problems.into_iter().map(named));
            if let Some(cursors) = &mut cursors {
                cursors.0.insert(node.clone(), found.cursor);
            }
            all.nodes.insert(node);
        }
        Ok((all, nodes))
    }

    async fn members(&self) -> Result<Arc<MemberNames>, ClientError> {
        if let Some((_, members)) = self.members.lock().as_ref().filter(|(at, _)| at.elapsed() < MEMBERS_TTL)
            && members.location == self.client.location()
        {
            return Ok(Arc::clone(members));
        }

        let mut names = MemberNames::default();
        for member in self.client.members().await? {
            if member.this {
                names.this.clone_from(&member.name);
            }
            match member.state {
                MemberState::Alive | MemberState::Suspect => names.up.push(member.name),
                MemberState::Down => names.down.push(member.name),
                _ => {}
            }
        }
        names.down.retain(|node| !names.up.contains(node));
        names.location = self.client.location();

        let names = Arc::new(names);
        *self.members.lock() = Some((Instant::now(), Arc::clone(&names)));
        Ok(names)
    }
}

fn all_or(only: Option<&str>) -> impl Fn(&str) -> bool {
    move |node| only.is_none_or(|only| only == node)
}

/// Why a node was not searched, without its name.
fn reason(error: ClientError, prefix: &str) -> String {
    match error {
        ClientError::Refused { response, .. } => response.error.trim_start_matches(prefix).to_owned(),
        other => other.to_string(),
    }
}
