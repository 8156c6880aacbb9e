"""The races of `benches/versus --paper`: three measurements from section 6 of the Dynamo paper (SOSP 2007), repeated on Dynamis.

They compare buffered with durable writes, compare a random node with the slot map's node, and count the reads that return
one version. Each client has one request in flight, at the pace of the clients in zone_races.py. In the first two races,
any error reply ends the benchmark. `benches/versus` starts the servers and passes them in.
"""

import json
import random
import signal
import statistics
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.pool import Pool
from threading import Event
from typing import Any, Protocol

from operations.client import Client, Connection, Refused
from operations.launcher import Process

from comparisons import kill_races, pipelined_races, zone_races
from comparisons.cpu_races import System

LATENCY_CLIENTS = 3
# The requests per row of latencies, and the seconds for which a node is down or paused.
SAMPLES, OUTAGE_S = 6000, 1.5
QUICK_SAMPLES, QUICK_OUTAGE_S = 450, 0.4
CARTS = 1000
HEADER = "| Measurement | Dynamis | Requests | Dynamo paper |\n|---|---|--:|---|"
# The value of appendfsync, and the paper's result.
DURABILITY = {
    "buffered (`everysec`)": ("everysec", "p99.9 at peak 5 times lower than unbuffered"),
    "`appendfsync always`": ("always", ""),
}
# The paper's table 2: the mean and the p99.9 in milliseconds.
ROUTING = {
    "random node": {"GET": (3.9, 68.9), "SET": (4.02, 68.5)},
    "slot map": {"GET": (1.55, 30.4), "SET": (1.9, 30.4)},
}

# The ports among which a client chooses at random, for each key.
Routes = dict[str, list[int]]


class Cluster(System, Protocol):
    views: list[int]
    processes: list[Process]

    def restart(self, at: int) -> None: ...

    def wait_until(self, ready: Callable[[], bool], what: str) -> None: ...


def settle(cluster: Cluster) -> None:
    wanted = {"members_up": str(len(cluster.ports)), "ring_phase": "stable"}
    cluster.wait_until(lambda: all(wanted.items() <= Connection(port).info().items() for port in cluster.ports), "a stable ring")


def prepare(cluster: Cluster) -> Routes:
    """Stores the keys, and returns routes that send each key to any node."""
    settle(cluster)
    connection = Connection(cluster.ports[0])
    routes = {f"string:{key:012}": cluster.ports for key in range(pipelined_races.KEYS)}
    connection.pipeline(("SET", key, kill_races.VALUE) for key in routes)
    return routes


def slot_map(cluster: Cluster, keys: Sequence[str]) -> Routes:
    """Returns routes that send each key to the cluster view of its slot's master."""
    connection = Connection(cluster.views[0])
    masters = {slot: master[1] for first, last, master, *_ in connection("CLUSTER", "SLOTS") for slot in range(first, last + 1)}
    if set(masters.values()) != set(cluster.views):
        raise RuntimeError("the slot map does not list every node as a master; run the benchmark again")
    slots = connection.pipeline(("CLUSTER", "KEYSLOT", key) for key in keys)
    return {key: [masters[slot]] for key, slot in zip(keys, slots, strict=True)}


def pace(spent_s: float) -> None:
    time.sleep(max(0, random.uniform(0.5, 1.5) * zone_races.INTERVAL_S - spent_s))


def send(routes: Routes, commands: Sequence[str], count: int) -> dict[str, list[float]]:
    """Runs one client's turn, and returns `count` latencies in milliseconds for each command."""
    connections = {port: Connection(port) for port in set().union(*routes.values())}
    for connection in connections.values():
        connection("PING")
    keys = list(routes)
    latencies: dict[str, list[float]] = {command: [] for command in commands}
    for command in [*commands] * count:
        key = random.choice(keys)
        request = (command, key, random.randbytes(50).hex()) if command == "SET" else (command, key)
        latencies[command].append(zone_races.timed(connections[random.choice(routes[key])], request))
        pace(latencies[command][-1] / 1000)
    return latencies


