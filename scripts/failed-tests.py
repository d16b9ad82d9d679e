#!/usr/bin/env python3
"""Prints the panic message of each failed test in a JUnit report: failed-tests.py REPORT

A failed cluster test prints thousands of log lines, and CI services often keep only the end of the output.
"""

import re
import sys
from xml.etree import ElementTree

MAX_LINES, MAX_WIDTH = 4, 400


def message(case):
    output = "\n".join(case.itertext())
    panic = re.search(r"panicked at .*?(?=\nstack backtrace:|\nnote: |\Z)", output, re.DOTALL)
    lines = (panic.group() if panic else output[-MAX_WIDTH:]).strip().splitlines()
    return [line[:MAX_WIDTH] for line in lines[:MAX_LINES]]


for case in ElementTree.parse(sys.argv[1]).iter("testcase"):
    if case.find("failure") is not None or case.find("error") is not None:
        print(f"failed: {case.get('name')}", *message(case), sep="\n    ")
