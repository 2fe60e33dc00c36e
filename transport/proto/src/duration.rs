//! Durations as text.
//!
//! | used in | example | functions |
//! | --- | --- | --- |
//! | configuration, flags | `90s` | [`parse`], [`format()`] |
//! | documents | `1m30s` | [`parse_compound`], [`format_compound`] |
//! | tables | `3d4h` | [`short`] |
//! | sentences | `2 hours` | [`in_words`], [`in_units`] |

use std::fmt::Write as _;
use std::time::Duration;

/// A unit of time.
#[derive(Debug, Clone, Copy)]
pub struct Unit {
    symbol: &'static str,
    name: &'static str,
    millis: u64,
}

/// `d`: always 24 hours.
pub const DAY: Unit = Unit { symbol: "d", name: "day", millis: 86_400_000 };
/// `h`
pub const HOUR: Unit = Unit { symbol: "h", name: "hour", millis: 3_600_000 };
/// `m`
pub const MINUTE: Unit = Unit { symbol: "m", name: "minute", millis: 60_000 };
/// `s`
pub const SECOND: Unit = Unit { symbol: "s", name: "second", millis: 1_000 };
const MILLISECOND: Unit = Unit { symbol: "ms", name: "millisecond", millis: 1 };

const UNITS: [Unit; 5] = [DAY, HOUR, MINUTE, SECOND, MILLISECOND];
const GATEWAY_API_UNITS: [Unit; 4] = [HOUR, MINUTE, SECOND, MILLISECOND];

/// Rounds down, and saturates.
pub fn whole_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Parses a number and a unit: `250ms`, `15s`, `2m`, `1h`, `90d`.
pub fn parse(text: &str) -> Option<Duration> {
    let (number, symbol) = split_digits(text.trim());
    let unit = UNITS.into_iter().find(|unit| unit.symbol == symbol.trim())?;

    Some(Duration::from_millis(number.parse::<u64>().ok()?.saturating_mul(unit.millis)))
}

/// Writes a whole number with the largest unit that loses nothing.
pub fn format(duration: Duration) -> String {
    let millis = whole_millis(duration);
    let is_exact = |unit: &Unit| millis >= unit.millis && millis.is_multiple_of(unit.millis);
    let unit = UNITS.into_iter().find(is_exact).unwrap_or(MILLISECOND);

    format!("{}{}", millis / unit.millis, unit.symbol)
}

/// Parses a Gateway API duration (GEP-2257): up to four numbers of up to five digits, each with `h`, `m`, `s` or `ms`.
pub fn parse_compound(mut text: &str) -> Option<Duration> {
    let mut millis = 0;

    for _ in 0..4 {
        let (number, rest) = split_digits(text);
        if number.len() > 5 {
            return None;
        }

        let (symbol, rest) = rest.split_at(rest.find(|next: char| next.is_ascii_digit()).unwrap_or(rest.len()));
        let unit = GATEWAY_API_UNITS.into_iter().find(|unit| unit.symbol == symbol)?;
        millis += number.parse::<u64>().ok()? * unit.millis;

        if rest.is_empty() {
            return Some(Duration::from_millis(millis));
        }
        text = rest;
    }

    None
}

/// Writes a Gateway API duration.
pub fn format_compound(duration: Duration) -> String {
    join_units(whole_millis(duration), GATEWAY_API_UNITS)
}

/// Rounds down to the two largest units, and to whole seconds.
pub fn short(duration: Duration) -> String {
    let millis = whole_millis(duration);
    let units = [DAY, HOUR, MINUTE, SECOND].into_iter().skip_while(|unit| unit.millis > millis);

    join_units(millis, units.take(2))
}

/// Rounds down to the largest unit that fits.
pub fn in_words(duration: Duration) -> String {
    let millis = whole_millis(duration);
    let unit = [DAY, HOUR, MINUTE].into_iter().find(|unit| millis >= unit.millis);

    spell(millis, unit.unwrap_or(SECOND))
}

/// Rounds down to the first of `units` that fits twice, or else to the last: `47 hours` rather than `1 day`.
pub fn in_units(duration: Duration, units: &[Unit]) -> String {
    let millis = whole_millis(duration);
    let unit = units.iter().find(|unit| millis >= 2 * unit.millis).or(units.last());

    spell(millis, unit.copied().unwrap_or(SECOND))
}

fn spell(millis: u64, unit: Unit) -> String {
    match millis / unit.millis {
        1 => format!("1 {}", unit.name),
        count => format!("{count} {}s", unit.name),
    }
}

fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

fn join_units(mut millis: u64, units: impl IntoIterator<Item = Unit>) -> String {
    let mut text = String::new();

    for unit in units {
        if millis >= unit.millis {
            let _ = write!(text, "{}{}", millis / unit.millis, unit.symbol);
            millis %= unit.millis;
        }
    }

    if text.is_empty() { "0s".to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_the_syntax_of_gateway_api() {
        for (text, millis) in [("0s", 0), ("500ms", 500), ("1m30s", 90_000), ("1h2m3s4ms", 3_723_004)] {
            assert_eq!(parse_compound(text), Some(Duration::from_millis(millis)), "{text}");
            assert_eq!(format_compound(Duration::from_millis(millis)), text);
        }
        for text in ["", "1", "s", "1.5s", "-1s", "1d", "100000s", "1s1s1s1s1s", "1 s", "1s "] {
            assert_eq!(parse_compound(text), None, "{text}");
        }
    }

    #[test]
    fn short_duration_has_at_most_two_units() {
        for (seconds, text) in [(0, "0s"), (59, "59s"), (60, "1m"), (3_612, "1h"), (312, "5m12s"), (93_605, "1d2h")] {
            assert_eq!(short(Duration::from_secs(seconds)), text);
        }
    }

    #[test]
    fn duration_in_words_has_one_unit() {
        for (seconds, text) in
            [(0, "0 seconds"), (1, "1 second"), (90, "1 minute"), (7_300, "2 hours"), (2_102_253, "24 days")]
        {
            assert_eq!(in_words(Duration::from_secs(seconds)), text);
        }
    }
}
