//! Keeps the address sets of one pod current, without the agent's main loop.

use std::sync::Arc;

use parking_lot::Mutex;
use starling_host::capture::{NftError, PodRules, Redirects};
use starling_host::netns::Netns;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// Only the thread in the pod's network namespace writes the sets.
pub(super) struct AddressSets {
    wanted: watch::Receiver<Arc<Redirects>>,
    /// `None` if the content of the sets is unknown.
    installed: Mutex<Option<Arc<Redirects>>>,
}

impl AddressSets {
    pub(super) fn new(wanted: watch::Receiver<Arc<Redirects>>) -> Arc<Self> {
        Arc::new(Self { wanted, installed: Mutex::default() })
    }

    pub(super) fn follow(self: Arc<Self>, netns: Arc<Netns>) -> AbortOnDropHandle<()> {
        let mut wanted = self.wanted.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            while wanted.changed().await.is_ok() {
                let sets = Arc::clone(&self);
                let _ = netns.run_async(move || sets.update()).await;
            }
        }))
    }

    /// Replaces all rules of the pod, and returns their listing.
    pub(super) fn install(&self, rules: &PodRules) -> Result<Vec<u8>, NftError> {
        let wanted = Arc::clone(&self.wanted.borrow());
        let listing = rules.install_with(&wanted);
        *self.installed.lock() = listing.is_ok().then_some(wanted);
        listing
    }

    /// Whether the rules must be installed again.
    pub(super) fn are_lost(&self) -> bool {
        self.installed.lock().is_none()
    }

    fn update(&self) {
        let wanted = Arc::clone(&self.wanted.borrow());
        let Some(installed) = self.installed.lock().clone() else { return };

        let result = wanted.replace(&installed);
        if let Err(error) = &result {
            tracing::debug!(%error, "cannot update the address sets of a pod");
        }
        *self.installed.lock() = result.is_ok().then_some(wanted);
    }
}
