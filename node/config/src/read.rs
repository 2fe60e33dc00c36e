//! Readers of single values. An error has the cause and a hint.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use starling_proto::{Finding, InstanceName, Protocol, RouteSettings, ServiceName, ServiceNameError, duration};

use super::problem::Source;
use super::raw::{Raw, Value};
use super::suggest::{self, did_you_mean};

/// The error of an invalid value. The caller knows the key, and adds it.
pub(crate) fn invalid(cause: impl Into<String>, hint: impl Into<String>) -> Finding {
    Finding::error(cause).with_hint(hint)
}

pub(crate) type Read<T> = Result<T, Finding>;

/// Disables a port, a timeout or a limit.
pub(crate) const OFF: &str = "off";
const DURATION_RANGE_HINT: &str = "write a duration from \"1ms\" to \"24h\"";

/// Reads non-empty text. Refuses common mistakes: leftover quotes, an unexpanded variable, and invisible characters.
pub(crate) fn text(raw: &Raw) -> Read<&str> {
    let text = match &raw.value {
        Value::Text(text) if text.trim().is_empty() => {
            return Err(invalid("is empty", "remove the key to get the default"));
        }
        Value::Text(text) => text,
        other => return Err(invalid(format!("expected text, found {}", other.kind()), "put it in quotes")),
    };

    if let Some(inner) = quoted(raw, text) {
        return Err(invalid(format!("'{text}' has quotes around it"), format!("did you mean {inner}?")));
    }
    if text
        .strip_prefix("${")
        .or_else(|| text.strip_prefix('$'))
        .is_some_and(|rest| rest.starts_with(char::is_alphabetic))
    {
        return Err(invalid(format!("'{text}': variables are not expanded here"), "write the value itself"));
    }

    let hidden = |c: &char| matches!(suggest::look_alike(*c), Some(("an invisible character", _)));
    if let Some(character) = text.chars().find(hidden) {
        let cause = format!("has an invisible character in it, U+{:04X}", u32::from(character));
        let meant: String = text.chars().filter(|c| !hidden(c)).collect();
        return Err(invalid(cause, did_you_mean(&meant)));
    }
    Ok(text)
}

/// The text between quotes that neither a shell nor TOML has removed, as in an environment file of Docker.
fn quoted<'a>(raw: &Raw, text: &'a str) -> Option<&'a str> {
    let within = |quote: char| text.trim().strip_prefix(quote).and_then(|rest| rest.strip_suffix(quote));
    within('"').or_else(|| within('\'')).filter(|inner| raw.location.is_text() && !inner.is_empty())
}

/// A list in a file, or text with commas in a variable or flag.
pub(crate) fn list(raw: &Raw) -> Read<Vec<&str>> {
    match &raw.value {
        Value::List(list) => list.iter().map(text).collect(),
        Value::Text(joined) if raw.location.is_text() => {
            if joined.trim().starts_with('[') {
                let meant = joined.replace(['[', ']', '"', '\''], "");
                return Err(invalid("has the list syntax of a file", format!("did you mean {}?", meant.trim())));
            }
            Ok(joined.split(',').map(str::trim).filter(|part| !part.is_empty()).collect())
        }
        Value::Text(joined) if !joined.trim().is_empty() => {
            let parts: Vec<String> =
                joined.split([',', ' ']).filter(|part| !part.is_empty()).map(|part| format!("\"{part}\"")).collect();
            Err(invalid("expected a list, found text", format!("did you mean [{}]?", parts.join(", "))))
        }
        other => Err(invalid(format!("expected a list, found {}", other.kind()), "write it as [\"…\", \"…\"]")),
    }
}

pub(crate) fn integer(raw: &Raw, range: &RangeInclusive<usize>) -> Read<usize> {
    let number = match &raw.value {
        Value::Integer(number) => Some(*number),
        Value::Text(text) if raw.location.is_text() => text.trim().parse().ok(),
        _ => None,
    };

    let low = range.start();
    let high = range.end();
    let in_range = |number: i64| usize::try_from(number).ok().filter(|number| range.contains(number));
    match number.map(|number| (number, in_range(number))) {
        Some((_, Some(number))) => return Ok(number),
        Some((number, None)) => {
            return Err(invalid(format!("{number} is out of range"), format!("write a number from {low} to {high}")));
        }
        None => {}
    }

    let found = match &raw.value {
        Value::Text(text) => format!("'{text}' is not a whole number"),
        Value::Float(number) => format!("{number:?} is not a whole number"),
        other => format!("expected a whole number, found {}", other.kind()),
    };
    let meant = match &raw.value {
        Value::Text(text) => suggest::count(text.trim().trim_matches(['"', '\''])),
        Value::Float(number) => suggest::count(&format!("{number:?}")),
        _ => None,
    };

    if matches!(&raw.value, Value::Text(text) if is_default(text)) {
        return Err(invalid(found, "remove the key to get the default"));
    }
    let hint = match meant.and_then(in_range) {
        Some(meant) => format!("did you mean {meant}, without quotes?"),
        None => format!("write a number from {low} to {high}, without quotes"),
    };
    Err(invalid(found, hint))
}

