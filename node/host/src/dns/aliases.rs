//! Names outside the mesh's domain that resolve to virtual IPs.

use std::net::Ipv4Addr;
use std::sync::OnceLock;

use futures_util::future::BoxFuture;

use super::Zone;

/// Gets a host name in lower case, with its final dot. `None` leaves it to the host's DNS servers.
pub type AliasLookup = Box<dyn Fn(String) -> BoxFuture<'static, Option<Ipv4Addr>> + Send + Sync>;

/// Empty until [`Aliases::set`].
#[derive(Default)]
pub struct Aliases(OnceLock<AliasLookup>);

impl Aliases {
    /// Only the first call has an effect.
    pub fn set(&self, lookup: AliasLookup) {
        let _ = self.0.set(lookup);
    }

    pub(super) async fn respond(&self, query: &[u8]) -> Option<Vec<u8>> {
        let lookup = self.0.get()?;
        let address = lookup(Zone::queried_host(query)?).await?;
        Zone::with_address(query, address)
    }
}
