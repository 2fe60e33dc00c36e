//! The breakdowns of one node: the last minute by second, and the last hour by minute. They are not stored on disk.

use std::collections::BTreeMap;

use starling_proto::labels;

use super::folding;
use crate::counts::{Counts, Periods};
use crate::message::{NodeBreakdown, RouteId};
use crate::path_comparison::VersionPaths;
use crate::windows::{HOUR, MINUTE};

/// Maximum number of rows of a table. A full table is folded to half as many.
const MAX_ROWS: usize = 200;
/// Number of rows that a table keeps when memory is short.
const MIN_ROWS: usize = 10;
/// Memory of a row beside its periods and its name, in bytes.
const ROW_BYTES: usize = 1 << 10;

labels! {
    /// The property by which requests are grouped.
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(rename_all = "lowercase")]
    pub enum Dimension {
        /// Status and error code.
        Status = "status",
        /// The instance that was called.
        Instance = "instance",
        /// The `version` label of that instance.
        Version = "version",
        /// Method and path.
        Path = "path",
    }
}

impl Dimension {
    /// The dimensions that every member may read.
    pub const PUBLIC: [Self; 3] = [Self::Status, Self::Instance, Self::Version];
}

/// The tables of all services that a node calls or offers. Its clock is that of [`Breakdowns::tick`].
#[derive(Debug)]
pub struct Breakdowns {
    tables: BTreeMap<TableId, Table>,
    began: u64,
    second: u64,
    /// Exact after a tick, and estimated between two.
    bytes: usize,
    max_bytes: usize,
    /// Last second in which a table was deleted for lack of memory.
    last_eviction: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct TableId {
    service: String,
    is_inbound: bool,
    by: Dimension,
    /// The version of the instances that have received the requests.
    version: Option<String>,
}

impl Breakdowns {
    /// No tables, at the Unix second `now`.
    pub const fn new(now: u64, max_bytes: usize) -> Self {
        Self { tables: BTreeMap::new(), began: now, second: now, bytes: 0, max_bytes, last_eviction: None }
    }

    /// Adds requests to the second that the next tick completes.
    pub fn add(&mut self, route: &RouteId, by: Dimension, name: &str, counts: &Counts) {
        let id = TableId { service: route.pair.destination.clone(), is_inbound: route.inbound, by, version: None };
        self.add_to(id, name, counts);
    }

    /// Like [`Self::add`], for a path that a local instance of this version has received.
    pub fn add_received(&mut self, service: &str, version: Option<&str>, path: &str, counts: &Counts) {
        let version = version.map(str::to_owned);
        self.add_to(
            TableId { service: service.to_owned(), is_inbound: true, by: Dimension::Path, version },
            path,
            counts,
        );
    }

    fn add_to(&mut self, id: TableId, name: &str, counts: &Counts) {
        if self.bytes > self.max_bytes {
            self.fit_budget();
        }

        let table = self.tables.entry(id).or_insert_with(|| Table { created: self.second, rows: BTreeMap::new() });
        if !table.rows.contains_key(name) {
            self.bytes += ROW_BYTES + name.len();
            if table.rows.len() >= MAX_ROWS {
                table.fold(MAX_ROWS / 2);
            }
        }

        let row = table.rows.entry(name.to_owned()).or_default();
        row.second.add(counts);
        row.weight = row.weight.saturating_add(folding::weight(counts));
    }

    /// Completes a second.
    pub fn tick(&mut self, second: u64) {
        let before = self.second;
        self.second = second.max(before);

        self.tables.retain(|_, table| {
            table.rows.retain(|_, row| {
                row.tick(before, self.second);
                row.last + HOUR > self.second
            });
            !table.rows.is_empty()
        });
        self.fit_budget();
    }

