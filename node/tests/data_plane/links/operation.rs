//! What the commands say about links.

use std::time::Duration;

use starling_admin::CheckReport;
use starling_documents::Hash;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};

use super::site::{EXPORTS, IMPORT, IMPORTS, Site, document, linked};
use crate::data_plane::backend::Backend;
use crate::data_plane::client::{get, post};
use crate::data_plane::nodes::{TestNode, eventually, wait_for};
use crate::data_plane::routes::route;

/// Repeats a command until it prints all texts, and returns that output.
async fn shows(node: &TestNode, command: &str, texts: &[&str]) -> String {
    let mut output = String::new();
    let poll = async {
        let mut tick = tokio::time::interval(Duration::from_millis(200));
        while !texts.iter().all(|text| output.contains(text)) {
            tick.tick().await;
            output = node.starling(command).await.stdout;
        }
    };

    let result = tokio::time::timeout(Duration::from_mins(1), poll).await;
    assert!(result.is_ok(), "`{command}` lacks {texts:?}:\n{output}");
    output
}

#[tokio::test]
async fn any_member_explains_each_mistake_of_a_new_link() {
    let west = Site::calling(1).await;
    let east = Site::calling(1).await;
    let keys = format!("imports: [orders, billing], {}", west.dial());
    let link = document("west", west.fingerprint(), &keys);

    for (text, cause) in [
        (link.replace("gw-*", "edge"), "no member matches edge"),
        (link.replace("gw-*", "host"), "does not cover *-at-west/*"),
        (document("west", west.fingerprint(), IMPORTS), "no gateway of the other mesh has connected"),
        (link.replace(":7948", ":7949"), ":7949: "),
        (document("west", Hash([7; 32]), &keys), "another fingerprint"),
        (link, "no valid MeshLink for this mesh"),
    ] {
        east.apply(&text).await;
        for command in ["links", "check", &format!("why {IMPORT}")] {
            shows(&east.host, command, &["down", cause]).await;
        }
    }
    east.gateways[0].starling("check").await.fails(1, "failed");

    west.link("east", &east, "exports: [{ service: orders, from: [web] }, { service: stock, from: [web] }]").await;
    shows(
        &east.host,
        "check",
        &[
            "west has a single gateway",
            "billing.default-at-west over west is not ready: not exported",
            "orders.default-at-west over west is not ready: no instance",
        ],
    )
    .await;
    shows(
        &west.host,
        "check",
        &["orders over east is not ready: not offered", "stock over east is not ready: not imported"],
    )
    .await;

    let backend = Backend::fixed("local").await;
    let _other = east.mesh.node("other").offers(IMPORT, backend.address).start();
    shows(&east.host, "check", &["namespaces of west: orders.default-at-west on other"]).await;

    let _unconnected = west.mesh.node("gw-3").may_run("*/*").start();
    shows(&west.host, "check", &["east is up on gw-1", "east is down on gw-3: the gateway neither dials"]).await;
}

#[tokio::test]
async fn peer_that_is_gone_for_good_is_no_problem() {
    let (west, mut east) = linked(2, Backend::fixed("west").await.address, "http").await;
    shows(&west.host, "links", &["gw-1     gw-1, gw-2", "gw-2     gw-1, gw-2"]).await;

    east.gateways.pop().unwrap().stop().await.unwrap();
    shows(&west.host, "links", &["gw-1     gw-1 ", "gw-2     gw-1 "]).await;

    let mut results = west.gateways[0].source.check().await;
    results.retain(|result| result.check == "links");
    assert_eq!(results, [CheckReport::ok("links", "east is up on gw-1, gw-2")]);
}

