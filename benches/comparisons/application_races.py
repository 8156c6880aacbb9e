"""The races of `benches/versus --applications`: scripts, locks, streams and other commands that applications send.

Each node gets one redis-benchmark process with an equal share of the clients. `benches/versus` starts the servers and
passes them in, with Dynamis last. CPU time is measured as in `cpu_races`.
"""

import csv
import hashlib
import random
import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from comparisons import cpu_races, queue_races
from comparisons.cpu_races import System
from comparisons.transaction_races import RATE_LIMITER, cpu_row

CLIENTS = 48
TURNS = 4
TIMEOUT_S = 300

# redis-benchmark replaces this with a random number of twelve digits.
RANDOM = "__rand_int__"
# It has 100 bytes, and differs between requests so that no write can be skipped.
VALUE = RANDOM + random.Random(0).randbytes(44).hex()

HASH_SCRIPT = """
local value
for field = 1, 10 do
  redis.call('HSET', KEYS[1], 'field:' .. field, ARGV[1])
  value = redis.call('HGET', KEYS[1], 'field:' .. field)
end
return value
"""

LATENCY_HEAD = ["| Load | Commands a second | p50 ms | p99 ms |", "|---|--:|--:|--:|"]


@dataclass(frozen=True)
class Workload:
    title: str
    # `{turn}` stands for the number of the turn, and `{digest}` for that of the script.
    command: str
    keys: int = 100_000
    pipeline: int = 1
    script: str = ""
    # The factor by which its number of requests differs from the others'.
    scale: float = 1
    # A command that prepares the keys, and how often it is sent.
    setup: tuple[str, int] | None = None


XADD = f"XADD stream:{RANDOM} MAXLEN ~ 1000 * field {VALUE}"
TEN_FIELDS = " ".join(f"field:{digit} {VALUE}" for digit in range(10))

WORKLOADS = {
    "limiter": Workload(
        "Rate limiter script, random keys", f"EVALSHA {{digest}} 1 limit:{RANDOM} 600 100", script=RATE_LIMITER
    ),
    "hot-limiter": Workload("Rate limiter script, one key", "EVALSHA {digest} 1 limit 600 100", script=RATE_LIMITER),
    "hash-script": Workload(
        "A script with 20 hash commands",
        f"EVALSHA {{digest}} 1 record:{RANDOM} {RANDOM}",
        keys=10_000,
        script=HASH_SCRIPT,
        scale=0.5,
    ),
    "lock": Workload("`SET NX EX`", f"SET lock:{RANDOM} owner NX EX 600", keys=100_000_000),
    "xadd": Workload("`XADD MAXLEN ~ 1000`, 100 streams", XADD, keys=100, setup=(XADD, 110_000)),
    "hset": Workload(
        "`HSET` in hashes of ten fields, 16 per pipeline",
        f"HSET hash:{RANDOM} field:{{turn}} {VALUE}",
        keys=10_000,
        pipeline=16,
        scale=4,
        setup=(f"HSET hash:{RANDOM} {TEN_FIELDS}", 40_000),
    ),
    "append": Workload("`APPEND` of one byte, one key", "APPEND log:{turn} x"),
    "set": Workload("`SET`", f"SET string:{RANDOM} {VALUE}"),
    "incr": Workload("`INCR`", f"INCR counter:{RANDOM}"),
}

ROWS = [*WORKLOADS, "redis-benchmark", "bullmq"]
# `replicated_races` measures the CPU time of these on three nodes.
REPLICATED = ("limiter", "lock", "xadd", "hset", "set")


def send(workload: Workload, system: System, turn: int, count: int) -> list[dict[str, str]]:
    """Returns the figures of each node's clients. Raises an exception if any command fails."""
    nodes = len(system.ports)
    command = workload.command.format(turn=turn, digest=hashlib.sha1(workload.script.encode()).hexdigest())
    options = f"--csv -c {CLIENTS // nodes} -n {count // nodes} -P {workload.pipeline} -r {workload.keys}"

    def run(port: int) -> dict[str, str]:
        arguments = f"redis-benchmark -h 127.0.0.1 -p {port} {options} {command}".split()
        done = subprocess.run(arguments, stdout=subprocess.PIPE, text=True, check=True, timeout=TIMEOUT_S)
        return next(csv.DictReader(done.stdout.splitlines()))

    with ThreadPoolExecutor(nodes) as pool:
        return list(pool.map(run, system.ports))


def prepare(workload: Workload, system: System) -> None:
    if workload.script:
        command = ["redis-cli", "-h", "127.0.0.1", "-p", str(system.ports[0]), "SCRIPT", "LOAD", workload.script]
        subprocess.run(command, stdout=subprocess.DEVNULL, check=True, timeout=TIMEOUT_S)
    if workload.setup:
        send(Workload("setup", workload.setup[0], workload.keys, pipeline=16), system, 0, workload.setup[1])


def compare(name: str, nodes: str, systems: Sequence[System], requests: int) -> str:
    """Returns one row of the comparison with Redis."""
    if name == "bullmq":
        return queue_races.bullmq(nodes, systems, requests // 5)
    if name == "redis-benchmark":
        _, ratios = cpu_races.plain(nodes, systems, requests).summary[0]
        return f"| `redis-benchmark`, {nodes}, CPU of the median / worst test | {systems[0].name} | | | {ratios} |"
    workload = WORKLOADS[name]
    for system in systems:
        prepare(workload, system)
    cpu_races.wait_until_idle(systems)
    costs = cpu_races.cpu_us(systems, name, partial(send, workload), int(requests * workload.scale), TURNS)
    return cpu_row(f"{workload.title}, {nodes}", systems, costs)


def latency(name: str, nodes: str, system: System, requests: int) -> str:
    """Returns one row of throughput and latency. All figures are based on the node whose clients were slowest."""
    workload = WORKLOADS[name]
    prepare(workload, system)
    figures = send(workload, system, 0, int(requests * workload.scale))
    rate = len(figures) * min(float(node["rps"]) for node in figures)
    p50, p99 = (max(float(node[f"{percentile}_latency_ms"]) for node in figures) for percentile in ("p50", "p99"))
    return f"| {workload.title}, {nodes} | {rate:,.0f} | {p50:.1f} | {p99:.1f} |"
