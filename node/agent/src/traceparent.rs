//! The mesh's setting for requests that have no trace context.

use std::sync::Arc;

use starling_admin::CheckReport;
use starling_documents::Store;
use starling_proto::TraceparentMode;
use starling_proxy::ProxyState;

pub(crate) fn apply(proxy: &ProxyState, store: &Store) {
    proxy.inbound.traceparent.store(Arc::new(chosen(proxy, store).unwrap_or(TraceparentMode::Private)));
}

pub(crate) fn check(proxy: &ProxyState, store: &Store) -> Option<CheckReport> {
    let found = "requests without a trace get an invalid traceparent, which some tracing libraries mishandle";
    let hint = "run `starling policy traceparent MODE`: `off` adds no header, `start` a valid one, and `private` keeps this one";
    chosen(proxy, store).is_none().then(|| CheckReport::warning("traceparent", found.to_owned(), hint))
}

/// The mesh's mode; `None` if the mesh is older than the setting, and its owner has not chosen one. A mode that this
/// version does not know counts as `Off`.
fn chosen(proxy: &ProxyState, store: &Store) -> Option<TraceparentMode> {
    match store.mesh() {
        Some(mesh) => mesh.spec.traceparent.as_ref().map(|mode| mode.parse().unwrap_or(TraceparentMode::Off)),
        None => proxy.identity.load().trust().initial_traceparent(),
    }
}
