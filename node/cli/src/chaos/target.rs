//! The mesh that a `chaos` command acts on: a live one, or virtual hosts.

use std::time::Duration;

use starling_documents::Document;
use starling_experiment::VirtualHosts;
use starling_history::FaultsReport;
use tokio::time::Instant;

use crate::args::Global;
use crate::documents::sign::{OutArguments, SignerArguments, Signing};
use crate::failure::Failure;

/// Maximum time until all members that have a document report its effect.
pub(super) const EFFECT_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const EFFECT_POLL_INTERVAL: Duration = Duration::from_millis(150);

/// The mesh that a command acts on, and its key.
pub(super) struct Target {
    pub(super) global: Global,
    pub(super) signer: SignerArguments,
    /// `None` for a live mesh.
    pub(super) hosts: Option<VirtualHosts>,
}

impl Target {
    /// Chooses the mesh: the virtual hosts if the command runs on one of them, else the virtual hosts of the working
    /// directory.
    ///
    /// The live mesh is chosen if there are no virtual hosts, or if the options name a key or an agent from outside them.
    pub(super) fn find(global: &Global, signer: Option<&SignerArguments>) -> Result<Self, Failure> {
        // Refuse `--remote`.
        global.local_client()?;
        let signer = signer.filter(|signer| signer.is_given(global));
        let is_own = |hosts: &VirtualHosts| {
            hosts.current().is_some() && hosts.all().iter().any(|host| host.socket() == global.admin)
        };

        let hosts = if global.has_tunnel() {
            None
        } else if signer.is_some() || global.is_admin_named {
            VirtualHosts::find().ok().flatten().filter(is_own)
        } else {
            VirtualHosts::find()?.inspect(|_| eprintln!("using the virtual hosts of this directory"))
        };

        let of_hosts = hosts.as_ref().map(|hosts| SignerArguments::of_authority(hosts.ca()));
        Ok(Self { global: global.clone(), signer: signer.cloned().or(of_hosts).unwrap_or_default(), hosts })
    }

    /// The global options, with the socket of a running agent. A scenario may have stopped the agent that was used so far.
    pub(super) fn global(&self) -> Global {
        let admin =
            self.hosts.as_ref().map_or_else(|| self.global.admin.clone(), |hosts| hosts.socket(&self.global.admin));
        Global { admin, ..self.global.clone() }
    }

    /// Puts signed documents into effect. Virtual hosts get them directly, so no partition makes this wait.
    pub(super) async fn publish(&self, signing: &Signing, signed: &[Document]) -> Result<(), Failure> {
        let Some(hosts) = &self.hosts else {
            return signing.publish(&self.global, &OutArguments::default(), signed).await.map(drop);
        };

        signing.record(signed)?;
        Ok(hosts.deliver(&starling_documents::to_text(signed)).await?)
    }

    /// The faults of all members.
    pub(super) async fn faults(&self) -> Result<FaultsReport, Failure> {
        match &self.hosts {
            Some(hosts) => Ok(hosts.faults().await?),
            None => Ok(self.global.local_client()?.mesh_faults().await?),
        }
    }

    /// Polls all members until `is_done` holds, and returns the last report. A timeout is not an error: the caller checks
    /// the report.
    pub(super) async fn poll(
        &self,
        timeout: Duration,
        is_done: impl Fn(&FaultsReport) -> bool,
    ) -> Result<FaultsReport, Failure> {
        let end = Instant::now() + timeout;
        loop {
            let report = self.faults().await?;
            if is_done(&report) || Instant::now() >= end {
                return Ok(report);
            }
            tokio::time::sleep(EFFECT_POLL_INTERVAL).await;
        }
    }
}

/// The members on which the fault with this name is in effect.
pub(super) fn running_on<'r>(report: &'r FaultsReport, id: &str) -> &'r [String] {
    report.faults.get(id).map_or(&[], |state| &state.running_on)
}
