//! Entry points for fuzzing: the parsers without files and processes. Not used by the mesh.

use crate::container;
use crate::journal::Export;
use crate::line::{Line, Pattern, RawLine};

/// Parses a line of a file, which may be in the format of a container runtime.
pub fn parse_line(line: &[u8], pattern: Option<&Pattern>) -> Line {
    let text = container::parse(line).map_or(line.into(), |part| part.text);
    RawLine { at: 0, service: b"web", priority: RawLine::DEFAULT_PRIORITY, text: &text }.parse(pattern)
}

/// Parses the journal export format, which arrives in these reads. Returns the message of each entry.
pub fn journal_messages<'a>(reads: impl Iterator<Item = &'a [u8]>) -> Vec<Vec<u8>> {
    let mut export = Export::default();
    let mut messages = Vec::new();

    for mut read in reads {
        while let Some(entry) = export.next_entry(&mut read) {
            messages.push(entry.message);
        }
    }

    messages
}
