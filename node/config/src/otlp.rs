//! The export over OTLP: readers of its keys, the `OTEL_*` variables, and the collector of each signal that follows from them.

use std::path::PathBuf;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Uri};

use super::problem::{ConfigProblem, Key, Location, Source};
use super::raw::{Raw, Value};
use super::read::{self, Read, invalid};

/// Default of `OTEL_EXPORTER_OTLP_TIMEOUT`.
const VARIABLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A kind of data that OTLP carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// Spans of sampled requests.
    Traces,
    /// The series of `/metrics`.
    Metrics,
    /// Log lines of programs.
    Logs,
}

impl Signal {
    pub(crate) const ALL: [Self; 3] = [Self::Traces, Self::Metrics, Self::Logs];

    /// Name in keys and paths.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Traces => "traces",
            Self::Metrics => "metrics",
            Self::Logs => "logs",
        }
    }

    const fn grpc_path(self) -> &'static str {
        match self {
            Self::Traces => "/opentelemetry.proto.collector.trace.v1.TraceService/Export",
            Self::Metrics => "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export",
            Self::Logs => "/opentelemetry.proto.collector.logs.v1.LogsService/Export",
        }
    }
}

/// Transport of OTLP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OtlpProtocol {
    /// Protobuf over HTTP/1.1.
    Http,
    /// gRPC.
    Grpc,
}

pub(crate) const PROTOCOLS: &[(&str, OtlpProtocol)] =
    &[("http/protobuf", OtlpProtocol::Http), ("grpc", OtlpProtocol::Grpc)];

/// The receiver of one signal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Collector {
    /// The signal that this collector receives.
    pub signal: Signal,
    /// URL of the requests: `http` or `https`, a host, no user.
    pub url: Uri,
    /// Transport.
    pub protocol: OtlpProtocol,
    /// Additional headers of each request.
    pub headers: Vec<(HeaderName, HeaderValue)>,
    /// Maximum time for one request.
    pub timeout: Duration,
    /// PEM file with the roots for `https`; `None`: those of the system.
    pub ca: Option<PathBuf>,
}

/// The export in effect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Otlp {
    /// At most one collector for each signal.
    pub collectors: Vec<Collector>,
    /// Attributes of the resource. A later one overrides an earlier one.
    pub attributes: Vec<(String, String)>,
    /// Interval of metrics.
    pub interval: Duration,
}

impl Otlp {
    /// Builds the export from `[telemetry]` and the `OTEL_*` variables.
    ///
    /// With `telemetry.otlp`, the variables of exporters are ignored: they are meant for another collector, and may hold its
    /// secrets. An invalid variable is only a warning, since other programs share the environment.
    pub(crate) fn new(keys: &crate::Telemetry, env: &[(String, String)], warnings: &mut Vec<ConfigProblem>) -> Self {
        let mut variables = Variables { env, warnings };
        let signals = keys.otlp_signals.as_deref();
        let mut otlp = Self { interval: keys.otlp_interval, ..Self::default() };
        for signal in Signal::ALL.into_iter().filter(|signal| signals.is_none_or(|signals| signals.contains(signal))) {
            let collector = match &keys.otlp {
                // Without `otlp_signals`, the keys export only traces.
                Some(_) if signals.is_none() && signal != Signal::Traces => None,
                Some(url) => Some(of_keys(keys, url, signal)),
                None => variables.collector(signal).ok().flatten(),
            };
            otlp.collectors.extend(collector);
        }

        if otlp.collectors.is_empty() {
            return otlp;
        }
        if let (None, Ok(Some(interval))) = (&keys.otlp, variables.read("OTEL_METRIC_EXPORT_INTERVAL", milliseconds)) {
            otlp.interval = interval;
        }

        let attributes = variables.read("OTEL_RESOURCE_ATTRIBUTES", |raw| encoded_pairs(raw, attribute));
        otlp.attributes = attributes.ok().flatten().unwrap_or_default();
        otlp.attributes.extend_from_slice(&keys.otlp_attributes);
        otlp
    }
}

fn of_keys(keys: &crate::Telemetry, base: &Uri, signal: Signal) -> Collector {
    let protocol = keys.otlp_protocol;
    let port = (base.scheme_str() == Some("http")).then_some(if protocol == OtlpProtocol::Grpc { 4317 } else { 4318 });
    // Other products expect the full path, so it is accepted, too.
    let path = base.path().trim_end_matches('/');
    let path = format!("{}/v1/{}", path.strip_suffix("/v1/traces").unwrap_or(path), signal.as_str());
    let url = request_url(base, port, if protocol == OtlpProtocol::Grpc { signal.grpc_path() } else { &path });

    let headers = keys.otlp_headers.clone();
    let ca = keys.otlp_ca.clone();
    Collector { signal, url, protocol, headers, timeout: keys.otlp_timeout, ca }
}