/// A number of bytes, or a number with KiB, MiB or GiB.
pub(crate) fn size(raw: &Raw, range: &RangeInclusive<u64>) -> Read<u64> {
    let hint = format!("write a size from {}MiB to {}GiB, such as \"64MiB\"", range.start() >> 20, range.end() >> 30);
    let bytes = match &raw.value {
        Value::Integer(bytes) => Some(*bytes),
        Value::Text(text) if !text.contains(['%', ',']) => suggest::count(text),
        _ => None,
    };
    let bytes = bytes.ok_or_else(|| invalid("is not a size", &hint))?;
    let in_range = u64::try_from(bytes).ok().filter(|bytes| range.contains(bytes));
    in_range.ok_or_else(|| invalid(format!("{bytes} bytes is out of range"), hint))
}

pub(crate) fn boolean(raw: &Raw) -> Read<bool> {
    let meant = match &raw.value {
        Value::Bool(value) => return Ok(*value),
        Value::Text(text) => suggest::boolean(text),
        Value::Integer(number) => suggest::boolean(&number.to_string()),
        _ => None,
    };
    match meant {
        Some(value) if raw.location.is_text() => Ok(value),
        Some(value) => Err(invalid(
            format!("expected true or false, found {}", raw.value.kind()),
            format!("did you mean {value}, without quotes?"),
        )),
        None => Err(invalid(
            format!("expected true or false, found {}", raw.value.kind()),
            "write true or false, without quotes",
        )),
    }
}

/// The error for a word that is not in `known`, with the most similar one. `hint` applies if there is none.
pub(crate) fn unknown_word(cause: &str, text: &str, known: &[&str], hint: &str) -> Finding {
    let hint = match suggest::word(text, known.iter().copied()) {
        Some(meant) => did_you_mean(&meant),
        None => hint.to_owned(),
    };
    invalid(format!("'{text}' {cause}"), hint)
}

/// One of `words`.
pub(crate) fn choice<T: Copy>(raw: &Raw, words: &[(&str, T)], cause: &str, hint: &str) -> Read<T> {
    let text = text(raw)?;
    let found = words.iter().find(|(word, _)| *word == text).map(|(_, value)| *value);
    let names: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
    found.ok_or_else(|| unknown_word(cause, text, &names, hint))
}

pub(crate) fn fraction(raw: &Raw) -> Read<f64> {
    const HINT: &str = "write a number from 0.0 (none) to 1.0 (all)";
    #[allow(clippy::cast_precision_loss)] // only 0 and 1 pass
    let number = match &raw.value {
        Value::Float(number) => Some(*number),
        Value::Integer(number) => Some(*number as f64),
        Value::Text(text) if raw.location.is_text() => text.trim().parse().ok(),
        _ => None,
    };
    let percent = |percent: f64| format!("did you mean {}? 1.0 is all", percent / 100.0);
    match number {
        Some(number) if (0.0..=1.0).contains(&number) => Ok(number),
        Some(number) => {
            let hint = if (2.0..=100.0).contains(&number) { percent(number) } else { HINT.to_owned() };
            Err(invalid(format!("{number:?} is out of range"), hint))
        }
        None => {
            let (found, meant) = match &raw.value {
                Value::Text(text) => {
                    let meant = text.trim().strip_suffix('%').and_then(|percent| percent.trim().parse::<f64>().ok());
                    (format!("'{text}' is not a number"), meant)
                }
                other => (format!("expected a number, found {}", other.kind()), None),
            };
            Err(invalid(found, meant.map_or_else(|| format!("{HINT}, without quotes"), percent)))
        }
    }
}

/// Words such as `auto`, by which a user probably means the default.
fn is_default(text: &str) -> bool {
    ["auto", "default", "automatic"].iter().any(|word| text.trim().eq_ignore_ascii_case(word))
}

