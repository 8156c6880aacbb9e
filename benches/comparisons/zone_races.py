"""The races of `benches/versus --zones`: read leases in three zones, beside quorum reads and Redis with and without WAIT.

Each zone has one client and one server, and relays add 1 ms to every round trip between zones. A Dynamis client uses
the node in its own zone. All Redis clients use the primary in zone 1. The clients run in separate processes, because
they would otherwise compete with the relays for Python's interpreter lock. `benches/versus` starts the servers and
passes them in.
"""

import math
import multiprocessing
import random
import signal
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from multiprocessing.pool import Pool

from operations.client import Connection, Refused, encode

from comparisons import pipelined_races, plot, relay, spread, turns
from comparisons.cpu_races import PIPELINE, System

ZONES = 3
ROUND_TRIP_S = 0.001
MODES = ("leased", "quorum")
COUNTERS = ("leased_reads", "leased_read_misses", "lease_wait_us")
TURN_S = 1
# The mean time between two requests of a client. It is the same for all systems, so that a fast one gets no more load.
INTERVAL_S = 0.003
PROBE_INTERVAL_S = 0.02
WARM_UP_READS, WARM_UP_S_MAX = 100, 10
# The number of GETs in one turn of the CPU race, by the length of the pipeline.
GETS = {1: 24_000, PIPELINE: 144_000}
KILL_S, END_S, GIVE_UP_S, RETRY_S = 0.5, 3, 20, 0.005


@dataclass
class Zone:
    """One client's port, its latencies in milliseconds, and the increase of its node's lease counters."""

    port: int
    reads: list[float] = field(default_factory=list)
    writes: list[float] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)


@dataclass(frozen=True)
class Entrant:
    name: str
    zones: list[Zone]
    # The value of READS, or None for Redis.
    mode: str | None = None
    waits: bool = False


def client_pool() -> Pool:
    """Returns a process for each zone's client, and one for the probe. They exit when this process does."""
    return multiprocessing.get_context("spawn").Pool(ZONES + 1, signal.signal, (signal.SIGINT, signal.SIG_IGN))


def random_key() -> str:
    return f"string:{random.randrange(pipelined_races.KEYS):012}"


def random_write() -> tuple[str, str, str]:
    return "SET", random_key(), random.randbytes(50).hex()


def percentile(values: Sequence[float], percent: float) -> float:
    return sorted(values)[math.ceil(len(values) * percent / 100) - 1]


def prepare(system: System, mode: str) -> None:
    """Sets READS and stores the keys."""
    try:
        Connection(system.ports[0])("DYN.DATABASE", 0, "READS", mode)
    except Refused as error:
        raise RuntimeError(f"the server refused DYN.DATABASE 0 READS {mode} ({error}); use a build with read leases") from error
    pipelined_races.fill(system)


def counters(port: int) -> Counter[str]:
    info = Connection(port).info()
    if missing := [name for name in COUNTERS if name not in info]:
        raise RuntimeError(f"INFO everything lacks {', '.join(missing)}; use a build with read leases")
    return Counter({name: int(info[name]) for name in COUNTERS})


def warm_up(ports: Sequence[int], mode: str | None) -> None:
    """With leases, reads until every node answers alone. Every turn needs this, because an unused lease lapses."""
    deadline = time.monotonic() + WARM_UP_S_MAX
    while True:
        local = []
        for port in ports:
            before = counters(port) if mode == "leased" else None
            Connection(port).pipeline(("GET", random_key()) for _ in range(WARM_UP_READS))
            local.append(WARM_UP_READS if before is None else (counters(port) - before)["leased_reads"])
        if min(local) >= WARM_UP_READS:
            return
        if time.monotonic() > deadline:
            raise RuntimeError(f"after {WARM_UP_S_MAX} s of reads, the nodes answered only {local} of {WARM_UP_READS} reads locally")
        time.sleep(0.02)


def timed(connection: Connection, *requests: Sequence[object]) -> float:
    """Sends the requests together, and returns the milliseconds until the last reply."""
    data = b"".join(encode(*request) for request in requests)
    begun = time.perf_counter()
    connection.socket.sendall(data)
    replies = [connection.receive() for _ in requests]
    elapsed = time.perf_counter() - begun
    for request, reply in zip(requests, replies, strict=True):
        # GET returns nil for a missing key, and WAIT returns 0 if no replica has the write.
        if not reply or isinstance(reply, Refused):
            raise RuntimeError(f"{request[0]} returned {reply!r}")
    return elapsed * 1000


def probe(direct: int, relayed: int, seconds: float) -> list[float]:
    """Returns samples of the milliseconds that a relay adds to a PING."""
    near, far, end = Connection(direct), Connection(relayed), time.monotonic() + seconds
    samples = []
    while time.monotonic() < end:
        time.sleep(PROBE_INTERVAL_S / 2)
        base = timed(near, ["PING"])
        time.sleep(PROBE_INTERVAL_S / 2)
        samples.append(timed(far, ["PING"]) - base)
    return samples


