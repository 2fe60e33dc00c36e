//! Resource use of processes according to proc(5), and protection of measurements against other load on the machine.

use std::collections::{BTreeMap, BTreeSet};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::time::{Duration, Instant};
use std::{fs, io};

/// Unit of CPU time in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;
/// Parent of all kernel threads.
const KTHREADD: u32 = 2;
/// Abstract socket that the tools in `tests/bench/peers` also use as their lock. The kernel frees it when its process exits.
const LOCK_NAME: &[u8] = b"starling-peers";
const LOCK_TIMEOUT: Duration = Duration::from_hours(1);
const LOCK_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// A size of `/proc/PID/status`, such as `VmRSS`, in bytes; 0 if there is none.
pub(crate) fn memory(pid: u32, key: &str) -> u64 {
    starling_launcher::memory(pid, "status", key)
}

/// Proportional set size (PSS) of a process, in bytes; 0 if it does not exist.
pub(crate) fn proportional_memory(pid: u32) -> u64 {
    starling_launcher::memory(pid, "smaps_rollup", "Pss")
}

/// User and system time of a process, in seconds; 0 if it does not exist.
pub(crate) fn cpu_seconds(pid: u32) -> f64 {
    Process::read(pid).map_or(0.0, |process| process.own)
}

/// Bytes that the network namespace of a process has sent, at the IP layer; 0 if the process does not exist.
pub(crate) fn sent_bytes(pid: u32) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/net/netstat")).unwrap_or_default();

    // Each section has a line of names and a line of values.
    let mut lines = text.lines().filter_map(|line| line.strip_prefix("IpExt:"));
    let names = lines.next().unwrap_or_default().split_whitespace();
    let values = lines.next().unwrap_or_default().split_whitespace();

    names.zip(values).find(|(name, _)| *name == "OutOctets").and_then(|(_, value)| value.parse().ok()).unwrap_or(0)
}

#[derive(Debug, Clone, Copy)]
struct Process {
    parent: u32,
    /// CPU time, in seconds.
    own: f64,
    /// CPU time of reaped children, in seconds.
    reaped: f64,
}

impl Process {
    fn read(pid: u32) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // The name in parentheses may contain any character.
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        // utime, stime, cutime and cstime are fields 14 to 17 (proc(5)); two fields precede the `)`.
        let ticks = |field: usize| fields.get(field).and_then(|field| field.parse::<f64>().ok()).unwrap_or(0.0);
        let parent = fields.get(1)?.parse().ok()?;
        Some(Self {
            parent,
            own: (ticks(11) + ticks(12)) / TICKS_PER_SECOND,
            reaped: (ticks(13) + ticks(14)) / TICKS_PER_SECOND,
        })
    }
}

fn all_processes() -> BTreeMap<u32, Process> {
    let pids = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter_map(|pid| Some((pid, Process::read(pid)?))).collect()
}

fn descendants(table: &BTreeMap<u32, Process>, roots: &[u32]) -> BTreeSet<u32> {
    let mut found: BTreeSet<u32> = roots.iter().copied().filter(|root| table.contains_key(root)).collect();
    loop {
        let before = found.len();
        let children = table.iter().filter(|(_, process)| found.contains(&process.parent)).map(|(pid, _)| *pid);
        let children: Vec<u32> = children.collect();
        found.extend(children);
        if found.len() == before {
            return found;
        }
    }
}

/// A snapshot of the machine's CPU counters. Two snapshots show whether a measurement was disturbed.
#[derive(Debug, Clone)]
pub(crate) struct Machine {
    at: Instant,
    /// CPU time of each unrelated process: all except this one, its descendants, its ancestors and kernel threads.
    foreign: BTreeMap<u32, f64>,
    /// Steal time, in seconds.
    steal: f64,
}

impl Machine {
    pub(crate) fn now() -> Self {
        let table = all_processes();
        let mut ours = descendants(&table, &[std::process::id()]);
        let mut ancestor = table.get(&std::process::id()).map(|process| process.parent);
        while let Some((pid, process)) = ancestor.and_then(|pid| Some((pid, table.get(&pid)?))) {
            ours.insert(pid);
            ancestor = Some(process.parent);
        }
        let theirs = |pid: u32, process: &Process| pid > KTHREADD && process.parent != KTHREADD && !ours.contains(&pid);
        let foreign = table.iter().filter(|(pid, process)| theirs(**pid, process));
        let foreign = foreign.map(|(pid, process)| (*pid, process.own + process.reaped)).collect();
        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        let steal = stat.lines().next().and_then(|line| line.split_whitespace().nth(8)?.parse::<f64>().ok());
        Self { at: Instant::now(), foreign, steal: steal.unwrap_or(0.0) / TICKS_PER_SECOND }
    }

