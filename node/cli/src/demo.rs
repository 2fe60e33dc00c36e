use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;
use starling_config::suggest;
use starling_proto::duration;

use crate::failure::Failure;
use crate::runtime::ShutdownSignals;

/// Number of phases of the demo: no faults, a killed backend, a killed host, and its restart.
const PHASES: u32 = 4;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Duration of the load, 4 to 3600 s; starting and recovering take longer
    #[arg(long, value_name = "N", default_value_t = 24, value_parser = seconds)]
    seconds: u64,
}

/// A whole number of seconds, without a unit.
fn seconds(text: &str) -> Result<u64, String> {
    const RANGE: std::ops::RangeInclusive<u64> = 4..=3_600;
    if let Some(seconds) = text.parse().ok().filter(|seconds| RANGE.contains(seconds)) {
        return Ok(seconds);
    }

    let written = suggest::duration(text).unwrap_or_else(|| text.to_owned());
    let meant = duration::parse(&written).map(|duration| duration.as_secs()).filter(|seconds| RANGE.contains(seconds));
    let is_number = text.parse::<u64>().is_ok();
    Err(match meant {
        Some(meant) if !is_number => format!("it is a number of seconds: did you mean {meant}?"),
        _ => "write a whole number of seconds from 4 to 3600".to_owned(),
    })
}

pub(super) async fn run(arguments: &Arguments) -> Result<(), Failure> {
    let mut signals = ShutdownSignals::listen_with_hangup()?;
    let stop = signals.next();
    let Some(name) = starling_launcher::demo::run(Duration::from_secs(arguments.seconds) / PHASES, stop).await? else {
        return Ok(());
    };
    Err(Failure::ended_by(name, ": all processes of the demo were stopped"))
}

/// A sample service of the demo. It runs as a separate process, so that it can be killed.
#[derive(Debug, Args)]
pub(super) struct ServiceArguments {
    #[arg(long)]
    name: String,
    #[arg(long)]
    host: String,
    #[arg(long)]
    listen: SocketAddr,
    #[arg(long, requires = "next_address")]
    next: Option<String>,
    #[arg(long, requires = "next")]
    next_address: Option<SocketAddr>,
}

pub(super) async fn serve(arguments: ServiceArguments) -> Result<(), Failure> {
    let ServiceArguments { name, host, listen, next, next_address } = arguments;
    let service = starling_launcher::demo::Service { name, host, next: next.zip(next_address) };
    Ok(service.run(listen).await?)
}
