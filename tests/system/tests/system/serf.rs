//! A short run of `starling-testbed serf` without Serf, which checks that the results are plausible.

use std::time::Duration;

use starling_testbed::serf::{Plan, measure};

#[test]
fn small_mesh_gives_plausible_results() {
    let plan = Plan { agents: 5, pace: Duration::from_millis(50), idle: Duration::from_secs(3), kills: 1 };
    let figures = measure(&plan);
    assert!(figures.is_valid(), "{figures:?}");
    let idle = figures.idle;
    assert!(figures.join_bytes > 5_000.0 && figures.join_cpu_s > 0.0, "{figures:?}");
    // The two counters are read at different times, and a busy machine moves these apart.
    let gossip = idle.gossip_bytes_per_agent_s.unwrap_or_default();
    assert!(gossip > 100.0 && gossip <= idle.bytes_per_agent_s * 2.0, "{idle:?}");
    assert!(idle.packets_per_agent_s > 1.0 && idle.resident_kb_per_agent > 1_000.0, "{idle:?}");
    let shared = idle.proportional_kb_per_agent.unwrap_or_default();
    assert!(shared > 0.0 && shared < idle.resident_kb_per_agent, "{idle:?}");
    let [kill] = figures.kills[..] else { panic!("one was killed: {figures:?}") };
    assert_eq!((kill.victim, kill.of), (4, 4));
    assert!(kill.first_s > Some(0.5) && kill.first_s <= kill.last_s, "{kill:?}");
}
