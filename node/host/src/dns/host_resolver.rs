//! Resolves the names that the agent itself dials, such as seeds and egresses.

use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures_util::future::BoxFuture;
use hickory_resolver::TokioResolver;
use hickory_resolver::config::ResolverOpts;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::system_conf::parse_resolv_conf;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Interval at which the host's configuration is checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Files that determine how names outside the mesh are resolved.
const FILES: [&str; 2] = ["/etc/resolv.conf", "/etc/hosts"];

/// A resolver that follows changes of the host's configuration, as made by DHCP and VPNs.
pub struct HostResolver {
    files: [PathBuf; 2],
    adjust: fn(&mut ResolverOpts),
    current: Mutex<Option<Current>>,
}

struct Current {
    /// `None` if the configuration is unreadable.
    resolver: Option<Arc<TokioResolver>>,
    versions: [Option<Version>; 2],
    checked_at: Instant,
}

/// Identifies a version of a file: inode, size, and change time (`ctime`) in seconds and nanoseconds.
type Version = (u64, u64, i64, i64);

impl Default for HostResolver {
    fn default() -> Self {
        Self::new(|_| {})
    }
}

impl HostResolver {
    /// `adjust` changes options of the configuration.
    pub fn new(adjust: fn(&mut ResolverOpts)) -> Self {
        Self { files: FILES.map(PathBuf::from), adjust, current: Mutex::new(None) }
    }

    /// The addresses of a name. Boxed, so that the resolver's code is not compiled again into each calling crate.
    pub fn lookup<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        Box::pin(async move {
            let resolver = self.current().ok_or(io::ErrorKind::Unsupported)?;
            Ok(resolver.lookup_ip(name).await.map_err(io::Error::other)?.iter().collect())
        })
    }

    /// The current resolver; `None` if the host's configuration is unreadable.
    fn current(&self) -> Option<Arc<TokioResolver>> {
        let mut current = self.current.lock();
        let now = Instant::now();
        if let Some(current) = current.as_mut().filter(|current| now < current.checked_at + CHECK_INTERVAL) {
            return current.resolver.clone();
        }

        let versions = [0, 1].map(|file| version(&self.files[file]));
        if let Some(current) = current.as_mut().filter(|current| current.versions == versions) {
            current.checked_at = now;
            if current.resolver.is_some() {
                return current.resolver.clone();
            }
        }

        let resolver = self.build();
        *current = Some(Current { resolver: resolver.clone(), versions, checked_at: now });
        resolver
    }

    fn build(&self) -> Option<Arc<TokioResolver>> {
        // Without the file or a `nameserver` line, the local server applies (resolv.conf(5)). hickory refuses both cases.
        let [resolv_conf, _] = &self.files;
        let text = fs::read(resolv_conf).unwrap_or_default();
        let parsed =
            parse_resolv_conf(&text).or_else(|_| parse_resolv_conf([b"nameserver 127.0.0.1\n", &text[..]].concat()));

        let built = parsed.and_then(|(config, options)| {
            let mut builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
            *builder.options_mut() = options;
            (self.adjust)(builder.options_mut());
            builder.build()
        });
        built.inspect_err(|error| tracing::warn!(%error, "no DNS resolver on this host")).ok().map(Arc::new)
    }
}

fn version(path: &Path) -> Option<Version> {
    let file = fs::metadata(path).ok()?;
    Some((file.ino(), file.size(), file.ctime(), file.ctime_nsec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn resolver_is_rebuilt_after_a_file_changes() {
        let directory = tempfile::tempdir().unwrap();
        let files = ["resolv.conf", "hosts"].map(|name| directory.path().join(name));
        let resolver = HostResolver { files: files.clone(), ..HostResolver::default() };
        let first = resolver.current().expect("missing files are no error");
        let look_again = || {
            resolver.current.lock().as_mut().unwrap().checked_at -= CHECK_INTERVAL;
            resolver.current().unwrap()
        };
        assert!(Arc::ptr_eq(&first, &look_again()));
        let mut last = first;
        for file in files {
            fs::write(file, "nameserver 192.0.2.1\n").unwrap();
            let next = look_again();
            assert!(!Arc::ptr_eq(&last, &next));
            last = next;
        }
    }
}
