"""The race of `benches/versus --kill`: latency and errors while the clients' own server is killed, beside Redis with Sentinel.

Both systems get the same clients. Each finds its server through the Sentinels, and writes new keys on a fixed schedule.
After an error, it pauses briefly, asks the Sentinels again and retries. Latency counts from the time at which a write was
due. At the end, every acknowledged write is read back. `benches/versus` starts the servers and passes them in.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field

from operations.client import Client, Connection, Refused

from comparisons import plot, spread

CLIENTS = 10
WRITES_PER_S = 500
KILL_S, END_S, GIVE_UP_S = 1.5, 6, 40
RETRY_S, TIMEOUT_S = 0.02, 1
POINTS_PER_S = 20
VALUE = b"x" * 100


@dataclass
class Run:
    """Times are in seconds since the start."""

    # The latency of each write, by its number.
    latencies: dict[int, float] = field(default_factory=dict)
    errors: list[float] = field(default_factory=list)
    lost: int = 0

    def slowest_ms(self) -> float:
        return max(self.latencies.values()) * 1000


def master(sentinels: Sequence[int]) -> int:
    for port in sentinels:
        with suppress(OSError, Refused):
            if address := Client("127.0.0.1", port, TIMEOUT_S)("SENTINEL", "get-master-addr-by-name", "mymaster"):
                return int(address[1])
    raise ConnectionError("no Sentinel names a server")


def measure(sentinels: Sequence[int], kill: Callable[[int], None]) -> Run:
    """`kill` takes a server's port, and kills that server and its Sentinel."""
    Connection(master(sentinels)).pipeline(("SET", f"warm-up:{number}", VALUE) for number in range(WRITES_PER_S))
    run, begun = Run(), time.monotonic() + 0.2

    def now() -> float:
        return time.monotonic() - begun

    def connect() -> Client:
        return Client("127.0.0.1", master(sentinels), TIMEOUT_S)

    def write(first: int) -> None:
        client: Client | None = connect()
        for number in range(first, END_S * WRITES_PER_S, CLIENTS):
            due = number / WRITES_PER_S
            time.sleep(max(0, due - now()))
            while number not in run.latencies:
                try:
                    client = client or connect()
                    client("SET", f"key:{number}", VALUE)
                    run.latencies[number] = now() - due
                except (OSError, Refused) as error:
                    if now() > GIVE_UP_S:
                        raise RuntimeError(f"writes still fail after {GIVE_UP_S} s: {error}") from error
                    run.errors.append(now())
                    client = None
                    time.sleep(RETRY_S)

    victim = master(sentinels)
    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = pool.map(write, range(CLIENTS))
        time.sleep(max(0, KILL_S - now()))
        kill(victim)
        list(clients)
    if len(run.errors) < CLIENTS:
        raise RuntimeError("some clients did not use the server that was killed; run the benchmark again")
    values = Connection(master(sentinels)).pipeline(("GET", f"key:{number}") for number in run.latencies)
    run.lost = sum(value != VALUE for value in values)
    return run


def picture(results: dict[str, list[Run]]) -> str:
    """Draws each system's median run."""
    latencies, errors = [], []
    points, writes = range(END_S * POINTS_PER_S), WRITES_PER_S // POINTS_PER_S
    for runs in results.values():
        run = sorted(runs, key=Run.slowest_ms)[len(runs) // 2]
        slowest = [max(run.latencies[at * writes + offset] for offset in range(writes)) for at in points]
        failed = [int(when * POINTS_PER_S) for when in run.errors]
        latencies.append([((at + 1) / POINTS_PER_S, slowest[at] * 1000) for at in points])
        errors.append([((at + 1) / POINTS_PER_S, sum(point <= at for point in failed)) for at in points])
    panels = [
        plot.Panel("Slowest write in ms, including retries (logarithmic)", 170, latencies, is_logarithmic=True),
        plot.Panel("Failed attempts so far", 90, errors),
    ]
    names = [f"{name} ({line[-1][1]:,} errors)" for name, line in zip(results, errors, strict=True)]
    return plot.draw(names, panels, "Seconds", (KILL_S, "The server is killed"))


def table(results: dict[str, list[Run]]) -> Iterator[str]:
    yield "| System | Slowest write, ms | Failed attempts | Acknowledged writes lost |"
    yield "|---|--:|--:|--:|"
    for name, runs in results.items():
        columns = zip(*((run.slowest_ms(), len(run.errors), run.lost) for run in runs), strict=True)
        yield f"| {name} | {' | '.join(spread.cell(column, ',.0f') for column in columns)} |"
