#!/usr/bin/env python3
"""Summarizes the records of run-test.sh and the JUnit reports beside them: test-report.py DIRECTORY

Prints the most expensive tests, the skipped ones by reason, and the cause of each failure. A failed cluster test
prints thousands of log lines, and CI services often keep only the end of the output.
"""

import re
import sys
from collections import Counter, namedtuple
from pathlib import Path
from xml.etree import ElementTree

MAX_LINES, MAX_WIDTH = 4, 400
EXPENSIVE_TESTS = 20

Result = namedtuple("Result", "outcome binary name wall cpu reason")


def read_results(path):
    for line in path.read_text().splitlines():
        outcome, binary, name, wall_ms, cpu_ms, reason = line.split("\t", 5)
        yield Result(outcome, binary, name, int(wall_ms) / 1000, int(cpu_ms) / 1000, reason)


def panic_message(case):
    output = "\n".join(case.itertext())
    panic = re.search(r"panicked at .*?(?=\nstack backtrace:|\nnote: |\Z)", output, re.DOTALL)
    lines = (panic.group() if panic else output[-MAX_WIDTH:]).strip().splitlines()
    return [line[:MAX_WIDTH] for line in lines[:MAX_LINES]]


def main(directory):
    path = directory / "tests.tsv"
    if not path.exists():
        return
    results = list(read_results(path))
    print(f"\n   CPU s  wall s  most expensive tests; all are in {path}")
    for result in sorted(results, key=lambda result: -result.cpu)[:EXPENSIVE_TESTS]:
        print(f"{result.cpu:8.1f}{result.wall:8.1f}  {result.binary} {result.name}")
    print(f"{sum(r.cpu for r in results):8.1f}{sum(r.wall for r in results):8.1f}  total\n")
    for reason, count in Counter(r.reason for r in results if r.outcome == "skipped").most_common():
        print(f"{count} skipped: {reason}")
    for report in sorted(directory.glob("*.xml")):
        for case in ElementTree.parse(report).iter("testcase"):
            if case.find("failure") is not None or case.find("error") is not None:
                print(f"failed: {case.get('name')}", *panic_message(case), sep="\n    ")
    outcomes = Counter(result.outcome for result in results)
    print(", ".join(f"{outcomes[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped")))


main(Path(sys.argv[1]))
