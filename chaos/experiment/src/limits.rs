//! The limits of faults on a live mesh: their duration and their blast radius.

use std::time::Duration;

use starling_admin::{Client, ClientError};
use starling_routes::{Fault, LINK_LEAD_TIME, RouteTable};
use tokio::sync::Mutex;

use crate::BlastRadius;

/// Maximum time of a fault without `--force`.
pub const MAX_UNFORCED_DURATION: Duration = Duration::from_mins(5);

/// The time for which a fault acts, without the lead time in which a link fault reaches all members.
pub fn active_time(fault: &Fault) -> Duration {
    let lead_time = if fault.links.is_some() { LINK_LEAD_TIME } else { Duration::ZERO };
    fault.duration.unwrap_or_default().saturating_sub(lead_time)
}

/// Tracks the blast radius of the faults of one command.
#[derive(Default)]
pub struct FaultLimits {
    /// Read before the first fault, which may hide endpoints.
    radius: Mutex<Option<BlastRadius>>,
}

impl FaultLimits {
    /// Describes a service that loses more than half through `own` faults, the faults in `table` and dead endpoints; else
    /// `None`.
    pub async fn excess(
        &self,
        client: &Client,
        table: &RouteTable,
        own: &[&Fault],
    ) -> Result<Option<String>, ClientError> {
        let mut radius = self.radius.lock().await;
        let radius = match &mut *radius {
            Some(radius) => radius,
            none => none.insert(BlastRadius::read(client).await?),
        };

        let mut running: Vec<&Fault> = table.faults().filter(|(_, runs)| *runs).map(|(fault, _)| &**fault).collect();
        radius.update(client, own, &running).await?;

        // `table` may or may not have the own faults yet, and each must count once.
        running.retain(|fault| own.iter().all(|own| own.name != fault.name));
        running.extend(own);
        Ok(radius.excess(own, &running))
    }
}
