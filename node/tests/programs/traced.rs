//! The traces of programs that use the OpenTelemetry SDK.

use std::net::TcpStream;

use serde_json::Value;
use starling_launcher::{Process, free_address, wait_until};

use crate::otlp::python;
use crate::services::{self, TIMEOUT, curl};

fn spans(program: &Process) -> Vec<Value> {
    program.log().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

#[test]
fn sdk_records_every_trace_with_the_parents_that_it_has_without_the_mesh() {
    const REQUESTS: usize = 20;

    let mut plan = services::plan();
    let programs = ["front", "back"].map(|service| (service, free_address(plan.server.ip()).unwrap()));
    for (service, address) in programs {
        plan.offer(service, "http", address).unwrap();
    }
    let pair = plan.start(&[]).unwrap();

    let [front, back] = programs.map(|(service, address)| {
        let mut command = python("traced.py");
        command.env_clear().arg(address.to_string());

        let program = Process::start(&mut command, service, &pair.mesh.path(service)).unwrap();
        wait_until(TIMEOUT, service, || {
            TcpStream::connect(address).is_ok() && pair.caller.node.ready_endpoints(service) == 1
        });
        program
    });

    let url = format!("http://{}/call/{}", pair.listeners["front"], pair.listeners["back"]);
    for _ in 0..REQUESTS {
        assert_eq!(curl(&url, &["-w", "%{http_code}"]), "204");
    }

    let of_front = spans(&front);
    let of_back = spans(&back);
    assert_eq!((of_front.len(), of_back.len()), (2 * REQUESTS, REQUESTS));

    for ([client, root], server) in of_front.as_chunks().0.iter().zip(&of_back) {
        assert_eq!(root["parent_id"], Value::Null);
        assert_eq!(client["parent_id"], root["context"]["span_id"]);
        assert_eq!(server["parent_id"], client["context"]["span_id"]);
        assert_eq!(server["context"]["trace_id"], root["context"]["trace_id"]);
    }
}
