//! Users keep their version: from the first request on, across services, and through many releases.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use http::Response;

use super::backend::{Backend, full};
use super::client::{FullResponse, call, get, with_headers};
use super::nodes::{TestMesh, TestNode, eventually};
use super::routes::{fixed_versions, of_user, route, text, versions};

/// The cookies that a browser would send after this response.
fn cookies(response: &FullResponse) -> String {
    let set = response.headers.get_all("set-cookie").iter();
    set.map(|value| value.to_str().unwrap().split(';').next().unwrap()).collect::<Vec<_>>().join("; ")
}

async fn with_cookies(web: &TestNode, path: &str, cookies: &str) -> FullResponse {
    web.call(with_headers(get(path), &[("cookie", cookies)])).await
}

/// Responds with its version, and begins a new session at `/login`.
async fn with_sessions(version: &'static str) -> Backend {
    static SESSIONS: AtomicUsize = AtomicUsize::new(0);

    Backend::http(move |request| {
        let mut response = Response::builder();
        if request.head.uri == "/login" {
            response = response.header("set-cookie", format!("session={}; Path=/", SESSIONS.fetch_add(1, Relaxed)));
        }
        response.body(full(version)).unwrap()
    })
    .await
}

#[tokio::test]
async fn cookie_of_the_mesh_keeps_the_version_of_the_first_request() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    mesh.signed(&web, "split orders v1=50 v2=50 --by cookie:starling-user").await.succeeds();

    let mut seen = BTreeSet::new();
    for _ in 0..40 {
        let first = web.call(get("/")).await;
        let second = with_cookies(&web, "/", &cookies(&first)).await;
        assert_eq!((text(&second), second.header("set-cookie")), (text(&first), None));
        seen.insert(text(&first).to_owned());
    }
    assert_eq!(seen.len(), 2);
}

#[tokio::test]
async fn response_for_shared_caches_gets_no_cookie() {
    let public =
        Backend::http(|_| Response::builder().header("cache-control", "max-age=60, Public").body(full("")).unwrap())
            .await;
    let (mesh, [_one, _two, web]) = versions([public.address; 2], "").await;
    mesh.signed(&web, "split orders v1=50 v2=50 --by cookie:starling-user").await.succeeds();

    assert_eq!(web.call(get("/")).await.header("set-cookie"), None);
}

#[tokio::test]
async fn session_keeps_the_version_that_created_it_also_with_a_new_id() {
    let (mesh, [_one, _two, web]) =
        versions([with_sessions("v1").await.address, with_sessions("v2").await.address], "").await;
    mesh.signed(&web, "split orders v1=50 v2=50 --by cookie:session").await.succeeds();

    for _ in 0..40 {
        let first = web.call(get("/login")).await;
        let renewed = with_cookies(&web, "/login", &cookies(&first)).await;
        let last = with_cookies(&web, "/", &cookies(&renewed)).await;
        assert_eq!([text(&renewed), text(&last)], [text(&first); 2]);
    }
}

#[tokio::test]
async fn session_without_a_key_of_its_own_keeps_its_version_with_a_new_id() {
    let (mesh, [_one, _two, web]) =
        versions([with_sessions("v1").await.address, with_sessions("v2").await.address], "").await;
    mesh.signed(&web, "split orders v1=50 v2=50 --by cookie:session,cookie:starling-user").await.succeeds();

    for user in 0..20 {
        for earlier in [format!("session=secret{user}"), format!("starling-user={user}")] {
            let renewed = with_cookies(&web, "/login", &earlier).await;
            assert!(!cookies(&renewed).contains("secret"));
            assert_eq!(text(&with_cookies(&web, "/", &cookies(&renewed)).await), text(&renewed), "{earlier}");
        }
    }
}

#[tokio::test]
async fn session_in_the_memory_of_an_instance_stays_there_until_its_weight_is_zero() {
    let mesh = TestMesh::new();
    let mut hosts = Vec::new();
    for (name, version) in [("orders-1", "v1"), ("orders-2", "v2")] {
        let settings = format!("labels = {{ version = {version:?} }}\nsplit_by = \"cookie:session\"\n");
        hosts.push(mesh.node(name).offers("orders", with_sessions(version).await.address).with(&settings).start());
    }
    let web = mesh.node("web-1").with_listener("orders").start();
    web.wait_for_endpoints("orders", 2).await;

    mesh.signed(&web, "split orders v1=1 v2=0 --by cookie:session").await.succeeds();
    let session = cookies(&web.call(get("/login")).await);

    for (weights, version) in [("v1=1 v2=1000000", "v1"), ("v1=0", "v2")] {
        mesh.signed(&web, &format!("split orders {weights}")).await.succeeds();
        assert_eq!(text(&with_cookies(&web, "/", &session).await), version);
    }
}

