//! Assigns each thread one of the buffers of a log, so that threads rarely share a lock.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// Number of buffers of a log. Each thread has its own, up to this number.
pub(crate) const MAX_BUFFERS: usize = 16;

static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// Index of this thread's buffer.
    pub(crate) static BUFFER_INDEX: usize = THREADS.fetch_add(1, Relaxed) % MAX_BUFFERS;
}