/// An address to bind. Port 0 is refused, because clients could not find the port.
pub(crate) fn address(raw: &Raw) -> Read<SocketAddr> {
    address_or(raw, Ipv4Addr::UNSPECIFIED)
}

/// Reads an address with a port. `any` is only for the hint: it is the IP address to suggest in place of `*`.
pub(crate) fn address_or(raw: &Raw, any: Ipv4Addr) -> Read<SocketAddr> {
    if let Value::Integer(port @ 1..=65_535) = raw.value {
        return Err(invalid(format!("{port} is not an address"), format!("did you mean \"127.0.0.1:{port}\"?")));
    }
    let text = text(raw)?.trim();
    match SocketAddr::from_str(text) {
        Ok(address) if address.port() != 0 => Ok(address),
        Ok(_) => Err(invalid(format!("'{text}' has port 0"), "write the port to use")),
        Err(_) => Err(invalid(format!("'{text}' is not an address"), address_hint(text, any))),
    }
}

fn address_hint(text: &str, any: Ipv4Addr) -> String {
    if let Some(meant) = suggest::address(text, any) {
        let looked_up = if text.contains("localhost") { "names are not looked up here: " } else { "" };
        return format!("{looked_up}did you mean \"{meant}\"?");
    }
    if let Ok(ip) = IpAddr::from_str(text.trim_matches(['[', ']'])) {
        let ip = if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() };
        return format!("the port is missing: \"{ip}:PORT\"");
    }
    match text.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok_and(|port| port != 0) && is_host_name(host) => {
            format!("names are not looked up here: write the IP address of {host}, and the port {port}")
        }
        Some((_, port)) if port.parse::<u64>().is_ok() => "a port is a number from 1 to 65535".to_owned(),
        _ => "write IP:PORT, such as \"127.0.0.1:8080\" or \"[::1]:8080\"".to_owned(),
    }
}

