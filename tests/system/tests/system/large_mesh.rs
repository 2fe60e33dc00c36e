//! A short run of `starling-testbed large-mesh`, with just enough instances for a large mesh.

use starling_testbed::large_mesh::{self, LargeMeshOptions};

#[test]
#[ignore = "needs both cores; `.ci/extended hosts:alone` runs it"]
fn agent_in_a_large_mesh_denies_no_service_follows_churn_and_keeps_state_only_for_those_it_uses() {
    let options = LargeMeshOptions {
        nodes: 72,
        pods: 75,
        ports: 3,
        services: 75,
        used: 2,
        rate: 20,
        seconds: 2,
        churn: vec![100],
        skip_idle: true,
        json: false,
    };
    let report = large_mesh::measure(&options).unwrap();

    assert!(report.passed(), "{report}");
    assert_eq!(report.services_with_gauges, 2, "{report}");
}
