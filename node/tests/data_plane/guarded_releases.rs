//! `starling split --canary`, and the commands around it. `tests/stacks/test_canary.py` has the cases with real programs.

use http::Response;

use super::backend::{Backend, full};
use super::client::{call, get, post};
use super::nodes::{CommandOutput, TestMesh, TestNode, wait_for};
use super::routes::{fixed_versions, text, versions};

const RELEASE: &str = "split orders --canary v2 --steps 50 --step-time 2s --max-step-time 2m --min-requests 10 -o json";

async fn release_under_load(mesh: &TestMesh, web: &TestNode) -> CommandOutput {
    let load = async {
        loop {
            web.call(get("/")).await;
        }
    };

    tokio::select! {
        output = mesh.signed(web, RELEASE) => output,
        () = load => unreachable!(),
    }
}

#[tokio::test]
async fn promotion_is_an_event_and_can_be_undone_once() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;

    let report = release_under_load(&mesh, &web).await.succeeds().json();
    assert_eq!([&report["result"], &report["weights"]], ["promoted", "orders-v2 100%"]);
    assert_eq!(text(&web.call(get("/")).await), "v2");

    let expected = ["orders-v1 50%, orders-v2 50%: a trial by owner", "orders-v2 100%: set by owner"];
    wait_for("the weights are events", async {
        let mut events = String::new();
        while !expected.iter().all(|text| events.contains(text)) {
            events = web.starling("events orders").await.stdout;
        }
    })
    .await;

    mesh.signed(&web, "undo orders").await.succeeds();
    assert_eq!(text(&web.call(get("/")).await), "v1");
    mesh.signed(&web, "undo orders").await.fails(5, "has no split left to undo");
    assert!(web.starling("history orders").await.succeeds().stdout.contains("owner"));
}

#[tokio::test]
async fn old_version_serves_again_once_the_promoted_one_has_stopped() {
    let (mesh, [_one, two, web]) = fixed_versions("").await;
    release_under_load(&mesh, &web).await.succeeds();

    two.stop().await.unwrap();
    assert_eq!(text(&web.call(post("/", "order")).await), "v1");
}

#[tokio::test]
async fn bad_canary_also_loses_the_share_that_it_had_before() {
    let not_found = Backend::http(|_| Response::builder().status(404).body(full("")).unwrap()).await;
    let (mesh, [_one, _two, web]) = versions([Backend::fixed("v1").await.address, not_found.address], "").await;
    mesh.signed(&web, "split orders v1=80% v2=20%").await.succeeds();

    let output = release_under_load(&mesh, &web).await;
    output.fails(1, "v2 is rolled back");
    assert!(output.stdout.contains("v2 responds with 4xx more often than v1"), "{output:?}");

    for _ in 0..30 {
        assert_eq!(text(&web.call(get("/")).await), "v1");
    }
    assert!(web.starling("check").await.stdout.contains("version v2 of orders is demoted"));
}

#[tokio::test]
async fn editor_rolls_back_a_canary_that_breaks_one_path() {
    let broken = Backend::http(|request| {
        Response::builder().status(if request.head.method == "POST" { 500 } else { 200 }).body(full("v2")).unwrap()
    });
    let (mesh, [_one, _two, web]) = versions([Backend::fixed("v1").await.address, broken.await.address], "").await;

    let key = mesh.path("alice.key").display().to_string();
    web.starling(&format!("admin key {key}")).await.succeeds();
    mesh.signed(&web, &format!("admin add alice {key}.pub --role editor --namespace default")).await.succeeds();

    let load = async {
        for count in 0..u64::MAX {
            web.call(if count % 10 == 0 { post("/checkout", "cart") } else { get("/") }).await;
        }
    };
    let release = format!("{} --tolerance 30 --key {key}", RELEASE.replace("--min-requests 10", "--min-requests 200"));
    let output = tokio::select! {
        output = web.starling(&release) => output,
        () = load => unreachable!(),
    };

    output.fails(1, "v2 is rolled back");
    assert!(output.stdout.contains("v2 fails more often than v1 on POST /checkout"), "{output:?}");
}