fn is_host_name(text: &str) -> bool {
    text.bytes().any(|byte| byte.is_ascii_alphabetic())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// `None` for `"off"`.
pub(crate) fn address_or_off(raw: &Raw) -> Read<Option<SocketAddr>> {
    or_off(raw, None, "is not an address", |raw| {
        let address = address(raw).map(Some);
        address.map_err(|invalid| Finding { hint: format!("{} (\"off\" for none)", invalid.hint), ..invalid })
    })
}

/// Returns `off` for `"off"`, and otherwise calls `read`. Other spellings of off, such as `false`, fail with `cause`.
pub(crate) fn or_off<T>(raw: &Raw, off: T, cause: &str, read: impl FnOnce(&Raw) -> Read<T>) -> Read<T> {
    if matches!(&raw.value, Value::Text(text) if text.trim() == OFF) {
        return Ok(off);
    }
    if is_off(raw) {
        return Err(invalid(cause, "did you mean \"off\"?"));
    }
    read(raw)
}

/// `off` in another form, such as `false` or `"none"`.
pub(crate) fn is_off(raw: &Raw) -> bool {
    match &raw.value {
        Value::Bool(value) => !value,
        Value::Text(text) => text.len() > 1 && suggest::boolean(text) == Some(false),
        _ => false,
    }
}

pub(crate) fn ip(raw: &Raw) -> Read<IpAddr> {
    let text = text(raw)?.trim();
    text.parse().map_err(|_| invalid(format!("'{text}' is not an IP address"), ip_hint(text)))
}

fn ip_hint(text: &str) -> String {
    let words = [("*", "0.0.0.0"), ("any", "0.0.0.0"), ("all", "0.0.0.0"), ("localhost", "127.0.0.1")];
    if let Some((_, meant)) = words.into_iter().find(|(word, _)| text.eq_ignore_ascii_case(word)) {
        return did_you_mean(&meant);
    }
    if is_default(text) {
        return "remove the key to get the default".to_owned();
    }
    if let Some(address) = suggest::address(text, Ipv4Addr::UNSPECIFIED)
        && !text.bytes().all(|byte| byte.is_ascii_digit())
    {
        return format!("write the address alone, \"{}\"; ports are mesh.gossip_port and mesh.quic_port", address.ip());
    }

    match text.trim_matches(['[', ']']).split('/').next().map(IpAddr::from_str) {
        Some(Ok(ip)) => did_you_mean(&ip),
        _ => "write an IP address, such as \"10.0.0.1\"; names are not looked up here".to_owned(),
    }
}

/// A path. Relative paths in a file start at its directory.
pub(crate) fn path(raw: &Raw) -> Read<PathBuf> {
    let text = text(raw)?;
    if let Some((cause, hint)) = suggest::not_a_path(text) {
        return Err(invalid(cause, hint));
    }
    let path = Path::new(text);
    match &raw.location.source {
        Source::File(file) => Ok(file.parent().map_or_else(|| path.to_owned(), |dir| dir.join(path))),
        _ => Ok(path.to_owned()),
    }
}

/// The resolved path for a report. `off` and `stdout` stay as they are.
pub(crate) fn shown_path(raw: &Raw) -> serde_json::Value {
    let is_word = matches!(&raw.value, Value::Text(text) if matches!(text.as_str(), OFF | "stdout"));
    match path(raw) {
        Ok(path) if !is_word => path.display().to_string().into(),
        _ => raw.to_json(),
    }
}

/// From 1 ms to 24 h.
pub(crate) fn duration(raw: &Raw) -> Read<Duration> {
    duration_with_range_hint(raw, DURATION_RANGE_HINT)
}

/// A duration. `range_hint` is the hint for one that is out of range.
fn duration_with_range_hint(raw: &Raw, range_hint: &str) -> Read<Duration> {
    let in_range = |duration: &Duration| (1..=86_400_000).contains(&duration.as_millis());
    let number = match &raw.value {
        Value::Integer(number) => number.to_string(),
        Value::Float(number) => format!("{number}s"),
        _ => text(raw)?.trim().to_owned(),
    };

    match duration::parse(&number) {
        Some(duration) if in_range(&duration) => return Ok(duration),
        Some(_) => return Err(invalid(format!("'{number}' is out of range"), range_hint)),
        None => {}
    }

    let seconds = number.parse::<i64>().ok();
    if seconds.is_some_and(|seconds| !(1..=86_400_000).contains(&seconds)) {
        return Err(invalid(format!("{number} is not a duration"), DURATION_RANGE_HINT));
    }
    let meant = suggest::duration(&number);
    if meant.as_deref().and_then(duration::parse).is_some_and(|meant| !in_range(&meant)) {
        return Err(invalid(format!("'{number}' is out of range"), range_hint));
    }

    // A plain number in this range could be milliseconds or seconds, so the hint offers both.
    let hint = match (meant, seconds) {
        (Some(meant), Some(100..=86_400)) => format!("did you mean \"{meant}\" or \"{number}s\"?"),
        (Some(meant), _) => did_you_mean(&meant),
        (None, _) => "write a number and a unit, such as \"250ms\", \"15s\", \"2m\" or \"1h\"".to_owned(),
    };
    let cause =
        if seconds.is_some() { format!("{number} has no unit") } else { format!("'{number}' is not a duration") };
    Err(invalid(cause, hint))
}

/// A duration, or [`RouteSettings::NO_TIMEOUT`] for `"off"`.
pub(crate) fn timeout(raw: &Raw) -> Read<Duration> {
    or_off(raw, RouteSettings::NO_TIMEOUT, "is not a duration", |raw| {
        duration_with_range_hint(raw, &format!("{DURATION_RANGE_HINT}, or \"off\" for none"))
    })
}

pub(crate) fn service(raw: &Raw) -> Read<ServiceName> {
    const HINT: &str = "write \"orders\", or \"orders.shop\" for the service orders in the namespace shop";
    let text = text(raw)?;
    text.parse().map_err(|error: ServiceNameError| match suggest::service(text) {
        Some(meant) => invalid(error.to_string(), did_you_mean(&meant)),
        None => invalid(error.to_string(), HINT),
    })
}

/// One DNS label.
pub(crate) fn label(raw: &Raw) -> Read<InstanceName> {
    let text = text(raw)?;
    text.parse()
        .map_err(|error: ServiceNameError| invalid(error.to_string(), did_you_mean(&InstanceName::from_lossy(text))))
}

pub(crate) fn protocol(raw: &Raw) -> Read<Protocol> {
    let text = text(raw)?;
    text.parse().map_err(|_| {
        let hint = match suggest::protocol(text) {
            Some("tcp") => "did you mean \"tcp\"? it carries TLS and protocols that the mesh does not know".to_owned(),
            Some(meant) => did_you_mean(&meant),
            None => {
                let known: Vec<_> = Protocol::ALL.iter().map(|protocol| protocol.as_str()).collect();
                format!("write one of {}", known.join(", "))
            }
        };
        invalid(format!("'{text}' is not a protocol"), hint)
    })
}
