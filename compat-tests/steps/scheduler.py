"""Runs stages of steps, and reports their results."""

import re
import signal
import threading
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from pathlib import Path

from steps import excerpt, rehearsals
from steps.process import execute
from steps.step import NO_SHARED_FOLDER, Step

PASSED, FAILED, SKIPPED, PARTLY_SKIPPED = "passed", "FAILED", "skipped", "partly skipped"
# A test that this machine cannot run prints such a line, and passes.
SKIP_NOTICE = re.compile(r"SKIPPED(?:, NOT TESTED)?: (.*)")
RUST_TOTAL = re.compile(r"(?m)^test result: ok\. (\d+) passed")


@dataclass
class Result:
    step: Step
    outcome: str
    reasons: list[str] = field(default_factory=list)
    seconds: float = 0
    cpu_seconds: float = 0
    output: str = ""

    def verdict(self, is_strict: bool) -> str:
        """The outcome as it is reported. A strict run must test everything that it can, so a skip is a failure there."""
        is_excused = all(NO_SHARED_FOLDER in reason for reason in self.reasons)
        return FAILED if not is_excused and is_strict else self.outcome


def say(*lines: str) -> None:
    """Prints with one write, so that the lines of concurrent steps do not mix."""
    print("".join(f"{line}\n" for line in lines), end="", flush=True)


def clock(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes}:{rest:02}"


def attempt(step: Step, needed: list[Result], log: Path, interrupted: threading.Event) -> Result:
    if interrupted.is_set():
        return Result(step, SKIPPED, ["skipped: the run was interrupted"])
    if missing := [result.step.name for result in needed if result.outcome in (FAILED, SKIPPED)]:
        return Result(step, SKIPPED, [f"skipped: {' and '.join(missing)} did not pass"])
    if step.requires and (reason := step.requires()):
        return Result(step, SKIPPED, [f"skipped: {reason}"])
    say(f"== {step.name}: started")
    start = time.monotonic()
    failure, cpu_seconds = execute(step, log, interrupted)
    output = log.read_text(errors="replace")
    if not failure and RUST_TOTAL.findall(output) == ["0"]:
        failure = "it ran no tests"
    reasons = [f"{failure}; see {log}"] if failure else []
    for reason, count in Counter(SKIP_NOTICE.findall(output)).items():
        reasons.append(f"skipped: {reason}" + (f" ({count} times)" if count > 1 else ""))
    outcome = FAILED if failure else PARTLY_SKIPPED if reasons else PASSED
    return Result(step, outcome, reasons, time.monotonic() - start, cpu_seconds, output)


def announce(result: Result, is_strict: bool) -> None:
    heading = f"== {result.step.name}: {result.verdict(is_strict)} in {clock(result.seconds)}, CPU {clock(result.cpu_seconds)}"
    if result.outcome == FAILED:
        say(heading, *excerpt.failures(result.output), f"== {result.step.name}: {result.reasons[0]}")
    else:
        tests = sum(map(int, RUST_TOTAL.findall(result.output)))
        say(heading + (f" ({tests} tests)" if tests else ""))


def summarize(results: list[Result], seconds: float, is_strict: bool, repeat: str) -> int:
    """Prints the table, and returns the number of failed steps."""
    row, verdicts = "{:15} {:14} {:>6} {:>6}  {}".format, [result.verdict(is_strict) for result in results]
    say("", row("step", "result", "time", "CPU", "command"))
    for result, verdict in zip(results, verdicts, strict=True):
        say(row(result.step.name, verdict, clock(result.seconds), clock(result.cpu_seconds), result.step.command))
    say(row("total", "", clock(seconds), clock(sum(result.cpu_seconds for result in results)), "").rstrip(), "")
    say(*(f"{result.step.name}: {reason}" for result in results for reason in result.reasons))
    failed = [result.step.name for result, verdict in zip(results, verdicts, strict=True) if verdict == FAILED]
    if failed and repeat:
        say(f"To repeat the failed steps, run: {repeat} {' '.join(failed)}")
    passed = verdicts.count(PASSED)
    say(f"{passed} passed, {len(failed)} failed, {len(results) - passed - len(failed)} skipped")
    return len(failed)


def run(stages: list[list[Step]], logs: Path, is_strict: bool, repeat: str = "") -> int:
    """Returns the exit status. `repeat` is the command that runs named steps in the same way.

    A failed step is never retried, because it may have found a real race.
    """
    logs.mkdir(parents=True, exist_ok=True)
    start, interrupted = time.monotonic(), threading.Event()
    futures: dict[str, Future[Result]] = {}
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        # A run under nohup must survive a hangup.
        if (number, signal.getsignal(number)) != (signal.SIGHUP, signal.SIG_IGN):
            signal.signal(number, lambda *_: interrupted.set())

    def perform(step: Step, previous: Future[Result] | None) -> Result:
        if previous:
            wait([previous])
        needed = [futures[name].result() for name in step.needs]
        result = attempt(step, needed, logs / f"{step.name}.log", interrupted)
        if result.outcome == PASSED:
            rehearsals.record(step)
        announce(result, is_strict)
        return result

    with ThreadPoolExecutor(sum(map(len, stages))) as pool:
        for stage in stages:
            lanes: dict[str, Future[Result]] = {}
            for step in stage:
                lane = step.lane or step.name
                futures[step.name] = lanes[lane] = pool.submit(perform, step, lanes.get(lane))
            wait([futures[step.name] for step in stage if not step.in_idle_time])
    failures = summarize([future.result() for future in futures.values()], time.monotonic() - start, is_strict, repeat)
    return 130 if interrupted.is_set() else min(failures, 1)
