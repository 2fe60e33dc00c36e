//! Quota documents, the reports of other nodes, and the requests that both decide.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use serde_json::{Value, json};
use starling_documents::DocumentName;
use starling_proto::mesh::v1::{CounterReport, LimitReport, QuotaCount, QuotaReport, QuotaReports, SavedQuotas};
use starling_proto::{Generation, NodeId};
use starling_quota::{Descriptor, Exchange, Member, QUOTA_KIND, Quota, QuotaBody, Quotas, STEP};

use super::{Run, Target};

pub(super) const TARGET: Target = Target {
    name: "quota",
    about: "quota documents, reports of other nodes, and descriptors of gateways",
    memory: 16 << 20,
    least_answers: 6,
    seeds,
    start,
};

const DAY: u64 = 86_400;

fn read(spec: Value) -> Option<(DocumentName, Quota)> {
    let name = DocumentName { kind: QUOTA_KIND.to_owned(), namespace: "default".to_owned(), name: "a".to_owned() };
    let quota = Quota::read(&name, &QuotaBody { api_version: String::new(), secret: [0; 16], spec }).ok()?;
    Some((name, quota))
}

/// A spec, the value of a descriptor, and a message, separated by newlines.
fn seeds() -> Vec<Vec<u8>> {
    let limits = [
        json!({ "requests": 5, "per": "second" }),
        json!({ "requests": 9, "per": "day", "by": ["path", "remote_address"], "to": [{ "paths": ["/a/*"] }] }),
        json!({ "requests": 1, "per": "day", "from": [{ "service": "b/*" }] }),
        json!({ "requests": 1, "per": "day" }),
    ];
    let seed = |limit| {
        let spec = json!({ "service": "a", "partition": "Share", "limits": [limit] });
        let counts = vec![QuotaCount { node: Bytes::new(), window_end: 2 * DAY, used: 3 }];
        let counters = vec![CounterReport { demand: Some(40.0), admitted: 4.0, counts, ..CounterReport::default() }];
        let limits = vec![LimitReport { limit: read(spec.clone())?.1.limits[0].id, counters }];
        let report = QuotaReport {
            service: "ns/default/svc/a".to_owned(),
            limits,
            wants_counts: true,
            ..QuotaReport::default()
        };
        let message = QuotaReports { reports: vec![report.encode_to_vec().into()] }.encode_to_vec();
        Some([format!("{spec}\n/a/b\n").into_bytes(), message].concat())
    };
    limits.into_iter().filter_map(seed).collect()
}

fn start() -> Run {
    Box::new(|input| {
        let mut lines = input.splitn(3, |byte| *byte == b'\n');
        let [spec, value, message] = [(); 3].map(|()| lines.next().unwrap_or_default());
        let Some((name, quota)) = serde_json::from_slice(spec).ok().and_then(read) else { return 0 };
        let ([this, other], now, wall) =
            ([1, 2].map(|byte| NodeId::from_bytes([byte; 16])), Instant::now(), Duration::from_secs(DAY));
        let (service, quotas) =
            (quota.service.clone(), Arc::new(Quotas::new(this, 0, SavedQuotas::default(), now, wall)));
        quotas.set_documents([(name, Ok(quota))], |_| false, now);
        let may_run = "default/*".parse().into_iter().collect();
        let member = Member { is_up: true, generation: Generation(1), may_run, offers: [service.clone()].into() };
        let mut exchange = Exchange::new(Arc::clone(&quotas));
        exchange.set_members(BTreeMap::from([(this, member.clone()), (other, member)]));
        exchange.tick(now, wall);
        let received = exchange.receive(other, Bytes::copy_from_slice(message), now);
        let (descriptors, mut refused) =
            ([Descriptor { entries: vec![("path", value), ("remote_address", value)], hits: 1 }], 0);
        for time in (1..6).map(|step| STEP * step) {
            let statuses = quotas.service(&service).check_descriptors(&descriptors, now + time);
            refused += statuses.iter().flatten().filter(|status| status.retry_after.is_some()).count() as u64;
            for (_, message) in exchange.tick(now + time, wall + time) {
                assert!(message.len() < 64 << 10, "a message of {} bytes", message.len());
            }
        }
        1 + refused * 4 + received.err().map_or(0, |reason| 1 + reason as u64)
    })
}
