"""The races of `benches/versus --replicated`: what a command costs on three nodes, beside Redis with and without WAIT.

`benches/versus` starts the servers and passes them in. The systems take turns in each round, so that a noisy minute
affects them all.
"""

import statistics
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from comparisons import cpu_races, spread
from comparisons.cpu_races import System

CLIENTS = 48
# One client sends this share of the requests.
LONE_SHARE = 10

LIMITER = "return(redis.call('INCR',KEYS[1])==1)and(redis.call('EXPIRE',KEYS[1],600))or(0)"
TEN_FIELDS = " ".join(f"field:{digit} {{value}}" for digit in range(10))
HEAD = ["| Command | Figure | Redis | Redis with `WAIT 1` | Dynamis | Ratios |", "|---|---|--:|--:|--:|--:|"]


@dataclass(frozen=True)
class Workload:
    title: str
    command: str
    keys: int = 100_000
    pipeline: int = 1
    # A command that prepares the keys, and how often it is sent.
    setup: tuple[str, int] | None = None


XADD = "XADD stream:{key} MAXLEN ~ 1000 * field {value}"
WORKLOADS = [
    Workload("`SET`", "SET string:{key} {value}"),
    Workload("`SET NX EX`", "SET lock:{key} owner NX EX 600", keys=10**12),
    Workload("Rate limiter", f"EVAL {LIMITER} 1 limit:{{key}}"),
    Workload("`XADD`", XADD, keys=20, setup=(XADD, 24_000)),
    Workload("`HSET`, 16 per pipeline", "HSET hash:{key} field:{digit} {value}", 10_000, 16, (f"HSET hash:{{key}} {TEN_FIELDS}", 50_000)),
]

# It takes a system, a workload, the numbers of requests and clients, and further flags, and returns the load's figures.
Send = Callable[[System, Workload, int, int, Sequence[str]], dict[str, float]]


def row(title: str, figure: str, rounds: Sequence[Sequence[float]]) -> str:
    """Formats the rounds of the three contestants. The ratios divide the median of Dynamis by the two others."""
    medians = [statistics.median(figures) for figures in rounds]
    cells = [spread.cell(figures, ".0f") for figures in rounds]
    return f"| {title} | {figure} | {' | '.join(cells)} | {medians[2] / medians[0]:.1f} / {medians[2] / medians[1]:.1f} |"


def compare(workload: Workload, redis: System, dynamis: System, send: Send, rounds: int, requests: int) -> Iterator[str]:
    """Yields the rows for the CPU time with many clients, and for the latency of one."""
    if workload.setup:
        for system in (redis, dynamis):
            send(system, Workload("setup", workload.setup[0], workload.keys, 16), workload.setup[1], CLIENTS, [])
    contestants = [(redis, "none"), (redis, "batch"), (dynamis, "none")]
    count = requests * (4 if workload.pipeline > 1 else 1)
    cpu_us: list[list[float]] = [[], [], []]
    latency_us: list[list[float]] = [[], [], []]
    for turn in range(rounds * len(contestants)):
        at = turn % len(contestants)
        system, wait = contestants[at]
        # A repeated seed would repeat the keys of the locks.
        flags = ["--wait", wait, "--seed", str(1000 * turn + 1)]
        [before] = cpu_races.wait_until_idle([system])
        send(system, workload, count, CLIENTS, flags)
        [after] = cpu_races.wait_until_idle([system])
        cpu_us[at].append((after - before) / count * 1e6)
        if workload.pipeline == 1:
            flags[-1] = str(1000 * turn + 500)
            latency_us[at].append(send(system, workload, count // LONE_SHARE, 1, flags)["p50_us"])
    yield row(workload.title, "CPU", cpu_us)
    if workload.pipeline == 1:
        yield row("", "Latency", latency_us)
