//! Routes that lead across a link.

use std::collections::BTreeSet;

use super::site::{EXPORTS, IMPORT, IMPORTS, Site, as_web, connect};
use crate::data_plane::backend::Backend;
use crate::data_plane::client::{get, post};
use crate::data_plane::routes::{of_user, route};

async fn site(orders: &Backend) -> Site {
    Site::new(1, |host| as_web(as_web(host.offers("orders", orders.address), "orders"), IMPORT)).await
}

fn half_to(link: &str, annotations: &str) -> String {
    let backends = format!("{{ name: orders, port: 80 }}, {{ name: orders, namespace: default-at-{link}, port: 80 }}");
    route("orders", annotations, &format!("{{ backendRefs: [{backends}] }}"))
}

#[tokio::test]
async fn no_request_crosses_twice_if_both_meshes_split_with_each_other() {
    let in_west = Backend::fixed("west").await;
    let west = site(&in_west).await;
    let east = site(&Backend::fixed("east").await).await;
    west.link("east", &east, &format!("{EXPORTS}, {IMPORTS}")).await;
    east.link("west", &west, &format!("{EXPORTS}, {IMPORTS}, {}", west.dial())).await;

    for (site, other) in [(&west, "east"), (&east, "west")] {
        site.host.wait_for_endpoints(&format!("orders.default-at-{other}"), 1).await;
        site.apply(&half_to(other, "starling.mesh/split-by: 'header:x-user'")).await;
    }

    for user in 0..30 {
        assert_eq!(east.call(of_user(&user.to_string())).await.body, "west");
    }
    for site in [&west, &east] {
        let mut bodies = BTreeSet::new();
        for user in 0..30 {
            bodies.insert(site.host.call(of_user(&user.to_string())).await.body);
        }
        assert_eq!(Vec::from_iter(bodies), ["east", "west"]);
    }
}

#[tokio::test]
async fn standby_in_the_other_mesh_serves_only_while_no_local_instance_can() {
    let west = site(&Backend::fixed("west").await).await;
    let east = Site::new(1, |host| as_web(host, "orders")).await;
    let local = east.mesh.node("orders-1").offers("orders", Backend::fixed("east").await.address).start();
    connect(&west, &east).await;
    east.host.wait_for_endpoints("orders", 1).await;
    east.apply(&route(
        "orders",
        &format!("starling.mesh/standby: {IMPORT}"),
        "{ backendRefs: [{ name: orders, port: 80 }] }",
    ))
    .await;

    assert_eq!(east.host.call(get("/")).await.body, "east");
    local.stop().await.unwrap();
    assert_eq!(east.host.call(post("/", "order")).await.body, "west");
}
