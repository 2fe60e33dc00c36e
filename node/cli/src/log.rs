//! The diagnostic log of the agent and of other long-running commands.

use std::fmt;
use std::io::{self, IsTerminal};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Level, Metadata};
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{Targets, dynamic_filter_fn};
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::Context;
use tracing_subscriber::prelude::*;
use tracing_subscriber::reload;

/// Module that logs why a request over HTTP/2 is malformed. At most one line a second is written.
const H2_SERVER: &str = "h2::server";
/// Maximum number of diagnostic lines that wait to be written. More are dropped.
const MAX_QUEUED_LINES: usize = 4096;

/// Logs to stderr; libraries only from `warn` up. A separate thread writes, so that a blocked log collector does not
/// block the node. Returns the guard of that thread, and a function that changes the level.
pub(super) fn start_log(level: LevelFilter) -> (WorkerGuard, impl Fn(LevelFilter) + Send + Sync + 'static) {
    let colour = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let levels =
        |level: LevelFilter| Targets::new().with_default(level.min(LevelFilter::WARN)).with_target("starling", level);
    let (filter, handle) = reload::Layer::new(levels(level));

    let (writer, thread) =
        NonBlockingBuilder::default().buffered_lines_limit(MAX_QUEUED_LINES).thread_name("log").finish(io::stderr());
    let malformed_writer = writer.clone();
    let lines = tracing_subscriber::fmt::layer()
        .fmt_fields(EscapedFields)
        .with_writer(writer)
        .with_ansi(colour)
        .with_target(false);

    // `h2` rejects malformed requests by itself, and reports the reason only in a debug event. This second layer logs those
    // events at any log level.
    let malformed = tracing_subscriber::fmt::layer()
        .fmt_fields(EscapedFields)
        .with_writer(malformed_writer)
        .with_ansi(colour)
        .with_target(false);

    let last_logged_second = AtomicU64::new(0);
    let started = Instant::now();
    // Decided once for each call site, so that other debug lines cost nothing.
    let interest = |metadata: &Metadata<'_>| {
        let is_reason = metadata.is_event() && metadata.target() == H2_SERVER && *metadata.level() == Level::DEBUG;
        if is_reason { Interest::sometimes() } else { Interest::never() }
    };
    let is_due = move |metadata: &Metadata<'_>, _: &Context<'_, _>| {
        // Counts from 1, because 0 means that no line has been logged yet.
        let second = started.elapsed().as_secs() + 1;
        !interest(metadata).is_never() && last_logged_second.swap(second, Relaxed) != second
    };
    let reasons = dynamic_filter_fn(is_due).with_callsite_filter(interest).with_max_level_hint(LevelFilter::DEBUG);

    tracing_subscriber::registry().with(lines.with_filter(filter)).with(malformed.with_filter(reasons)).init();

    let set_level = move |level| {
        if let Err(error) = handle.reload(levels(level)) {
            tracing::error!(%error, "log.level cannot be changed");
        }
    };
    (thread, set_level)
}

/// Keeps each event on one line and free of terminal codes: messages and fields may quote what other hosts have sent.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;

        for character in text.chars() {
            if needs_escape(character) {
                write!(writer, "{}", character.escape_default())?;
            } else {
                writer.write_char(character)?;
            }
        }
        Ok(())
    }
}

/// Control characters, Unicode line separators, and overrides of the writing direction.
fn needs_escape(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