#[tokio::test]
async fn outage_is_blamed_on_the_link_and_its_metric_ends_with_it() {
    let (west, east) = linked(1, Backend::fixed("west").await.address, "http").await;
    let metrics = || east.gateways[0].source.metrics(false);
    assert!(metrics().contains("starling_link_up{link=\"west\"} 1"));
    shows(&east.host, "events", &["link-up"]).await;

    west.signed("delete MeshLink east").await;
    shows(&east.host, "events", &["host gw-1 loses the link west"]).await;
    shows(
        &east.host,
        "stat --mesh -o json",
        &["has no endpoint left: the link west is down", "\"other_problems\": []"],
    )
    .await;
    shows(&east.host, &format!("endpoints {IMPORT} -o wide"), &["the link west is down"]).await;
    let checked = shows(&east.host, "check", &["west is down on gw-1", "each of 0 services"]).await;
    assert!(checked.lines().all(|line| !line.contains(IMPORT) || line.contains("the link west is down")), "{checked}");
    assert!(metrics().contains("starling_link_up{link=\"west\"} 0"));

    east.signed("delete MeshLink west").await;
    eventually("the series ends", || !metrics().contains("starling_link_up")).await;
}

#[tokio::test]
async fn why_applies_the_export_and_skips_imported_backends_for_foreign_callers() {
    let (west, east) = linked(1, Backend::fixed("west").await.address, "http").await;
    shows(&east.host, &format!("why {IMPORT} --from web"), &["allowed", "west is up", "lists the caller"]).await;
    shows(&east.host, &format!("why {IMPORT} --from cart"), &["denied", "does not export orders to cart"]).await;
    shows(&west.host, "why orders --from cart.default-at-east", &["denied", "does not list the caller cart"]).await;

    let rule = "{ backendRefs: [{ name: orders, port: 80 }, { name: orders, namespace: default-at-east, port: 80 }] }";
    let file = west.mesh.file(&route("orders", "starling.mesh/failover: 'off'", rule));
    let applied = west.mesh.signed(&west.host, &format!("apply --force -f {file}")).await.succeeds();
    assert!(!applied.stderr.contains("did you mean"), "{applied:?}");

    let why = west.host.starling("why orders --from web.default-at-east GET / -o json").await.json();
    assert_eq!(why["allowed"], true);
    assert_eq!(why["route"]["backends"].as_array().unwrap().len(), 1);
    assert_eq!(why["route"]["backends"][0]["share"], 1.0);
}

#[tokio::test]
async fn why_applies_the_export_and_the_policies_of_a_standby() {
    let (_west, east) = linked(1, Backend::fixed("west").await.address, "http").await;
    let local = east.mesh.node("orders-1").offers("orders", Backend::fixed("east").await.address).start();
    east.host.wait_for_endpoints("orders", 1).await;
    let standby = format!("starling.mesh/standby: {IMPORT}");
    east.apply(&route("orders", &standby, "{ backendRefs: [{ name: orders, port: 80 }] }")).await;

    let unlisted = "does not export orders to cart";
    shows(&east.host, "why orders --from cart GET /", &["allowed", "would be denied", unlisted]).await;

    local.stop().await.unwrap();
    shows(&east.host, "why orders --from cart GET / -o json", &["\"allowed\": false", unlisted]).await;
    shows(&east.host, "why orders --from web GET / -o json", &["\"allowed\": true"]).await;

    let policy = "apiVersion: starling/v1\nkind: AuthorizationPolicy\nmetadata: { name: none, namespace: default-at-west }\n\
                  spec: { action: Deny, services: [orders], rules: [{}] }\n";
    east.apply(policy).await;
    shows(&east.host, "why orders --from web GET / -o json", &["\"allowed\": false", "default-at-west/none"]).await;
}

#[tokio::test]
async fn plan_apply_and_check_name_a_caller_that_the_standby_would_refuse() {
    let (_west, east) = linked(1, Backend::fixed("west").await.address, "http").await;
    let local = east.mesh.node("orders-1").offers("orders", Backend::fixed("east").await.address).start();
    let cart = east.mesh.node("cart-1").may_run("cart").with_listener("orders").with("source = 'cart'\n").start();
    cart.wait_for_endpoints("orders", 1).await;
    assert_eq!(cart.call(get("/")).await.status, 200);

    let standby = format!("starling.mesh/standby: {IMPORT}");
    let file = east.mesh.file(&route("orders", &standby, "{ backendRefs: [{ name: orders, port: 80 }] }"));
    let warning = format!("leads to {IMPORT}, which is not exported to cart");
    let plan = format!("plan -f {file}");
    wait_for("the warning", async { while !local.starling(&plan).await.stderr.contains(&warning) {} }).await;

    let applied = east.mesh.signed(&east.host, &format!("apply -f {file}")).await.succeeds();
    assert!(applied.stderr.contains(&warning), "{applied:?}");
    shows(&local, "check", &[&warning]).await;
}

