"""The records of the applications. Their times are those of the monotonic clock, which all hosts share."""

import json
import threading
from dataclasses import dataclass


@dataclass(frozen=True)
class Call:
    """A request or a write, as its client saw it."""

    id: str
    host: str
    caller: str
    service: str
    # get, post, pause or poll; write has a new connection to the database, and held uses the lasting one.
    kind: str
    start: float
    end: float
    error: str = ""
    # The host and version of the program that has responded.
    server: str = ""
    version: str = ""

    def __str__(self):
        return f"{self.kind} from {self.caller} on {self.host} to {self.service}"


@dataclass(frozen=True)
class Run:
    """The arrival of a POST or a write at a program."""

    run: str
    service: str
    server: str


class Journal:
    def __init__(self, path):
        path.touch()
        path.chmod(0o666)
        self.path = path
        self.offset = 0
        self.lock = threading.Lock()
        self.calls = []
        self.runs = []

    def read(self):
        with self.lock, self.path.open("rb") as file:
            file.seek(self.offset)
            for line in file:
                if not line.endswith(b"\n"):
                    break
                self.offset += len(line)

                record = json.loads(line)
                if "run" in record:
                    self.runs.append(Run(**record))
                else:
                    self.calls.append(Call(**record))

    def calls_since(self, time):
        self.read()
        return [call for call in self.calls if call.start >= time]
