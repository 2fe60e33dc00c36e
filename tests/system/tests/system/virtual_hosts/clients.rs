//! Probes with `client`: a correct store is never accused, whatever its clients do.

use serde_json::Value;

use super::project::Project;

/// A client whose store is the working directory.
pub(super) const FILE_STORE: &str = include_str!("file_store.py");

fn hosts() -> Project {
    let project = Project::new().up("zones: { a: 1 }");
    project.write("client.py", FILE_STORE);
    project
}

fn probe(name: &str, client: &str, check: &str) -> String {
    format!("{{ name: {name}, hosts: [a], client: '{client}', check: {check}, rate: 20, timeout: 1s, settle: 30s }}")
}

fn check<'r>(result: &'r Value, name: &str) -> &'r Value {
    result["checks"]
        .as_array()
        .unwrap()
        .iter()
        .find(|check| check["name"] == name)
        .unwrap_or_else(|| panic!("{result}"))
}

#[test]
fn clients_that_hang_exit_or_print_noise_do_not_convict_a_correct_store() {
    let project = hosts();
    let mut probes = Vec::new();
    for flaw in ["hang", "exit", "noise"] {
        probes.extend(
            ["register", "set"]
                .map(|check| probe(&format!("{flaw}-{check}"), &format!("python3 client.py {flaw}"), check)),
        );
    }
    let is_restarted =
        r#"cd "$CHAOS_HOST_DIR"; grep -q crash client-exit-register-1.log; grep -q crash client-exit-set-1.log"#;
    probes.push(format!("{{ name: restarted, run: '{is_restarted}', when: never }}"));

    let result =
        project.play(&format!("probes: [{}]\nsteps: [{{ waitFor: restarted }}, {{ wait: 4s }}]", probes.join(", ")), 0);

    assert!(result["warnings"].to_string().contains("clients of probe exit-register were restarted"), "{result}");
    assert!(!project.read("report.html").contains("<script"));
    let log = project.chaos(&["exec", r#"cat "$CHAOS_HOST_DIR/client-noise-register-2.log""#]).stdout;
    assert!(log.contains("<script>1 ok 7"), "{log}");
}

#[test]
fn broken_client_ends_the_run_and_is_named() {
    let project = hosts();
    for (client, cause) in [
        ("python3 client.py bytes", "but only a number may follow ok"),
        ("python3 -c \"import no_driver\"", "has exited 3 times before its first answer: "),
    ] {
        let scenario = format!("probes: [{}]\nsteps: [{{ wait: 1m }}]", probe("keys", client, "register"));
        let result = project.play(&scenario, 6);

        assert!(result["checks"][0]["detail"].as_str().unwrap().contains(cause), "{result}");
        assert_eq!(check(&result, "probe keys: linearizable")["inconclusive"], true);
    }
}

#[test]
fn store_that_acknowledges_no_write_is_inconclusive() {
    let client =
        "while read -r number operation _; do [ $operation = read ] && echo $number ok || echo $number fail; done";
    let scenario = format!("probes: [{}]\nsteps: [{{ wait: 1s }}]", probe("keys", client, "register"));

    let result = hosts().play(&scenario, 1);
    assert!(
        result["inconclusive"] == true && result["checks"][0]["detail"].as_str().unwrap().contains("no write"),
        "{result}"
    );
}

#[test]
fn anomaly_stands_although_the_run_breaks_off() {
    let project = hosts();
    let changed =
        "[ -e first ] || cat store-r* >first; [ $(cat store-r* | wc -c) = 27 ] && ! cat store-r* | cmp -s first";
    let scenario = format!(
        "probes: [{}, {{ name: changed, run: '{changed}', when: never }}]\n\
         steps: [{{ waitFor: changed }}, {{ run: touch paused }}, {{ wait: 5s }}, {{ run: exit 3 }}]",
        probe("keys", "python3 client.py cache", "register")
    );
    let result = project.play(&scenario, 6);

    assert_eq!(check(&result, "probe keys: linearizable")["inconclusive"], false);
    assert_eq!(result["anomalies"][0]["kind"], "stale-read");
    let report = project.read("report.html");
    assert!(report.find("Not linearizable").unwrap() < report.find("The experiment stopped").unwrap());
}
