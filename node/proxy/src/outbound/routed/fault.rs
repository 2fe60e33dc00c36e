//! Fault injection: delays, aborts and resets a request.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use starling_http::Failure;
use starling_proto::ErrorCode;
use starling_routes::{Fault, FaultAction};

use super::own_response::OwnResponse;
use crate::outbound::FAULT_CHECK_INTERVAL;
use crate::outbound::call::Call;

/// Applies a fault, if it hits the request. Its delay counts toward the deadline. When the fault ends, requests that wait
/// continue.
pub(super) async fn inject(
    call: &Call<'_>,
    fault: &Arc<Fault>,
    deadline: impl Fn() -> Option<Instant>,
) -> ControlFlow<OwnResponse> {
    let Some(delay) = fault.hit(call.caller.source.as_ref(), &mut *call.context.rng()) else { return Continue(()) };
    let name = &fault.name;
    let until = (fault.action != FaultAction::Hang).then(|| Instant::now() + delay);

    while until.is_none_or(|until| Instant::now() < until) {
        // An inherited deadline may be lifted during the delay.
        let deadline = deadline();
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            let detail = format!("{name} held the request until its deadline");
            return Break(OwnResponse::Error(Failure::new(ErrorCode::Deadline, detail)));
        }

        let next_check = Instant::now() + FAULT_CHECK_INTERVAL;
        tokio::time::sleep_until(until.into_iter().chain(deadline).fold(next_check, Instant::min).into()).await;

        let routes = call.context.state.discovery.routes.load();
        if routes.fault(&name.namespace, &name.name).is_none_or(|current| !Arc::ptr_eq(current, fault)) {
            return Continue(());
        }
    }
    call.delayed.fetch_add(u32::try_from(delay.as_millis()).unwrap_or(0), Relaxed);

    let failure = || Failure::new(ErrorCode::Fault, format!("injected by {name}"));
    match fault.action {
        FaultAction::Forward | FaultAction::Hang => Continue(()),
        FaultAction::Abort(status, grpc) => {
            Break(OwnResponse::Abort(Failure { grpc_status: Some(grpc), ..failure() }, status))
        }
        FaultAction::Reset => Break(OwnResponse::Reset(failure())),
    }
}
