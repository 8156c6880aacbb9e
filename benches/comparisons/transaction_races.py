"""The races of `benches/versus --transactions`. Each returns one row of a Markdown table.

`benches/versus` starts the servers and passes them in, with this build of Dynamis last. CPU time is measured as in
`cpu_races`.
"""

from collections.abc import Sequence
from typing import Protocol

from comparisons.cpu_races import TURNS, System, cpu_us, seed

HEAD = ["| Load | Compared with | Theirs | Dynamis | Ratio |", "|---|---|--:|--:|--:|"]

# A fixed window. It returns no integer, because the load generator would take that for the reply to WAIT.
RATE_LIMITER = """
local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('EXPIRE', KEYS[1], ARGV[1]) end
return count <= tonumber(ARGV[2]) and 'allowed' or 'denied'
"""

WORKERS = 50


class Send(Protocol):
    """Sends requests with benches/load and returns the seconds that took. Raises an exception if any request fails."""

    def __call__(self, system: System, command: str, requests: int, more: Sequence[str] = ..., clients: int = ...) -> float: ...


def cpu_row(load: str, systems: Sequence[System], costs: Sequence[float]) -> str:
    return f"| {load}, CPU µs | {systems[0].name} | {costs[0]:.1f} | {costs[1]:.1f} | {costs[1] / costs[0]:.2f} |"


def multi(nodes: str, systems: Sequence[System], send: Send, requests: int) -> str:
    """Ten SETs of random keys in one transaction, as redis-py sends a pipeline by default."""
    command = " ; ".join(["MULTI", *["SET key:{key} {value}"] * 10, "EXEC"])
    costs = cpu_us(systems, "MULTI", lambda system, turn, count: send(system, command, count, seed(turn)), requests)
    return cpu_row(f"`MULTI` with ten `SET` commands, {nodes}", systems, costs)


def script(nodes: str, systems: Sequence[System], digest: str, send: Send, requests: int) -> str:
    """The rate limiter on random keys. Redis waits for one replica after each call, if it has replicas."""

    def turn(system: System, number: int, count: int) -> None:
        wait = "each" if "WAIT" in system.name else "none"
        send(system, f"EVALSHA {digest} 1 limit:{{key}} 600 100", count, ["--wait", wait, *seed(number)])

    return cpu_row(f"A rate limiter script, {nodes}", systems, cpu_us(systems, "EVALSHA", turn, requests))


def queue(system: System, send: Send, jobs: int) -> str:
    """The reliable queue: each worker moves a job to a list of running jobs, and then removes it from there."""
    counts = {1: jobs // TURNS // 5, WORKERS: jobs // TURNS}
    seconds = dict.fromkeys(counts, 0.0)
    send(system, "LPUSH queue job", TURNS * sum(counts.values()) + 1000)
    for _ in range(TURNS):
        for workers, count in counts.items():
            seconds[workers] += send(system, "RPOPLPUSH queue running ; LREM running 1 job", count, clients=workers)
    one, many = (TURNS * counts[workers] / seconds[workers] for workers in counts)
    load = f"`RPOPLPUSH` and `LREM` on one queue, three nodes, {WORKERS} workers, jobs a second"
    return f"| {load} | one worker | {one:,.0f} | {many:,.0f} | {many / one:.2f} |"
