//! Keeps the CNI plugin installed.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::cni::install::{self, Entry};
use crate::cni::{NodeDirs, kernel};

/// An entry in the CNI configuration that was added this often within the window does not last.
const MAX_REWRITES: usize = 4;
const REWRITE_WINDOW: Duration = Duration::from_mins(1);

/// Keeps the plugin in the CNI configuration, which the main plugin rewrites when it starts.
#[derive(Default)]
pub(super) struct CniEntry {
    pub(super) has_plugin: bool,
    additions: VecDeque<Instant>,
    pub(super) problem: Option<String>,
}

impl CniEntry {
    pub(super) async fn keep(&mut self, dirs: &NodeDirs) {
        self.additions.retain(|at| at.elapsed() < REWRITE_WINDOW);
        self.problem = match self.install(dirs).await {
            Err(error) => Some(format!("the CNI plugin is not installed: {error:#}")),
            Ok(()) if self.additions.len() >= MAX_REWRITES => Some(format!(
                "another program keeps removing the CNI plugin from {}; for Cilium, set cni.exclusive=false",
                dirs.cni_conf_dir.display()
            )),
            Ok(()) => None,
        };
    }

    async fn install(&mut self, dirs: &NodeDirs) -> anyhow::Result<()> {
        if !self.has_plugin {
            let dirs = dirs.clone();
            let installation = tokio::task::spawn_blocking(move || {
                install::check(&dirs)?;
                kernel::check()?;
                install::install_plugin(&dirs)
            });
            installation.await??;
            self.has_plugin = true;
        }
        if install::add_entry(dirs)? == Entry::Added {
            tracing::info!("added the plugin to the CNI configuration");
            self.additions.push_back(Instant::now());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn entry_that_does_not_last_is_a_problem_that_names_the_setting_of_cilium() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        let dirs = NodeDirs {
            state_dir: path.clone(),
            cni_conf_dir: path.clone(),
            cni_bin_dir: Vec::new(),
            kubelet_dir: path,
        };
        let mut entry = CniEntry { has_plugin: true, ..CniEntry::default() };
        for _ in 0..MAX_REWRITES {
            assert_eq!(entry.problem, None);
            fs::write(dir.path().join("05-cilium.conflist"), r#"{"plugins": [{"type": "cilium-cni"}]}"#).unwrap();
            entry.keep(&dirs).await;
        }
        assert!(entry.problem.unwrap().contains("cni.exclusive=false"));
    }
}
