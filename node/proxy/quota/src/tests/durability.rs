//! Counts that outlast the nodes and the versions of the document which made them.

use super::*;

/// Sends requests to a node at once. Returns the number that passed.
fn rush(mesh: &mut Mesh, node: usize, requests: usize) -> usize {
    mesh.send_patiently(&request(&service("web.shop")), &vec![(0, node); requests])
}

/// A mesh in which only this node offers the service.
fn served_by(node: usize, nodes: usize, limits: &Value) -> Mesh {
    let mut mesh = Mesh::with_spec(nodes, json!({ "service": "orders", "limits": limits }), 1);
    mesh.nodes.iter_mut().enumerate().for_each(|(number, member)| member.offers = number == node);
    mesh.wait(1.0);
    mesh
}

#[test]
fn count_follows_a_service_whose_only_host_is_replaced_again_and_again() {
    let mut mesh = served_by(0, 10, &daily(100, "caller"));
    assert_eq!(rush(&mut mesh, 0, 60), 60);

    let mut admitted = 0;
    for next in 1..10 {
        mesh.wait(1.0);
        mesh.leave(next - 1);
        mesh.wait(10.0);

        // Requests arrive before the node itself has seen that it offers the service.
        mesh.nodes[next].offers = true;
        admitted += rush(&mut mesh, next, 7);
    }
    assert_eq!(admitted, 40);
}

#[test]
fn only_the_keepers_hold_counts_of_a_service_that_they_do_not_serve() {
    let mut mesh = served_by(0, 10, &daily(100, "caller"));
    rush(&mut mesh, 0, 60);
    mesh.wait(1.0);

    let holders = (1..10).filter(|node| used(&mesh, *node) == [60]).count();
    assert!((2..=3).contains(&holders), "{holders}");
    assert!((1..10).all(|node| mesh.nodes[node].quotas.metrics()[0].part >= 1.0));

    mesh.wait(30.0);
    let before = mesh.sent;
    mesh.wait(60.0);
    assert_eq!(mesh.sent, before);
}

#[test]
fn node_hands_over_counts_that_only_its_disk_has() {
    for holder in 1..6 {
        let mut alone = Mesh::new(1, &daily(100, "caller"));
        rush(&mut alone, 0, 100);

        let mut mesh = served_by(0, 6, &daily(100, "caller"));
        let mut saved = alone.save(0);
        saved.limits[0].counters[0].counts[0].node = node_id(holder).to_bytes();
        mesh.restart(holder, saved);
        mesh.nodes[holder].offers = false;
        mesh.wait(2.0);
        assert_eq!(rush(&mut mesh, 0, 1), 0, "{holder}");
    }
}

#[test]
fn gateway_gets_the_counts_of_one_that_has_long_been_idle() {
    let mut mesh = served_by(usize::MAX, 8, &daily(50, "tenant"));
    let red = &[("tenant", "red")][..];
    assert_eq!(ask(&mesh, 0, &[red], 50), [Some(0)]);

    for node in 1..8 {
        mesh.wait(90.0);
        ask(&mesh, node, &[&[("tenant", "green")]], 1);
        mesh.wait(0.5);
        assert_eq!(ask(&mesh, node, &[red], 1), [None], "{node}");
    }
}

#[test]
fn many_keys_reach_a_new_node_within_seconds() {
    let mut mesh = Mesh::new(2, &daily(9, "header:x-api-key"));
    assert!((0..10_000).all(|number| passes_with_key(&mesh, 0, &number.to_string())));
    mesh.wait(5.0);

    mesh.restart(1, SavedQuotas::default());
    mesh.wait(1.0);
    assert_eq!(usage(&mesh, 1)[0].all_counters, 10_000);
    assert!(mesh.largest_message < 64 << 10, "{}", mesh.largest_message);
}

#[test]
#[ignore = "measures the memory of the process; tests/bench/README.md has the command"]
fn memory_of_a_full_table() {
    let resident_kib = || {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
        line.split_whitespace().nth(1).unwrap().parse::<usize>().unwrap()
    };
    let mut mesh = Mesh::new(3, &daily(9, "header:x-api-key"));
    let before = resident_kib();

    for number in 0..MAX_COUNTERS {
        assert!((0..3).all(|node| passes_with_key(&mesh, node, &number.to_string())));
        if number % 5 == 0 {
            mesh.tick();
        }
    }
    mesh.wait(15.0);

    println!("{} KiB for each node", (resident_kib() - before) / 3);
    assert_eq!(usage(&mesh, 0)[0].nodes.iter().map(|node| node.used).sum::<u64>(), 3 * MAX_COUNTERS as u64);
}

#[test]
fn limit_keeps_its_counts_when_its_conditions_change_and_change_back() {
    let limits = |methods: &[&str]| json!([{ "requests": 20, "per": "month", "to": [{ "methods": methods }] }]);
    let mut mesh = Mesh::new(2, &limits(&["GET"]));
    assert_eq!(admitted(&mut mesh, 0, 12), 12);

    mesh.set_limits(&limits(&["GET", "HEAD"]));
    assert_eq!(admitted(&mut mesh, 1, 5), 5);

    mesh.set_limits(&limits(&["GET"]));
    assert_eq!(admitted(&mut mesh, 0, 20), 3);
}

#[test]
fn limit_continues_the_one_with_its_name_period_and_attributes() {
    let limit = |name: Option<&str>, per: &str, path: &str| json!({ "name": name, "requests": 5, "per": per, "to": [{ "paths": [path] }] });
    let limits = |limits: Value| read(&json!({ "service": "orders", "limits": limits })).unwrap().limits;
    let before = limits(json!([limit(Some("a"), "day", "/a"), limit(Some("b"), "day", "/b")]));

    for (after, expected) in [
        (json!([limit(Some("b"), "day", "/y"), limit(Some("a"), "day", "/x")]), vec![Some(1), Some(0)]),
        (json!([limit(None, "day", "/x"), limit(Some("renamed"), "day", "/a")]), vec![Some(1), Some(0)]),
        (json!([limit(Some("c"), "day", "/x"), limit(Some("a"), "month", "/a")]), vec![None, None]),
    ] {
        assert_eq!(crate::predecessors(&before, &limits(after.clone())), expected, "{after}");
    }
}
