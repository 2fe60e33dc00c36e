//! Seeded cancellations, timeouts and early responses among ordinary requests, which share their connections.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::backend::{AnyBody, Backend, full};
use super::client::{get, post, try_call, with_headers};
use super::nodes::pair;

const CLIENTS: u64 = 8;
const REQUESTS_PER_CLIENT: u64 = 250;

/// How a request deviates from a small and undisturbed one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Twist {
    None,
    /// The client disconnects about when the response is due.
    Cancelled,
    /// The deadline passes about when the response is due.
    TimedOut,
    /// The application responds before it has read the body, which arrives late.
    Early,
    Large,
    /// The application closes its connection without a response.
    Dropped,
}

const TWISTS: [Twist; 5] = [Twist::Cancelled, Twist::TimedOut, Twist::Early, Twist::Large, Twist::Dropped];

/// The POSTs that an application has begun, and those that it has begun again.
#[derive(Default)]
struct Posts {
    begun: HashSet<String>,
    repeated: Vec<String>,
}

fn expected_body(path: &str) -> String {
    path.repeat(if path.ends_with("Large") { 1_000 } else { 1 })
}

async fn serve(request: Request<Incoming>, posts: Arc<Mutex<Posts>>) -> Result<Response<AnyBody>, &'static str> {
    let path = request.uri().path().to_owned();
    if request.method() == "POST" {
        let mut posts = posts.lock();
        if !posts.begun.insert(path.clone()) {
            posts.repeated.push(path.clone());
        }
    }

    if path.ends_with("Cancelled") || path.ends_with("TimedOut") {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    if path.ends_with("Dropped") {
        return Err("no response");
    }
    if !path.ends_with("Early") {
        let body = request.into_body().collect().await.map_err(|_| "no body")?.to_bytes();
        if !body.is_empty() && body != path {
            return Ok(Response::new(full("the body of another request")));
        }
    }
    Ok(Response::new(full(expected_body(&path))))
}

async fn run_client(to: SocketAddr, seed: u64) {
    let mut rng = SmallRng::seed_from_u64(seed);

    for number in 0..REQUESTS_PER_CLIENT {
        let twist = TWISTS.get(rng.random_range(0..40)).copied().unwrap_or(Twist::None);
        let path = format!("/{seed}/{number}/{twist:?}");
        let request = if rng.random() { post(&path, path.clone()) } else { get(&path) };
        let delay = Duration::from_millis(rng.random_range(1..30));

        let response = match twist {
            Twist::Cancelled => tokio::time::timeout(delay, try_call(to, request)).await.ok().and_then(Result::ok),
            Twist::TimedOut => {
                let timeout = format!("{}ms", delay.as_millis());
                try_call(to, with_headers(request, &[("starling-timeout", &timeout)])).await.ok()
            }
            Twist::Early => try_call(to, post(&path, "").map(|_: Full<Bytes>| late_body(delay))).await.ok(),
            _ => try_call(to, request).await.ok(),
        };

        match response {
            Some(response) if response.status == 200 => assert_eq!(response.body, expected_body(&path), "seed {seed}"),
            response => assert!(!matches!(twist, Twist::None | Twist::Large), "{path}: {response:?}"),
        }
    }
}

fn late_body(delay: Duration) -> AnyBody {
    let frame = async move {
        tokio::time::sleep(delay).await;
        Ok(Frame::data(Bytes::from_static(b"late")))
    };
    http_body_util::StreamBody::new(futures_util::stream::once(frame)).boxed_unsync()
}

#[tokio::test]
async fn seeded_disturbances_neither_mix_up_responses_nor_repeat_a_post() {
    let seed: u64 = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    let posts = Arc::<Mutex<Posts>>::default();
    let served = Arc::clone(&posts);
    let backend = Backend::raw(move |stream| {
        let posts = Arc::clone(&served);
        let service = service_fn(move |request| serve(request, Arc::clone(&posts)));
        async {
            let _ = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
        }
    })
    .await;
    let (_mesh, _orders, web) = pair(backend.address).await;

    join_all((0..CLIENTS).map(|client| run_client(web.listener("orders"), seed * CLIENTS + client))).await;

    let posts = posts.lock();
    assert_eq!(posts.repeated, [""; 0], "seed {seed}");
    assert!(posts.begun.iter().any(|path| path.ends_with("Dropped")));
}
