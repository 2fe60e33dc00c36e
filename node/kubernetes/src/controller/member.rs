//! The controller's own member of the mesh. It is a child process that starts with the first resource, so a cluster
//! without resources has no further member.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use starling_admin::Client;
use starling_documents::Store;
use tokio::process::{Child, Command};

const NOT_JOINED: &str = "the controller has not joined the mesh; if this lasts, read its log, and check that the \
                          enrollers admit the service account starling-controller";

pub(super) struct Member {
    command: Command,
    process: Option<Child>,
    pub(super) client: Client,
    /// The last documents, as received and as verified.
    verified: Option<(Vec<String>, Arc<Store>)>,
}

/// The documents of the mesh.
pub(super) struct Snapshot {
    pub(super) store: Arc<Store>,
    /// Members that may lack some of them.
    pub(super) late: BTreeSet<String>,
}

impl Member {
    pub(super) const fn new(command: Command, client: Client) -> Self {
        Self { command, process: None, client, verified: None }
    }

    /// Returns the mesh's documents, and starts the agent unless it runs.
    ///
    /// Fails unless half of the other live members have the same documents. A new agent has no documents, so every name would
    /// look unused.
    pub(super) async fn snapshot(&mut self) -> anyhow::Result<Snapshot> {
        if !self.process.as_mut().is_some_and(|process| matches!(process.try_wait(), Ok(None))) {
            self.process = Some(self.command.spawn().context("cannot start the controller's agent")?);
        }

        let members = self.client.members().await.ok().context(NOT_JOINED)?;
        // Makes the agent ask the members that have not confirmed its documents.
        self.client.documents_spread().await?;
        let report = self.client.signed_documents().await?;

        let live = members.iter().filter(|member| member.state.is_up()).count();
        let peers = live.saturating_sub(1);
        ensure!(peers > 0, "the controller reaches no other member of the mesh");
        ensure!(report.behind.len() * 2 <= peers, "the controller is exchanging documents with the other members");

        let store = match &self.verified {
            Some((signed, store)) if *signed == report.signed => Arc::clone(store),
            _ => Arc::new(starling_apply::store_of(&report)?),
        };
        self.verified = Some((report.signed, Arc::clone(&store)));

        let late = [report.behind, report.unreachable].into_iter().flatten().collect();
        Ok(Snapshot { store, late })
    }

    /// Lets the agent leave the mesh.
    pub(super) async fn stop(&mut self) {
        if let Some(process) = &mut self.process
            && let Some(id) = process.id()
            && kill(Pid::from_raw(id.cast_signed()), Signal::SIGTERM).is_ok()
        {
            let _ = process.wait().await;
        }
    }
}
