"""Runs the command of one step, with a log file and a time limit."""

import os
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path

from steps.step import Step

MEMORY = "/dev/shm"
# The time that a command gets to remove its mounts and network namespaces before it is killed.
GRACE_SECONDS = 10
ISOLATE = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]


def can_isolate() -> bool:
    return bool(shutil.which("unshare")) and subprocess.run([*ISOLATE, "true"], capture_output=True, check=False).returncode == 0


def is_memory_usable() -> bool:
    """The tests preload libraries from their temporary directory, and some of them write gigabytes."""
    if not os.access(MEMORY, os.W_OK):
        return False
    return not os.statvfs(MEMORY).f_flag & os.ST_NOEXEC and shutil.disk_usage(MEMORY).free >= 8 << 30


def stop(process: subprocess.Popen, has_group: bool) -> None:
    """Stops a command, and the processes that remain in its group."""
    for number in signal.SIGINT, signal.SIGKILL:
        with suppress(ProcessLookupError, subprocess.TimeoutExpired):
            if has_group:
                os.killpg(process.pid, number)
            else:
                process.send_signal(number)
            process.wait(GRACE_SECONDS)


def reap(process: subprocess.Popen) -> float | None:
    """If the command has ended, returns the CPU seconds of it and of all processes that it has waited for."""
    pid, status, usage = os.wait4(process.pid, os.WNOHANG)
    if pid == 0:
        return None
    process.returncode = os.waitstatus_to_exitcode(status)
    return usage.ru_utime + usage.ru_stime


def execute(step: Step, log: Path, interrupted: threading.Event) -> tuple[str | None, float]:
    """Returns the reason why the command failed, or None if it succeeded, and its CPU seconds."""
    environment = os.environ | {"PYTHONUNBUFFERED": "1"}
    scratch = tempfile.mkdtemp(prefix="step-", dir=MEMORY) if step.in_memory and is_memory_usable() else None
    if scratch:
        environment["TMPDIR"] = scratch
    priority = "chrt --idle --pid 0 $$ || renice 19 $$; " if step.in_idle_time else ""
    command = ["bash", "-c", priority + step.command]
    if step.is_isolated and can_isolate():
        command = [*ISOLATE, *command]
    with log.open("wb") as output:
        process = subprocess.Popen(
            command,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            process_group=None if step.may_prompt else 0,
        )
    deadline = time.monotonic() + 60 * step.minutes
    while (cpu_seconds := reap(process)) is None and time.monotonic() < deadline and not interrupted.is_set():
        time.sleep(0.1)
    status = process.returncode
    stop(process, has_group=not step.may_prompt)
    if scratch:
        if status != 0:
            save_logs(Path(scratch), log.with_suffix(""))
        shutil.rmtree(scratch, ignore_errors=True)
    if cpu_seconds is None:
        return "it was interrupted" if interrupted.is_set() else f"it did not finish in {step.minutes:g} minutes", 0
    return f"it exited with status {status}" if status else None, cpu_seconds


def save_logs(scratch: Path, destination: Path) -> None:
    """Keeps the logs of a failed step's nodes. Their data, including the write-ahead log, would take too much space."""
    shutil.rmtree(destination, ignore_errors=True)
    with suppress(OSError):
        for file in scratch.rglob("*log"):
            if file.is_file() and file.parent.name != "log":
                copy = destination / file.relative_to(scratch)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(file, copy)
