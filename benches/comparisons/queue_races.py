"""The races of `benches/versus --queues`. Each returns one row of a Markdown table.

`benches/versus` starts the servers and passes them in, with Dynamis last. CPU time is measured as in `cpu_races`.
"""

import statistics
import subprocess
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from operations.client import Connection

from comparisons.cpu_races import PIPELINE, Load, System, cpu_us, seed
from comparisons.transaction_races import cpu_row

BULLMQ = Path(__file__).resolve().parents[2] / "compat-tests/clients/queues/bullmq-speed.mjs"
BULLMQ_TURNS = 2
STREAMS = 100
FIELD_BYTES = 100
BLOCKED_CLIENTS = 10_000
BLOCKED_KEYS = 1_000
SETTLING_S = 3
IDLE_S = 10
TIMEOUT_S = 120
# Long enough for a client's node to have tried the pop and registered its interest.
BLOCKING_S = 0.01


def bullmq(nodes: str, systems: Sequence[System], jobs: int) -> str:
    """A producer at the first node adds empty jobs while a worker at the last node runs them."""
    seconds = [0.0] * len(systems)
    count = jobs // BULLMQ_TURNS
    for _ in range(BULLMQ_TURNS):
        for at, system in enumerate(systems):
            command = ["node", str(BULLMQ), str(system.ports[0]), str(system.ports[-1]), str(count)]
            seconds[at] += float(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=TIMEOUT_S).stdout)
    theirs, ours = (count * BULLMQ_TURNS / spent for spent in seconds)
    return f"| BullMQ, {nodes}, jobs a second | {systems[0].name} | {theirs:,.0f} | {ours:,.0f} | {ours / theirs:.2f} |"


def xadd(systems: Sequence[System], load: Load, requests: int) -> str:
    def turn(system: System, number: int, count: int) -> None:
        load(system, "set", PIPELINE, count, ["--command", "XADD stream:{key} * field {value}", *seed(number)], FIELD_BYTES, STREAMS)

    return cpu_row(f"`XADD`, {PIPELINE} per pipeline, one node", systems, cpu_us(systems, "XADD", turn, requests))


def connect(port: int, stack: ExitStack) -> Connection:
    connection = Connection(port)
    stack.enter_context(connection.socket)
    stack.enter_context(connection.file)
    return connection


def expect(connection: Connection, reply: object) -> None:
    if (found := connection.receive()) != reply:
        raise RuntimeError(f"expected the reply {reply!r}, but got {found!r}")


def blocked_clients(nodes: Sequence[Connection]) -> int:
    return sum(int(node.info("clients")["blocked_clients"]) for node in nodes)


def wake_up(system: System, samples: int) -> str:
    """Times a push until a client at another node has the element, and then a SET. Each sample uses new keys."""
    wake_ups, sets = [], []
    with ExitStack() as stack:
        connections = [connect(port, stack) for port in system.ports]
        for sample in range(samples):
            pusher, waiter = (connections[(sample + step) % len(connections)] for step in range(2))
            key = f"wake:{sample}"
            waiter.send("BLPOP", key, 0)
            time.sleep(BLOCKING_S)
            start = time.perf_counter()
            pusher.send("LPUSH", key, "job")
            expect(waiter, [key.encode(), b"job"])
            wake_ups.append(time.perf_counter() - start)
            expect(pusher, 1)
            # The SET finds the nodes as idle as the push did.
            time.sleep(BLOCKING_S)
            start = time.perf_counter()
            pusher.send("SET", f"plain:{sample}", "job")
            expect(pusher, "OK")
            sets.append(time.perf_counter() - start)
    theirs, ours = (statistics.median(times) * 1e6 for times in (sets, wake_ups))
    load = "From a push at one of three nodes to the wake-up at another, median µs"
    return f"| {load} | one `SET` | {theirs:,.0f} | {ours:,.0f} | {ours / theirs:.2f} |"


def idle_percent(system: System) -> float:
    time.sleep(SETTLING_S)
    before = system.cpu_s()
    time.sleep(IDLE_S)
    return (system.cpu_s() - before) / IDLE_S * 100


def idle(system: System) -> str:
    """The CPU time of all nodes together, without clients and then with clients that are spread over the nodes."""
    without = idle_percent(system)
    with ExitStack() as stack:
        observers = [connect(port, stack) for port in system.ports]
        for client in range(BLOCKED_CLIENTS):
            connect(system.ports[client % len(system.ports)], stack).send("BLPOP", f"idle:{client % BLOCKED_KEYS}", 0)
        deadline = time.monotonic() + TIMEOUT_S
        while (blocked := blocked_clients(observers)) < BLOCKED_CLIENTS:
            if time.monotonic() > deadline:
                raise RuntimeError(f"only {blocked} of {BLOCKED_CLIENTS} clients are blocked after {TIMEOUT_S} s")
            time.sleep(0.1)
        percent = idle_percent(system)
        if blocked_clients(observers) != BLOCKED_CLIENTS:
            raise RuntimeError("some clients did not stay blocked")
    load = f"{BLOCKED_CLIENTS:,} blocked clients on {BLOCKED_KEYS:,} keys, three nodes together, % of a core"
    return f"| {load} | no clients | {without:.1f} | {percent:.1f} | |"
