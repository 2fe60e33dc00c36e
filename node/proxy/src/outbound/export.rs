//! The exporting gateway: the entry point for the calls of a linked mesh. The peer is trusted only as far as the link's terms go.

mod http;
mod tcp;
mod tunnel;

use std::sync::Arc;
use std::time::Instant;

use starling_connection::{PoolTarget, RecvHalf, SendHalf};
use starling_http::Failure;
use starling_proto::hop_header::Head;
use starling_proto::mesh::v1;
use starling_proto::{Endpoint, ErrorCode, HeaderList, LinkState, ServiceName};
use starling_telemetry::{InheritedContext, TraceContext};

use crate::inbound::{claim, send_error, stopping, wait_for_head};
use crate::links::{CALLER_KEY, Link, SILENCE_TIMEOUT, SessionCall, Terms};
use crate::outbound::caller::ForeignCall;
use crate::outbound::{Caller, Context, Destination};
use crate::pin_in_place;

/// Feeds the calls of linked meshes into the pipeline of one shard.
#[derive(Clone)]
pub struct Exporter(pub(crate) Arc<Context>);

impl Exporter {
    /// Serves a stream that a gateway of the other mesh has opened, in a task of its own. Call it on the shard's thread.
    pub fn serve(&self, link: &Arc<Link>, call: SessionCall, send: SendHalf, recv: RecvHalf) {
        tokio::spawn(pin_in_place(|| serve(Arc::clone(&self.0), Arc::clone(link), call, send, recv)));
    }

    /// Whether this shard has heard nothing from an endpoint's node for [`SILENCE_TIMEOUT`]. If so, it dials again. Any thread may ask.
    pub fn is_cut_off(&self, endpoint: &Endpoint) -> bool {
        let pool = &self.0.pool;
        let status = pool.status(&endpoint.spiffe, Instant::now());
        let target = || PoolTarget { spiffe: endpoint.spiffe.clone(), address: endpoint.address };

        status.link == LinkState::CutOff
            && status.unusable_since.is_some_and(|since| since.elapsed() >= SILENCE_TIMEOUT)
            && !matches!(pool.try_connection(&target()), Some(Ok(_)))
    }
}

/// A call that the owners of both meshes allow.
struct Admitted {
    /// The caller's name in its own mesh.
    source: Option<ServiceName>,
    caller: Caller,
    to: Destination,
}

async fn serve(context: Arc<Context>, link: Arc<Link>, call: SessionCall, mut send: SendHalf, mut recv: RecvHalf) {
    let outstanding = recv.connection().begin_call();
    let Ok(head) = wait_for_head(&context.state, &mut recv).await else { return };
    if send.is_abandoned() || !recv.admit() {
        return;
    }
    if head.takes_over {
        // The stream continues a call of this session, which was admitted before.
        call.moves.answer(head.relay, send, recv).await;
        return;
    }

    // A tunnel may be idle for hours, so only a request keeps the connection probed.
    let is_request = head.protocol() != v1::Protocol::Tcp && head.upgrade.is_empty() && head.resumes == 0;
    let _outstanding = is_request.then_some(outstanding);

    if let Err(failure) = admit_and_serve(&context, &link, head, &mut send, recv).await {
        // The detail is removed, because it may name hosts and services of this mesh.
        send_error(&mut send, Failure { detail: String::new(), ..failure }, None).await;
    }
}

/// Returns an error only before it has sent a response.
async fn admit_and_serve(
    context: &Arc<Context>,
    link: &Link,
    mut head: Head<v1::StreamHeader>,
    send: &mut SendHalf,
    recv: RecvHalf,
) -> Result<(), Failure> {
    let state = &context.state;
    let refuse = |failure: &Failure| {
        state.telemetry.on_refused(failure.code);
        tracing::debug!(link = %link.terms.borrow().own.name, %failure, "a call of a linked mesh is refused");
    };
    if state.outside_drain.is_closing() {
        return Err(stopping()).inspect_err(refuse);
    }

    // The terms are applied to the head that opened the tunnel, whatever the other mesh sends now.
    let mut paused = None;
    if head.resumes != 0 {
        let end = claim(state, &link.caller_name(&recv.connection().peer().spiffe), head.resumes).await?.end;
        head = Head::new(end.head.clone().unwrap_or_default(), HeaderList::default());
        paused = Some(end);
    }

    let terms = Arc::clone(&link.terms.borrow());
    let Admitted { source, caller, to } = admit(context, &terms, &head).inspect_err(refuse)?;
    let serving = async {
        if let Some(paused) = paused {
            Box::pin(tunnel::resume(context, paused, send, recv)).await
        } else if head.protocol() == v1::Protocol::Tcp {
            Box::pin(tcp::serve(context, link, &caller, &to, &head, send, recv)).await
        } else {
            http::serve(context, link, &caller, to.clone(), head, send, recv).await
        }
    };
    tokio::select! {
        biased;
        () = link.denied(|terms| terms.admit_export(source.as_ref(), &to.service)) => Ok(()),
        served = serving => served,
    }
}

fn admit(context: &Context, terms: &Terms, head: &Head<v1::StreamHeader>) -> Result<Admitted, Failure> {
    let invalid = || Failure::new(ErrorCode::BadRequest, "the stream header is invalid");
    if !matches!(head.protocol(), v1::Protocol::Http | v1::Protocol::Http2 | v1::Protocol::Tcp) {
        return Err(invalid());
    }
    let service = ServiceName::from_path(&head.destination).map_err(|_| invalid())?;
    let port = u16::try_from(head.destination_port).map_err(|_| invalid())?;
    let source =
        (!head.source.is_empty()).then(|| ServiceName::from_path(&head.source)).transpose().map_err(|_| invalid())?;

    let local_source = terms.admit_export(source.as_ref(), &service);
    let local_source = local_source.map_err(|denial| Failure::new(ErrorCode::Denied, denial.to_string()))?;
    if context.state.links.is_foreign(&service) {
        return Err(Failure::new(ErrorCode::Denied, "a call cannot cross a second link"));
    }

    let foreign = ForeignCall {
        trace: head.trace.clone(),
        inherited: InheritedContext { depth: head.depth, ..InheritedContext::of_stream(head, Instant::now()) },
        key: String::from_utf8_lossy(head.headers.get(CALLER_KEY).unwrap_or_default()).into_owned(),
    };
    let caller = Caller {
        is_outside: true,
        can_pause: head.resumable,
        source: Some(local_source),
        traceparent: TraceContext::ingress_mode(&head.trace),
        foreign: Some(foreign.into()),
        ..Caller::default()
    };
    Ok(Admitted { source, caller, to: Destination::new(service, port) })
}
