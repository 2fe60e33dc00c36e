//! Network namespaces of this host in which the node also listens.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use nix::sched::{CloneFlags, setns};
use socket2::{Domain, Socket, Type};

type Job = Box<dyn FnOnce() + Send>;

thread_local! {
    /// The namespace to which this thread returns from [`Netns::socket`].
    static HOME: Cell<Option<File>> = const { Cell::new(None) };
}

/// A thread in a network namespace. Sockets created on it stay in that namespace, whichever thread uses them.
#[derive(Debug)]
pub struct Netns {
    path: PathBuf,
    file: File,
    jobs: mpsc::Sender<Job>,
}

impl Netns {
    /// Enters the namespace at this path (`/run/netns/NAME`, `/proc/PID/ns/net`). Requires `CAP_SYS_ADMIN`. The
    /// namespace exists at least until this is dropped.
    ///
    /// # Errors
    /// If it does not exist, or may not be entered.
    pub fn enter(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let of_thread = file.try_clone()?;
        let (jobs, queue) = mpsc::channel::<Job>();
        let (entered, result) = mpsc::channel();

        std::thread::Builder::new().name("netns".to_owned()).spawn(move || {
            let outcome = setns(of_thread, CloneFlags::CLONE_NEWNET);
            let has_entered = outcome.is_ok();
            let _ = entered.send(outcome);
            if has_entered {
                for job in &queue {
                    job();
                }
            }
        })?;

        result.recv().map_err(|_| gone())??;
        Ok(Self { path: path.to_owned(), file, jobs })
    }

    /// Path of the namespace.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Creates a socket in the namespace, on the calling thread. The namespace's own thread may be waiting for `nft`.
    ///
    /// The calling thread must not move to another namespace between two calls.
    pub(crate) fn socket(&self, domain: Domain, kind: Type) -> io::Result<Socket> {
        let home = HOME.take().map_or_else(|| File::open("/proc/thread-self/ns/net"), Ok)?;
        setns(&self.file, CloneFlags::CLONE_NEWNET)?;
        let socket = Socket::new(domain, kind, None);

        if let Err(error) = setns(&home, CloneFlags::CLONE_NEWNET) {
            // The thread would open all further sockets in the wrong namespace.
            eprintln!("cannot leave the network namespace {}: {error}", self.path.display());
            std::process::abort();
        }

        HOME.set(Some(home));
        socket
    }

    /// Runs a short function in the namespace and waits for its result.
    ///
    /// # Errors
    /// If the thread has ended because an earlier function panicked.
    pub fn run<R: Send + 'static>(&self, job: impl FnOnce() -> R + Send + 'static) -> io::Result<R> {
        let (done, result) = mpsc::channel();
        let job = Box::new(move || {
            let _ = done.send(job());
        });
        self.jobs.send(job).map_err(|_| gone())?;
        result.recv().map_err(|_| gone())
    }

    /// Like [`Netns::run`], without blocking this thread.
    ///
    /// # Errors
    /// As [`Netns::run`].
    pub async fn run_async<R: Send + 'static>(&self, job: impl FnOnce() -> R + Send + 'static) -> io::Result<R> {
        let (done, result) = tokio::sync::oneshot::channel();
        let job = Box::new(move || {
            let _ = done.send(job());
        });
        self.jobs.send(job).map_err(|_| gone())?;
        result.await.map_err(|_| gone())
    }
}

fn gone() -> io::Error {
    io::Error::other("the thread within the namespace is gone")
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Netns {
        /// A new namespace with only a loopback interface. Needs root.
        pub(crate) fn temporary() -> Self {
            let create = || {
                nix::sched::unshare(CloneFlags::CLONE_NEWNET).unwrap();
                assert!(std::process::Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
                Self::enter(Path::new("/proc/thread-self/ns/net")).unwrap()
            };
            std::thread::spawn(create).join().unwrap()
        }
    }

    #[test]
    fn invalid_namespace_is_refused() {
        assert_eq!(Netns::enter(Path::new("/nonexistent")).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert!(Netns::enter(Path::new("/proc/self/status")).is_err());
    }
}
