//! `[service.health]`: the active health check of a port.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use http::uri::Authority;
use http::{HeaderName, HeaderValue};
use serde_json::json;

use super::raw::{Raw, Value};
use super::read::{Read, invalid, text};
use super::schema::{Section, Type, keys};
use super::{read, schema};

/// Examples of a valid `service.health`.
const HEALTH_HINT: &str = "write health = { http = \"/healthz\" }, { grpc = \"\" } or { tcp = true }";

/// Headers that describe the connection or the body, which the check determines.
const RESERVED_HEADERS: [&str; 7] =
    ["connection", "content-length", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade"];

keys! {
    /// `[service.health]`: an active health check.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Health {
        /// Send `GET` for this path, such as `/healthz`. Status codes 2xx and 3xx are healthy.
        http: Option<String> = Type::new("path", read_url_path).optional("none");
        /// Call `grpc.health.v1.Health/Check` for this service, `""` for the whole server. `SERVING` is healthy.
        grpc: Option<String> = Type::new("string", read_grpc_service).optional("none");
        /// Open a connection. An accepted connection is healthy.
        tcp: Option<bool> = Type::new("`true`", read::boolean).optional("none").check(check_probes);
        /// Send the check to this port of the program's host. The program's own port must accept connections too.
        port: Option<u16> = schema::port().optional("that of the program");
        /// `Host` of an `http` check, or `:authority` of a `grpc` check.
        host: Option<String> = Type::new("string", read_host)
            .optional("the checked address")
            .check(|section, _| require_request(section, "host"));
        /// Additional request headers, such as `{ authorization = "Bearer TOKEN" }`.
        headers: Vec<(HeaderName, HeaderValue)> = Type::new("table of strings", read_headers)
            .secret()
            .or_empty()
            .check(|section, _| require_request(section, "headers"));
        /// Refuse and close calls while the check fails. See [Strict health checks](#strict-health-checks).
        strict: bool = schema::boolean().default(false);
        /// Time between checks, with 10 % jitter. An unhealthy endpoint is checked at least twice a second.
        interval: Duration = schema::duration().default("2s");
        /// Timeout of a check.
        timeout: Duration = schema::duration().default("1s");
        /// Consecutive successes that make an endpoint healthy.
        healthy: u32 = schema::integer(1..=100).default(2);
        /// Consecutive failures that make an endpoint unhealthy. After the first failure, the next checks follow at once.
        unhealthy: u32 = schema::integer(1..=100).default(3);
    }
}

/// The keys of `[service.health]` for its short form in options and labels: a path, `tcp` or `grpc`.
#[must_use]
pub fn probe_keys(check: &str) -> serde_json::Value {
    match check {
        "tcp" => json!({"tcp": true}),
        "grpc" => json!({"grpc": ""}),
        path => json!({"http": path}),
    }
}

/// The request of a health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Probe {
    /// GET of this path; 2xx and 3xx are healthy.
    Http(String),
    /// `grpc.health.v1.Health/Check` of this service; empty: of the server.
    Grpc(String),
    /// An accepted connection is healthy.
    Tcp,
}

impl Health {
    /// The request of this check. Exactly one of `http`, `grpc` and `tcp` is set.
    #[must_use]
    pub fn probe(&self) -> Probe {
        match self {
            Self { http: Some(path), .. } => Probe::Http(path.clone()),
            Self { grpc: Some(service), .. } => Probe::Grpc(service.clone()),
            _ => Probe::Tcp,
        }
    }

    /// Whether a result of this check is also one of `other`.
    #[must_use]
    pub fn has_same_request(&self, other: &Self) -> bool {
        self.probe() == other.probe()
            && self.port == other.port
            && self.host == other.host
            && self.headers == other.headers
    }

    /// Lets other nodes notice that another check applies. Never 0. Headers are left out, since they may be secrets.
    #[must_use]
    pub fn fingerprint(&self) -> u32 {
        let mut hasher = DefaultHasher::new();
        (&self.http, &self.grpc, self.port, &self.host).hash(&mut hasher);

        // The upper 32 bits of the hash, with 0 replaced by 1.
        u32::try_from(hasher.finish() >> 32).unwrap_or_default().max(1)
    }
}

