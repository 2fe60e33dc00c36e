#!/usr/bin/env python3
"""order.py PROGRAM RESTING LOADED TRACED: the symbols of PROGRAM in the order in which they should lie: what nodes run that start, answer and rest, then what they run under load, the busiest first.

The kernel maps a program in pieces of 64 KiB around what is touched. RESTING is a directory of what callgrind wrote (`tests/bench/train.py rest`): it sees what has no counters, too, such as what is
written in C. LOADED is a profile as text (`llvm-profdata merge --text`). TRACED is what callgrind wrote under load (`tests/bench/train.py trace`).
"""
import collections
import pathlib
import re
import subprocess
import sys


def seen(directory):
    """Names of functions that callgrind saw, each once, without the endings of link-time optimisation and of calls within a call."""
    texts = [file.read_text(errors="replace") for file in pathlib.Path(directory).iterdir()]
    return dict.fromkeys(re.split(r"'|\.llvm\.", name)[0] for text in texts for name in re.findall(r"^c?fn=\(\d+\) (.+)$", text, re.MULTILINE))


def most_counted(profile):
    """By name the highest count of each function that ran."""
    ran, name, counts, before = {}, None, False, ""
    with open(profile) as lines:
        for line in map(str.rstrip, lines):
            if line == "# Func Hash:":
                name = before.rsplit(";", 1)[-1]  # those of one file alone are named after it
            counts = line == "# Counter Values:" or (counts and line.isdigit())
            if counts and line.isdigit() and int(line) > ran.get(name, 0):
                ran[name] = int(line)
            before = line
    return ran


def main():
    program, resting, loaded = sys.argv[1], seen(sys.argv[2]), most_counted(sys.argv[3])
    # Link-time optimisation gives some of them an ending, which a profile does not know.
    symbols = collections.defaultdict(list)
    for line in subprocess.run(["nm", "--defined-only", program], capture_output=True, text=True, check=True).stdout.splitlines():
        symbol = line.split()[-1]
        symbols[symbol.split(".llvm.")[0]].append(symbol)
    if not resting.keys() & symbols:
        sys.exit("order.py: callgrind saw nothing of the program")
    by_count = sorted(loaded, key=loaded.get, reverse=True)
    at_rest = [*(name for name in by_count if name in resting), *resting]
    for name in dict.fromkeys([*at_rest, *by_count, *seen(sys.argv[4])]):
        print("\n".join(symbols[name]), end="\n" if symbols[name] else "")


main()
