//! Finds services that are wrongly declared as HTTP.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use starling_proto::ServiceName;

/// Time for which a service is remembered after a client that does not speak HTTP. It is logged once in this time.
const NON_HTTP_TTL: Duration = Duration::from_hours(1);
/// Maximum number of remembered services.
const MAX_NON_HTTP_SERVICES: usize = 256;

/// A client's behavior in place of sending a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NonHttpBehavior {
    /// The client sent data of another protocol.
    SentOtherProtocol,
    /// The client waited for the server to send first.
    WaitedForServer,
}

/// Services whose clients do not speak HTTP, although the service is declared to. Usually `protocol` is missing in the
/// configuration of a database, SSH or SMTP service.
#[derive(Debug, Default)]
pub struct NonHttpClients(Mutex<BTreeMap<ServiceName, Instant>>);

impl NonHttpClients {
    /// How to declare the right protocol.
    pub const HINT: &str = "if the program does not speak HTTP, register it with --protocol tcp or write \
        protocol = \"tcp\" in its [[service]], on each host that offers it";

    /// Remembers the service. Logs its name at most once an hour.
    pub fn on_client(&self, service: &ServiceName, behavior: NonHttpBehavior) {
        let mut services = self.services();
        if services.len() >= MAX_NON_HTTP_SERVICES && !services.contains_key(service) {
            return;
        }
        if services.insert(service.clone(), Instant::now()).is_none() {
            let what = match behavior {
                NonHttpBehavior::SentOtherProtocol => "sent something else than HTTP",
                NonHttpBehavior::WaitedForServer => "waited for the service to speak first",
            };
            tracing::warn!(%service, "a client {what}: {}", Self::HINT);
        }
    }

    /// Names of the remembered services.
    pub fn names(&self) -> Vec<String> {
        self.services().keys().map(ToString::to_string).collect()
    }

    fn services(&self) -> MutexGuard<'_, BTreeMap<ServiceName, Instant>> {
        let mut services = self.0.lock();
        services.retain(|_, seen| seen.elapsed() < NON_HTTP_TTL);
        services
    }
}
