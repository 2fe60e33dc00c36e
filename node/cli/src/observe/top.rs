//! `starling top`: a live table of the calls in the mesh.

use std::io::IsTerminal as _;
use std::time::Duration;

use clap::{Args, ValueEnum};
use ratatui::Frame;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyModifiers};
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Style};
use ratatui::text::Line;
use ratatui::widgets::{Row, Table, TableState};
use starling_history::{CallStats, FAILING_SHARE, StatsReport};
use starling_proto::node_list;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::args::Global;
use crate::failure::{Exit, Failure};
use crate::observe::mesh::{CALLS, mesh_stats, since};
use crate::output::sanitize;
use crate::runtime::ShutdownSignals;

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum width of a column, so that one long name leaves room for the figures.
const MAX_COLUMN_WIDTH: usize = 40;
const COLUMN_SPACING: u16 = 2;
/// The columns that are dropped in a narrow terminal, the least important first.
const OPTIONAL_COLUMNS: [&str; 8] = ["BYTES/S", "OPEN", "P95", "RETRIES", "P50", "ERRORS", "P99", "RPS"];

#[derive(Debug, Args)]
pub(crate) struct TopArguments {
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

pub(crate) async fn top(global: &Global, arguments: &TopArguments) -> Result<(), Failure> {
    if !std::io::stdout().is_terminal() {
        return Err(Failure::new(Exit::Usage, "top needs a terminal", "`starling stat --mesh` prints the same once"));
    }

    let fetch = || mesh_stats(global, &arguments.services, arguments.since);
    let mut screen =
        Screen { report: fetch().await?, error: None, order: arguments.sort, table: TableState::default() };

    let mut signals = ShutdownSignals::listen()?;
    let mut hangup = signal(SignalKind::hangup())?;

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

/// Key presses and resize events, until the terminal is closed.
fn terminal_events() -> mpsc::Receiver<Event> {
    let (sender, events) = mpsc::channel(16);
    std::thread::spawn(move || while event::read().is_ok_and(|event| sender.blocking_send(event).is_ok()) {});
    events
}

struct Screen {
    report: StatsReport,
    /// Error of the last refresh, which has left the report stale.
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
        let failure_rate = |call: &CallStats| 1.0 - call.traffic.success.unwrap_or(1.0);
        let sort_key = |call: &CallStats| match self.order {
            Order::Failures => [failure_rate(call), call.traffic.all_refused() as f64, call.traffic.rate],
            Order::Rate => [call.traffic.rate, 0.0, 0.0],
            Order::Latency => [call.traffic.p99.unwrap_or(0.0), 0.0, 0.0],
            Order::Name => [0.0; 3],
        };
        let mut calls: Vec<&CallStats> = self.report.calls.iter().collect();
        // The keys are not negative, so their bit patterns have the same order as their values.
        calls.sort_by(|a, b| sort_key(b).map(f64::to_bits).cmp(&sort_key(a).map(f64::to_bits)));

        let cells: Vec<Vec<String>> = calls.iter().map(|call| CALLS.cells(call).collect()).collect();
        let widths = CALLS.titles().enumerate().map(|(column, title)| {
            let widest = cells.iter().map(|row| Line::raw(&row[column]).width()).fold(title.len(), usize::max);
            (title, u16::try_from(widest.min(MAX_COLUMN_WIDTH)).unwrap_or(0))
        });
        let columns = fitting(widths.collect(), frame.area().width);
        let is_shown = |title: &&str| columns.iter().any(|(shown, _)| shown == title);

        let bad = Style::new().fg(Color::Red);
        let bold = Style::new().bold();
        let rows = calls.iter().zip(cells).map(|(call, cells)| {
            let cells = CALLS.titles().zip(cells).filter(|(title, _)| is_shown(title)).map(|(_, cell)| cell);
            Row::new(cells).style(if failure_rate(call) >= FAILING_SHARE || call.traffic.all_refused() > 0 {
                bad
            } else {
                Style::new()
            })
        });
        let widths = columns.iter().map(|(_, width)| Constraint::Length(*width));
        let titles = Row::new(CALLS.titles().filter(is_shown)).style(bold);
        let table = Table::new(rows, widths).column_spacing(COLUMN_SPACING).header(titles);

        let headline = if let Some(error) = &self.error {
            Line::styled(sanitize(&format!("these figures are old: {error}")), bad.patch(bold))
        } else if let Some(headline) = &self.report.headline {
            Line::styled(sanitize(headline), bad.patch(bold))
        } else if calls.is_empty() {
            Line::styled("no calls in this time", bold)
        } else if calls.iter().any(|call| failure_rate(call) >= FAILING_SHARE) {
            Line::styled("no incident now, but not all recent calls were served", bold)
        } else {
            Line::styled("all services respond", bold)
        };

        let missing = node_list(self.report.missing.iter().map(|missing| &missing.node));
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

/// Drops optional columns, given as title and width, until the others fit.
fn fitting(mut columns: Vec<(&'static str, u16)>, room: u16) -> Vec<(&'static str, u16)> {
    for optional in OPTIONAL_COLUMNS {
        let needed: u16 = columns.iter().map(|(_, width)| width + COLUMN_SPACING).sum();
        if needed - COLUMN_SPACING > room {
            columns.retain(|(title, _)| *title != optional);
        }
    }
    columns
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use starling_history::TrafficStats;

    use super::*;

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
    fn columns_give_way_before_names_are_cut() {
        let mut screen = screen();
        screen.report.calls[0].source = "payment-api.billing".to_owned();
        screen.report.calls[0].destination = "payment-store.billing".to_owned();

        let narrow = text(&mut screen, 80, 24);
        assert!(narrow.contains("payment-api.billing  payment-store.billing"), "{narrow}");
        assert!(narrow.contains("P99") && !narrow.contains("BYTES/S"), "{narrow}");
        assert!(text(&mut screen, 200, 24).contains("BYTES/S"));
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
