//! Values of `[[service]]`, `[[listener]]` and `[[egress]]`.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Component, Path, PathBuf};

use nix::unistd;
use starling_proto::{Protocol, SplitBy, SplitByError};
use starling_routing::ConcurrencyLimit;

use super::raw::{Raw, Value};
use super::read::{self, Invalid, Read, invalid, text};
use super::section::Section;
use super::suggest::{self, did_you_mean};
use super::types::{self, Type};

/// A record of the catalog has at most 4 KiB.
const MAX_LABELS: usize = 16;
const MAX_LABEL_BYTES: usize = 200;
/// Maximum of `service.limit`.
const MAX_LIMIT: usize = 1_000_000;

/// A complete `service.health`.
const HEALTH_HINT: &str = "write health = { http = \"/healthz\" }, { grpc = \"\" } or { tcp = true }";

/// A user of this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum User {
    /// User id.
    Id(u32),
    /// User name, looked up when the node starts.
    Name(String),
}

impl User {
    /// The user id on this host; `None` if there is no user of that name.
    #[must_use]
    pub fn uid(&self) -> Option<u32> {
        match self {
            Self::Id(id) => Some(*id),
            Self::Name(name) => unistd::User::from_name(name).ok().flatten().map(|user| user.uid.as_raw()),
        }
    }
}

pub(crate) fn protocol() -> Type<Protocol> {
    Type::new(types::listed(Protocol::ALL.iter().map(|protocol| protocol.as_str())), read::protocol)
}

pub(crate) fn weight() -> Type<u32> {
    types::integer(1..=10_000)
}

pub(crate) fn limit() -> Type<ConcurrencyLimit> {
    Type::new(format!("`\"adaptive\"`, `\"off\"` or 1 to {MAX_LIMIT}"), read_limit)
}

/// An address that a client can connect to.
pub(crate) fn local_address(raw: &Raw) -> Read<SocketAddr> {
    let address = read::address_or(raw, Ipv4Addr::LOCALHOST)?;
    if address.ip().is_unspecified() {
        let ip = if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
        let meant = SocketAddr::new(ip, address.port());
        return Err(invalid(format!("{address} is no address to connect to"), did_you_mean(&meant)));
    }
    Ok(address)
}

fn read_limit(raw: &Raw) -> Read<ConcurrencyLimit> {
    read::or_off(raw, ConcurrencyLimit::Off, "is no limit", |raw| match &raw.value {
        Value::Text(text) if text == "adaptive" => Ok(ConcurrencyLimit::default()),
        Value::Integer(_) => {
            let limit = read::integer(raw, &(1..=MAX_LIMIT))?;
            Ok(ConcurrencyLimit::Fixed(u32::try_from(limit).unwrap_or(u32::MAX)))
        }
        Value::Text(text) if suggest::count(text).is_some_and(|count| count > 0) => {
            let meant = suggest::count(text).unwrap_or_default();
            Err(invalid("is no limit", format!("did you mean {meant}, without quotes?")))
        }
        _ => Err(invalid("is no limit", "write \"adaptive\", \"off\", or how many requests it serves at a time")),
    })
}

pub(crate) fn split_by(raw: &Raw) -> Read<SplitBy> {
    const HINT: &str = "write \"cookie:NAME\", \"header:NAME\" or \"caller\", or several with commas between them";
    let keys = text(raw)?;
    if keys.len() > MAX_LABEL_BYTES {
        return Err(invalid(format!("has {} bytes", keys.len()), format!("write at most {MAX_LABEL_BYTES}")));
    }
    keys.parse().map_err(|error: SplitByError| invalid(error.to_string(), HINT))
}

pub(crate) fn labels(raw: &Raw) -> Read<BTreeMap<String, String>> {
    const HINT: &str = "write labels = { version = \"v1\" }";
    let Value::Table(table) = &raw.value else {
        return Err(invalid(format!("expected a table, found {}", raw.value.kind()), HINT));
    };
    if table.len() > MAX_LABELS {
        return Err(invalid(format!("has {} labels", table.len()), format!("at most {MAX_LABELS} are carried")));
    }
    let label = |(key, raw): (&String, &Raw)| {
        let value = text(raw).map_err(|Invalid { cause, .. }| invalid(format!("'{key}': {cause}"), HINT))?;
        if key.len() + value.len() > MAX_LABEL_BYTES || key.chars().chain(value.chars()).any(char::is_control) {
            let cause = format!("'{key}' is too long or has control characters");
            return Err(invalid(cause, format!("a label has at most {MAX_LABEL_BYTES} bytes with its value")));
        }
        Ok((key.clone(), value.to_owned()))
    };
    table.iter().map(label).collect()
}

pub(crate) fn user(raw: &Raw) -> Read<User> {
    let number = match &raw.value {
        Value::Integer(number) => Some(*number),
        _ => text(raw)?.parse().ok(),
    };
    match number {
        // The system uses the highest id for "no user".
        Some(id) => match u32::try_from(id) {
            Ok(id) if id != u32::MAX => Ok(User::Id(id)),
            _ => Err(invalid(format!("{id} is no user"), "write a user's name or number, such as \"web\" or 1000")),
        },
        None => Ok(User::Name(text(raw)?.to_owned())),
    }
}

/// A path within the hierarchy of control groups.
pub(crate) fn cgroup(raw: &Raw) -> Read<PathBuf> {
    const HINT: &str = "write it as `systemctl show -p ControlGroup UNIT` does, such as \"/system.slice/web.service\"";
    let text = text(raw)?;
    let path = Path::new(text);
    let plain = path.components().all(|part| matches!(part, Component::RootDir | Component::Normal(_)));
    if text.starts_with("/sys/fs/cgroup") {
        let within = text.trim_start_matches("/sys/fs/cgroup");
        return Err(invalid(format!("'{text}' is a path of files"), did_you_mean(&within)));
    }
    if !path.is_absolute() || !plain || path.components().count() < 2 {
        return Err(invalid(format!("'{text}' is no control group"), HINT));
    }
    Ok(path.components().collect())
}

/// A gRPC service; empty for the whole server.
pub(crate) fn grpc_service(raw: &Raw) -> Read<String> {
    match &raw.value {
        Value::Text(name) => Ok(name.clone()),
        other => Err(invalid(format!("expected text, found {}", other.kind()), HEALTH_HINT)),
    }
}

/// A health check has exactly one of `http`, `grpc` and `tcp`, which is the last of them.
#[allow(clippy::ref_option, clippy::trivially_copy_pass_by_ref, reason = "checks of keys take a reference")]
pub(crate) fn check_probes(section: &Section<'_>, tcp: &Option<bool>) {
    match ["http", "grpc", "tcp"].into_iter().filter(|probe| section.is_set(probe)).count() {
        0 => section.report("http", "is missing, and so are grpc and tcp", HEALTH_HINT),
        1 if *tcp == Some(false) => section.report("tcp", "leaves nothing to check", "leave health out"),
        1 => {}
        _ => section.report("http", "stands beside another kind of check", HEALTH_HINT),
    }
}

pub(crate) fn url_path(raw: &Raw) -> Read<String> {
    let text = text(raw)?;
    let plain = text.starts_with('/') && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#');
    if plain { Ok(text.to_owned()) } else { Err(invalid(format!("'{text}' is no path"), "such as \"/healthz\"")) }
}