#[tokio::test]
async fn plan_and_the_gate_apply_the_new_terms_of_a_link() {
    let (west, east) = linked(1, Backend::fixed("west").await.address, "http").await;
    assert_eq!(east.call(get("/")).await.status, 200);

    let narrowed =
        west.mesh.file(&document("east", east.fingerprint(), "exports: [{ service: orders, from: [cart] }]"));
    shows(&west.host, &format!("plan -f {narrowed}"), &["denied", "does not list the caller web"]).await;
    west.mesh.signed(&west.host, &format!("apply -f {narrowed} --fail-on-denials")).await.fails(1, "would be denied");

    let without_import = east.mesh.file(&document("west", west.fingerprint(), &west.dial()));
    shows(&east.gateways[0], &format!("plan -f {without_import}"), &["denied", "orders is not imported"]).await;

    let mistyped = west.mesh.file(&document("east", Hash([7; 32]), EXPORTS));
    let applied = west.mesh.signed(&west.host, &format!("apply -f {mistyped}")).await.succeeds();
    assert!(applied.stderr.contains("now names another mesh"), "{applied:?}");
}

#[tokio::test]
async fn production_advice_keeps_the_pattern_of_a_gateway() {
    let (west, east) = linked(1, Backend::fixed("west").await.address, "http").await;
    shows(&east.host, "check --production", &["--name gw-1 --service '*-at-west/*' --dir"]).await;
    shows(&west.host, "check --production", &["--name gw-1 --service '*-at-east/*' --dir"]).await;
}

#[tokio::test]
async fn apply_and_diff_refuse_links_that_cannot_work() {
    let backend = Backend::fixed("local").await;
    let site = Site::new(0, |host| host.offers("desk.work-at-home", backend.address)).await;
    site.host.wait_for_endpoints("desk.work-at-home", 1).await;
    site.apply(&document("west", Hash([1; 32]), IMPORTS)).await;

    let other = Hash([2; 32]);
    let many: Vec<_> = (0..255).map(|index| format!("s{index}")).collect();
    for (text, cause) in [
        (document("home", other, IMPORTS), "in use by desk.work-at-home"),
        (document("north", site.fingerprint(), IMPORTS), "own fingerprint"),
        (document("north", Hash([1; 32]), IMPORTS), "west leads to the same mesh"),
        (document("north", other, &EXPORTS.replace("orders", IMPORT)), "belongs to a linked mesh"),
        (document("north", other, &format!("imports: {many:?}")), "256 imports"),
    ] {
        site.mesh.apply_text(&site.host, &text).await.fails(1, cause);
        site.host.starling(&format!("diff -f {}", site.mesh.file(&text))).await.fails(1, cause);
    }
}

#[tokio::test]
async fn renamed_link_is_refused_while_a_policy_has_its_old_name() {
    let site = Site::calling(0).await;
    let link = |name| document(name, Hash([1; 32]), EXPORTS);
    let deny = |link| {
        format!(
            "apiVersion: starling/v1\nkind: AuthorizationPolicy\nmetadata: {{ name: no-web }}\n\
             spec: {{ action: Deny, services: [orders], rules: [{{ from: [{{ service: web.default-at-{link} }}] }}] }}\n"
        )
    };
    site.apply(&format!("{}---\n{}", link("east"), deny("east"))).await;

    let deleted = site.mesh.signed(&site.host, "delete MeshLink east").await.succeeds();
    assert!(deleted.stderr.contains("east is still named by AuthorizationPolicy default/no-web"), "{deleted:?}");
    site.mesh.apply_text(&site.host, &link("acme")).await.fails(5, "the deleted link east is still named by");

    let renamed = site.mesh.file(&link("acme"));
    let diff = site.host.starling(&format!("diff -f {renamed}")).await.succeeds();
    assert!(diff.stderr.contains("the deleted link east is still named by"), "{diff:?}");

    site.signed(&format!("apply --force -f {renamed} --out {renamed}.signed")).await;
    site.host.starling(&format!("apply -f {renamed}.signed")).await.fails(5, "the deleted link east is still named by");

    site.apply(&link("east")).await;
    site.signed("delete MeshLink east").await;
    site.apply(&format!("{}---\n{}", link("acme"), deny("acme"))).await;
}

