//! The decision of a quota on one request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::json;
use starling_documents::DocumentName;
use starling_policy::Caller;
use starling_proto::mesh::v1::SavedQuotas;
use starling_proto::{NodeId, ServiceName, SpiffeId};
use starling_quota::{QUOTA_KIND, Quota, QuotaBody, Quotas, Request, ServiceQuota};

/// A service with one rate limit, which has had a request.
pub struct RateLimit {
    quota: Arc<ServiceQuota>,
    caller: ServiceName,
    node: SpiffeId,
    now: Instant,
}

impl RateLimit {
    /// A limit of each caller, or of all together.
    pub fn new(is_by_caller: bool) -> Self {
        let mut spec = json!({ "service": "orders", "limits": [{ "requests": 1_000_000_000, "per": "second" }] });
        if is_by_caller {
            spec["limits"][0]["by"] = json!("caller");
        }
        let name =
            DocumentName { kind: QUOTA_KIND.to_owned(), namespace: "shop".to_owned(), name: "orders".to_owned() };
        let quota =
            Quota::read(&name, &QuotaBody { api_version: String::new(), secret: [0; 16], spec }).expect("it is valid");
        let (service, now) = (quota.service.clone(), Instant::now());
        let quotas = Quotas::new(NodeId::from_bytes([0; 16]), 0, SavedQuotas::default(), now, Duration::ZERO);
        quotas.set_documents([(name, Ok(quota))], |_| false, now);
        let node = SpiffeId::try_new("demo.example".parse().expect("a domain"), "web-1").expect("a name");
        let this = Self { quota: quotas.service(&service), caller: "web.shop".parse().expect("a name"), node, now };
        assert!(this.admit());
        this
    }

    /// Checks and counts a request.
    pub fn admit(&self) -> bool {
        let caller = Caller::Service(&self.caller);
        let request = Request {
            caller,
            node: &self.node,
            method: b"GET",
            target: b"/",
            headers: &[],
            port: 80,
            is_mirrored: false,
        };
        self.quota.check(&request, self.now).is_ok_and(|admission| admission.commit().is_none())
    }
}
