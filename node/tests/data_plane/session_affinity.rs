//! Requests and connections of one session reach one endpoint (`service.split_by`).

use std::collections::BTreeSet;

use bytes::Bytes;
use http::Response;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use crate::backend::{Backend, full};
use crate::caller::{call, get, with};
use crate::hosts::{Running, soon, trio};

/// Two programs that respond with their name. They begin a session if the request has no cookie.
async fn programs() -> [std::net::SocketAddr; 2] {
    let program = |name: &'static str| {
        Backend::http(move |request| {
            let mut response = Response::builder();
            if request.field("cookie").is_none() {
                response = response.header("set-cookie", "io=same; Path=/");
            }
            response.body(full(name)).unwrap()
        })
    };
    [program("one").await.address, program("two").await.address]
}

/// The programs that serve 20 requests with these headers.
async fn served_by(web: &Running, headers: &[(&'static str, &str)]) -> BTreeSet<Bytes> {
    let mut names = BTreeSet::new();
    for _ in 0..20 {
        names.insert(call(web.way("orders"), with(get("/"), headers)).await.body);
    }
    names
}

#[tokio::test]
async fn requests_with_one_header_value_reach_one_endpoint_until_it_stops() {
    let (_world, [one, _two, web]) = trio(programs().await, "split_by = \"header:x-user\"\n", "").await;
    let users: Vec<String> = (0..12).map(|user| format!("user{user}")).collect();
    let mut used = BTreeSet::new();
    for user in &users {
        let names = served_by(&web, &[("x-user", user)]).await;
        assert_eq!(names.len(), 1, "{user}");
        used.extend(names);
    }
    assert_eq!(used.len(), 2, "users are spread over the endpoints");
    one.stop().await.unwrap();
    for user in &users {
        assert_eq!(call(web.way("orders"), with(get("/"), &[("x-user", user)])).await.body, "two");
    }
}

#[tokio::test]
async fn session_stays_at_the_endpoint_that_set_its_cookie() {
    let (_world, [_one, _two, web]) = trio(programs().await, "split_by = \"cookie:io\"\n", "").await;
    for _ in 0..10 {
        let first = call(web.way("orders"), get("/")).await;
        let cookies = first.headers.get_all("set-cookie").iter().map(|cookie| cookie.to_str().unwrap());
        let cookies: Vec<&str> = cookies.filter_map(|cookie| cookie.strip_suffix("; Path=/")).collect();
        assert_eq!(cookies.len(), 2);
        assert_eq!(served_by(&web, &[("cookie", &cookies.join("; "))]).await, [first.body].into());
    }
}

#[tokio::test]
async fn tcp_connections_of_one_caller_reach_one_endpoint() {
    let programs = [Backend::echo("1").await.address, Backend::echo("2").await.address];
    let (_world, [_one, _two, web]) = trio(programs, "protocol = \"tcp\"\nsplit_by = \"caller\"\n", "").await;
    let (mut greetings, mut open) = (BTreeSet::new(), Vec::new());
    for _ in 0..20 {
        let mut stream = TcpStream::connect(web.way("orders")).await.unwrap();
        greetings.insert(soon("a greeting", stream.read_u8()).await.unwrap());
        open.push(stream);
    }
    assert_eq!(greetings.len(), 1);
    let stats = web.source.routes();
    assert_eq!((stats[0].recent.connections, stats[0].open_connections), (20, 20), "`starling stat` shows them");
}
