//! Commands that show what every member may know of the whole mesh: `stat --mesh`, `top`, `edges` and `events`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::time::Duration;

use clap::{Args, ValueEnum};
use ratatui::Frame;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyModifiers};
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Style};
use ratatui::text::Line;
use ratatui::widgets::{Row, Table, TableState};
use starling_admin::LIVE_SECONDS;
use starling_history::{CallStats, EventReport, FAILING_SHARE, HOUR, Missing, StatsReport};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::agent::ShutdownSignals;
use super::args::{Global, duration};
use super::failure::{Exit, Failure};
use super::output::{
    Format, Graph, Listing, column, joined, millis, percent, print_document, sanitize, short_duration, wide_column,
    write_stdout, yes_no,
};
use super::services::is_named;

/// Maximum number of nodes that a warning names for one reason.
const MAX_NAMED_NODES: usize = 30;

/// Parses `--since`, in seconds.
pub(super) fn since(text: &str) -> Result<u64, String> {
    let seconds = duration(text)?.max(Duration::from_secs(1)).as_secs();
    if seconds <= HOUR { Ok(seconds) } else { Err("nodes keep one hour; Prometheus keeps more".to_owned()) }
}

/// Names the members whose data is not part of a result.
pub(super) fn warn_of_missing(missing: &[Missing]) {
    let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for Missing { node, reason } in missing {
        by_reason.entry(reason).or_default().push(node);
    }
    for (reason, nodes) in by_reason {
        let more = nodes.len().saturating_sub(MAX_NAMED_NODES);
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        let nodes = joined(nodes.iter().take(MAX_NAMED_NODES));
        eprintln!("{}", sanitize(&format!("warning: without {nodes}{more}: {reason}")));
    }
}

/// The calls of the last `seconds` to or from any of `services`; all without services.
pub(super) async fn mesh_stats(global: &Global, services: &[String], seconds: u64) -> Result<StatsReport, Failure> {
    let mut report = global.local_client()?.mesh_stats(seconds).await?;
    let concerns = |call: &CallStats, name: &String| is_named(&call.source, name) || is_named(&call.destination, name);
    report.calls.retain(|call| services.is_empty() || services.iter().any(|name| concerns(call, name)));
    Ok(report)
}

pub(super) const CALLS: Listing<CallStats> = Listing {
    columns: &[
        column("SRC", |call| call.source.clone()),
        column("DST", |call| call.destination.clone()),
        column("SUCCESS", |call| percent(call.traffic.success)),
        column("RPS", |call| format!("{:.1}", call.traffic.rate)),
        column("P50", |call| millis(call.traffic.p50)),
        column("P95", |call| millis(call.traffic.p95)),
        column("P99", |call| millis(call.traffic.p99)),
        column("RETRIES", |call| call.traffic.retries.to_string()),
        column("OPEN", |call| call.traffic.open.to_string()),
        column("BYTES/S", |call| bytes(call.traffic.bytes_per_second)),
        column("ERRORS", |call| joined(call.traffic.errors.iter().map(|(code, count)| format!("{count} {code}")))),
        wide_column("PROTOCOL", |call| call.protocol.clone()),
        wide_column("REQUESTS", |call| call.traffic.requests.to_string()),
        wide_column("CONNECTIONS", |call| call.traffic.connections.to_string()),
        wide_column("FAILED", |call| call.traffic.failed.to_string()),
    ],
    name: |call| format!("{} {}", call.source, call.destination),
    empty: "no calls in this time",
};

fn bytes(count: f64) -> String {
    let units = [(1e9, "G"), (1e6, "M"), (1e3, "k")];
    let unit = units.into_iter().find(|(unit, _)| count >= *unit);
    unit.map_or_else(|| format!("{count:.0}"), |(unit, letter)| format!("{:.1}{letter}", count / unit))
}

pub(super) async fn stat(global: &Global, services: &[String], since: Option<u64>) -> Result<(), Failure> {
    let report = mesh_stats(global, services, since.unwrap_or(LIVE_SECONDS)).await?;
    print_calls(global.output, &CALLS, &report, services)?;
    if let (Format::Table | Format::Wide, Some(headline)) = (global.output, &report.headline) {
        write_stdout(&format!("\n{}\n", sanitize(headline)))?;
    }
    Ok(())
}

