"""Where the CPU time of running processes goes, and how often they enter the kernel and sleep: by perf, which samples them."""
import contextlib
import os
import re
import select
import signal
import subprocess
import tempfile

SAMPLES_A_SECOND = 1_999
START_SECS = 20
# The first whose pattern is found in the library's name or the function's.
PLACES = {
    "kernel": r" \[k\] ",
    "libc": r"^\S*(libc[.-]|ld-linux|libpthread|\[vdso)",
    "crypto": r"^\S*(libssl|libcrypto)|aws_lc|aes_|gcm_|sha\d|ChaCha|chacha|poly1305",
    "quic": r"quinn",
    "own": r"",
}
COUNTS = {"syscalls": "raw_syscalls:sys_enter", "switches": "context-switches"}


class Sampled:
    """What was seen of each name's processes while the `with` lasted."""

    def __init__(self):
        self.shares, self.counts = {}, {}


@contextlib.contextmanager
def sampled(pids):
    """Samples the processes that `pids` has for each name."""
    found = Sampled()
    with tempfile.TemporaryDirectory() as directory:
        running = []
        try:
            for name, of_name in pids.items():
                whose = ["-p", ",".join(map(str, of_name))]
                record = ["perf", "record", "-q", "-e", "cpu-clock", "-F", str(SAMPLES_A_SECOND), "-o", f"{directory}/{name}"]
                count = ["perf", "stat", "-x,", "-e", ",".join(COUNTS.values()), "-o", f"{directory}/{name}.counts"]
                running += [Watching(command + whose, directory) for command in (record, count)]
            for perf in running:
                perf.begin()
            yield found
        finally:
            for perf in running:
                perf.end()
        for name in pids:
            found.shares[name] = shares(f"{directory}/{name}")
            found.counts[name] = counts(f"{directory}/{name}.counts")


class Watching:
    """A perf that waits for the word, since it takes seconds to read a large program: commands go to one pipe, and it confirms them by another."""

    def __init__(self, command, directory):
        pipes = [tempfile.mktemp(dir=directory) for _ in range(2)]
        for pipe in pipes:
            os.mkfifo(pipe)
        self.orders, self.confirmed = (os.open(pipe, os.O_RDWR) for pipe in pipes)
        try:
            self.perf = subprocess.Popen([*command, "-D", "-1", "--control", f"fifo:{','.join(pipes)}"], stderr=subprocess.DEVNULL)
        except OSError as error:
            raise RuntimeError(f"{command[0]} does not run: {error}") from error

    def begin(self):
        os.write(self.orders, b"enable\n")
        if not select.select([self.confirmed], [], [], START_SECS)[0]:
            raise RuntimeError(f"perf has not begun after {START_SECS} s")

    def end(self):
        self.perf.send_signal(signal.SIGINT)
        self.perf.wait()
        os.close(self.orders)
        os.close(self.confirmed)


def shares(recorded):
    """{place: its part of the samples, 0 to 1}."""
    report = subprocess.run(["perf", "report", "-i", recorded, "--stdio", "-q", "-g", "none", "-t", "\t", "--sort", "dso,symbol"],
                            capture_output=True, text=True)
    if report.returncode:
        raise RuntimeError(f"perf report: {report.stderr.strip()[-300:]}")
    total = dict.fromkeys(PLACES, 0.0)
    for line in report.stdout.splitlines():
        share, *of = (field.strip() for field in line.split("\t"))
        if share.endswith("%"):
            where = " ".join(of[:2])
            place = next(place for place, pattern in PLACES.items() if re.search(pattern, where))
            total[place] += float(share.strip("%")) / 100
    if not any(total.values()):
        raise RuntimeError("perf has sampled nothing")
    return total


def counts(written):
    """{count: its number}, without what this kernel does not count."""
    try:
        with open(written) as file:
            rows = [line.split(",") for line in file if "," in line]
    except OSError as error:
        raise RuntimeError(f"perf stat has written nothing: {error}") from error
    by_event = {row[2]: int(row[0]) for row in rows if row[0].isdigit()}
    return {count: by_event[event] for count, event in COUNTS.items() if event in by_event}
