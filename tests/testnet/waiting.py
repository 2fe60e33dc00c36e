"""Waiting for conditions, and clients that run in the background."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Generic, Self, TypeVar

# Only ends a test that would otherwise hang.
MAX_WAIT_SECONDS = 180

T = TypeVar("T")


def until(
    description: str,
    condition: Callable[[], T | None],
    ignoring: type[Exception] | tuple[type[Exception], ...] = (),
    *,
    timeout: float = MAX_WAIT_SECONDS,
    interval: float = 0.25,
) -> T:
    """Returns the first true result of `condition`, or raises TimeoutError. The exceptions in `ignoring` count as false."""
    deadline = time.monotonic() + timeout

    while True:
        try:
            if result := condition():
                return result
            last = repr(result)
        except ignoring as error:
            last = f"{type(error).__name__}: {error}"

        if time.monotonic() > deadline:
            raise TimeoutError(f"gave up after {timeout:g} s of waiting until {description}; last result: {last}")
        time.sleep(interval)


class Repeating(Generic[T]):
    """Calls a function in a thread until the context ends, and collects its results. An exception fails the test."""

    def __init__(self, function: Callable[[], T], interval: float) -> None:
        self.function = function
        self.interval = interval
        self.results: list[T] = []
        self.stop = threading.Event()
        self.executor = ThreadPoolExecutor(1)

    def __enter__(self) -> Self:
        self.future = self.executor.submit(self.run)
        return self

    def __exit__(self, *_: object) -> None:
        self.stop.set()
        self.executor.shutdown()
        self.future.result()

    def run(self) -> None:
        while not self.stop.wait(self.interval):
            self.results.append(self.function())

    def next_results(self, count: int) -> list[T]:
        start = len(self.results)
        until(f"{count} more calls have ended", lambda: len(self.results) >= start + count or self.future.done())
        assert not self.future.done(), self.future.exception()
        return self.results[start:]
