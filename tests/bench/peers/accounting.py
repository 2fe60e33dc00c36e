"""CPU and memory use from /proc. CPU is user plus system time in seconds, with a resolution of one clock tick (usually 10 ms)."""
import os
import re
import time
from dataclasses import dataclass
from pathlib import Path

from workdir import log

TICKS_PER_SEC = os.sysconf("SC_CLK_TCK")
CPUS = os.cpu_count() or 1
INIT = 1
KTHREADD = 2


@dataclass
class Process:
    parent: int
    cpu: float
    reaped_children_cpu: float


def read_proc(pid: int, name: str) -> str:
    """Returns an empty string if the process has exited."""
    try:
        return Path(f"/proc/{pid}/{name}").read_text(errors="replace")
    except OSError:
        return ""


def processes() -> dict[int, Process]:
    table = {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        fields = read_proc(pid, "stat").rpartition(")")[2].split()
        if fields:
            user, system, reaped_user, reaped_system = (int(ticks) / TICKS_PER_SEC for ticks in fields[11:15])
            table[pid] = Process(int(fields[1]), user + system, reaped_user + reaped_system)
    return table


def tree(root: int, table: dict[int, Process]) -> set[int]:
    """A process and its descendants."""
    pids: set[int] = set()
    generation = {root} & table.keys()
    while generation:
        pids |= generation
        generation = {pid for pid, process in table.items() if process.parent in generation}
    return pids


def ancestors(pid: int, table: dict[int, Process]) -> set[int]:
    return {pid} | ancestors(table[pid].parent, table) if pid in table else set()


def memory_kib(roots: list[int], field: str) -> int:
    """Sums a field of `smaps_rollup` over the processes and their descendants."""
    table = processes()
    rollups = "".join(read_proc(pid, "smaps_rollup") for root in roots for pid in tree(root, table))
    return sum(map(int, re.findall(rf"^{field}:\s+(\d+)", rollups, re.MULTILINE)))


@dataclass
class Usage:
    """Counters in seconds, or the difference between two snapshots."""

    wall: float
    busy: float  # The whole machine.
    steal: float  # Taken by the hypervisor.
    foreign: float  # Processes that are not part of the measurement.
    cpu: dict[str, float]  # By group.

    def since(self, before: "Usage") -> "Usage":
        return Usage(
            wall=self.wall - before.wall,
            busy=self.busy - before.busy,
            steal=self.steal - before.steal,
            foreign=max(0.0, self.foreign - before.foreign),
            cpu={name: seconds - before.cpu[name] for name, seconds in self.cpu.items()},
        )

    def is_contended(self) -> bool:
        capacity = self.wall * CPUS
        return self.foreign > 0.03 * capacity or self.steal > 0.02 * capacity


def snapshot(groups: dict[str, int]) -> Usage:
    """`groups` names child processes. Each counts together with its descendants."""
    table = processes()
    ticks = Path("/proc/stat").read_text().split()[1:9]
    user, nice, system, _idle, _iowait, irq, softirq, steal = (int(count) / TICKS_PER_SEC for count in ticks)

    ours = ancestors(os.getpid(), table) | tree(os.getpid(), table)
    foreign = table.keys() - ours - tree(KTHREADD, table) - {INIT}
    return Usage(
        wall=time.monotonic(),
        busy=user + nice + system + irq + softirq,
        steal=steal,
        foreign=sum(table[pid].cpu + table[pid].reaped_children_cpu for pid in foreign),
        cpu={name: sum(table[pid].cpu for pid in tree(root, table)) for name, root in groups.items()},
    )


def wait_for_idle(timeout_secs: int, groups: dict[str, int]) -> bool:
    """Waits until other processes use less than 5 % of a core for 2 s. The load average would lag, and include our own load."""
    deadline = time.monotonic() + timeout_secs
    while True:
        before = snapshot(groups)
        time.sleep(2)
        usage = snapshot(groups).since(before)

        unexplained = usage.busy - sum(usage.cpu.values())
        if usage.foreign + usage.steal < 0.05 * usage.wall and unexplained < 0.15 * usage.wall:
            return True
        if time.monotonic() > deadline:
            return False

        log("waiting for an idle machine (--gate 0 skips this)")
        time.sleep(3)
