"""Writes many times maxdisk into a cache, and measures its disk use and its throughput."""

import csv
import os
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from operations.client import Connection
from operations.drop_in.eviction import evicted
from operations.drop_in.server import Server, disk_use, new_folder
from operations.stage import Stage

MAXDISK = 256 * 2**20
WRITERS = 4
BATCH_BYTES = 200_000


def start(stage: Stage, policy: str) -> tuple[Server, Path]:
    folder = new_folder(stage)
    stage.callback(shutil.rmtree, folder, ignore_errors=True)
    server = Server(stage, "--dir", folder, "--maxdisk", MAXDISK, "--maxmemory-policy", policy)
    server.connect()
    return server, folder


def flood(port: int, writer: int, size: int) -> float:
    """Writes one writer's share of ten times maxdisk, and returns the longest time that a batch took."""
    connection, count, longest = Connection(port), BATCH_BYTES // size, 0.0
    request = b"*3\r\n$3\r\nSET\r\n$12\r\n%d:%010d\r\n$%d\r\n%s\r\n"
    for first in range(0, 10 * MAXDISK // size // WRITERS + 1, count):
        values = os.urandom(count * size)
        batch = b"".join(request % (writer, first + at, size, values[at * size : (at + 1) * size]) for at in range(count))
        sent = time.monotonic()
        connection.socket.sendall(batch)
        replies = connection.file.read(5 * count)
        assert replies == b"+OK\r\n" * count, f"a write was refused: {replies.replace(b'+OK', b'').strip()[:200]}"
        longest = max(longest, time.monotonic() - sent)
    assert connection("GET", b"%d:%010d" % (writer, first + count - 1)) == values[-size:], "the last value is missing"
    return longest


def assert_bounded(stage: Stage, size: int) -> str:
    server, folder = start(stage, "allkeys-lru")
    samples, done, began = [], threading.Event(), time.monotonic()

    def sample() -> None:
        while not done.wait(0.1):
            samples.append(disk_use(folder))

    with ThreadPoolExecutor(WRITERS + 1) as pool:
        sampler = pool.submit(sample)
        try:
            longest = max(pool.map(lambda writer: flood(server.port, writer, size), range(WRITERS)))
            seconds = time.monotonic() - began
            # The compactions that follow the last write need space too.
            time.sleep(3)
        finally:
            done.set()
        sampler.result()
    peak, kept = max(samples) / MAXDISK, server.connect()("DBSIZE") * size / MAXDISK
    result = (
        f"{10 * MAXDISK / 2**20 / seconds:.0f} MiB/s, longest wait {longest:.1f} s; "
        f"the peak of {len(samples)} samples is {peak:.2f} times maxdisk, and the remaining values are {kept:.2f} times"
    )
    assert 0.5 < peak <= 1.5 and kept > 0.25, result
    return result


def disk_bound(stage: Stage) -> str:
    return assert_bounded(stage, 1000)


def disk_bound_large_values(stage: Stage) -> str:
    return assert_bounded(stage, 200_000)


def sets_per_second(stage: Stage, server: Server, count: int, pipeline: int) -> float:
    # The usual value of redis-benchmark is the same for all keys, so compression would remove it. This one has 1,008 random digits.
    command = ["SET", "key:__rand_int__", "__rand_int__" * 84]
    options = ["-h", "127.0.0.1", "-p", server.port, "-n", count, "-P", pipeline, "-r", 2_000_000_000, "--csv"]
    rows = csv.reader(stage.run(["redis-benchmark", *options, *command]).splitlines())
    return next(float(row[1]) for row in rows if row and row[0].startswith("SET"))


def eviction_speed(stage: Stage) -> str:
    """Reports the figures and does not judge them. The goal is 70%."""
    results = []
    for pipeline in (1, 16):
        rates = {}
        for policy in ("noeviction", "allkeys-lru"):
            server, folder = start(stage, policy)
            sets_per_second(stage, server, MAXDISK // 1000, 16)
            before = evicted(server.connect())
            rates[policy] = sets_per_second(stage, server, 2 * MAXDISK // 1000, pipeline)
            assert (evicted(server.connect()) > before) == (policy == "allkeys-lru"), f"evicted_keys does not match {policy}"
            server.kill()
            shutil.rmtree(folder)
        plain, evicting = rates.values()
        results.append(f"pipeline {pipeline}: {evicting:,.0f} SET/s with eviction and {plain:,.0f} without, {evicting / plain:.0%}")
    return "; ".join(results)


SCENARIOS = [disk_bound, disk_bound_large_values, eviction_speed]