fn print_calls(
    format: Format,
    listing: &Listing<CallStats>,
    report: &StatsReport,
    services: &[String],
) -> Result<(), Failure> {
    warn_of_missing(&report.missing);
    if report.calls.is_empty() && !services.is_empty() {
        let message = format!(
            "no calls to or from {} in the last {}",
            sanitize(&joined(services)),
            short_duration(report.seconds)
        );
        return Err(Failure::new(
            Exit::NotFound,
            message,
            "--since 1h looks further back; `starling services` lists all",
        ));
    }
    match format {
        Format::Json | Format::Yaml => print_document(format, report),
        _ => listing.print(format, &report.calls),
    }
}

#[derive(Debug, Args)]
pub(super) struct EdgesArguments {
    /// Show only calls to or from these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Length of the period, up to 1h
    #[arg(long, value_name = "DURATION", value_parser = since, default_value = "1h")]
    since: u64,
}

const EDGES: Listing<CallStats> = Listing {
    columns: &[
        column("SRC", |call| if call.ingress { format!("{} (ingress)", call.source) } else { call.source.clone() }),
        column("DST", |call| call.destination.clone()),
        column("PROTOCOL", |call| call.protocol.clone()),
        column("CALLS", |call| call.traffic.requests.saturating_add(call.traffic.connections).to_string()),
        column("REFUSED", |call| call.traffic.refused.to_string()),
        column("ENCRYPTED", |call| yes_no(call.encrypted)),
        column("IDENTITY", |call| call.identity.clone()),
        wide_column("REFUSED BY", |call| call.refused_by.clone()),
    ],
    name: CALLS.name,
    empty: CALLS.empty,
};

pub(super) async fn edges(global: &Global, arguments: &EdgesArguments) -> Result<(), Failure> {
    let report = mesh_stats(global, &arguments.services, arguments.since).await?;
    let Some(graph) = global.graph else { return print_calls(global.output, &EDGES, &report, &arguments.services) };
    warn_of_missing(&report.missing);
    Ok(write_stdout(&draw(graph, &report.calls))?)
}

/// Calls that are refused or not encrypted are dashed.
fn draw(graph: Graph, calls: &[CallStats]) -> String {
    // Names come from other nodes, and must not end their quotes.
    let quoted =
        |text: &str| format!("\"{}\"", text.replace(|c: char| !c.is_ascii_alphanumeric() && !" .,/-".contains(c), "_"));
    let mut ids: BTreeMap<&str, usize> = BTreeMap::new();
    let mut text =
        if graph == Graph::Dot { "digraph mesh {\n  rankdir=LR;\n  node [shape=box];\n" } else { "flowchart LR\n" }
            .to_owned();
    for call in calls {
        let notes = [(call.traffic.refused > 0, ", refused"), (!call.encrypted, ", not encrypted")];
        let notes: String = notes.into_iter().filter_map(|(applies, note)| applies.then_some(note)).collect();
        let label = quoted(&format!("{} {:.1}/s{notes}", call.protocol, call.traffic.rate));
        let [source, destination] = [&call.source, &call.destination].map(|name| {
            let next = ids.len();
            let id = *ids.entry(name).or_insert(next);
            if graph == Graph::Dot { quoted(name) } else { format!("s{id}[{}]", quoted(name)) }
        });
        // Writing to a string does not fail.
        _ = match (graph, notes.is_empty()) {
            (Graph::Dot, true) => writeln!(text, "  {source} -> {destination} [label={label}];"),
            (Graph::Dot, false) => writeln!(text, "  {source} -> {destination} [label={label}, style=dashed];"),
            (Graph::Mermaid, true) => writeln!(text, "  {source} -->|{label}| {destination}"),
            (Graph::Mermaid, false) => writeln!(text, "  {source} -.->|{label}| {destination}"),
        };
    }
    text + if graph == Graph::Dot { "}\n" } else { "" }
}

#[derive(Debug, Args)]
pub(super) struct EventsArguments {
    /// Length of the period, up to 1h
    #[arg(long, value_name = "DURATION", value_parser = since, default_value = "1h")]
    since: u64,
}

const EVENTS: Listing<EventReport> = Listing {
    columns: &[
        column("TIME", |event| format!("{:.0}", event.time)),
        column("KIND", |event| event.kind.clone()),
        column("EVENT", |event| event.text.clone()),
        wide_column("NODE", |event| event.node.clone()),
        wide_column("SERVICES", |event| joined(&event.services)),
    ],
    name: |event| event.kind.clone(),
    empty: "no events in this time",
};

pub(super) async fn events(global: &Global, arguments: &EventsArguments) -> Result<(), Failure> {
    let report = global.local_client()?.mesh_events(arguments.since).await?;
    warn_of_missing(&report.missing);
    match global.output {
        Format::Json | Format::Yaml => print_document(global.output, &report),
        format => EVENTS.print(format, &report.events),
    }
}

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum width of a column, so that one long name leaves room for the figures.
const MAX_COLUMN_WIDTH: usize = 40;

