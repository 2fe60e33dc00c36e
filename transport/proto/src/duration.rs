//! Durations as text. [`parse`] reads those of flags, configuration and documents.
//!
//! | used in | example | functions |
//! | --- | --- | --- |
//! | configuration, flags | `90s` | [`format()`] |
//! | documents | `1m30s` | [`format_compound`], [`to_gateway_api`] |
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

/// The duration in milliseconds, rounded down and capped at `u64::MAX`.
pub fn whole_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Parses whole numbers with units, and adds them up: `250ms`, `90d`, `1m30s`. Saturates.
pub fn parse(text: &str) -> Option<Duration> {
    let mut millis = None::<u64>;

    for (number, symbol) in terms(text.trim()) {
        let unit = UNITS.into_iter().find(|unit| unit.symbol == symbol.trim())?;
        let term = number.parse::<u64>().ok()?.saturating_mul(unit.millis);
        millis = Some(millis.unwrap_or(0).saturating_add(term));
    }

    millis.map(Duration::from_millis)
}

/// Writes a whole number with the largest unit that loses nothing.
pub fn format(duration: Duration) -> String {
    let millis = whole_millis(duration);
    let is_exact = |unit: &Unit| millis >= unit.millis && millis.is_multiple_of(unit.millis);
    let unit = UNITS.into_iter().find(is_exact).unwrap_or(MILLISECOND);

    format!("{}{}", millis / unit.millis, unit.symbol)
}

/// Rewrites a duration in the syntax of Gateway API, unless it has that already. `None` if it is invalid, or too long for
/// that syntax (11 years).
pub fn to_gateway_api(text: &str) -> Option<String> {
    let duration = parse(text)?;

    [text.to_owned(), format_compound(duration)].into_iter().find(|text| has_gateway_api_syntax(text))
}

/// GEP-2257: up to four numbers of up to five digits, each with `h`, `m`, `s` or `ms`.
fn has_gateway_api_syntax(text: &str) -> bool {
    let is_unit = |symbol| GATEWAY_API_UNITS.iter().any(|unit| unit.symbol == symbol);

    terms(text).count() <= 4 && terms(text).all(|(number, symbol)| number.len() <= 5 && is_unit(symbol))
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

/// Splits a text into runs of digits, each with the characters that follow it.
fn terms(mut text: &str) -> impl Iterator<Item = (&str, &str)> {
    std::iter::from_fn(move || {
        if text.is_empty() {
            return None;
        }

        let (number, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
        let (symbol, rest) = rest.split_at(rest.find(|next: char| next.is_ascii_digit()).unwrap_or(rest.len()));
        text = rest;
        Some((number, symbol))
    })
}

/// Writes `millis` as a sum of `units`, such as `1m30s`. The largest unit must come first; a remainder is dropped.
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
    fn duration_is_a_sum_of_whole_numbers_with_units() {
        for (text, millis) in [("0s", 0), ("500ms", 500), ("1m30s", 90_000), ("1h2m3s4ms", 3_723_004)] {
            assert_eq!(parse(text), Some(Duration::from_millis(millis)), "{text}");
            assert_eq!(format_compound(Duration::from_millis(millis)), text);
        }
        for text in ["", "1", "s", "1.5s", "-1s", "1m30", "1 000s", "1,5s", "1M", "1µs"] {
            assert_eq!(parse(text), None, "{text}");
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

    #[test]
    fn only_durations_outside_the_gateway_api_syntax_are_rewritten() {
        for (text, rewritten) in
            [("90s", "90s"), ("1d", "24h"), (" 1m 30 s", "1m30s"), ("120000ms", "2m"), ("1s1s1s1s1s", "5s")]
        {
            assert_eq!(to_gateway_api(text).as_deref(), Some(rewritten));
        }
        for text in ["", "soon", "5000d", "18446744073709551615d1s"] {
            assert_eq!(to_gateway_api(text), None, "{text}");
        }
    }
}
