//! The valid value that an invalid one probably means, for the hints of errors.

use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

pub use starling_proto::nearest;
use starling_proto::{ServiceName, duration};

use crate::problem::without_tokens;

const YES: &[&str] = &["on", "yes", "true", "1", "y", "enabled", "enable"];
const NO: &[&str] = &["off", "no", "false", "0", "n", "none", "null", "nil", "disabled", "disable", "never"];

/// The hint with the probable value.
pub(crate) fn did_you_mean(value: &dyn Display) -> String {
    format!("did you mean \"{value}\"?")
}

/// Names of protocols in other systems, by the protocol of the mesh that carries them.
const PROTOCOLS: &[(&str, &str)] = &[
    ("http", "http1 http/1 http/1.1 http1.1 http/1.0 rest ws websocket websockets"),
    ("http2", "h2 h2c http/2 http/2.0 http2.0"),
    ("grpc", "grpc-web protobuf"),
    ("tcp", "https tls ssl wss mtls grpcs raw stream smtp ssh ldap amqp rabbitmq kafka nats mqtt redis"),
    ("tcp", "postgres postgresql mysql mariadb mongo mongodb"),
    ("udp", "dns quic http3 h3 http/3 syslog statsd"),
    ("detect", "auto any automatic"),
];

/// Lower case, with ASCII letters instead of full-width ones.
fn normalize(text: &str) -> String {
    let ordinary = |c: char| match c {
        '\u{ff01}'..='\u{ff5e}' => char::from_u32(u32::from(c) - 0xfee0).unwrap_or(c),
        _ => c.to_ascii_lowercase(),
    };
    text.trim().chars().map(ordinary).collect()
}

/// The word of `known` that differs in case or in a few letters.
pub fn word<'a>(text: &str, known: impl IntoIterator<Item = &'a str> + Clone) -> Option<&'a str> {
    let lower = normalize(text);
    let same = known.clone().into_iter().find(|word| *word == lower);
    same.or_else(|| nearest(&lower, known))
}

/// A protocol by its name in other systems, or with a spelling mistake.
pub fn protocol(text: &str) -> Option<&'static str> {
    let lower = normalize(text);
    let alias =
        PROTOCOLS.iter().find(|(_, aliases)| aliases.split(' ').any(|alias| alias == lower)).map(|(name, _)| *name);
    alias.or_else(|| word(&lower, PROTOCOLS.iter().map(|(name, _)| *name)))
}

/// The boolean that a word such as `on`, `Yes` or `0` means.
pub fn boolean(text: &str) -> Option<bool> {
    let lower = text.trim().to_ascii_lowercase();
    if YES.contains(&&*lower) { Some(true) } else { NO.contains(&&*lower).then_some(false) }
}

/// The whole number that a text such as `64KiB`, `8k`, `1,000`, `20 %` or `100.0` means.
pub fn count(text: &str) -> Option<i64> {
    let lower = text.to_ascii_lowercase().replace([' ', '_', ','], "");
    let digits = lower.trim_end_matches(|c: char| c.is_ascii_alphabetic() || c == '%');
    let unit = match &lower[digits.len()..] {
        "" | "%" | "b" => 1,
        "k" | "kb" | "kib" => 1 << 10,
        "m" | "mb" | "mib" => 1 << 20,
        "g" | "gb" | "gib" => 1 << 30,
        _ => return None,
    };
    digits.strip_suffix(".0").unwrap_or(digits).parse::<i64>().ok()?.checked_mul(unit)
}

/// Rewrites a duration such as `1.5s`, `5 sec`, `PT5S`, or a number without a unit, as the nearest valid value.
pub fn duration(text: &str) -> Option<String> {
    let text = text.trim().to_ascii_lowercase();
    if let Ok(number) = text.parse::<u64>() {
        // Guess seconds below 100, and milliseconds from there: longer timeouts are rare, and other programs count in
        // milliseconds.
        return (number > 0).then(|| format!("{number}{}", if number < 100 { "s" } else { "ms" }));
    }
    let span: jiff::Span = text.parse().ok()?;
    let days = i64::from(span.get_years()) * 365
        + i64::from(span.get_months()) * 30
        + i64::from(span.get_weeks()) * 7
        + i64::from(span.get_days());
    let seconds = (days * 24 + i64::from(span.get_hours())) * 3_600 + span.get_minutes() * 60 + span.get_seconds();
    let below = span.get_microseconds() * 1_000 + span.get_nanoseconds();
    let millis = seconds * 1_000 + span.get_milliseconds() + (below + 999_999) / 1_000_000;
    u64::try_from(millis)
        .ok()
        .filter(|millis| *millis > 0)
        .map(|millis| duration::format(Duration::from_millis(millis)))
}