def race(pool: Pool, entrants: dict[str, Routes], commands: Sequence[str], rounds: int, samples: int) -> dict[tuple[str, str], list[float]]:
    """Returns at least `samples` latencies for each command and entrant. Rounds beyond the third add more."""
    count = -(-samples // (LATENCY_CLIENTS * min(rounds, 3)))
    latencies: dict[tuple[str, str], list[float]] = {(command, name): [] for command in commands for name in entrants}
    for turn in range(rounds):
        for name in reversed(entrants) if turn % 2 else entrants:
            for result in pool.starmap(send, [(entrants[name], commands, count)] * LATENCY_CLIENTS):
                for command, values in result.items():
                    latencies[command, name] += values
    return latencies


def latency_row(name: str, values: Sequence[float], paper: str) -> str:
    return f"| {name} | mean {statistics.mean(values):.2f} ms, p99.9 {zone_races.percentile(values, 99.9):.1f} ms | {len(values):,} | {paper} |"


def durability_rows(pool: Pool, clusters: dict[str, Cluster], rounds: int, samples: int) -> Iterator[str]:
    entrants = {name: prepare(clusters[name]) for name in DURABILITY}
    for (command, name), values in race(pool, entrants, ["SET"], rounds, samples).items():
        yield latency_row(f"§6.1 {command}, {name}", values, DURABILITY[name][1])


def routing_rows(pool: Pool, cluster: Cluster, rounds: int, samples: int) -> Iterator[str]:
    anywhere = prepare(cluster)
    entrants = {"random node": anywhere, "slot map": slot_map(cluster, list(anywhere))}
    for (command, name), values in race(pool, entrants, ["GET", "SET"], rounds, samples).items():
        mean, tail = ROUTING[name][command]
        yield latency_row(f"§6.4 {command}, {name}", values, f"mean {mean} ms, p99.9 {tail} ms")


def shop(ports: Sequence[int], at: int, carts: Sequence[str], stop: Event) -> Counter[str]:
    """Runs the loop of docs/tutorial.md at node `at`. After an error, it retries at the next node and stays there."""
    counts: Counter[str] = Counter()
    client: Client | None = None

    def call(*request: object) -> Any:
        nonlocal at, client
        deadline = time.monotonic() + kill_races.GIVE_UP_S
        while True:
            try:
                client = client or Client("127.0.0.1", ports[at], kill_races.TIMEOUT_S)
                return client(*request)
            except (OSError, Refused) as error:
                if time.monotonic() > deadline:
                    raise RuntimeError(f"{request[0]} still fails after {kill_races.GIVE_UP_S} s: {error}") from error
                counts["errors"] += 1
                at, client = (at + 1) % len(ports), None
                time.sleep(kill_races.RETRY_S)

    while not stop.is_set():
        cart, begun = random.choice(carts), time.monotonic()
        context, values = call("DYN.GET", cart)
        counts.update(reads=1, single=int(len(values) == 1))
        items = {item for value in values for item in json.loads(value)} | {random.randbytes(4).hex()}
        call("DYN.SET", cart, json.dumps(sorted(items)), "CONTEXT", context or "", "ID", uuid.uuid4().hex)
        pace(time.monotonic() - begun)
    return counts


def disturb(cluster: Cluster, turn: int, outage_s: float) -> None:
    """Kills and restarts one node, and then pauses the next one. Each turn continues with the two nodes after those."""
    for step, how in enumerate((signal.SIGKILL, signal.SIGSTOP)):
        at = (2 * turn + step) % len(cluster.ports)
        time.sleep(outage_s / 3)
        cluster.processes[at].send_signal(how)
        time.sleep(outage_s)
        if how == signal.SIGKILL:
            cluster.restart(at)
        else:
            cluster.processes[at].send_signal(signal.SIGCONT)
        settle(cluster)
    time.sleep(outage_s / 3)


def version_rows(cluster: Cluster, rounds: int, outage_s: float) -> Iterator[str]:
    """Each row has its own carts, so that the siblings that a fault leaves do not count in the other row."""
    settle(cluster)
    totals: dict[bool, Counter[str]] = {False: Counter(), True: Counter()}
    carts = {has_faults: [f"cart:{has_faults:d}:{number}" for number in range(CARTS)] for has_faults in totals}
    Connection(cluster.ports[0]).pipeline(("DYN.SET", cart, "[]", "CONTEXT", "") for keys in carts.values() for cart in keys)
    for turn in range(rounds):
        for has_faults, counts in totals.items():
            stop = Event()
            with ThreadPoolExecutor(len(cluster.ports)) as threads:
                try:
                    clients = [threads.submit(shop, cluster.ports, at, carts[has_faults], stop) for at in range(len(cluster.ports))]
                    if has_faults:
                        disturb(cluster, turn, outage_s)
                    else:
                        time.sleep(2 * outage_s)
                finally:
                    stop.set()
            for client in clients:
                counts.update(client.result())
    for has_faults, counts in totals.items():
        name = f"§6.3 reads of {CARTS:,} carts, {f'{2 * rounds} faults' if has_faults else 'no faults'}"
        ours = f"{counts['single'] / counts['reads']:.2%} saw one version; failed attempts: {counts['errors']:,}"
        yield f"| {name} | {ours} | {counts['reads']:,} | {'99.94% in 24 hours of production' if has_faults else ''} |"
