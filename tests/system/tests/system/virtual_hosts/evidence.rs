//! Verdicts rest on what programs have felt in the time of a fault, and the reports keep the evidence.

use serde_json::Value;

use super::project::{Project, output_of};

/// Never responds to `/hang`.
const SERVER: &str = "
import http.server, threading
class Web(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == '/hang': threading.Event().wait()
        self.send_response(200); self.end_headers()
http.server.ThreadingHTTPServer(('0.0.0.0', 8080), Web).serve_forever()
";
/// The program `client` sends a request that hangs once the file `go` exists.
const HOSTS: &str = "
zones: { a: 1, b: 1 }
services:
  - { name: web, run: python3 web.py, address: 127.0.0.1:8080, port: 80, hosts: [a], config: { limit: 'off' } }
  - { name: client, run: 'until [ -e go ]; do sleep 0.1; done; curl -d x -X GET http://web.mesh/hang; sleep 999', hosts: [b] }
";

fn hosts() -> Project {
    let project = Project::new();
    project.write("web.py", SERVER);
    project.up(HOSTS)
}

/// The result and the detail of the check whose name starts like this.
fn check<'r>(result: &'r Value, name: &str) -> (&'r str, &'r str) {
    let mut checks = result["checks"].as_array().unwrap().iter();
    let check =
        checks.find(|check| check["name"].as_str().unwrap().starts_with(name)).unwrap_or_else(|| panic!("{result}"));
    (check["result"].as_str().unwrap(), check["detail"].as_str().unwrap())
}

#[test]
fn request_that_never_ends_fails_the_step_in_which_it_began() {
    let scenario = "
probes: [{ name: users, http: { url: http://web.mesh/ }, timeout: 20s, rate: 2 }]
steps:
  - { name: before, wait: 4s, expect: [{ service: web, success: 100% }] }
  - { run: touch go }
  - { name: hanging, wait: 6s, expect: [{ service: web, p99: 20s, success: 100% }] }";

    let result = hosts().play(scenario, 1);
    assert_eq!(
        ["before", "hanging: web: p99", "hanging: web: success"].map(|name| check(&result, name).0),
        ["passed", "failed", "failed"]
    );
}

#[test]
fn fault_is_judged_for_its_own_time_and_is_inconclusive_without_traffic() {
    let project = hosts();
    let idle = project.play("steps: [{ fault: { between: [{ zone: a }], partition: true, for: 3s } }]", 1);
    assert!(idle["inconclusive"] == true && idle["faults"][0]["hits"].as_u64() > Some(0), "{idle}");
    assert!(project.read("junit.xml").contains("<failure type=\"inconclusive\""));

    let second_fault = "
probes: [{ name: users, http: { url: http://web.mesh/ } }]
steps:
  - { background: true, fault: { between: [{ zone: a }], partition: true, for: 5m } }
  - { name: errors, fault: { services: [web], abort: {}, for: 3s }, expect: [{ probe: users, success: 40% }] }";
    assert_eq!(check(&project.play(second_fault, 1), "errors").0, "failed");
}

#[test]
fn selected_host_is_cut_off_until_a_probe_passes_and_all_output_is_kept() {
    let project = hosts();
    let scenario = |condition: &str, time: &str| {
        format!(
            "
probes:
  - {{ name: direct, hosts: [a, b], run: curl -sf -m 2 a-1:8080; echo reached, show: true, timeout: 20s, rate: 2 }}
  - {{ name: condition, hosts: [a, b], run: '{condition}', when: never, timeout: 20s }}
  - {{ name: summary, when: end, run: echo \"$victim was cut off\" }}
steps:
  - {{ name: victim, select: echo 10.78.0.2:7000 }}
  - name: isolated
    fault: {{ between: [{{ nodes: [$victim] }}], partition: true, for: {time} }}
    until: condition
    hosts: [$victim]
    expect: [{{ probe: direct, hosts: [$victim], failure: 100% }}]
  - {{ name: who, hosts: [a, b], except: [$victim], run: hostname }}
  - {{ waitFor: direct }}"
        )
    };

    let result = project.play(&scenario("! curl -s -m 5 a-1:8080", "5m"), 0);
    assert_eq!(
        ["victim", "who", "summary"].map(|name| output_of(&result, name)),
        [["b-1"], ["a-1"], ["b-1 was cut off"]]
    );
    assert!(output_of(&result, "direct").contains(&"exit status: 28"), "{result}");
    assert!(
        project.read("report.html").contains("b-1 was cut off")
            && project.read("junit.xml").contains("b-1 was cut off")
    );

    let never = project.play(&scenario("echo no leader; false", "3s"), 1);
    assert!(check(&never, "isolated: until").1.ends_with("no leader)"), "{never}");

    let always = project.play(&scenario("true", "5m"), 1);
    assert_eq!(check(&always, "isolated: until"), ("failed", "the probe passed already before the fault"));

    let slow = project.play("steps: [{ name: slow, run: echo begun; sleep 999, timeout: 5s }]", 124);
    assert_eq!(output_of(&slow, "slow"), ["begun"]);
}

#[test]
fn host_with_a_halted_service_is_still_read_or_else_named() {
    let project = hosts();
    let scenario = |read: &str, more: &str, harm: &str| {
        format!(
            "
probes: [{{ name: values, hosts: [a, b], write: 'echo $CHAOS_VALUE | tee -a a-1 >>b-1', read: '{read}', settle: 10s{more} }}]
steps: [{{ wait: 2s }}, {{ run: '{harm}' }}, {{ kill: {{ hosts: [a], programs: [web] }} }}]"
        )
    };

    let diverged = project.play(&scenario("cat $CHAOS_HOST", "", ": >a-1"), 1);
    assert_eq!(diverged["writes"][0]["lost"][0]["missing_on"][0], "a-1");

    let needs_web = "[ $CHAOS_HOST = b-1 ] || curl -s 127.0.0.1:8080; cat $CHAOS_HOST";
    let silent = project.play(&scenario(needs_web, "", "true"), 0);
    assert!(check(&silent, "probe values").1.ends_with("a step has halted a service there: a-1"), "{silent}");
    assert_eq!(project.play(&scenario(needs_web, ", readHosts: [a, b]", "true"), 1)["inconclusive"], true);
}