/// An address with a port: `8080`, `localhost:8080`, `*:8080`, `http://127.0.0.1:8080/`, `::1:8080`. `any` stands for `*`.
pub fn address(text: &str, any: Ipv4Addr) -> Option<SocketAddr> {
    let (scheme, rest) = text.trim().split_once("://").unwrap_or(("", text.trim()));
    let authority = rest.split('/').next().unwrap_or_default();
    let default_port = match scheme {
        "http" => "80",
        "https" => "443",
        _ => "",
    };
    let (host, port) = match authority.rsplit_once(':') {
        Some(parts) => parts,
        None if authority.bytes().all(|byte| byte.is_ascii_digit()) => ("", authority),
        None => (authority, default_port),
    };
    let port = port.parse::<u16>().ok().filter(|port| *port != 0)?;
    let ip = match host.trim_matches(['[', ']']) {
        "" | "localhost" => IpAddr::V4(Ipv4Addr::LOCALHOST),
        "*" => IpAddr::V4(any),
        // In `fd00::1`, the last group belongs to the IPv6 address. It counts as a port only from 10 up.
        host if host.contains(':') && port < 10 => return None,
        host => host.parse().ok()?,
    };
    Some(SocketAddr::new(ip, port))
}

/// Corrects a service name with upper case, underscores or a trailing dot.
pub fn service(text: &str) -> Option<String> {
    let lower = text.trim().trim_end_matches('.').to_ascii_lowercase().replace(['_', ' '], "-");
    (lower != text && lower.parse::<ServiceName>().is_ok()).then_some(lower)
}

/// Cause and hint, if the text is probably not meant as a path.
pub fn not_a_path(text: &str) -> Option<(String, String)> {
    if without_tokens(text) != text {
        return Some(("is a token, not a path".to_owned(), "save it in a file, and write the path".to_owned()));
    }
    let lower = text.to_ascii_lowercase();
    if let Some(rest) = text.strip_prefix('~') {
        let is_own_home = rest.is_empty() || rest.starts_with('/');
        let home = if is_own_home { std::env::var_os("HOME") } else { None };
        let hint = match home {
            Some(home) => {
                let meant = PathBuf::from(home).join(rest.trim_start_matches('/'));
                format!("did you mean \"{}\"?", meant.display())
            }
            None => "write the full path".to_owned(),
        };
        return Some((format!("'{text}': ~ is expanded by a shell only"), hint));
    }
    if text.starts_with('$') || text.contains("${") {
        return Some((format!("'{text}': variables are not expanded here"), "write the full path".to_owned()));
    }
    if text.contains(char::is_control) {
        return Some(("has more than one line: it is not a path".to_owned(), "write the path of a file".to_owned()));
    }
    if text.trim() != text {
        return Some((format!("'{text}' begins or ends with a space"), format!("did you mean \"{}\"?", text.trim())));
    }
    for scheme in ["file://", "unix://", "unix:"] {
        if let Some(path) = text.strip_prefix(scheme) {
            return Some((format!("'{text}' is a URL, not a path"), did_you_mean(&path)));
        }
    }
    if text.parse::<SocketAddr>().is_ok() || text.parse::<IpAddr>().is_ok() {
        return Some((
            format!("'{text}' is an address, not a path"),
            "write the path of a file or directory".to_owned(),
        ));
    }
    if matches!(text.as_bytes(), [drive, b':', b'\\' | b'/', ..] if drive.is_ascii_alphabetic()) {
        return Some((
            format!("'{text}' is a Windows path"),
            "write a path of this host, such as \"/var/lib/starling\"".to_owned(),
        ));
    }

    let is_word = boolean(text).is_some() && lower.len() > 1 || ["auto", "default", "system"].contains(&&*lower);
    if is_word {
        let hint = format!("remove the key to get the default; a file of that name is \"./{text}\"");
        return Some((format!("'{text}' is a word, not a path"), hint));
    }
    None
}

