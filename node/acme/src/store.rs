//! The files of one authority: `account.json`, and for each name `NAME.pem`, and `NAME.order` while it is being issued.

use std::path::{Path, PathBuf};

use anyhow::Context;
use http::Uri;
use starling_proto::atomic_file;

pub(crate) struct Store(PathBuf);

impl Store {
    /// Each authority has its own directory, so that the certificates of a test authority do not outlast its use.
    pub(crate) fn new(parent: &Path, directory: &Uri) -> Self {
        let url = directory.to_string();
        let name = url.trim_start_matches("https://").replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        Self(parent.join(name))
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    pub(crate) async fn read(&self, name: &str) -> Option<String> {
        tokio::fs::read_to_string(self.path(name)).await.ok()
    }

    pub(crate) async fn write(&self, name: &str, text: String) -> anyhow::Result<()> {
        let path = self.path(name);
        let write = move || atomic_file::replace_private(&path, text.as_bytes());
        tokio::task::spawn_blocking(write).await?.with_context(|| self.path(name).display().to_string())
    }

    pub(crate) async fn remove(&self, name: &str) {
        let _ = tokio::fs::remove_file(self.path(name)).await;
    }
}