fn request_url(base: &Uri, default_port: Option<u16>, path: &str) -> Uri {
    let port = base.port_u16().or(default_port).map_or_default(|port| format!(":{port}"));
    let url = format!("{}://{}{port}{path}", base.scheme_str().unwrap_or("http"), base.host().unwrap_or_default());
    url.parse().unwrap_or_else(|_| base.clone())
}

/// The variables of the specification "OpenTelemetry Protocol Exporter".
struct Variables<'a> {
    env: &'a [(String, String)],
    warnings: &'a mut Vec<ConfigProblem>,
}

/// An invalid variable, for which there is a warning.
struct Reported;

impl Variables<'_> {
    fn collector(&mut self, signal: Signal) -> Result<Option<Collector>, Reported> {
        let upper = signal.as_str().to_ascii_uppercase();
        let is_disabled = self.value("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let exporters = self.value(&format!("OTEL_{upper}_EXPORTER")).unwrap_or("otlp");
        if is_disabled || !exporters.split(',').any(|exporter| exporter.trim() == "otlp") {
            return Ok(None);
        }

        // The name of the variable for each option: that of this signal if it is set, else the common one.
        let [endpoint, protocol, headers, timeout, ca] = ["ENDPOINT", "PROTOCOL", "HEADERS", "TIMEOUT", "CERTIFICATE"]
            .map(|option| {
                let own = format!("OTEL_EXPORTER_OTLP_{upper}_{option}");
                if self.value(&own).is_some() { own } else { format!("OTEL_EXPORTER_OTLP_{option}") }
            });

        let Some(base) = self.read(&endpoint, url)? else { return Ok(None) };
        let protocol = self.read(&protocol, self::protocol)?.unwrap_or(OtlpProtocol::Http);
        let path = match protocol {
            OtlpProtocol::Grpc => signal.grpc_path().to_owned(),
            // The variable of one signal has the complete URL. The common variable has a base, to which the signal's path is
            // added.
            OtlpProtocol::Http if endpoint.contains(&upper) => base.path().to_owned(),
            OtlpProtocol::Http => format!("{}/v1/{}", base.path().trim_end_matches('/'), signal.as_str()),
        };
        Ok(Some(Collector {
            signal,
            url: request_url(&base, None, &path),
            protocol,
            headers: self.read(&headers, |raw| encoded_pairs(raw, header))?.unwrap_or_default(),
            timeout: self.read(&timeout, time_limit)?.unwrap_or(VARIABLE_TIMEOUT),
            ca: self.read(&ca, read::path)?,
        }))
    }

    /// An empty variable counts as not set.
    fn value(&self, name: &str) -> Option<&str> {
        self.env
            .iter()
            .find(|(known, _)| known == name)
            .map(|(_, value)| value.trim())
            .filter(|value| !value.is_empty())
    }

    fn read<T>(&mut self, name: &str, read: impl Fn(&Raw) -> Read<T>) -> Result<Option<T>, Reported> {
        let Some(value) = self.value(name) else { return Ok(None) };
        let location = Location { source: Source::Env(name.into()), line: None };
        let raw = Raw { location: location.clone(), index: 0, value: Value::Text(value.to_owned()) };
        read(&raw).map(Some).map_err(|error| {
            let warning = Key { path: String::new(), location }.problem(error.message, error.hint);
            if !self.warnings.contains(&warning) {
                self.warnings.push(warning);
            }
            Reported
        })
    }
}

pub(crate) fn url(raw: &Raw) -> Read<Uri> {
    const HINT: &str = "write the collector's address, such as \"http://127.0.0.1:4318\"";
    if read::is_off(raw) {
        return Err(invalid("is not a URL", "remove the key to send nothing"));
    }
    let text = read::text(raw)?;
    let uri: Uri = text.parse().map_err(|_| invalid(format!("'{text}' is not a URL"), HINT))?;
    match uri.scheme_str() {
        Some("http" | "https") if uri.host().is_some_and(|host| !host.is_empty()) => Ok(uri),
        _ => Err(invalid(format!("'{text}' is not an http URL"), HINT)),
    }
}

pub(crate) fn protocol(raw: &Raw) -> Read<OtlpProtocol> {
    read::choice(raw, PROTOCOLS, "is not a supported protocol", "write \"http/protobuf\" or \"grpc\"")
}

pub(crate) fn signal(text: &str) -> Read<Signal> {
    let names = Signal::ALL.map(Signal::as_str);
    let hint = "write \"traces\", \"metrics\" or \"logs\"";
    let found = Signal::ALL.into_iter().find(|signal| signal.as_str() == text);
    found.ok_or_else(|| read::unknown_word("is not a signal", text, &names, hint))
}

/// Parses `NAME=VALUE`. Errors do not repeat the text, which may be a secret.
pub(crate) fn attribute(text: &str) -> Read<(String, String)> {
    let pair = text.split_once('=').filter(|(name, _)| !name.trim().is_empty());
    let (name, value) = pair.ok_or_else(|| invalid("is not NAME=VALUE", "write \"tenant=shop\""))?;
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}

