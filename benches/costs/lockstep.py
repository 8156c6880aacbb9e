"""Runs servers under Callgrind, one at a time and on a virtual clock. shim.c is the servers' side of this."""

import os
import socket
import struct
import time
from collections import Counter
from contextlib import suppress
from enum import IntEnum
from pathlib import Path

import callgrind
from operations.stage import Stage

COUNTERS = [
    "polls", "reads", "sends", "peer bytes", "frames", "log writes", "log bytes", "fsyncs", "wakes", "sleeps", "clocks", "copied"
]
ORDER, REPORT = struct.Struct("2q"), struct.Struct(f"{1 + len(COUNTERS)}q")
SHIM = "shim.so"
TICK_SECONDS = 0.025


class Action(IntEnum):
    """What a server does at the start of its turn."""

    RUN = 0
    INSTRUMENT = 1
    DUMP = 2


class Failed(Exception):
    """The measurement cannot continue."""


class Server:
    """A process whose serving thread runs only during its turns."""

    def __init__(self, stage: Stage, command: list[str], callgrind_options: list[str] | None) -> None:
        self.log, self.profiles = stage.path("server.log"), stage.path("callgrind")
        self.counts: Counter[str] = Counter()
        self.control, theirs = socket.socketpair()
        self.control.settimeout(300)
        if callgrind_options is not None:
            command = [*callgrind.COMMAND, *callgrind_options, f"--callgrind-out-file={self.profiles}", *command]
        environment = {**os.environ, **callgrind.ENVIRONMENT, "LD_PRELOAD": str(stage.folder / SHIM)}
        with theirs:
            self.pid = stage.spawn(command, environment, stdin=theirs, log=self.log).pid

    def read_report(self) -> bool:
        """Waits until the serving thread is idle, and returns whether it had work."""
        report = self.control.recv(REPORT.size)
        if not report:
            raise Failed(f"a server has exited:\n{self.log.read_text()[-1000:]}")
        had_work, *counts = REPORT.unpack(report)
        self.counts = Counter(dict(zip(COUNTERS, counts, strict=True)))
        return bool(had_work)

    def take_turn(self, action: Action, now_ns: int) -> bool:
        """Runs until the threads stop waking each other, and returns whether there was work."""
        had_work = False
        for _ in range(50):
            wakes = self.counts["wakes"]
            self.control.sendall(ORDER.pack(action, now_ns))
            had_work |= self.read_report()
            if self.counts["wakes"] == wakes:
                break
            self.wait_for_threads()
            action = Action.RUN
        return had_work

    def is_asleep(self) -> bool:
        # A thread may exit while its state is being read.
        with suppress(OSError):
            return all(b") S " in (task / "stat").read_bytes() for task in Path(f"/proc/{self.pid}/task").iterdir())
        return False

    def wait_for_threads(self) -> None:
        deadline = time.monotonic() + 10
        # A single pass would miss a thread that is woken just after its state was read.
        while not all(self.is_asleep() for _ in range(2)) and time.monotonic() < deadline:
            time.sleep(0.0005)


class Lockstep:
    """Servers that share the virtual clock. They run without Callgrind if its options are None."""

    def __init__(self, stage: Stage, commands: list[list[str]], callgrind_options: list[str] | None) -> None:
        flags = ["-O2", "-U_FORTIFY_SOURCE", "-fno-builtin", "-shared", "-fPIC", f"-DEPOCH={int(time.time())}L"]
        stage.run(["cc", *flags, "-o", SHIM, Path(__file__).resolve().with_name("shim.c")])
        self.servers = [Server(stage, command, callgrind_options) for command in commands]
        self.now_ns, self.dumps = 0, 0
        for server in self.servers:
            server.read_report()

    def step(self, action: Action = Action.RUN, seconds: float = 20e-6) -> bool:
        """Advances the clock and gives each server a turn. Returns whether any had work."""
        self.now_ns += round(seconds * 1e9)
        had_work = [server.take_turn(action, self.now_ns) for server in self.servers]
        return any(had_work)

    def run_until_idle(self) -> None:
        for _ in range(100):
            if not self.step():
                return

    def pass_time(self, seconds: float = TICK_SECONDS) -> None:
        for _ in range(round(seconds / TICK_SECONDS)):
            self.step(seconds=TICK_SECONDS)
            self.run_until_idle()
            time.sleep(0.005)

    def counts(self) -> Counter[str]:
        """The sums of the servers' counters since their start."""
        return sum((server.counts for server in self.servers), Counter())

    def dump(self) -> list[Path]:
        """Returns each server's profile of the time since the previous dump."""
        self.step(Action.DUMP)
        self.dumps += 1
        return [Path(f"{server.profiles}.{self.dumps}") for server in self.servers]
