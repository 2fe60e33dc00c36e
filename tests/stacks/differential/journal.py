"""The records of clients and backends, as JSON lines. Each is one append, so it survives a crash of its writer."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Generic, TypeVar

from .plan import Route


@dataclass
class Outcome:
    """A request as its client saw it."""

    route: Route
    request: int
    sent_at: float  # Unix time, for comparison with the agents' logs.
    seconds: float = 0
    seconds_to_headers: float | None = None  # None unless a successful response has begun.
    error: str | None = None


@dataclass
class Run:
    """The arrival of a request at an instance."""

    route: Route
    request: int
    instance: str
    arrived_at: float


Record = TypeVar("Record", Outcome, Run)


class Journal(Generic[Record]):
    def __init__(self, directory: Path, kind: type[Record]) -> None:
        self.kind: type[Record] = kind
        self.path = directory / f"{kind.__name__.lower()}s.jsonl"
        self.file = self.path.open("ab", buffering=0)

    def append(self, record: Record) -> None:
        self.file.write(f"{json.dumps(vars(record))}\n".encode())

    def read(self) -> list[Record]:
        complete_lines = self.path.read_text().split("\n")[:-1]
        return [self.kind(**json.loads(line)) for line in complete_lines]
