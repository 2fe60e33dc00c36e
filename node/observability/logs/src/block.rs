//! The encoding of lines in a block.
//!
//! The lines of a host are numbered in the order of storing. A block is the number of its first line, followed by records:
//! time (8 bytes), priority (1), length of service (1) and text (4), service, text. Where other services have used
//! numbers, a record with time 0 and no service has the next number as its text.
//!
//! A block with a label has the lines of one service. One without a label may have those of several.

use starling_store::{Label, Summary, checksum};

use crate::line::RawLine;
use crate::position::Position;

/// The lines of one service that are not yet compressed.
#[derive(Clone)]
pub(crate) struct OpenBlock {
    pub(crate) summary: Summary,
    pub(crate) data: Vec<u8>,
    next_number: u64,
}

impl OpenBlock {
    /// An empty block for a first line.
    pub(crate) fn new(number: u64, line: &RawLine<'_>) -> Self {
        let label = Label { partition: partition(line.service), first_number: number, last_number: number };
        let summary = Summary { first: line.at, last: line.at, records: 0, label: Some(label) };
        Self { summary, data: number.to_le_bytes().into(), next_number: number }
    }

    pub(crate) fn push(&mut self, number: u64, line: &RawLine<'_>) {
        if number != self.next_number {
            self.encode(&RawLine { at: 0, service: b"", priority: 0, text: &number.to_le_bytes() });
        }
        self.encode(line);
        self.next_number = number + 1;

        let label = self.summary.label.map(|label| Label { last_number: number, ..label });
        self.summary.add(&Summary { first: line.at, last: line.at, records: 1, label });
    }

    fn encode(&mut self, line: &RawLine<'_>) {
        let service_bytes = u8::try_from(line.service.len()).unwrap_or(u8::MAX);
        let text_bytes = u32::try_from(line.text.len()).expect("long lines are cut");

        self.data.extend_from_slice(&line.at.to_le_bytes());
        self.data.extend_from_slice(&[line.priority, service_bytes]);
        self.data.extend_from_slice(&text_bytes.to_le_bytes());
        self.data.extend_from_slice(&line.service[..service_bytes.into()]);
        self.data.extend_from_slice(line.text);
    }
}

/// The partition of the store for a service. Services with the same checksum would only share their budget.
pub(crate) fn partition(service: &[u8]) -> u64 {
    checksum(service)
}

/// Whether a partition may have lines of a service. `None` stands for any service in both.
pub(crate) fn may_hold(stored: Option<u64>, service: Option<&str>) -> bool {
    stored.zip(service).is_none_or(|(stored, service)| stored == partition(service.as_bytes()))
}

/// The lines of a block, in the order of storing.
pub(crate) fn decode(data: &[u8]) -> Vec<(Position, RawLine<'_>)> {
    let Some((first, mut rest)) = data.split_first_chunk() else { return Vec::new() };
    let mut number = u64::from_le_bytes(*first);
    let mut lines = Vec::new();

    while let Some(line) = decode_record(&mut rest) {
        if line.service.is_empty() {
            number = line.text.try_into().map_or(number, u64::from_le_bytes);
        } else {
            lines.push((Position::new(line.at, number), line));
            number = number.saturating_add(1);
        }
    }
    lines
}

fn decode_record<'a>(data: &mut &'a [u8]) -> Option<RawLine<'a>> {
    let (at, rest) = data.split_first_chunk()?;
    let (&[priority, service_bytes], rest) = rest.split_first_chunk()?;
    let (text_bytes, rest) = rest.split_first_chunk()?;
    let (service, rest) = rest.split_at_checked(service_bytes.into())?;
    let (text, rest) = rest.split_at_checked(u32::from_le_bytes(*text_bytes) as usize)?;
    *data = rest;
    Some(RawLine { at: u64::from_le_bytes(*at), service, priority, text })
}
