//! The examples in `examples/chaos` whose programs dial each other directly.

use serde_json::Value;

use super::project::{Project, output_of};
use crate::examples::{assert_cleaned_up, example};

/// Runs an example with `up --exec`, and returns its result and its HTML report.
#[track_caller]
fn run(name: &str, scenario: &str, exit_code: i32) -> (Value, String) {
    let project = Project::new();
    let directory = example("chaos").join(name);

    let command = format!("starling chaos run '{}' -o json --report report.html", directory.join(scenario).display());
    let output = project.chaos(&["up", directory.join("services.yaml").to_str().unwrap(), "--exec", &command]);
    assert_eq!(output.status.code(), Some(exit_code), "{}{}", output.stdout, output.stderr);

    assert_cleaned_up(project.temporary.path());
    (serde_json::from_str(&output.stdout).unwrap(), project.read("report.html"))
}

/// The hosts on which the probe `role` has shown this text.
fn hosts_with_role<'r>(result: &'r Value, role: &str) -> Vec<&'r str> {
    let notes =
        result["output"].as_array().unwrap().iter().filter(|note| note["name"] == "role" && note["text"] == role);
    notes.map(|note| note["host"].as_str().unwrap()).collect()
}

#[test]
fn isolated_redis_primary_loses_acknowledged_writes() {
    let (result, report) = run("redis", "isolate-primary.yaml", 1);
    let primary = output_of(&result, "primary")[0];
    assert_eq!(result["checks"][0]["name"], "probe values: no lost writes");

    let lost = result["writes"][0]["lost"].as_array().unwrap();
    assert!(lost.iter().any(|write| write["host"] == primary && write["stored"] == false), "{result}");
    assert!(report.contains(&format!("<td>{}<td>", lost[0]["value"])));
    assert!(hosts_with_role(&result, "master").iter().any(|host| *host != primary), "{result}");
}

#[test]
fn isolated_etcd_leader_refuses_writes_and_loses_none() {
    let (result, report) = run("etcd", "isolate-leader.yaml", 0);
    let leader = output_of(&result, "leader")[0];

    let unknown = result["writes"][0]["unknown"].as_array().unwrap();
    assert!(unknown.iter().any(|write| write["host"] == leader), "{result}");
    assert!(report.contains(&format!("probe values on {leader}: failure at least 100%")));
    assert!(hosts_with_role(&result, "leader").iter().any(|host| *host != leader), "{result}");
}

#[test]
fn ping_measures_the_latency_between_zones() {
    let (result, _) = run("latency", "far-zones.yaml", 0);
    let fastest = |step: &str| -> f64 {
        let times = output_of(&result, step)[0].rsplit_once(" = ").unwrap().1;
        times.split('/').next().unwrap().parse().unwrap()
    };

    assert!(fastest("far") >= 160.0 && fastest("near").max(fastest("near again")) < 160.0, "{result}");
}
