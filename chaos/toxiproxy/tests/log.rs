//! The log of a proxy. The subscriber is global, so this test has a process of its own.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::Ipv4Addr;

use serde_json::json;
use starling_toxiproxy::Server;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// Sends the fields of each warning.
struct Warnings(UnboundedSender<BTreeMap<&'static str, String>>);

impl Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = BTreeMap::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            fields.insert(field.name(), format!("{value:?}").trim_matches('"').to_owned());
        });
        self.0.send(fields).ok();
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// Reserves a port. It refuses connections, and `SO_REUSEADDR` lets a proxy listen on it.
fn reserve_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    socket
}

#[tokio::test]
async fn unreachable_upstream_is_logged_with_proxy_and_cause() {
    let (sender, mut warnings) = unbounded_channel();
    tracing::subscriber::set_global_default(Warnings(sender)).unwrap();

    let refusing = reserve_port();
    let refusing_address = refusing.local_addr().unwrap().to_string();

    // A name without a port fails to resolve without a DNS query.
    for (upstream, cause) in [(refusing_address.as_str(), "refused"), ("no-port", "invalid socket address")] {
        let reserved = reserve_port();
        let listen = reserved.local_addr().unwrap();
        let server = Server::bind((Ipv4Addr::LOCALHOST, 0).into()).await.unwrap();
        let config = json!([{ "name": "db", "listen": listen, "upstream": upstream }]);
        server.populate(config.to_string().as_bytes()).await.unwrap();

        let mut client = TcpStream::connect(listen).await.unwrap();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);

        let warning = warnings.try_recv().unwrap();
        assert_eq!(warning["message"], "cannot connect to the upstream");
        assert_eq!(warning["proxy"], "db");
        assert_eq!(warning["upstream"], upstream);
        assert!(warning["error"].contains(cause), "{warning:?}");
    }
}