#[derive(Debug, Args)]
pub(super) struct TopArguments {
    /// Show only calls to or from these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Length of the period, up to 1h
    #[arg(long, value_name = "DURATION", value_parser = since, default_value = "30s")]
    since: u64,
    /// Order of the rows; the key s changes it
    #[arg(long, value_enum, default_value_t = Order::Failures)]
    sort: Order,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Order {
    Failures,
    Rate,
    Latency,
    Name,
}

pub(super) async fn top(global: &Global, arguments: &TopArguments) -> Result<(), Failure> {
    if !std::io::stdout().is_terminal() {
        return Err(Failure::new(Exit::Usage, "top needs a terminal", "`starling stat --mesh` prints the same once"));
    }
    let fetch = || mesh_stats(global, &arguments.services, arguments.since);
    let mut screen =
        Screen { report: fetch().await?, error: None, order: arguments.sort, table: TableState::default() };
    let (mut signals, mut hangup) = (ShutdownSignals::listen()?, signal(SignalKind::hangup())?);
    let mut terminal = ratatui::try_init()?;
    // A panic restores the terminal, too.
    let _restore = RestoreTerminal;
    let mut events = terminal_events();
    let next_report = || async {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        fetch().await
    };
    let mut refresh = Box::pin(next_report());
    loop {
        terminal.draw(|frame| screen.draw(frame))?;
        tokio::select! {
            name = signals.next() => return Err(Failure::ended_by(name, "")),
            _ = hangup.recv() => return Err(Failure::ended_by("SIGHUP", "")),
            event = events.recv() => match event {
                Some(Event::Key(key)) if !screen.on_key(key) => return Ok(()),
                Some(_) => {}
                None => return Ok(()),
            },
            report = &mut refresh => {
                screen.error = report.map(|report| screen.report = report).err().map(|error| error.to_string());
                refresh.set(next_report());
            }
        }
    }
}

struct RestoreTerminal;

impl Drop for RestoreTerminal {
    fn drop(&mut self) {
        // Restoring fails if the terminal is gone.
        let _ = ratatui::try_restore();
    }
}

/// Keys and changes of the size, until the terminal is closed.
fn terminal_events() -> mpsc::Receiver<Event> {
    let (sender, events) = mpsc::channel(16);
    std::thread::spawn(move || while event::read().is_ok_and(|event| sender.blocking_send(event).is_ok()) {});
    events
}

struct Screen {
    report: StatsReport,
    /// Why the report is old.
    error: Option<String>,
    order: Order,
    table: TableState,
}

impl Screen {
    /// Returns false to quit.
    fn on_key(&mut self, key: KeyEvent) -> bool {
        match key.code {
            KeyCode::Char('q') | KeyCode::Esc => return false,
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return false,
            KeyCode::Char('s') => {
                self.order = Order::value_variants()[(self.order as usize + 1) % Order::value_variants().len()];
            }
            KeyCode::Down | KeyCode::Char('j') => self.table.select_next(),
            KeyCode::Up | KeyCode::Char('k') => self.table.select_previous(),
            KeyCode::PageDown => self.table.scroll_down_by(20),
            KeyCode::PageUp => self.table.scroll_up_by(20),
            _ => {}
        }
        true
    }