    /// The requests of the last `seconds`. A period longer than a minute is extended back to the start of a minute.
    pub fn report(&self, service: &str, is_inbound: bool, by: Dimension, seconds: u64) -> NodeBreakdown {
        let is_short = seconds <= MINUTE;
        let first = (self.second + 1).saturating_sub(seconds.min(HOUR));
        let first = if is_short { first } else { first / MINUTE * MINUTE };

        let tables = || self.tables_of(service, is_inbound, by).map(|(_, table)| table);
        let mut rows: BTreeMap<_, Counts> = BTreeMap::new();
        for (name, row) in tables().flat_map(|table| &table.rows) {
            let sum = if is_short { row.seconds.sum(first) } else { row.sum_of_minutes(first / MINUTE) };
            rows.entry(name.clone()).or_default().add(&sum);
        }
        rows.retain(|_, counts| !counts.is_empty());

        NodeBreakdown {
            by: by.to_string(),
            seconds: (self.second + 1 - first).min(self.second - self.began),
            rows,
            is_incomplete: self.last_eviction >= Some(first) && tables().all(|table| table.created >= first),
            is_inbound,
        }
    }

    /// The requests that the local instances of a service have received in the last `seconds`, at most a minute.
    pub fn received(&self, service: &str, seconds: u64) -> Vec<VersionPaths> {
        let first = (self.second + 1).saturating_sub(seconds.min(MINUTE));
        let of_version = |(id, table): (&TableId, &Table)| {
            let rows = table.rows.iter().map(|(name, row)| (name.clone(), row.seconds.sum(first)));
            VersionPaths { version: id.version.clone(), paths: rows.filter(|(_, counts)| !counts.is_empty()).collect() }
        };
        self.tables_of(service, true, Dimension::Path).map(of_version).collect()
    }

    /// One table for each version.
    fn tables_of(&self, service: &str, is_inbound: bool, by: Dimension) -> impl Iterator<Item = (&TableId, &Table)> {
        let first = TableId { service: service.to_owned(), is_inbound, by, version: None };
        self.tables
            .range(first..)
            .take_while(move |(id, _)| id.service == service && id.is_inbound == is_inbound && id.by == by)
    }

    /// Memory in use, in bytes.
    pub const fn memory(&self) -> usize {
        self.bytes
    }

    /// Frees a quarter of the budget once it is used up. The quietest tables lose their rare rows, and then all rows.
    fn fit_budget(&mut self) {
        self.bytes = self.tables.values().map(Table::memory).sum();
        if self.bytes <= self.max_bytes {
            return;
        }

        let goal = self.max_bytes / 4 * 3;
        let mut tables: Vec<_> = self.tables.values_mut().collect();
        tables.sort_by_cached_key(|table| table.rows.values().fold(0, |sum, row| row.weight.saturating_add(sum)));

        for table in &mut tables {
            if self.bytes > goal {
                self.bytes -= table.memory();
                table.fold(MIN_ROWS);
                self.bytes += table.memory();
            }
        }

        for table in tables {
            if self.bytes > goal {
                self.bytes -= table.memory();
                table.rows.clear();
                self.last_eviction = Some(self.second + 1);
            }
        }
        self.tables.retain(|_, table| !table.rows.is_empty());
    }
}

#[derive(Debug)]
struct Table {
    created: u64,
    /// Boxed, because a node of the map has room for eleven rows, and most tables have one.
    rows: BTreeMap<String, Box<Row>>,
}

impl Table {
    fn fold(&mut self, max_rows: usize) {
        let weights = self.rows.iter().map(|(name, row)| (name.as_str(), row.weight));
        for (group, names) in folding::plan(weights, max_rows) {
            let rows: Vec<_> = names.iter().chain([&group]).filter_map(|name| Some(*self.rows.remove(name)?)).collect();
            self.rows.insert(group, Box::new(Row::merge(&rows)));
        }
    }

    fn memory(&self) -> usize {
        self.rows.iter().map(|(name, row)| ROW_BYTES + name.len() + row.seconds.memory() + row.minutes.memory()).sum()
    }
}

#[derive(Debug, Default)]
struct Row {
    seconds: Periods,
    minutes: Periods,
    /// The periods that are not complete yet.
    second: Counts,
    minute: Counts,
    /// Last second with requests.
    last: u64,
    /// The priority of the row when its table is folded, from [`folding::weight`]. Halved each minute.
    weight: u64,
}

impl Row {
    fn merge(rows: &[Self]) -> Self {
        let mut merged = Self {
            seconds: Periods::merge(rows.iter().map(|row| &row.seconds), 0),
            minutes: Periods::merge(rows.iter().map(|row| &row.minutes), 0),
            ..Self::default()
        };

        for row in rows {
            merged.second.add(&row.second);
            merged.minute.add(&row.minute);
            merged.last = merged.last.max(row.last);
            merged.weight = merged.weight.saturating_add(row.weight);
        }
        merged
    }

