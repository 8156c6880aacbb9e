"""Checks that the LRU and LFU policies take reads into account."""

import random
import time

from operations.client import Connection
from operations.cluster import Cluster
from operations.drop_in.eviction import (
    FULL,
    SMALL_DISK,
    assert_kept,
    missing,
    start,
    write,
)
from operations.stage import Stage

# Each template reads the key that replaces None.
READS: dict[str, list[tuple]] = {
    "get": [("GET", None)],
    "mget": [("MGET", "absent", None)],
    "touch": [("TOUCH", None)],
    "script": [("EVAL", "return redis.call('STRLEN', KEYS[1])", 1, None)],
    "transaction": [("MULTI",), ("GETRANGE", None, 0, 1), ("EXEC",)],
}
INSPECTIONS: list[tuple] = [
    *((name, None) for name in ("EXISTS", "TYPE", "TTL", "DYN.DUMP")),
    ("OBJECT", "IDLETIME", None),
    ("CLIENT", "NO-TOUCH", "ON"),
    ("GET", None),
    ("CLIENT", "NO-TOUCH", "OFF"),
]


def send(connection: Connection, template: list[tuple], keys: list[bytes]) -> None:
    connection.pipeline([key if word is None else word for word in request] for key in keys for request in template)


def read_keys(stage: Stage) -> str:
    """Keys that are read through any node, whether it stores them or not, outlive later keys that are only inspected."""
    size = 2 if stage.is_short else 5
    cluster = Cluster(stage, size, (*SMALL_DISK, "--maxmemory-policy", "allkeys-lru"))
    nodes = [cluster.connect(index, database=2) for index in range(size)]
    hot = {name: write(nodes[0], name, 5) for name in READS}
    nodes[0]("HSET", "large", *(word for number in range(200) for word in (number, random.randbytes(100))))
    inspected = write(nodes[0], "inspected", 5)
    for number in range(200):
        write(nodes[0], f"cold:{number}", FULL // 10)
        for index, (name, template) in enumerate(READS.items()):
            send(nodes[index % size], template, hot[name])
        assert nodes[-1]("HGET", "large", 0), "a large hash was evicted although it is being read"
        send(nodes[-1], INSPECTIONS, inspected)
        if missing(nodes[0], inspected) == set(inspected):
            assert_kept(nodes[0], [key for keys in hot.values() for key in keys], "keys that are being read")
            return f"{number + 1} rounds"
    raise AssertionError("the keys that are only inspected were never evicted")


def frequent_keys(stage: Stage) -> None:
    """Under LFU, keys that were often used survive a flood of newer keys."""
    connection = start(stage, "allkeys-lfu")
    frequent, rare = write(connection, "frequent", 20), write(connection, "rare", 20)
    send(connection, READS["get"], frequent * 10)
    connection.pipeline([("INCR", "counter")] * 10)
    for number in range(200):
        write(connection, f"flood:{number}", FULL // 10)
        if missing(connection, rare) == set(rare):
            assert_kept(connection, [*frequent, b"counter"], "frequently used keys")
            return
    raise AssertionError("the rarely used keys were never evicted")


def reported_accesses(stage: Stage) -> None:
    cluster = Cluster(stage, 2)
    first, second = cluster.connect(0), cluster.connect(1)
    first.pipeline([("CONFIG", "SET", "maxmemory-policy", "volatile-lru"), ("MSET", "read", 1, "idle", 1)])
    time.sleep(2)
    first("GET", "read")
    assert second("OBJECT", "IDLETIME", "read") < second("OBJECT", "IDLETIME", "idle")

    first("CONFIG", "SET", "maxmemory-policy", "volatile-lfu")
    for connection in (first, second):
        send(connection, READS["get"], [b"read"] * 60)
    requests = [("OBJECT", "FREQ", key) for key in ("read", "idle", "absent")]
    assert first.pipeline(requests) == second.pipeline([("MULTI",), *requests, ("EXEC",)])[-1] == [10, 5, None]
    assert second("EVAL", "return redis.call('OBJECT', 'FREQ', KEYS[1])", 1, "read") == 10


SCENARIOS = [read_keys, frequent_keys, reported_accesses]