    fn draw(&mut self, frame: &mut Frame<'_>) {
        let failed = |call: &CallStats| 1.0 - call.traffic.success.unwrap_or(1.0);
        let key = |call: &CallStats| match self.order {
            Order::Failures => [failed(call), call.traffic.refused as f64, call.traffic.rate],
            Order::Rate => [call.traffic.rate, 0.0, 0.0],
            Order::Latency => [call.traffic.p99.unwrap_or(0.0), 0.0, 0.0],
            Order::Name => [0.0; 3],
        };
        let mut calls: Vec<&CallStats> = self.report.calls.iter().collect();
        calls.sort_by(|a, b| key(b).map(f64::to_bits).cmp(&key(a).map(f64::to_bits)));
        let cells: Vec<Vec<String>> = calls.iter().map(|call| CALLS.cells(call).collect()).collect();
        let widths = CALLS.titles().enumerate().map(|(column, title)| {
            let widest = cells.iter().map(|row| Line::raw(&row[column]).width()).fold(title.len(), usize::max);
            Constraint::Length(u16::try_from(widest.min(MAX_COLUMN_WIDTH)).unwrap_or(0))
        });
        let widths: Vec<_> = widths.collect();
        let (bad, bold) = (Style::new().fg(Color::Red), Style::new().bold());
        let rows = calls.iter().zip(cells).map(|(call, cells)| {
            Row::new(cells).style(if failed(call) >= FAILING_SHARE || call.traffic.refused > 0 {
                bad
            } else {
                Style::new()
            })
        });
        let table = Table::new(rows, widths).column_spacing(2).header(Row::new(CALLS.titles()).style(bold));

        let headline = match (&self.error, &self.report.headline) {
            (Some(error), _) => Line::styled(sanitize(&format!("these figures are old: {error}")), bad.patch(bold)),
            (_, Some(headline)) => Line::styled(sanitize(headline), bad.patch(bold)),
            _ if calls.is_empty() => Line::styled("no calls in this time", bold),
            _ => Line::styled("all services respond", bold),
        };
        let missing = joined(self.report.missing.iter().map(|missing| &missing.node));
        let missing = if missing.is_empty() { missing } else { format!("  without {missing}") };
        let order = format!("{:?}", self.order).to_lowercase();
        let footer = format!("q quit  s sort (by {order})  last {} s{missing}", self.report.seconds);
        let areas =
            Layout::vertical([Constraint::Length(2), Constraint::Fill(1), Constraint::Length(1)]).split(frame.area());
        frame.render_widget(headline, areas[0]);
        frame.render_stateful_widget(table.row_highlight_style(Style::new().reversed()), areas[1], &mut self.table);
        frame.render_widget(Line::styled(sanitize(&footer), Style::new().dim()), areas[2]);
    }
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use starling_history::TrafficStats;

    use super::*;

    #[test]
    fn names_cannot_leave_their_quotes_in_a_graph() {
        let call = |source: &str, encrypted| CallStats {
            source: source.to_owned(),
            destination: "db".to_owned(),
            protocol: "tcp".to_owned(),
            encrypted,
            ..CallStats::default()
        };
        let calls = [call("end", true), call("a\"];\n<b>", false)];
        let dot = "  \"end\" -> \"db\" [label=\"tcp 0.0/s\"];\n  \"a_____b_\" -> \"db\" [label=\"tcp 0.0/s, not encrypted\", style=dashed];\n}\n";
        assert!(draw(Graph::Dot, &calls).ends_with(dot), "{}", draw(Graph::Dot, &calls));
        let mermaid = "flowchart LR\n  s0[\"end\"] -->|\"tcp 0.0/s\"| s1[\"db\"]\n  s2[\"a_____b_\"] -.->|\"tcp 0.0/s, not encrypted\"| s1[\"db\"]\n";
        assert_eq!(draw(Graph::Mermaid, &calls), mermaid);
    }

    #[test]
    fn period_is_at_most_an_hour() {
        assert_eq!(
            ["500ms", "30m", "1h", "61m"].map(|text| since(text).ok()),
            [Some(1), Some(1_800), Some(3_600), None]
        );
    }

    fn screen() -> Screen {
        let call = |destination: &str, success, rate| CallStats {
            source: "web".to_owned(),
            destination: destination.to_owned(),
            traffic: TrafficStats { success: Some(success), rate, ..TrafficStats::default() },
            ..CallStats::default()
        };
        let calls = vec![call("busy", 1.0, 90.0), call("failing", 0.5, 1.0), call("注文\u{1b}[2J🛒", 1.0, 0.0)];
        let report = StatsReport { calls, headline: Some("注文 fails\u{7}".to_owned()), ..StatsReport::default() };
        Screen { report, error: None, order: Order::Failures, table: TableState::default() }
    }

    fn text(screen: &mut Screen, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| screen.draw(frame)).unwrap();
        terminal.backend().buffer().content.iter().map(ratatui::buffer::Cell::symbol).collect()
    }

    #[test]
    fn any_size_and_any_characters_are_drawn() {
        let mut screen = screen();
        for (width, height) in [(0, 0), (1, 1), (0, 9), (9, 0), (2, 3), (7, 4), (11, 5), (200, 50)] {
            screen.on_key(KeyCode::PageDown.into());
            assert!(!text(&mut screen, width, height).contains(char::is_control));
        }
    }

    #[test]
    fn failing_calls_come_first_until_the_order_changes() {
        let mut screen = screen();
        let is_failing_first = |text: String| text.find("failing") < text.find("busy");
        assert!(is_failing_first(text(&mut screen, 120, 10)));
        assert!(screen.on_key(KeyCode::Char('s').into()));
        assert!(!is_failing_first(text(&mut screen, 120, 10)));
        assert!(!screen.on_key(KeyCode::Char('q').into()));
    }
}
