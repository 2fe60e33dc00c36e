"""Judges the results of a case, and prints them side by side."""

from __future__ import annotations

import fnmatch
import pathlib
import tomllib
from dataclasses import dataclass

from case import Found

ACCEPTED = pathlib.Path(__file__).parent / "accepted.toml"
SAME, WORSE, BOTH_WORSE = "same", "WORSE", "WORSE, HAProxy too"
MAX_CELL = 38


@dataclass
class Row:
    """One thing that a client or a program notices."""

    case: str
    what: str
    # Directly, through HAProxy and through Starling; None: HAProxy does not carry this protocol.
    direct: str | int
    haproxy: str | int | None
    starling: str | int

    @property
    def name(self) -> str:
        return f"{self.case}: {self.what}"

    @property
    def verdict(self) -> str:
        if isinstance(self.direct, int) and isinstance(self.starling, int):
            if self.starling <= self.direct:
                return SAME
            return BOTH_WORSE if isinstance(self.haproxy, int) and self.haproxy >= self.starling else WORSE
        if self.starling == self.direct:
            return SAME
        return WORSE if self.haproxy in (None, self.direct) else BOTH_WORSE


def rows(case: str, direct: Found, haproxy: Found | None, starling: Found) -> list[Row]:
    """One for each thing that any client has."""
    names = dict.fromkeys([*direct, *(haproxy or {}), *starling])
    missing = "missing"
    return [
        Row(case, name, direct.get(name, missing), haproxy.get(name, missing) if haproxy is not None else None, starling.get(name, missing))
        for name in names
    ]


class Accepted:
    """accepted.toml: differences with a reason."""

    def __init__(self) -> None:
        self.entries: list[dict[str, str]] = tomllib.loads(ACCEPTED.read_text()).get("accepted", [])

    def reason(self, row: Row) -> str | None:
        for entry in self.entries:
            if entry["case"] == row.case and fnmatch.fnmatchcase(row.what, entry.get("what", "*")):
                return entry["reason"]
        return None

    def unused(self, found: list[Row]) -> list[str]:
        """Entries of the cases that ran, without a difference."""
        differing = [row for row in found if row.verdict != SAME]
        return [
            f"{entry['case']}: {entry.get('what', '*')}"
            for entry in self.entries
            if any(row.case == entry["case"] for row in found)
            and not any(row.case == entry["case"] and fnmatch.fnmatchcase(row.what, entry.get("what", "*")) for row in differing)
        ]


def cell(value: str | int | None) -> str:
    text = "" if value is None else str(value)
    text = text.encode("unicode_escape").decode()
    return text if len(text) <= MAX_CELL else text[: MAX_CELL - 1] + "…"


def problems(found: list[Row]) -> list[str]:
    """Differences without a reason, and reasons without a difference."""
    accepted = Accepted()
    worse = [f"{row.verdict}: {row}" for row in found if row.verdict != SAME and not accepted.reason(row)]
    return worse + [f"accepted.toml: {entry} does not differ: remove the entry" for entry in accepted.unused(found)]


def table(found: list[Row]) -> list[str]:
    accepted = Accepted()
    lines = [("case", "direct", "HAProxy", "Starling", "verdict")]
    for case in dict.fromkeys(row.case for row in found):
        of_case = [row for row in found if row.case == case]
        differing = [row for row in of_case if row.verdict != SAME]
        if not differing:
            first = of_case[0]
            lines.append((case, cell(first.direct), cell(first.haproxy), cell(first.starling), SAME))
        for row in differing:
            reason = accepted.reason(row)
            verdict = f"accepted: {reason}" if reason else row.verdict
            lines.append((row.name, cell(row.direct), cell(row.haproxy), cell(row.starling), verdict))
    widths = [max(len(line[column]) for line in lines) for column in range(4)]
    return ["  ".join([*map(str.ljust, line, widths), line[4]]) for line in lines]
