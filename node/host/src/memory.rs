//! The memory limit, memory that the C library keeps after it was freed, and memory in core files.

use std::fs;

/// The limit of a container, for both versions of control groups.
const LIMIT_FILES: [&str; 2] = ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"];

/// The memory limit of this container, in bytes.
pub fn limit() -> Option<u64> {
    LIMIT_FILES.iter().find_map(|path| fs::read_to_string(path).ok()?.trim().parse().ok())
}

/// The resident memory of this process that the kernel cannot reclaim, in bytes.
pub fn anonymous() -> Option<u64> {
    status_kb("RssAnon:").map(|kb| kb << 10)
}

/// All resident memory of this process, in kB.
pub fn resident_kb() -> Option<u64> {
    status_kb("VmRSS:")
}

fn status_kb(label: &str) -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(label))?;
    value.trim().strip_suffix(" kB")?.parse().ok()
}

/// Keeps the memory of this process, with its keys, out of core files, and away from other processes of its user.
///
/// # Errors
/// Never on Linux.
pub fn forbid_core_files() -> std::io::Result<()> {
    Ok(nix::sys::prctl::set_dumpable(false)?)
}

/// Returns freed memory to the system, which glibc does only at the end of its heaps.
///
/// Locks each heap while its pages are returned: call it only after a burst.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[allow(unsafe_code)]
pub fn release_free_memory() {
    // SAFETY: `malloc_trim` takes no pointer, and locks the heaps itself.
    unsafe { libc::malloc_trim(0) };
}

/// Other allocators return memory by themselves.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub fn release_free_memory() {}

#[cfg(all(test, target_os = "linux", target_env = "gnu"))]
mod tests {
    use super::*;

    #[test]
    fn freed_memory_is_returned() {
        let mut blocks: Vec<Vec<u8>> = (0..50_000).map(|_| vec![1; 2_000]).collect();
        blocks.drain(..blocks.len() - 1);
        let before = resident_kb().unwrap();
        release_free_memory();
        let after = resident_kb().unwrap();
        assert!(after + 50_000 < before, "{after} kB of {before}");
    }
}