#[tokio::test]
async fn user_gets_one_version_of_all_services_of_a_release() {
    let mesh = TestMesh::new();
    let mut hosts = Vec::new();
    for (name, version) in [("host-1", "v1"), ("host-2", "v2")] {
        let mut node = mesh.node(name);
        for service in ["orders", "cart"] {
            node = node
                .offers(service, Backend::fixed(version).await.address)
                .with(&format!("labels = {{ version = {version:?} }}\n"));
        }
        hosts.push(node.start());
    }
    let web = mesh.node("web-1").with_listener("orders").with_listener("cart").start();

    for service in ["orders", "cart"] {
        web.wait_for_endpoints(service, 2).await;
        mesh.signed(&web, &format!("split {service} v1=50 v2=50 --by header:x-user-id --affinity release"))
            .await
            .succeeds();
    }

    let mut seen = BTreeSet::new();
    for user in (0..40).map(|user| format!("user{user}")) {
        let orders = call(web.listener("orders"), of_user(&user)).await;
        let cart = call(web.listener("cart"), of_user(&user)).await;
        assert_eq!(text(&orders), text(&cart), "{user}");
        seen.insert(text(&cart).to_owned());
    }
    assert_eq!(seen.len(), 2);
}

#[tokio::test]
async fn running_release_without_the_annotation_keeps_its_hash() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    let annotations = "starling.mesh/split-by: 'header:x-user-id', starling.mesh/affinity: release";
    let rule = "{ backendRefs: [{ name: orders-v1, port: 80, weight: 95 }, { name: orders-v2, port: 80, weight: 5 }] }";
    mesh.apply_text(&web, &route("orders", annotations, rule)).await.succeeds();

    let again = mesh.signed(&web, "split orders v1=95 v2=5 --by header:x-user-id --affinity release").await.succeeds();
    assert!(!again.stdout.contains("keep-version"), "{again:?}");
    assert_eq!(text(&web.call(of_user("user41")).await), "v2");
}

#[tokio::test]
async fn twenty_releases_with_dotted_versions_fail_no_request_and_move_no_user() {
    const USERS: usize = 20;

    let mesh = TestMesh::new();
    let labels: Vec<&'static str> = (0..=20).map(|minor| &*format!("1.{minor}.0").leak()).collect();
    let mut orders = mesh.node("orders-1");
    for label in &labels {
        let settings = format!("instance = \"i{}\"\nlabels = {{ version = {label:?} }}\n", label.replace('.', "-"));
        orders = orders.offers("orders", Backend::fixed(label).await.address).with(&settings);
    }
    let _orders = orders.start();
    let web = mesh.node("web-1").with_listener("orders").start();
    web.wait_for_endpoints("orders", labels.len()).await;
    mesh.signed(&web, "split orders 1.0.0=100 --by header:x-user-id").await.succeeds();

    // The number of the weights in effect; `None` while a command runs.
    let weights = Cell::new(None);
    let steady_requests = Cell::new(0);
    let is_done = Cell::new(false);

    let load = async {
        let mut versions = BTreeMap::new();
        for user in (0..USERS).cycle().take_while(|_| !is_done.get()) {
            let before = weights.get();
            let version = text(&web.call(of_user(&format!("user{user}"))).await).to_owned();
            if let Some(number) = before
                && weights.get() == before
            {
                assert_eq!(*versions.entry((number, user)).or_insert_with(|| version.clone()), version);
                steady_requests.set(steady_requests.get() + 1);
            }
        }
        versions.into_values().collect::<BTreeSet<_>>()
    };

    let releases = async {
        let steps = labels
            .windows(2)
            .flat_map(|pair| [30, 100].map(|new| format!("{}={} {}={new}", pair[0], 100 - new, pair[1])));
        for (number, step) in steps.enumerate() {
            weights.set(None);
            mesh.signed(&web, &format!("split orders {step}")).await.succeeds();

            weights.set(Some(number));
            steady_requests.set(0);
            eventually("each user has called twice", || steady_requests.get() >= 2 * USERS).await;
        }
        is_done.set(true);
    };

    let (seen, ()) = tokio::join!(load, releases);
    assert_eq!(seen.len(), labels.len());
}