/// A gRPC service; empty for the whole server.
fn read_grpc_service(raw: &Raw) -> Read<String> {
    match &raw.value {
        Value::Text(name) => Ok(name.clone()),
        other => Err(invalid(format!("expected text, found {}", other.kind()), HEALTH_HINT)),
    }
}

/// Checks that exactly one of `http`, `grpc` and `tcp` is set. Runs at `tcp`, which is read last.
#[allow(clippy::ref_option, clippy::trivially_copy_pass_by_ref, reason = "checks of keys take a reference")]
fn check_probes(section: &Section<'_>, tcp: &Option<bool>) {
    match ["http", "grpc", "tcp"].into_iter().filter(|probe| section.is_set(probe)).count() {
        0 => section.report("http", "is missing, and so are grpc and tcp", HEALTH_HINT),
        1 if *tcp == Some(false) => section.report("tcp", "leaves nothing to check", "remove health"),
        1 => {}
        _ => section.report("http", "cannot be combined with another kind of check", HEALTH_HINT),
    }
}

fn read_url_path(raw: &Raw) -> Read<String> {
    let text = text(raw)?;
    let is_valid = text.starts_with('/') && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#');
    if is_valid {
        Ok(text.to_owned())
    } else {
        Err(invalid(format!("'{text}' is not a path"), "write a path such as \"/healthz\""))
    }
}

fn require_request(section: &Section<'_>, key: &str) {
    if section.is_set(key) && section.is_set("tcp") {
        section.report(key, "has no effect on a tcp check", "remove it, or check with http or grpc");
    }
}

fn read_host(raw: &Raw) -> Read<String> {
    let text = text(raw)?;
    if text.contains('@') || text.parse::<Authority>().is_err() {
        return Err(invalid("is not a host", "write a name such as \"shop.example.com\""));
    }
    Ok(text.to_owned())
}

/// Errors do not repeat values, which may be secrets.
fn read_headers(raw: &Raw) -> Read<Vec<(HeaderName, HeaderValue)>> {
    const HINT: &str = "write headers = { authorization = \"Bearer TOKEN\" }";
    let Value::Table(table) = &raw.value else {
        return Err(invalid(format!("expected a table, found {}", raw.value.kind()), HINT));
    };

    let header = |(key, raw): (&String, &Raw)| {
        let name = HeaderName::try_from(key).map_err(|_| invalid(format!("'{key}' is not a header name"), HINT))?;
        if name == http::header::HOST {
            return Err(invalid("cannot set 'host'", "use the key host of the check"));
        }
        if RESERVED_HEADERS.contains(&name.as_str()) {
            return Err(invalid(format!("cannot set '{name}'"), "remove this header"));
        }

        let value = text(raw).ok().and_then(|text| HeaderValue::try_from(text.trim()).ok());
        let mut value = value.ok_or_else(|| invalid(format!("'{key}' has an invalid value"), HINT))?;
        value.set_sensitive(true);
        Ok((name, value))
    };
    table.iter().map(header).collect()
}

#[cfg(test)]
mod tests {
    use crate::tests::Files;

    fn files(keys: &str) -> Files {
        Files::new(&format!("[[service]]\nname = 'db'\naddress = '127.0.0.1:5432'\nhealth = {{ {keys} }}"))
    }

    #[test]
    fn invalid_host_or_header_is_refused_without_its_value() {
        for (keys, error) in [
            ("tcp = true, host = 'db'", "has no effect on a tcp check"),
            ("http = '/', host = 'me:secret@db'", "is not a host"),
            ("http = '/', headers = { Host = 'db' }", "use the key host"),
            ("http = '/', headers = { content-length = '1' }", "cannot set 'content-length'"),
            ("http = '/', headers = { 'a b' = 'secret' }", "is not a header name"),
            (r#"http = '/', headers = { key = "secret\r\nmore: 1" }"#, "has an invalid value"),
        ] {
            let errors = files(keys).errors();
            assert!(errors.contains(error) && !errors.contains("secret"), "{errors}");
        }
    }

    #[test]
    fn header_values_are_not_shown() {
        let loaded = files("http = '/', headers = { key = 'secret' }").load().unwrap();
        assert!(!format!("{:?} {:?}", loaded.values, loaded.config).contains("secret"));
    }
}