#[tokio::test]
async fn next_version_serves_once_the_promoted_one_has_stopped() {
    let (mesh, [_one, two, web]) = fixed_versions("").await;
    mesh.signed(&web, "split orders v1=0% v2=100%").await.succeeds();

    let next = mesh.node("orders-3").offers("orders", Backend::fixed("v3").await.address);
    let _three = next.with("labels = { version = \"v3\" }\n").start();
    web.wait_for_endpoints("orders", 3).await;
    for _ in 0..20 {
        assert_eq!(text(&web.call(get("/")).await), "v2");
    }
    let waits = async || web.starling("check").await.stdout.contains("gives no requests to version v3 of orders");
    assert!(waits().await);

    two.stop().await.unwrap();
    for _ in 0..20 {
        assert_eq!(text(&web.call(post("/", "order")).await), "v3");
    }
    assert!(web.starling("why orders GET /").await.succeeds().stdout.contains("other-versions  100%"));
    assert!(!waits().await);
}

#[tokio::test]
async fn release_that_cannot_begin_changes_nothing() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;

    mesh.signed(&web, "split orders --canary v3").await.fails(4, "the versions of orders are: v1, v2");
    mesh.signed(&web, "split orders --canary v2 --steps 50,5").await.fails(2, "the steps do not rise");
    mesh.signed(&web, "split orders --canary v2 --for 1m").await.fails(2, "cannot be used with");
    mesh.signed(&web, "split orders v2=1 --steps 5").await.fails(2, "--steps");
    web.starling("get httproutes orders").await.fails(4, "there is no");
}

#[tokio::test]
async fn check_names_a_route_that_leads_to_no_instance() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    mesh.signed(&web, "split orders v0=100 v1=0 v2=0 --force").await.succeeds();

    let check = web.starling("check").await;
    assert!(check.stdout.contains("routes lead to no instance: HTTPRoute default/orders (orders-v0)"), "{check:?}");
}

#[tokio::test]
async fn key_of_the_owner_signs_and_reads() {
    let (mesh, [_one, _two, web]) = fixed_versions("").await;
    let key = mesh.path("ca/admin.key");

    for command in
        ["policy default audit", "plan --default deny --since 5m", "status --remote orders-1", "trace orders --failed"]
    {
        web.starling(&format!("{command} --key {}", key.display())).await.succeeds();
    }
    web.starling("policy default audit").await.fails(2, "--key DIR/admin.key");
    web.starling("stat --since 5m").await.succeeds();
}

#[tokio::test]
async fn only_registration_of_a_host_names_its_local_callers_but_not_those_of_an_ingress() {
    let orders =
        Backend::http(|request| Response::new(full(request.header("starling-source").unwrap_or_default().to_owned())))
            .await;
    let mesh = TestMesh::new();
    let _orders = mesh.node("orders-1").offers("orders", orders.address).start();
    let ingress = "[[ingress]]\naddress = \"<ip>:8080\"\nservice = \"orders\"\n";
    let cart = mesh.node("cart-1").may_run("cart").with_listener("orders").with(ingress).start();
    cart.wait_for_endpoints("orders", 1).await;

    let registered = cart.starling("register cart --address 127.0.0.1:9 --set weight=50").await.succeeds();
    assert!(!registered.stderr.contains("as an unknown caller"), "{registered:?}");

    let local = cart.call(get("/")).await;
    assert!(text(&local).ends_with("/svc/cart"), "{local:?}");
    let visitor = call((cart.listener("orders").ip(), 8080).into(), get("/")).await;
    assert!(visitor.status.is_success() && !text(&visitor).contains("/svc/"), "{visitor:?}");
}
