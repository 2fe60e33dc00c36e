//! Test data.

use jiff::Timestamp;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde_json::{Value, json};
use starling_documents::DocumentName;
use starling_proto::{Finding, HeaderList, ServiceName};

use crate::{HTTP_ROUTE, Request, Rights, Route, RouteBody};

pub(crate) fn rng() -> SmallRng {
    SmallRng::seed_from_u64(31)
}

pub(crate) fn service(name: &str) -> ServiceName {
    name.parse().unwrap()
}

pub(crate) fn headers(fields: &[(&'static str, &str)]) -> HeaderList {
    fields.iter().copied().collect()
}

pub(crate) fn get<'r>(target: &'r str, headers: &'r HeaderList) -> Request<'r> {
    Request {
        caller: None,
        method: "GET",
        target: target.as_bytes(),
        authority: Some(b"orders.mesh"),
        headers,
        is_grpc: false,
    }
}

/// `name`: `NAMESPACE/NAME`.
pub(crate) fn document_name(kind: &str, name: &str) -> DocumentName {
    let (namespace, name) = name.split_once('/').unwrap();
    DocumentName { kind: kind.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
}

/// A route for `orders`.
pub(crate) fn body(rules: &Value, annotations: &[(&str, &str)]) -> RouteBody {
    RouteBody {
        api_version: "gateway.networking.k8s.io/v1".to_owned(),
        created: Timestamp::UNIX_EPOCH,
        annotations: annotations
            .iter()
            .map(|(key, value)| (format!("starling.mesh/{key}"), (*value).to_owned()))
            .collect(),
        spec: json!({ "parentRefs": [{ "kind": "Service", "name": "orders" }], "rules": rules }),
    }
}

/// Reads `default/orders`, signed by an editor of that namespace.
pub(crate) fn read(body: &RouteBody) -> Result<Route, Vec<Finding>> {
    Route::read(&document_name(HTTP_ROUTE, "default/orders"), body, Rights::Editor(["default".to_owned()].into()), None)
}
