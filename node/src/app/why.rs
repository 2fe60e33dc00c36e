//! How requests for one service are treated, and who says so.

use std::time::Duration;

use starling_proto::{Breaker, Route};
use starling_routing::{Cluster, RoutePolicy};

use crate::admin::SettingReport;
use crate::config::{Defaults, status_codes};

/// All settings that hold for requests of this node to a service.
pub(super) fn settings(cluster: &Cluster, defaults: &Defaults) -> Vec<SettingReport> {
    let policy = cluster.policy();
    let says = |has: fn(&Route) -> bool| match cluster.declared_routes() {
        (wishes, _) if has(wishes) => "route",
        (_, declared) if has(declared) => "service",
        _ => "default",
    };
    let setting = |setting: &str, value: String, from: &str| SettingReport {
        setting: setting.to_owned(),
        value,
        from: from.to_owned(),
    };
    let time = |name: &str, value: Option<Duration>, default: Duration, has: fn(&Route) -> bool| {
        let from = if value.is_some() { says(has) } else { "defaults" };
        setting(name, duration(value.unwrap_or(default)), from)
    };
    let RoutePolicy { retry, retry_percent, hedge, balance, breaker, slow_start, priority, .. } = policy;
    let mut settings = vec![
        time("timeout", policy.timeout, defaults.timeout, |route| route.timeout.is_some()),
        time("try_timeout", policy.try_timeout, defaults.try_timeout, |route| route.try_timeout.is_some()),
        setting("retries", retry.retries.to_string(), says(|route| route.retries.is_some())),
        setting("retry_on", status_codes(&retry.on), says(|route| route.retry_on.is_some())),
        setting("repeatable", retry.repeatable.to_string(), says(|route| route.repeatable.is_some())),
        setting("retry_budget", retry_percent.to_string(), says(|route| route.retry_percent.is_some())),
        setting("hedge", hedge.to_string(), says(|route| route.hedge.is_some())),
        setting("balance", balance.as_str().to_owned(), says(|route| route.balance.is_some())),
        setting("breaker", breaker_text(*breaker), says(|route| route.breaker.is_some())),
        setting("slow_start", duration(*slow_start), says(|route| route.slow_start.is_some())),
        setting("priority", priority.as_str().to_owned(), says(|route| route.priority.is_some())),
    ];
    settings.extend(cluster.split_by().map(|keys| setting("split_by", keys.to_string(), "service")));
    settings
}

/// As a configuration writes it.
fn duration(time: Duration) -> String {
    match time.as_millis() {
        _ if time == Route::NO_TIMEOUT => "off".to_owned(),
        0 => "off".to_owned(),
        millis if millis.is_multiple_of(1_000) => format!("{}s", millis / 1_000),
        millis => format!("{millis}ms"),
    }
}

fn breaker_text(breaker: Breaker) -> String {
    let Breaker::On { failures, success_percent, open, open_max } = breaker else { return "off".to_owned() };
    let said = [
        failures.map(|failures| format!("failures = {failures}")),
        success_percent.map(|percent| format!("success = {percent}")),
        open.map(|open| format!("open = {:?}", duration(open))),
        open_max.map(|open| format!("open_max = {:?}", duration(open))),
    ];
    let said: Vec<_> = said.into_iter().flatten().collect();
    if said.is_empty() { "on".to_owned() } else { format!("{{ {} }}", said.join(", ")) }
}

#[cfg(test)]
mod tests {
    use starling_proto::RetryOn;

    use super::*;

    #[test]
    fn settings_are_told_as_they_would_be_written() {
        assert_eq!(duration(Duration::from_secs(90)), "90s");
        assert_eq!(duration(Duration::from_millis(1_500)), "1500ms");
        assert_eq!([Duration::ZERO, Route::NO_TIMEOUT].map(duration), ["off", "off"]);
        assert_eq!(status_codes(&RetryOn::try_new([503, 500], [14]).unwrap()), "[500, 503, \"unavailable\"]");
        let breaker = Breaker::On {
            failures: Some(3),
            success_percent: None,
            open: Some(Duration::from_secs(1)),
            open_max: None,
        };
        assert_eq!(breaker_text(breaker), "{ failures = 3, open = \"1s\" }");
        assert_eq!(breaker_text(Breaker::Off), "off");
    }
}
