use std::fs;
use std::net::TcpStream;
use std::process::Command;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use starling_launcher::{Process, free_address, loopback_address, metric, wait_until};

use crate::services::{self, SPAN, TIMEOUT, TRACE};

const HERE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/programs");

/// Runs a script of this directory with the packages of OpenTelemetry.
pub(crate) fn python(script: &str) -> Command {
    let installed = Command::new(format!("{HERE}/install.sh")).output().unwrap();
    assert!(installed.status.success(), "{}", String::from_utf8_lossy(&installed.stderr));

    let mut command = Command::new(String::from_utf8(installed.stdout).unwrap().trim());
    command.arg(format!("{HERE}/{script}"));
    command
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn attribute<'a>(holder: &'a Value, key: &str) -> &'a Value {
    list(&holder["attributes"]).find(|one| one["key"] == key).map_or(&Value::Null, |one| &one["value"]["stringValue"])
}

/// The records that have come over a protocol. `kind`: `Spans`, `Metrics` or `Logs`.
fn received(receiver: &Process, protocol: &str, kind: &str, field: &str, service: &str) -> Vec<Value> {
    let mut records = Vec::new();
    for request in receiver.log().lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
        assert_eq!(request["authorization"], "Bearer token");
        for group in list(&request[format!("resource{kind}")]).filter(|_| request["protocol"] == protocol) {
            let resource = ["team", "service.name"].map(|key| attribute(&group["resource"], key));
            assert_eq!(resource, ["shop", service]);
            records.extend(list(&group[format!("scope{kind}")][0][field]).cloned());
        }
    }
    records
}

#[test]
fn all_signals_arrive_over_grpc_by_keys_and_over_http_by_variables() {
    let (dir, ip) = (tempfile::tempdir().unwrap(), loopback_address().unwrap());
    let [http, grpc] = [(); 2].map(|()| free_address(ip).unwrap());
    let [certificate, key, log] = ["certificate.pem", "key.pem", "program.log"].map(|name| dir.path().join(name));
    let issued = rcgen::generate_simple_self_signed([ip.to_string()]).unwrap();
    fs::write(&certificate, issued.cert.pem()).unwrap();
    fs::write(&key, issued.signing_key.serialize_pem()).unwrap();
    fs::write(&log, "").unwrap();
    let mut command = python("receiver.py");
    command.args([http.to_string(), grpc.to_string()]).args([&certificate, &key]);
    let receiver = Process::start(&mut command, "receiver", &dir.path().join("received")).unwrap();
    wait_until(TIMEOUT, "the receiver listens", || TcpStream::connect(http).is_ok());

    let endpoint = format!("http://{http}");
    let env = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &*endpoint),
        ("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20token"),
        ("OTEL_RESOURCE_ATTRIBUTES", "team=shop"),
        ("OTEL_METRIC_EXPORT_INTERVAL", "2000"),
    ];
    let mut plan = services::plan();
    let keys = format!(
        "[telemetry]\notlp = 'https://{grpc}'\notlp_protocol = 'grpc'\notlp_signals = ['traces', 'metrics', 'logs']\n\
         otlp_headers = ['authorization=Bearer token']\notlp_attributes = ['team=shop']\notlp_interval = '2s'\notlp_ca = '{}'",
        certificate.display()
    );
    plan.caller.merge(&keys).unwrap();
    for node in [&mut plan.caller, &mut plan.server] {
        let address = free_address(node.ip()).unwrap().to_string();
        node.service("worker", &address).set("log", log.to_str().unwrap());
    }
    let pair = plan.start(&env).unwrap();

    services::call(&pair, "orders", "/", &[&format!("b3: {TRACE}-{SPAN}-1")]);
    let line = json!({ "level": "error", "message": "out of stock", "trace_id": TRACE }).to_string();
    fs::write(
        &log,
        [&b"bad \xff\xfe"[..], "€".repeat(30_000).as_bytes(), &vec![0xff; 60_000], line.as_bytes(), b""].join(&b'\n'),
    )
    .unwrap();

    let trace = BASE64_STANDARD.encode(u128::from_str_radix(TRACE, 16).unwrap().to_be_bytes());
    let mut parent = json!(BASE64_STANDARD.encode(u64::from_str_radix(SPAN, 16).unwrap().to_be_bytes()));
    for (node, protocol, side) in [(&pair.caller.node, "grpc", "client"), (&pair.server.node, "http", "server")] {
        let wait_for = |kind: &str, field: &str, service: &str, is_last: &dyn Fn(&Value) -> bool| {
            let mut records = Vec::new();
            wait_until(TIMEOUT, &format!("{kind} over {protocol}"), || {
                records = received(&receiver, protocol, kind, field, service);
                records.iter().any(is_last)
            });
            (records.iter().find(|record| is_last(record)).unwrap().clone(), records)
        };
        let (span, _) = wait_for("Spans", "spans", "starling", &|span| span["traceId"] == trace);
        assert_eq!((&span["name"], &span["parentSpanId"]), (&json!("GET orders"), &parent));
        parent = span["spanId"].clone();

        let name = format!("http.{side}.request.duration");
        let (duration, metrics) = wait_for("Metrics", "metrics", "starling", &|metric| metric["name"] == name);
        let point = &duration["histogram"]["dataPoints"][0];
        for holder in [&span, point] {
            assert_eq!(["http.request.method", "server.address"].map(|key| attribute(holder, key)), ["GET", "orders"]);
            for key in ["http.response.status_code", "server.port"] {
                assert!(
                    list(&holder["attributes"]).any(|one| one["key"] == key && one["value"]["intValue"].is_string()),
                    "{key}"
                );
            }
        }

        let counts: Vec<u64> =
            list(&point["bucketCounts"]).map(|count| count.as_str().unwrap().parse().unwrap()).collect();
        assert_eq!((counts.len(), counts.iter().sum::<u64>()), (list(&point["explicitBounds"]).count() + 1, 1));
        assert_eq!(
            [&duration["unit"], &point["count"], attribute(point, "starling.destination")],
            ["s", "1", "orders"]
        );
        assert_eq!(point["exemplars"][0]["traceId"], trace);
        assert!(
            metrics.iter().any(|metric| metric["name"] == "starling.requests" && metric["sum"]["isMonotonic"] == true)
        );

        let (line, lines) = wait_for("Logs", "logRecords", "worker", &|line| line["traceId"] == trace);
        assert_eq!(line["severityNumber"], "SEVERITY_NUMBER_ERROR");
        let texts: Vec<_> = lines.iter().map(|line| line["body"]["stringValue"].as_str().unwrap()).collect();
        assert_eq!((texts.len(), texts[0]), (4, "bad \u{fffd}\u{fffd}"));
        assert!(texts[1].starts_with('€') && texts.iter().all(|text| text.len() <= 64 << 10));
        wait_until(TIMEOUT, "the lines are counted", || {
            metric(&node.get("/metrics").unwrap(), "starling_log_records_exported_total", &[]) == Some(4)
        });
    }
}
