"""Measures the lag under load and the duration of the cut-over. It reports the figures, and does not judge them."""

import itertools
import random
import statistics
import time
from concurrent.futures import ThreadPoolExecutor, wait

from operations.client import Connection
from operations.cluster import Cluster
from operations.migrations.migration import Migration, assert_equal
from operations.migrations.sources import Server
from operations.stage import Stage

RATE, BATCH, KEYS, VALUE_BYTES, SECONDS = 10_000, 100, 50_000, 100, 15


def load(port: int) -> float:
    """Sets random keys for SECONDS, and returns the rate that it has reached."""
    connection, start = Connection(port), time.monotonic()
    for sent in range(0, RATE * SECONDS, BATCH):
        time.sleep(max(0, start + sent / RATE - time.monotonic()))
        value = random.randbytes(VALUE_BYTES)
        request = b"*3\r\n$3\r\nSET\r\n$10\r\nkey:%06d\r\n$%d\r\n%s\r\n"
        connection.socket.sendall(b"".join(request % (key, len(value), value) for key in random.sample(range(KEYS), BATCH)))
        assert connection.file.read(5 * BATCH) == b"+OK\r\n" * BATCH
    return RATE * SECONDS / (time.monotonic() - start)


def lag(migration: Migration, copy: Connection, key: str) -> float:
    """Returns the seconds that a new key takes from the source to the target."""
    migration.source("SET", key, 1)
    start = time.monotonic()
    while not copy("EXISTS", key):
        migration.assert_running()
        assert time.monotonic() < start + 120, f"{key} has not arrived"
        time.sleep(0.005)
    return time.monotonic() - start


def measure(stage: Stage, nodes: int) -> str:
    source, target = Server(stage), Cluster(stage, nodes)
    source.connection.pipeline(("SET", f"key:{key:06}", random.randbytes(VALUE_BYTES)) for key in range(KEYS))
    migration = Migration(source, target, "--follow")
    migration.wait_until_ready()
    copy, lags = target.connect(), []
    with ThreadPoolExecutor(1) as pool:
        loading = pool.submit(load, source.port)
        for number in itertools.takewhile(lambda _: not loading.done(), itertools.count()):
            lags.append(lag(migration, copy, f"marker:{number}"))
            # The cut-over must start as soon as the load ends, so this waits for the load instead of sleeping.
            wait([loading], 0.1)
    start = time.monotonic()
    migration.cut_over()
    pause = time.monotonic() - start
    assert_equal(source, target)
    target.close()
    return (
        f"{nodes} node(s) at {loading.result():.0f} writes/s: median lag {statistics.median(lags):.2f} s, "
        f"highest {max(lags):.2f} s of {len(lags)} samples, cut-over {pause:.1f} s"
    )


def speed(stage: Stage) -> str:
    return "; ".join(measure(stage, nodes) for nodes in (1, 3))


SCENARIOS = [speed]
