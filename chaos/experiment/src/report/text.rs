//! Text and numbers in the reports.

use std::fmt::{self, Write as _};

/// Text in XML or HTML, also in an attribute. XML 1.0 cannot represent most control characters at all.
pub(super) struct Text<T>(pub(super) T);

impl<T: fmt::Display> fmt::Display for Text<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.to_string().chars().try_for_each(|character| match character {
            '&' | '<' | '>' | '"' | '\'' | '\n' => write!(f, "&#{};", u32::from(character)),
            _ if character.is_control() || matches!(character, '\u{FFFE}' | '\u{FFFF}') => f.write_char('\u{FFFD}'),
            _ => f.write_char(character),
        })
    }
}

pub(super) fn latency(seconds: f64) -> String {
    match seconds {
        1.0.. => format!("{seconds:.1} s"),
        0.01.. => format!("{:.0} ms", seconds * 1e3),
        _ => format!("{:.1} ms", seconds * 1e3),
    }
}