pub(crate) fn header(text: &str) -> Read<(HeaderName, HeaderValue)> {
    let (name, value) = attribute(text)?;
    let (Ok(name), Ok(mut value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) else {
        return Err(invalid("is not a valid header", "write \"authorization=Bearer TOKEN\""));
    };
    value.set_sensitive(true);
    Ok((name, value))
}

fn milliseconds(raw: &Raw) -> Read<Duration> {
    read::integer(raw, &(1..=86_400_000)).map(|number| Duration::from_millis(number as u64))
}

/// Reads a timeout in milliseconds, where 0 means no limit.
fn time_limit(raw: &Raw) -> Read<Duration> {
    let millis = read::integer(raw, &(0..=86_400_000))?;
    Ok(if millis == 0 { Duration::MAX } else { Duration::from_millis(millis as u64) })
}

/// `a=1,b=2` with percent-encoding, as in W3C Baggage.
fn encoded_pairs<T>(raw: &Raw, read: fn(&str) -> Read<T>) -> Read<Vec<T>> {
    read::list(raw)?.into_iter().map(|pair| read(&percent_decoded(pair))).collect()
}

fn percent_decoded(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Files;

    fn otlp(keys: &str, env: &[(&str, &str)]) -> (Otlp, Vec<ConfigProblem>) {
        let keys = Files::new(&format!("[telemetry]\n{keys}")).load().unwrap().config.telemetry;
        let env: Vec<_> = env.iter().map(|(name, value)| (format!("OTEL_{name}"), (*value).to_owned())).collect();
        let mut warnings = Vec::new();
        (Otlp::new(&keys, &env, &mut warnings), warnings)
    }

    fn urls(otlp: &Otlp) -> Vec<String> {
        otlp.collectors.iter().map(|collector| collector.url.to_string()).collect()
    }

    #[test]
    fn url_alone_sends_only_traces_and_ignores_variables() {
        let env = [("EXPORTER_OTLP_LOGS_ENDPOINT", "http://other"), ("EXPORTER_OTLP_HEADERS", "key=secret")];
        for (url, expected) in [
            ("http://me:secret@collector", "http://collector:4318/v1/traces"),
            ("http://[::1]:9/base/", "http://[::1]:9/base/v1/traces"),
            ("http://localhost:4318/base/v1/traces/", "http://localhost:4318/base/v1/traces"),
            ("https://collector", "https://collector/v1/traces"),
        ] {
            let (otlp, _) = otlp(&format!("otlp = '{url}'"), &env);
            assert_eq!((urls(&otlp), otlp.collectors[0].headers.len()), (vec![expected.to_owned()], 0));
        }
    }

    #[test]
    fn variable_of_a_signal_overrides_the_general_one() {
        let env = [
            ("EXPORTER_OTLP_ENDPOINT", "http://all/base/"),
            ("EXPORTER_OTLP_TRACES_ENDPOINT", "http://traces:1"),
            ("EXPORTER_OTLP_METRICS_ENDPOINT", ""),
            ("EXPORTER_OTLP_METRICS_TIMEOUT", "250"),
            ("EXPORTER_OTLP_HEADERS", "authorization=Basic%20YQ==, rate=5%"),
            ("LOGS_EXPORTER", "none"),
        ];
        let (otlp, warnings) = otlp("", &env);
        assert_eq!(urls(&otlp), ["http://traces:1/", "http://all/base/v1/metrics"]);
        let Collector { headers, timeout, .. } = &otlp.collectors[1];
        assert!(headers[0].1 == "Basic YQ==" && headers[1].1 == "5%" && !format!("{otlp:?}").contains("YQ"));
        assert_eq!((timeout.as_millis(), warnings), (250, vec![]));
    }

    #[test]
    fn timeout_of_zero_is_no_limit() {
        let (otlp, warnings) = otlp("", &[("EXPORTER_OTLP_ENDPOINT", "http://a"), ("EXPORTER_OTLP_TIMEOUT", "0")]);
        assert_eq!((otlp.collectors[0].timeout, warnings), (Duration::MAX, vec![]));
    }

    #[test]
    fn invalid_variable_is_one_warning_and_nothing_is_sent() {
        let (otlp, warnings) = otlp("", &[("EXPORTER_OTLP_ENDPOINT", "http://a"), ("EXPORTER_OTLP_HEADERS", "secret")]);
        assert_eq!((otlp.collectors.len(), warnings.len(), &*warnings[0].cause), (0, 1, "is not NAME=VALUE"));
    }

    #[test]
    fn headers_are_not_shown() {
        let loaded = Files::new("[telemetry]\notlp_headers = ['key=secret']").load().unwrap();
        assert!(!format!("{:?}", loaded.values).contains("secret"));
    }
}