    fn until(&self, after: &Self) -> Duration {
        after.at.saturating_duration_since(self.at)
    }

    /// True if unrelated processes used over 3 % of the machine, or steal time was over 2 %.
    pub(crate) fn was_contended_until(&self, after: &Self) -> bool {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get) as f64;
        let capacity = self.until(after).as_secs_f64() * cores;
        let before = |pid: &u32| self.foreign.get(pid).copied().unwrap_or(0.0);
        let foreign: f64 = after.foreign.iter().map(|(pid, seconds)| (seconds - before(pid)).max(0.0)).sum();
        foreign > 0.03 * capacity || after.steal - self.steal > 0.02 * capacity
    }
}

/// Allows one measurement at a time on the machine. Released on drop.
#[derive(Debug)]
pub(crate) struct Lock {
    _socket: UnixListener,
}

impl Lock {
    /// Waits for the lock for up to an hour.
    pub(crate) fn take() -> io::Result<Self> {
        let (address, since) = (SocketAddr::from_abstract_name(LOCK_NAME)?, Instant::now());
        loop {
            match UnixListener::bind_addr(&address) {
                Ok(socket) => return Ok(Self { _socket: socket }),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse && since.elapsed() < LOCK_TIMEOUT => {
                    eprintln!("another measurement runs on this machine: waiting for it");
                    std::thread::sleep(LOCK_POLL_INTERVAL);
                }
                Err(error) => return Err(error),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_memory_and_cpu_time_are_measured() {
        let pid = std::process::id();
        assert!(memory(pid, "VmRSS") > 0);
        assert!(memory(pid, "VmHWM") >= memory(pid, "VmRSS") / 2);
        assert!(proportional_memory(pid) > 0);
        let spin = Instant::now();
        while cpu_seconds(pid) == 0.0 {
            assert!(spin.elapsed() < Duration::from_secs(10), "a busy loop uses CPU time");
        }
    }

    #[test]
    fn missing_process_has_zero_usage() {
        let none = u32::MAX;
        assert_eq!((memory(none, "VmRSS"), proportional_memory(none)), (0, 0));
        assert!(cpu_seconds(none).abs() < f64::EPSILON);
        assert_eq!(sent_bytes(none), 0);
    }

    #[test]
    fn sent_bytes_are_counted() {
        let before = sent_bytes(std::process::id());
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
        socket.send_to(&[0; 100], socket.local_addr().expect("an address")).expect("loopback takes it");
        assert!(sent_bytes(std::process::id()) >= before + 128, "100 bytes, 8 of UDP, 20 of IP");
    }

    #[test]
    fn process_tree_has_all_descendants() {
        let process = |parent| Process { parent, own: 0.0, reaped: 0.0 };
        let table = [(1, process(0)), (5, process(1)), (6, process(5)), (7, process(1)), (8, process(6))].into();
        assert_eq!(descendants(&table, &[5]), [5, 6, 8].into());
        assert_eq!(descendants(&table, &[7, 6, 99]), [6, 7, 8].into());
        assert!(descendants(&all_processes(), &[std::process::id()]).contains(&std::process::id()));
    }

    #[test]
    fn own_children_are_not_contention() {
        let before = Machine::now();
        let child = std::process::Command::new("sh").args(["-c", "while :; do :; done"]).spawn();
        let mut child = child.expect("a shell");
        let spin = Instant::now();
        while cpu_seconds(child.id()) < 0.1 {
            assert!(spin.elapsed() < Duration::from_secs(20), "a busy loop uses CPU time");
        }
        let after = Machine::now();
        child.kill().and_then(|()| child.wait()).expect("it ends");
        assert!(before.until(&after) > Duration::ZERO);
        assert!(!after.foreign.contains_key(&child.id()) && !before.foreign.contains_key(&std::process::id()));
    }
}
