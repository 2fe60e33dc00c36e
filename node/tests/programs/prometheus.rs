use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::Command;

use serde_json::{Value, json};
use starling_launcher::{Process, free_address, wait_until};

use crate::services::{self, SPAN, TIMEOUT, TRACE, curl};

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/prometheus");
const RULES: &str = include_str!("../../../deploy/prometheus/starling.rules.yml");
const ALERTS: &str = include_str!("../../../deploy/prometheus/starling.alerts.yml");
const DASHBOARD: &str = include_str!("../../../deploy/grafana/starling.json");
const REFERENCE: &str = include_str!("../../../docs/reference/metrics.md");

fn promtool(configure: impl FnOnce(&mut Command) -> &mut Command) {
    let output = configure(&mut Command::new("promtool")).output().expect("promtool: run .ci/install");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "{text}");
}

fn names<'a>(text: &'a str, key: &'a str) -> impl Iterator<Item = &'a str> {
    text.lines().filter_map(move |line| line.trim().strip_prefix(key)?.split(' ').next())
}

fn api(prometheus: SocketAddr, path: &str, query: &str) -> Value {
    let body = curl(&format!("http://{prometheus}/api/v1/{path}"), &["--data-urlencode", &format!("query={query}")]);
    serde_json::from_str::<Value>(&body).unwrap_or_default()["data"].take()
}

#[test]
fn every_alert_fires_and_none_on_healthy_values() {
    for alert in names(ALERTS, "- alert: ") {
        assert!(include_str!("alerts.yml").contains(&format!("\"{alert}\"")), "{alert} has no test");
    }
    promtool(|command| {
        command.args(["test", "rules", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/programs/alerts.yml")])
    });
}

#[test]
fn prometheus_has_data_for_rules_and_dashboard_and_alerts_on_first_failures() {
    let mut targets = Vec::new();
    let mut plan = services::plan();
    for node in [&mut plan.caller, &mut plan.server] {
        let target = free_address(node.ip()).unwrap().to_string();
        node.set("admin.listen", &*target);
        targets.push(target);
    }
    let pair = plan.start(&[]).unwrap();

    let config = json!({
        "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
        "rule_files": [format!("{FILES}/*.yml")],
        "scrape_configs": [{ "job_name": "starling", "static_configs": [{ "targets": targets }] }],
    });
    fs::write(pair.mesh.path("prometheus.yml"), config.to_string()).unwrap();
    let address = free_address(pair.caller.node.ip).unwrap();
    let mut command = Command::new("prometheus");
    command.current_dir(pair.mesh.path("")).args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]);
    command.arg("--enable-feature=exemplar-storage").arg(format!("--web.listen-address={address}"));
    let mut prometheus = Process::start(&mut command, "prometheus", &pair.mesh.path("prometheus.log"))
        .expect("prometheus: run .ci/install");
    let has_data = |query: &str| {
        let result = api(address, "query", query)["result"].take();
        result.as_array().into_iter().flatten().any(|series| series["value"][1] != "NaN")
    };
    let wait_for = |query: &str| wait_until(TIMEOUT, query, || has_data(query));

    services::call(&pair, "db", "/", &[]);
    services::call(&pair, "orders", "/", &[]);
    wait_for("count(starling_ready) == 2");
    services::call(&pair, "orders", "/", &[&format!("traceparent: 00-{TRACE}-{SPAN}-01")]);
    assert!(!has_data(r#"ALERTS{alertname=~"StarlingRequests.*|StarlingErrorBudgetBurns"}"#));

    // No scrape sees a part of the burst. `stock` had no request before.
    prometheus.stop();
    for service in ["orders", "stock", "orders", "stock"] {
        services::call(&pair, service, "/hang", &["starling-timeout: 50ms"]);
    }
    prometheus.cont();
    wait_for(r#"rate(starling_requests_total{dst="orders",direction="outbound",status_class="5xx"}[5m]) > 0"#);
    for alert in ["StarlingErrorBudgetBurns", "StarlingRequestsFail"] {
        wait_for(&format!(r#"count(ALERTS{{alertname="{alert}",alertstate="firing",dst=~"orders|stock"}}) == 2"#));
    }

    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let expressions = panels.filter_map(|panel| panel["targets"].as_array()).flatten().map(|target| &target["expr"]);
    for query in expressions.map(|query| query.as_str().unwrap()).chain(names(RULES, "- record: ")) {
        wait_for(&query.replace("$__rate_interval", "1m").replace("$service", ".*").replace("$node", ".*"));
    }
    wait_until(TIMEOUT, "the exemplar is stored", || {
        api(address, "query_exemplars", "starling_request_duration_seconds_bucket").to_string().contains(TRACE)
    });
    let rules = curl(&format!("http://{address}/api/v1/rules"), &[]);
    assert!(rules.contains(r#""health":"ok""#) && !rules.contains(r#""health":"err""#), "{rules}");

    let is_documented = |name: &str| ['`', '{'].iter().any(|end| REFERENCE.contains(&format!("`{name}{end}")));
    let words = ALERTS.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("starling_")).for_each(|name| assert!(is_documented(name), "{name}"));
    for target in &targets {
        let (url, file) = (format!("http://{target}/metrics"), pair.mesh.path("metrics"));
        let text = curl(&url, &[]);
        names(&text, "# TYPE ").for_each(|name| assert!(is_documented(name), "{name}"));
        fs::write(&file, text).unwrap();
        promtool(|command| command.args(["check", "metrics"]).stdin(File::open(&file).unwrap()));
        let text = curl(&url, &["-H", "accept: text/plain;q=0.5, application/openmetrics-text"]);
        assert!(text.ends_with("\n# EOF\n") && !text.contains("\n\n"));
        let mut families = BTreeSet::new();
        names(&text, "# TYPE ").for_each(|name| assert!(families.insert(name), "two families are called {name}"));
    }
}