    /// `before`: the second of the last tick.
    fn tick(&mut self, before: u64, second: u64) {
        if second / MINUTE != before / MINUTE {
            if !self.minute.is_empty() {
                self.minutes.push(before / MINUTE, &std::mem::take(&mut self.minute));
            }
            self.minutes.expire(second.saturating_sub(HOUR) / MINUTE);
            self.seconds.expire(second.saturating_sub(MINUTE));
            self.weight /= 2;
        }

        if !self.second.is_empty() {
            let counts = std::mem::take(&mut self.second);
            self.seconds.push(second, &counts);
            self.minute.add(&counts);
            self.last = second;
        }
    }

    fn sum_of_minutes(&self, first: u64) -> Counts {
        let mut sum = self.minutes.sum(first);
        sum.add(&self.minute);
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{START, outbound, requests};

    fn paths(breakdowns: &Breakdowns, service: &str, seconds: u64) -> NodeBreakdown {
        breakdowns.report(service, false, Dimension::Path, seconds)
    }

    #[test]
    fn rate_is_the_same_for_each_period() {
        let mut breakdowns = Breakdowns::new(START, 1 << 20);
        for second in 1..=2 * HOUR + 17 {
            breakdowns.add(&outbound("web", "orders"), Dimension::Path, "GET /", &requests(3, 1));
            breakdowns.tick(START + second);
        }

        for seconds in [1, 30, 60, 61, 600, HOUR] {
            let table = paths(&breakdowns, "orders", seconds);
            assert!((seconds..seconds + MINUTE).contains(&table.seconds));
            assert_eq!(table.rows["GET /"].requests, 3 * table.seconds);
        }

        breakdowns.tick(START + 4 * HOUR);
        assert_eq!(breakdowns.memory(), 0);
    }

    #[test]
    fn flood_of_paths_loses_no_request_and_hides_no_failing_path() {
        let mut breakdowns = Breakdowns::new(START, 1 << 20);
        let route = outbound("web", "orders");
        for second in 1..=10 {
            for n in 0..500 {
                for name in [format!("GET /users/u{second}-{n}/cart"), format!("GET /{second}-{n}/{second}-{n}")] {
                    breakdowns.add(&route, Dimension::Path, &name, &requests(1, 1));
                }
            }
            breakdowns.add(&route, Dimension::Path, "GET /users/me/cart", &Counts { failed: 1, ..requests(1, 1) });
            breakdowns.tick(START + second);
        }

        let rows = paths(&breakdowns, "orders", 30).rows;
        assert!(rows.len() <= MAX_ROWS);
        assert_eq!(rows.values().map(|counts| counts.requests).sum::<u64>(), 10_010);
        assert_eq!(rows["GET /users/me/cart"].failed, 10);
        assert!(rows["GET /users/*/cart"].requests > 4_800 && rows["other"].requests > 4_800);
    }

    #[test]
    fn quiet_services_give_way_and_are_reported_as_incomplete() {
        let mut breakdowns = Breakdowns::new(START, 64 << 10);
        breakdowns.add(&outbound("web", "busy"), Dimension::Path, "GET /", &requests(100, 1));
        for n in 0..1_000 {
            breakdowns.add(&outbound("web", &format!("s{n}")), Dimension::Path, "GET /", &requests(1, 1));
        }
        breakdowns.tick(START + 1);

        assert!(breakdowns.memory() <= 64 << 10);
        assert_eq!(paths(&breakdowns, "busy", 30).rows["GET /"].requests, 100);
        assert!(paths(&breakdowns, "s0", 30).is_incomplete);
    }
}