def calibrate(pool: Pool, port: int) -> float:
    """Returns the setting with which a relay adds ROUND_TRIP_S, including the time that its own threads take."""
    setting = ROUND_TRIP_S
    for _ in range(3):
        added = statistics.median(pool.apply(probe, (port, relay.start(port, setting), 1))) / 1000
        setting = max(ROUND_TRIP_S / 10, setting + ROUND_TRIP_S - added)
    return setting


def read_and_write(port: int, waits: bool) -> tuple[list[float], list[float]]:
    """Alternates GET and SET for one turn. Random intervals keep the zones' clients from running in lockstep."""
    connection, end = Connection(port), time.monotonic() + TURN_S
    wait = [("WAIT", 1, 10_000)] if waits else []

    def paced(*requests: Sequence[object]) -> float:
        latency = timed(connection, *requests)
        time.sleep(max(0, random.uniform(0.5, 1.5) * INTERVAL_S - latency / 1000))
        return latency

    reads, writes = [], []
    while time.monotonic() < end:
        reads.append(paced(("GET", random_key())))
        writes.append(paced(random_write(), *wait))
    return reads, writes


def entrants(clusters: dict[str, System], redis: System, setting: float) -> list[Entrant]:
    """Returns the Dynamis clusters, followed by Redis without and with WAIT."""
    pipelined_races.fill(redis)
    ports = [redis.ports[0], *(relay.start(redis.ports[0], setting) for _ in range(ZONES - 1))]
    return [
        *(Entrant(f"Dynamis, {mode}", [Zone(port) for port in system.ports], mode) for mode, system in clusters.items()),
        Entrant("Redis", [Zone(port) for port in ports]),
        Entrant("Redis with WAIT 1", [Zone(port) for port in ports], waits=True),
    ]


def measure_latency(pool: Pool, everyone: Sequence[Entrant], rounds: int) -> dict[str, list[float]]:
    """Fills in the entrants' zones. Returns the round-trip times that a probe measured during each entrant's turns."""
    round_trips: dict[str, list[float]] = {entrant.name: [] for entrant in everyone}
    direct, relayed, _ = (zone.port for zone in everyone[-1].zones)
    for turn in range(rounds):
        for entrant in reversed(everyone) if turn % 2 else everyone:
            warm_up([zone.port for zone in entrant.zones], entrant.mode)
            before = [counters(zone.port) for zone in entrant.zones if entrant.mode]
            probing = pool.apply_async(probe, (direct, relayed, TURN_S))
            results = pool.starmap(read_and_write, [(zone.port, entrant.waits) for zone in entrant.zones])
            round_trips[entrant.name] += probing.get()
            for at, (zone, (reads, writes)) in enumerate(zip(entrant.zones, results, strict=True)):
                zone.reads += reads
                zone.writes += writes
                if entrant.mode:
                    zone.counts += counters(zone.port) - before[at]
    for entrant in everyone:
        if entrant.mode == "leased" and not all(zone.counts["leased_reads"] for zone in entrant.zones):
            raise RuntimeError("a node with READS leased answered no read locally while its client also wrote")
    return round_trips


def latency_table(everyone: Sequence[Entrant], round_trips: dict[str, list[float]]) -> Iterator[str]:
    yield "| System | Zone | Read, ms: median | p99 | p99.9 | Write, ms: median | p99 | p99.9 | Local reads |"
    yield "|---|--:|" + "--:|" * 7
    for entrant in everyone:
        for at, zone in enumerate(entrant.zones):
            cells = [f"{percentile(values, percent):.2f}" for values in (zone.reads, zone.writes) for percent in (50, 99, 99.9)]
            local = zone.counts["leased_reads"] / len(zone.reads) if entrant.mode else float(at == 0)
            yield f"| {'' if at else entrant.name} | {at + 1} | {' | '.join(cells)} | {local:.1%} |"
    fewest = min(len(zone.reads) for entrant in everyone for zone in entrant.zones)
    medians = [statistics.median(samples) for samples in round_trips.values()]
    slow = percentile([sample for samples in round_trips.values() for sample in samples], 99)
    yield (
        f"\nEach row has at least {fewest:,} reads and as many writes. The median round trip between zones was "
        f"{min(medians):.2f} to {max(medians):.2f} ms, depending on the system under load, and its p99 was {slow:.2f} ms."
    )
    by_mode = {entrant.mode: entrant.zones for entrant in everyone}
    leased, quorum = ([latency for zone in by_mode[mode] for latency in zone.writes] for mode in MODES)
    tails = percentile(leased, 99.9), percentile(quorum, 99.9)
    waited = sum(zone.counts["lease_wait_us"] for zone in by_mode["leased"]) / len(leased)
    yield (
        f"Over all zones, the p99.9 of writes was {tails[0]:.2f} ms with leases and {tails[1]:.2f} ms without, a ratio of "
        f"**{tails[0] / tails[1]:.2f}**. The nodes waited for lease holders for {waited:,.0f} µs per write."
    )


