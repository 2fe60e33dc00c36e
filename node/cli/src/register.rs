//! `starling register`, `deregister` and `drain`: change the services of the running agent without its configuration.

use clap::Args;
use serde_json::json;
use starling_admin::{Registration, ServiceChange};
use starling_proto::ServiceName;

use crate::args::{Global, service};
use crate::configuration::print_changes;
use crate::failure::Failure;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Name that callers use, such as orders or orders.shop; the certificate of this node must name it
    #[arg(value_parser = service)]
    name: ServiceName,
    /// Address of the program, such as 127.0.0.1:8080
    #[arg(long)]
    address: String,
    /// Address from which the agent connects to the program, such as 127.0.0.6 [default: that of the configuration]
    #[arg(long, value_name = "IP")]
    source_address: Option<String>,
    /// Protocol of the program: http, http2, grpc, tcp, udp or detect [default: http]
    #[arg(long)]
    protocol: Option<String>,
    /// Port that callers use [default: that of the address]
    #[arg(long)]
    port: Option<u16>,
    /// Label of the endpoint, such as version=v2; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,
    /// Health check: a path for GET such as /healthz, or tcp, or grpc
    #[arg(long, value_name = "PATH")]
    health: Option<String>,
}

fn label(text: &str) -> Result<(String, String), &'static str> {
    let pair = text.split_once('=').filter(|(key, _)| !key.is_empty());
    pair.map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or("write KEY=VALUE, such as version=v2")
}

pub(super) async fn register(global: &Global, arguments: Arguments) -> Result<(), Failure> {
    let Arguments { name, address, source_address, protocol, port, labels, health } = arguments;
    let health = health.map(|check| match &*check {
        "tcp" => json!({"tcp": true}),
        "grpc" => json!({"grpc": ""}),
        path => json!({"http": path}),
    });
    let registration =
        Registration { address, source_address, protocol, port, labels: labels.into_iter().collect(), health };
    change(global, ServiceChange::Register(name, registration)).await
}

pub(super) async fn change(global: &Global, change: ServiceChange) -> Result<(), Failure> {
    print_changes(global, &global.client().change_services(&change).await?)
}