/// The name of a character that looks like another one or is invisible, and its replacement.
pub fn look_alike(character: char) -> Option<(&'static str, &'static str)> {
    Some(match character {
        '“' | '”' | '„' | '‟' | '«' | '»' => ("a typographic quote", "\""),
        '‘' | '’' | '‚' | '‛' | '´' => ("a typographic quote", "'"),
        '`' => ("a backtick", "'"),
        '\u{a0}' | '\u{2007}' | '\u{202f}' => ("a no-break space", "a space"),
        '\u{2000}'..='\u{200a}' | '\u{3000}' => ("a wide space", "a space"),
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' | '\u{ad}' => ("an invisible character", "nothing"),
        '–' | '—' | '‐' | '‑' | '−' => ("a dash", "-"),
        '\u{ff01}'..='\u{ff5e}' => ("a wide character", "the ASCII character"),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_in_another_format_gets_the_nearest_valid_one() {
        for (text, expected) in [
            ("1.5s", "1500ms"),
            ("1,5s", "1500ms"),
            ("1m30s", "90s"),
            ("5sec", "5s"),
            ("5 seconds", "5s"),
            ("2MIN", "2m"),
            ("PT5S", "5s"),
            ("500us", "1ms"),
            ("1w", "7d"),
            ("1y", "365d"),
            ("15", "15s"),
            ("500", "500ms"),
        ] {
            assert_eq!(duration(text).as_deref(), Some(expected), "{text}");
        }
        for text in ["soon", "", "-5s", "0"] {
            assert_eq!(duration(text), None, "{text}");
        }
    }

    #[test]
    fn address_in_another_format_gets_a_suggestion() {
        for (text, expected) in [
            ("8080", "127.0.0.1:8080"),
            (":8080", "127.0.0.1:8080"),
            ("localhost:8080", "127.0.0.1:8080"),
            ("*:8080", "0.0.0.0:8080"),
            ("::1:8080", "[::1]:8080"),
            ("http://127.0.0.1:8080/", "127.0.0.1:8080"),
            ("https://10.0.0.1", "10.0.0.1:443"),
        ] {
            assert_eq!(address(text, Ipv4Addr::UNSPECIFIED), Some(expected.parse().unwrap()), "{text}");
        }
        for text in ["fd00::2", "db:5432", "127.0.0.1", "127.0.0.1:99999", ""] {
            assert_eq!(address(text, Ipv4Addr::UNSPECIFIED), None, "{text}");
        }
    }

    #[test]
    fn terms_of_other_systems_get_a_suggestion() {
        for (text, expected) in [
            ("https", "tcp"),
            ("h2c", "http2"),
            ("WebSocket", "http"),
            ("HTTP", "http"),
            ("htpp", "http"),
            ("ｇｒｐｃ", "grpc"),
            ("auto", "detect"),
        ] {
            assert_eq!(protocol(text), Some(expected), "{text}");
        }
        assert_eq!((boolean("Yes"), boolean("off"), boolean("maybe")), (Some(true), Some(false), None));
        for (text, expected) in [("64KiB", 65_536), ("8k", 8_192), ("1,000", 1_000), ("20 %", 20), ("100.0", 100)] {
            assert_eq!(count(text), Some(expected), "{text}");
        }
        assert_eq!(service("My_Shop").as_deref(), Some("my-shop"));
    }

    #[test]
    fn text_that_is_not_a_path_gets_a_cause() {
        for (text, words) in [
            ("~/x", "expanded by a shell"),
            ("$HOME/x", "variables"),
            ("True", "a word"),
            ("/x ", "with a space"),
            ("unix:///run/a.sock", "URL"),
            ("127.0.0.1:4191", "an address"),
            ("C:\\data", "Windows"),
            ("-----BEGIN\nAAA", "more than one line"),
        ] {
            assert!(not_a_path(text).is_some_and(|(cause, _)| cause.contains(words)), "{text}");
        }
        for path in ["/var/lib/a", "access.log", "./on", "a~", "C$"] {
            assert_eq!(not_a_path(path), None, "{path}");
        }
    }

    #[test]
    fn only_a_similar_word_is_suggested() {
        let known = ["name", "zone", "data_dir", "shards"];
        for (word, expected) in
            [("nmae", Some("name")), ("datadir", Some("data_dir")), ("shard", Some("shards")), ("colour", None)]
        {
            assert_eq!(nearest(word, known), expected, "{word}");
        }
    }
}
