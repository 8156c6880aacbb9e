"""Finds the failing cases in the output of a step."""

import re

# The first line of a failure: of a Rust test, a scenario, a Python test, a Node.js test, or the compiler.
CASE = re.compile(r"---- \S+ stdout ----$|FAILED: |(FAIL|ERROR): \w+ \(|test at \S+$|error(\[E\d+\])?: ")
PASSED = re.compile(r" \.\.\. ok$|^\w+: passed in ")
CASES_SHOWN, LINES_SHOWN, COLUMNS_SHOWN = 10, 60, 1000


def shorten(case: list[str]) -> list[str]:
    """Keeps the heading and both ends of a long case. A Rust test's progress before its panic is dropped first."""
    heading, *body = case
    if len(body) > LINES_SHOWN:
        body = body[next((at for at, line in enumerate(body) if " panicked at " in line), 0) :]
    if len(body) > LINES_SHOWN:
        body[LINES_SHOWN // 2 : -LINES_SHOWN // 2] = [f"[{len(body) - LINES_SHOWN} more lines]"]
    return [heading, *body]


def failures(output: str) -> list[str]:
    """Returns the failing cases, or the end of an output in which none can be recognized."""
    lines = [line[:COLUMNS_SHOWN] for line in output.splitlines() if line and not PASSED.search(line)]
    cases: list[list[str]] = []
    for line in lines:
        if CASE.match(line):
            cases.append([line])
        elif cases:
            cases[-1].append(line)
    shown = [line for at, case in enumerate(cases) for line in (shorten(case) if at < CASES_SHOWN else case[:1])]
    # A step that was stopped never printed the details of its failed tests.
    return shown or [line for line in lines[:-LINES_SHOWN] if "FAILED" in line] + lines[-LINES_SHOWN:]
