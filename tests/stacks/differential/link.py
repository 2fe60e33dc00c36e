"""A wide-area link between two TAP devices, for kernels without netem. As a program, its argument is the trial's directory."""

import contextlib
import fcntl
import math
import os
import select
import signal
import struct
import sys
import time
from collections import deque
from dataclasses import replace
from pathlib import Path
from random import Random

from .caller import START_SIGNAL
from .plan import Link, Plan

DEVICES = ["wan-near", "wan-far"]

TUNSETIFF = 0x400454CA
IFF_TAP = 0x0002
IFF_NO_PI = 0x1000
MAX_FRAME = 2048
BATCH = 64


def open_tap(name: str) -> int:
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    return descriptor


class Direction:
    """A queue that drops frames when it is full, followed by a wire that loses some at random."""

    def __init__(self, link: Link, source: int, sink: int) -> None:
        self.link = link
        self.source = source
        self.sink = sink
        self.random = Random(source)
        self.busy_until = 0.0
        self.frames: deque[tuple[float, bytes]] = deque()

    def receive(self) -> None:
        with contextlib.suppress(BlockingIOError):
            for _ in range(BATCH):
                self.enqueue(os.read(self.source, MAX_FRAME), time.monotonic())

    def enqueue(self, frame: bytes, now: float) -> None:
        # The queue holds as much as the link carries in a round trip.
        if self.busy_until - now > self.link.round_trip:
            return

        self.busy_until = max(now, self.busy_until) + 8 * len(frame) / self.link.bits_per_second
        if self.random.random() >= self.link.loss:
            self.frames.append((self.busy_until + self.link.round_trip / 2, frame))

    def deliver(self) -> float:
        """Returns the time until the next frame is due."""
        while self.frames:
            remaining = self.frames[0][0] - time.monotonic()
            if remaining > 0:
                return remaining

            # Fails while the device is down.
            with contextlib.suppress(OSError):
                os.write(self.sink, self.frames.popleft()[1])
        return math.inf


def forward(link: Link) -> None:
    near, far = map(open_tap, DEVICES)
    first = replace(link, round_trip=0, loss=0) if link.is_backup else link
    directions = {near: Direction(first, near, far), far: Direction(first, far, near)}

    def fail_over(*_: object) -> None:
        for direction in directions.values():
            direction.link = link

    signal.signal(START_SIGNAL, fail_over)

    while True:
        timeout = min(1, *(direction.deliver() for direction in directions.values()))
        readable, _, _ = select.select(list(directions), [], [], timeout)
        for source in readable:
            directions[source].receive()


if __name__ == "__main__":
    planned = Plan.load(Path(sys.argv[1])).link
    assert planned, "the plan has no link"
    forward(planned)