#[tokio::test]
async fn drained_gateway_gets_calls_only_while_no_other_can_take_them() {
    let backend = Backend::fixed("west").await;
    let (mut west, east) = linked(2, backend.address, "http").await;
    let requests = || west.gateways[0].metric("starling_requests_total", &[]);
    let avoids_it = async || {
        let before = requests();
        for _ in 0..30 {
            assert_eq!(east.call(post("/", "order")).await.body, "west");
        }
        requests() == before
    };
    wait_for("the gateway gets calls", async { while avoids_it().await {} }).await;

    assert!(west.gateways[0].starling("drain").await.succeeds().stdout.contains("link east"));
    shows(&west.host, "links", &["drained, up", "quic"]).await;
    shows(&east.host, "links", &["gw-1 (drained)"]).await;
    wait_for("calls avoid the gateway", async { while !avoids_it().await {} }).await;

    west.gateways.remove(1).stop().await.unwrap();
    assert_eq!(east.call(post("/", "order")).await.body, "west");
}

#[tokio::test]
async fn link_defines_names_and_is_pruned_with_its_source() {
    let backend = Backend::fixed("local").await;
    let site = Site::new(1, |host| host.offers("web", backend.address)).await;
    shows(&site.host, "members", &["gw-1"]).await;
    let policy = "apiVersion: starling/v1\nkind: AuthorizationPolicy\nmetadata: { name: web }\n\
                  spec: { services: [web], rules: [{ from: [{ service: web.default-at-east }, { service: cart.default-at-east }] }] }\n";
    let apply = async |text: &str| {
        site.mesh
            .signed(&site.host, &format!("apply --source git --prune -f {}", site.mesh.file(text)))
            .await
            .succeeds()
    };

    let link = document("east", Hash([1; 32]), EXPORTS).replace("gw-*", "*");
    let warnings = apply(&format!("{link}---\n{policy}")).await.stderr;
    for expected in ["no node offers orders", "certificate of host does not cover", "lists cart neither"] {
        assert!(warnings.contains(expected), "{warnings}");
    }
    assert_eq!(warnings.matches("warning:").count(), 3, "{warnings}");

    shows(&site.host, "get meshlinks -o wide", &["east", "git"]).await;
    assert!(site.mesh.signed(&site.host, "revoke gw-1").await.stdout.contains("tell the owner of the mesh east"));

    assert!(apply(policy).await.stdout.contains("MeshLink east"));
    shows(&site.host, "history MeshLink east", &["deleted"]).await;
}

#[tokio::test]
async fn one_address_of_a_round_robin_balancer_reaches_both_gateways() {
    let west = Site::calling(2).await;
    let east = Site::calling(1).await;

    let balancer = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dial = format!("dial: ['{}']", balancer.local_addr().unwrap());
    let gateways = [0, 1].map(|gateway| west.link_address(gateway));
    tokio::spawn(async move {
        for gateway in gateways.into_iter().cycle() {
            let (mut client, _) = balancer.accept().await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut TcpStream::connect(gateway).await?).await });
        }
    });

    west.link("east", &east, EXPORTS).await;
    east.link("west", &west, &format!("{IMPORTS}, {dial}")).await;
    shows(&east.host, "links", &["gw-1, gw-2"]).await;
}
