"""Agents of one mesh on loopback, with an authority of their own, for the measurements beside this file."""
import itertools
import os
import pathlib
import signal
import socket
import subprocess
import sys
import tempfile
import time

BUILD_LAUNCHER = pathlib.Path(__file__).resolve().parents[2] / "chaos/launcher/build"
# Second byte of each agent's VIP range. The launcher's own range is too small for 1,000 services.
VIP_BLOCKS = itertools.count(1)


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def listener(port, service):
    return f'[[listener]]\naddress = "127.0.0.1:{port}"\nservice = "{service}"\n'


def offer(service, port, protocol="http"):
    return f'[[service]]\nname = "{service}"\naddress = "127.0.0.1:{port}"\nprotocol = "{protocol}"\nport = 80\n'


def give_up(why):
    sys.exit(f"{pathlib.Path(sys.argv[0]).stem}: {why}")


class Agents:
    """A mesh that ends with its `with` block."""

    def __init__(self, starling):
        self.starling = os.path.abspath(starling)
        self.directory = tempfile.TemporaryDirectory()
        self.work = pathlib.Path(self.directory.name)
        self.running = []
        self.launcher = subprocess.check_output([BUILD_LAUNCHER], text=True).strip()

    def __enter__(self):
        # Whoever ends this must not leave agents behind, whose addresses the next one needs.
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        return self

    def __exit__(self, *_):
        self.end()
        self.directory.cleanup()

    def command(self, *words):
        """What a command of starling's prints."""
        ended = subprocess.run([self.starling, *words], capture_output=True, text=True)
        if ended.returncode:
            give_up(f"starling {' '.join(words)}: {ended.stderr}")
        return ended.stdout

    def start(self, name, services, *more, within=(), only=True):
        """Starts an agent that may run these services, with more configuration. `within`: a wrapper command; `only`: without the default listeners."""
        own = f'node.shards = 1\ndns.vip_range = "127.{next(VIP_BLOCKS)}.0.0/16"\nlog.access = "{self.work}/{name}/access.log"'
        flags = [*(f"--service={service}" for service in services), *(f"--config={text}" for text in (own, *more)), *([] if only else ["--own-host"])]
        with open(self.work / f"{name}.log", "w") as log:
            self.running.append(subprocess.Popen([self.launcher, self.starling, self.work, name, *flags, "--", *within], stdout=log, stderr=log))
        return self.running[-1]

    def wait_for(self, what, is_so, seconds=180, every=0.02):
        """How long it took, in seconds, to within `every`."""
        began = time.monotonic()
        while not is_so():
            for agent in self.running:
                if agent.poll() is not None:
                    told = (self.work / f"{agent.args[3]}.log").read_text().splitlines()
                    give_up(f"{what}: an agent has ended: {' '.join(told[-2:])}")
            if time.monotonic() > began + seconds:
                give_up(f"{what}: not within {seconds} s")
            time.sleep(every)
        return time.monotonic() - began

    def end(self):
        """Ends all in good order; what they ended with."""
        for agent in self.running:
            agent.terminate()
        ends = [agent.wait() for agent in self.running]
        self.running = []
        return ends
