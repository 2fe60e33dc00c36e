//! Document names as they are written on the command line.

use starling_documents::{DocumentName, MESH_KIND, REVOCATION_KIND, Store, TRIAL_KIND};
use starling_manifest::has_namespace;
use starling_policy::KIND;
use starling_quota::QUOTA_KIND;
use starling_routes::{FAULT_KIND, GRPC_ROUTE, HTTP_ROUTE};

/// As [`document_name`], but also finds a fault of links, which has no namespace.
pub(crate) fn known_name(store: &Store, kind: &str, name: &str) -> DocumentName {
    let (usual, of_links) = (document_name(kind, name), DocumentName::cluster_wide(FAULT_KIND, name));
    if usual.kind == FAULT_KIND && store.ordinary(&of_links).body.is_some() { of_links } else { usual }
}

pub(crate) fn document_name(kind: &str, name: &str) -> DocumentName {
    let known = [KIND, REVOCATION_KIND, MESH_KIND, TRIAL_KIND, HTTP_ROUTE, GRPC_ROUTE, FAULT_KIND, QUOTA_KIND]
        .into_iter()
        .find(|known| known.eq_ignore_ascii_case(kind));
    let kind = known.unwrap_or(kind);
    let (namespace, name) =
        name.split_once('/').unwrap_or((if has_namespace(kind) || kind == TRIAL_KIND { "default" } else { "" }, name));
    DocumentName { kind: kind.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
}