def picture(everyone: Sequence[Entrant]) -> str:
    def curve(values: Sequence[float]) -> plot.Points:
        return list(enumerate(statistics.quantiles(values, n=100, method="inclusive"), 1))

    panels = []
    for kind in ("reads", "writes"):
        for at in range(ZONES):
            lines = [curve(getattr(entrant.zones[at], kind)) for entrant in everyone]
            where = f"zone {at + 1}" if at else "zone 1, which has the Redis primary"
            panels.append(plot.Panel(f"Latency of {kind} in ms (logarithmic): {where}", 90, lines, is_logarithmic=True))
    return plot.draw([entrant.name for entrant in everyone], panels, "Percentile")


def cpu_table(single: System, clusters: dict[str, System], rounds: int) -> Iterator[str]:
    """The clusters have no relays. Every system gets 48 connections, which are spread over its nodes."""
    shares: list[float] = []

    def send(system: System, mode: str | None, pipeline: int) -> int:
        before = sum(counters(port)["leased_reads"] for port in system.ports)
        sent = pipelined_races.send(system, ("GET", "string:__rand_int__"), GETS[pipeline], pipeline)
        if mode == "leased":
            # redis-benchmark may send a few pipelines more than requested.
            shares.append(min(1, (sum(counters(port)["leased_reads"] for port in system.ports) - before) / sent))
        return sent

    pipelined_races.fill(single)
    systems: list[tuple[str | None, System]] = [(None, single), *((mode, clusters[mode]) for mode in MODES)]
    yield "| CPU µs per GET | One node | Three nodes, leased | Ratio | Three nodes, quorum | Ratio | Local reads with leases |"
    yield "|---|" + "--:|" * 6
    for pipeline in GETS:
        shares.clear()
        contestants = [
            turns.Contestant(system, partial(send, system, mode, pipeline), partial(warm_up, system.ports, mode))
            for mode, system in systems
        ]
        one, *threes = turns.cpu_us(contestants, rounds)
        if not any(shares):
            raise RuntimeError("the nodes with READS leased answered no read locally under load")
        cells = [f"{statistics.median(one):.2f}"]
        for costs in threes:
            ratios = [cost / base for cost, base in zip(costs, one, strict=True)]
            cells += [f"{statistics.median(costs):.2f}", spread.cell(ratios, ".2f")]
        name = "No pipeline" if pipeline == 1 else f"{pipeline} per pipeline"
        yield f"| {name} | {' | '.join(cells)} | {statistics.mean(shares):.1%} |"


def read_until_killed(port: int) -> None:
    connection = Connection(port)
    with suppress(OSError):
        while True:
            connection("GET", random_key())
            time.sleep(INTERVAL_S)


def write_through_kill(port: int) -> tuple[list[float], int]:
    """Writes without pauses. Returns the times of the acknowledgements, and the number of failed attempts."""
    connection, begun, errors = Connection(port), time.monotonic(), 0
    acknowledged = [begun]
    while acknowledged[-1] < begun + END_S:
        try:
            connection(*random_write())
            acknowledged.append(time.monotonic())
        except Refused as error:
            if time.monotonic() > begun + GIVE_UP_S:
                raise RuntimeError(f"writes still fail after {GIVE_UP_S} s: {error}") from error
            errors += 1
            time.sleep(RETRY_S)
    return acknowledged, errors


def measure_pause(pool: Pool, system: System, mode: str, victim: int, kill: Callable[[], None]) -> tuple[float, int]:
    """Returns the longest time in ms between two acknowledgements at a surviving node, and the number of failed attempts."""
    port = system.ports[victim]
    warm_up(system.ports, mode)
    reading = pool.apply_async(read_until_killed, (port,))
    writing = pool.map_async(write_through_kill, [other for other in system.ports if other != port])
    time.sleep(KILL_S / 2)
    before = counters(port)
    time.sleep(KILL_S / 2)
    if mode == "leased" and not (counters(port) - before)["leased_reads"]:
        raise RuntimeError("the node that was about to be killed answered no read locally, so it may have held no lease")
    killed = time.monotonic()
    kill()
    results = writing.get()
    reading.get()
    pause = max(later - earlier for times, _ in results for earlier, later in pairwise(times) if later > killed)
    return pause * 1000, sum(errors for _, errors in results)


def pause_table(results: dict[str, list[tuple[float, int]]]) -> Iterator[str]:
    yield "| After `kill -9` | Longest pause of writes, ms | Failed attempts |"
    yield "|---|--:|--:|"
    for mode, runs in results.items():
        yield f"| `READS {mode}` | {' | '.join(spread.cell(column, ',.0f') for column in zip(*runs, strict=True))} |"
