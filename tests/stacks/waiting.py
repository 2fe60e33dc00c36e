"""Waiting for conditions, and clients that run in the background."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

# Only ends a test that would otherwise hang.
MAX_WAIT_SECONDS = 180


def until(description, condition, ignoring=()):
    """Returns the first true result of `condition`. The exceptions in `ignoring` count as false."""
    deadline = time.monotonic() + MAX_WAIT_SECONDS
    last = None

    while time.monotonic() < deadline:
        try:
            if last := condition():
                return last
        except ignoring as error:
            last = error
        time.sleep(0.25)

    raise AssertionError(f"gave up waiting until {description}; last result: {last!r}")


class Repeating:
    """Calls a function in a thread until the context ends, and collects its results. An exception fails the test."""

    def __init__(self, function, interval):
        self.function = function
        self.interval = interval
        self.results = []
        self.stop = threading.Event()
        self.executor = ThreadPoolExecutor(1)

    def __enter__(self):
        self.future = self.executor.submit(self.run)
        return self

    def __exit__(self, *_):
        self.stop.set()
        self.executor.shutdown()
        self.future.result()

    def run(self):
        while not self.stop.wait(self.interval):
            self.results.append(self.function())

    def next_results(self, count):
        start = len(self.results)
        until(f"{count} more calls have ended", lambda: len(self.results) >= start + count or self.future.done())
        assert not self.future.done(), self.future.exception()
        return self.results[start:]
