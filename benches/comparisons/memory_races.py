"""The races of `benches/versus --beyond-memory`, in which each server stores many times as much data as it has memory.

A cgroup limits each server's memory, including its page cache. The load writes every key once, in a scattered order and
with values that do not compress. It then reads and overwrites uniformly random keys, which is the worst case for a cache.
The systems run one after another. `benches/versus` starts the servers and passes them in.
"""

import random
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from operations.client import Connection, Refused
from operations.launcher import Process

from comparisons import cpu_races, plot

RACES = {"one-node": "Dynamis, one node", "kvrocks": "Kvrocks", "three-nodes": "Dynamis, three nodes"}
VALUE_BYTES = 1000
CLIENTS = 12
PIPELINE = 64
# The number of points in the plot.
STEPS = 10
# Multiplying by a prime above the number of keys permutes them.
PRIME = 1_000_000_000_039
NOISE_BYTES = 16 << 20
FILL_RETRY_S = 60
WAIT_S_MAX = 3600
SET = b"*3\r\n$3\r\nSET\r\n$16\r\nkey:%012d\r\n$%d\r\n%s\r\n"


class System(cpu_races.System, Protocol):
    processes: list[Process]

    def restart(self, at: int) -> None:
        """Kills a server and starts it again."""

    def wait_until(self, ready: Callable[[], bool], what: str, seconds: float) -> None:
        """Polls `ready`, and raises an exception if a server exits."""


class Race:
    """One system and its figures."""

    def __init__(self, system: System, keys: int) -> None:
        self.system, self.keys = system, keys
        self.rows: dict[str, str] = {}
        # For each step of the load, the GB stored after it and its MB/s.
        self.rates: list[tuple[float, float]] = []
        self.errors = self.peak_kib = 0

    def note(self, row: str, figure: str) -> None:
        self.rows[row] = figure
        self.peak_kib = max(self.peak_kib, *self.counters("status", "VmHWM"))
        print(f"{self.system.name}: {row}: {figure}", file=sys.stderr)

    def counters(self, file: str, name: str) -> list[int]:
        """Reads one number for each server from /proc."""
        texts = [Path(f"/proc/{process.pid}/{file}").read_text() for process in self.system.processes]
        return [int(line.split()[1]) for text in texts for line in text.splitlines() if line.startswith(f"{name}:")]

    def write(self, numbers: range, noise: bytes) -> None:
        """Keeps one pipeline in flight on each connection, and repeats any that has an error."""
        ports = self.system.ports
        idle = [Connection(ports[at % len(ports)]) for at in range(CLIENTS)]
        unsent = deque(numbers[at : at + PIPELINE] for at in range(0, len(numbers), PIPELINE))
        busy: deque[tuple[Connection, range]] = deque()
        succeeded = time.monotonic()
        while unsent or busy:
            while unsent and idle:
                connection, batch = idle.pop(), unsent.popleft()
                places = ((number * PRIME % self.keys, random.randrange(len(noise) - VALUE_BYTES)) for number in batch)
                connection.socket.sendall(b"".join(SET % (key, VALUE_BYTES, noise[at : at + VALUE_BYTES]) for key, at in places))
                busy.append((connection, batch))
            connection, batch = busy.popleft()
            idle.append(connection)
            if errors := [reply for _ in batch if (reply := connection.file.readline()) != b"+OK\r\n"]:
                if time.monotonic() > succeeded + FILL_RETRY_S:
                    raise RuntimeError(f"{self.system.name} refuses writes: {errors[0]!r}")
                print(f"{self.system.name}: retrying after {errors[0]!r}", file=sys.stderr)
                self.errors += len(errors)
                unsent.appendleft(batch)
            else:
                succeeded = time.monotonic()

    def fill(self) -> None:
        noise, before = random.randbytes(NOISE_BYTES), self.system.cpu_s()
        for step in range(STEPS):
            numbers, begun = range(self.keys * step // STEPS, self.keys * (step + 1) // STEPS), time.monotonic()
            self.write(numbers, noise)
            stored, rate = numbers.stop * VALUE_BYTES / 1e9, len(numbers) * VALUE_BYTES / 1e6 / (time.monotonic() - begun)
            self.rates.append((stored, rate))
            print(f"{self.system.name}: {rate:.0f} MB/s up to {stored:.2f} GB", file=sys.stderr)
        [after] = cpu_races.wait_until_idle([self.system])
        copied = self.keys * VALUE_BYTES * len(self.system.processes)
        self.note("Loading, MB/s", f"{STEPS / sum(1 / rate for _, rate in self.rates):.0f}")
        self.note("Loading, CPU µs per write", f"{(after - before) / self.keys * 1e6:.0f}")
        self.note("Bytes written to a disk per byte loaded", f"{sum(self.counters('io', 'write_bytes')) / copied:.1f}")
        self.note("Size on a disk per byte loaded", f"{cpu_races.disk_bytes(self.system) / copied:.2f}")

    def sample(self, command: str, send: Callable[[], dict[str, float]]) -> None:
        """`send` runs benches/load, and returns its figures."""
        before = self.system.cpu_s()
        figures = send()
        if figures["misses"]:
            raise RuntimeError(f"{self.system.name} did not find {figures['misses']} keys that it had stored")
        self.errors += int(figures["errors"])
        latencies = " / ".join(f"{figures[name] / 1000:.1f}" for name in ("p50_us", "p99_us", "p999_us"))
        self.note(f"`{command}`, thousands per second", f"{figures['rps'] / 1000:.1f}")
        self.note(f"`{command}`, p50 / p99 / p99.9 ms", latencies)
        self.note(f"`{command}`, CPU µs", f"{(self.system.cpu_s() - before) / figures['requests'] * 1e6:.0f}")

    def restart(self) -> None:
        def serves() -> bool:
            with suppress(Refused):
                return bool(Connection(self.system.ports[-1])("GET", f"key:{0:012}"))
            return False

        begun = time.monotonic()
        self.system.restart(-1)
        self.system.wait_until(serves, "a read after the restart", WAIT_S_MAX)
        self.note("From `kill -9` to the restarted node's first read, s", f"{time.monotonic() - begun:.1f}")

    def join(self, add_node: Callable[[], None]) -> None:
        begun, connection = time.monotonic(), Connection(self.system.ports[0])
        add_node()
        self.system.wait_until(lambda: connection.info("dynamo")["ring_phase"] != "stable", "a ring change", 60)
        self.system.wait_until(lambda: connection.info("dynamo")["ring_phase"] == "stable", "a stable ring", WAIT_S_MAX)
        self.note("Adding a fourth node, s", f"{time.monotonic() - begun:.0f}")


def table(races: Sequence[Race]) -> Iterator[str]:
    rows = {row: [race.rows.get(row, "") for race in races] for any_race in races for row in any_race.rows}
    rows["Peak resident memory of a server, MiB"] = [str(race.peak_kib >> 10) for race in races]
    rows["Error replies"] = [f"{race.errors:,}" for race in races]
    yield f"| | {' | '.join(race.system.name for race in races)} |"
    yield "|---|" + "--:|" * len(races)
    for row, cells in rows.items():
        yield f"| {row} | {' | '.join(cells)} |"


def picture(races: Sequence[Race], memory_mib: int) -> str:
    panel = plot.Panel(f"Sustained writes in MB/s, with {memory_mib} MiB of memory per server", 220, [race.rates for race in races])
    return plot.draw([race.system.name for race in races], [panel], "GB stored")
