"""The races of `benches/versus --pipelined`: pipelined writes to a few keys, through all three nodes at once.

Each node gets one `redis-benchmark -c 16 -P 16 -r 2000`, and a Redis primary gets all three. With 768 writes in flight
on 2,000 keys, many of them find another write to their key in progress. `benches/versus` starts the servers and passes them in.
"""

import subprocess
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from operations.client import Connection

from comparisons import turns
from comparisons.cpu_races import PIPELINE, System

KEYS = 2000
PROCESSES = 3
# redis-benchmark replaces the placeholder with twelve digits, so almost every write changes the value.
VALUE = "x" * 100 + "__rand_int__"
COMMANDS = [("SET", "string:__rand_int__", VALUE), ("HSET", "hash:__rand_int__", "field:3", VALUE)]


def fill(system: System) -> None:
    fields = [word for field in range(10) for word in (f"field:{field}", VALUE)]
    connection = Connection(system.ports[0])
    connection.pipeline(("SET", f"string:{key:012}", VALUE) for key in range(KEYS))
    connection.pipeline(("HSET", f"hash:{key:012}", *fields) for key in range(KEYS))


def send(system: System, command: Sequence[str], requests: int, pipeline: int = PIPELINE) -> int:
    def run(at: int) -> None:
        port = system.ports[at % len(system.ports)]
        flags = f"-h 127.0.0.1 -p {port} -q -c 16 -P {pipeline} -r {KEYS} -n {requests // PROCESSES}".split()
        # redis-benchmark prints the first error reply and exits with a failure.
        subprocess.run(["redis-benchmark", *flags, *command], stdout=subprocess.DEVNULL, check=True, timeout=60 + requests / 1000)

    with ThreadPoolExecutor(PROCESSES) as pool:
        list(pool.map(run, range(PROCESSES)))
    return requests


def drafted(system: System) -> int:
    return sum(int(Connection(port).info("dynamo").get("drafted_operations", 0)) for port in system.ports)


def table(redis: System, builds: Sequence[System], rounds: int, requests: int) -> Iterator[str]:
    """Compares the last build with Redis and with the other builds."""
    systems, writes = [redis, *builds], requests - requests % (PROCESSES * PIPELINE)
    for system in systems:
        fill(system)
    yield "| Command | System | CPU µs per write | Ratio | Writes that left the draft path |"
    yield "|---|---|--:|--:|--:|"
    for command in COMMANDS:
        before = [drafted(system) for system in systems]
        costs = turns.cpu_us([turns.Contestant(system, partial(send, system, command, writes)) for system in systems], rounds)
        for system, own, earlier in zip(systems, costs, before, strict=True):
            share = "" if system is redis else f"{1 - (drafted(system) - earlier) / (rounds * writes):.2%}"
            yield f"| `{command[0]}` | {system.name} | {turns.cells(own, costs[-1])} | {share} |"
