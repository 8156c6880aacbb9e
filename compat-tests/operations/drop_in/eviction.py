"""Checks which keys each maxmemory-policy evicts, on nodes with a small maxdisk."""

import random
import time

from operations.backups import contents
from operations.backups.data import YEAR_2100_MS
from operations.client import Connection
from operations.cluster import Cluster
from operations.lab import wait_until
from operations.stage import Stage

SMALL_DISK = ("--maxdisk", "8mb", "--memtable-bytes", "256kb")
VALUE_BYTES = 2048
# This many values fill maxdisk.
FULL = 8 * 2**20 // VALUE_BYTES
# A node checks its disk use several times in this period.
WATCH_SECONDS = 2


def start(stage: Stage, policy: str, *settings: str) -> Connection:
    return Cluster(stage, 1, (*SMALL_DISK, "--maxmemory-policy", policy, *settings)).connect()


def write(connection: Connection, prefix: str, count: int, *options) -> list[bytes]:
    keys = [f"{prefix}:{number}".encode() for number in range(count)]
    connection.pipeline(("SET", key, random.randbytes(VALUE_BYTES), *options) for key in keys)
    return keys


def missing(connection: Connection, keys: list[bytes]) -> set[bytes]:
    return {key for key, exists in zip(keys, connection.pipeline(("EXISTS", key) for key in keys), strict=True) if not exists}


def evicted(connection: Connection) -> int:
    return int(connection.info("stats")["evicted_keys"])


def assert_kept(connection: Connection, keys: list[bytes], what: str) -> None:
    lost = missing(connection, keys)
    assert not lost, f"{len(lost)} of {len(keys)} {what} were evicted, such as {min(lost)}"


def wait_until_fits(connection: Connection) -> None:
    wait_until("the remaining keys fit into maxdisk", lambda: connection("DBSIZE") < FULL, 120)


def no_eviction(stage: Stage) -> None:
    connection = Cluster(stage, 1, (*SMALL_DISK, "--maxmemory", "1mb")).connect()
    assert connection("CONFIG", "GET", "maxmemory-policy")[1] == b"noeviction"
    keys = write(connection, "permanent", FULL * 5 // 4)
    expiring = write(connection, "expiring", FULL // 4, "PXAT", YEAR_2100_MS)
    time.sleep(WATCH_SECONDS)
    assert_kept(connection, keys + expiring, "keys under noeviction")
    assert evicted(connection) == 0

    # The permanent keys alone exceed maxdisk, so this policy can never reach its goal. Writes must succeed all the same.
    connection("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    wait_until("keys with an expiry time are evicted", lambda: evicted(connection) >= len(expiring) // 2, 120)
    keys += write(connection, "later", FULL // 4)
    assert_kept(connection, keys, "keys without an expiry time")

    connection("CONFIG", "SET", "maxmemory-policy", "allkeys-random")
    wait_until_fits(connection)


def volatile_policies(stage: Stage) -> None:
    for policy in ["volatile-ttl"] if stage.is_short else ["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl"]:
        connection = start(stage, policy)
        permanent = write(connection, "permanent", FULL // 10)
        persisted = write(connection, "persisted", FULL // 50, "PXAT", YEAR_2100_MS)
        connection.pipeline(("PERSIST", key) for key in persisted)
        distant = write(connection, "distant", FULL // 20, "PXAT", YEAR_2100_MS)
        write(connection, "near", 2 * FULL, "EX", 86400)
        wait_until_fits(connection)
        assert_kept(connection, permanent + persisted, f"keys without an expiry time under {policy}")
        lost = len(missing(connection, distant))
        if policy == "volatile-ttl":
            assert lost <= len(distant) // 10, f"{policy} evicted {lost} of the {len(distant)} keys that expire last"
        else:
            assert lost >= len(distant) // 4, f"{policy} evicted only {lost} of the {len(distant)} oldest keys with an expiry time"


def recent_keys(stage: Stage) -> str:
    """Some keys of each kind are written in every round, and others only at the start."""
    connection = start(stage, "allkeys-lru")
    # The checks below must not keep the old keys alive.
    connection("CLIENT", "NO-TOUCH", "ON")
    fields = [word for number in range(600) for word in (f"field:{number}", random.randbytes(100))]
    hashes = {age: [f"{age}:hash:{number}".encode() for number in range(20)] for age in ("old", "busy")}
    old = write(connection, "old", FULL // 10) + hashes["old"]
    connection.pipeline(("HSET", key, *fields[:6]) for key in hashes["old"] + hashes["busy"])
    connection.pipeline(("HSET", key, *fields) for key in ("old:large", "busy:large"))
    whole = contents.pairs(connection("HGETALL", "old:large"))
    rounds = 40 if stage.is_short else 120
    for number in range(rounds):
        recent = write(connection, "busy", 20) + write(connection, f"round:{number}", FULL // 20)
        # HSET returns 1 if it had to create the field, which means that the key was evicted.
        created = connection.pipeline(("HSET", key, "field:0", number) for key in [*hashes["busy"], "busy:large"])
        assert not any(created), f"hashes that are written in every round were evicted in round {number}: {created}"
        assert_kept(connection, recent, f"keys of round {number}")
        assert contents.pairs(connection("HGETALL", "old:large")) in (whole, {}), "a part of the large hash was evicted"
    wait_until_fits(connection)
    assert_kept(connection, recent, "keys of the last round")
    assert contents.pairs(connection("HGETALL", "busy:large")) == whole | {b"field:0": b"%d" % (rounds - 1)}
    assert set(connection.pipeline(("HLEN", key) for key in hashes["busy"])) == {3}
    assert set(connection.pipeline(("HLEN", key) for key in hashes["old"])) <= {0, 3}
    gone = len(missing(connection, old))
    assert gone >= len(old) * 0.9, f"only {gone} of the {len(old)} oldest keys were evicted"
    left = connection("DBSIZE")
    assert left > FULL // 4, f"only {left} keys are left, although {FULL} fit"
    if not stage.is_short:
        assert connection("HSET", "old:large", "new", "value") == 1 and connection("HLEN", "old:large") == 1, "the old large hash is left"
    return f"{left} keys are left where {FULL} fit"


def overwrites(stage: Stage) -> None:
    """Replaced values take up space until they are compacted, which must not be mistaken for data."""
    for size in [VALUE_BYTES] if stage.is_short else [VALUE_BYTES, 100_000]:
        connection = start(stage, "allkeys-lru")
        untouched = write(connection, "untouched", FULL // 20)
        keys = [b"busy:%d" % number for number in range(2**20 // size)]
        for _ in range(20 if stage.is_short else 100):
            connection.pipeline(("SET", key, random.randbytes(size)) for key in keys)
        time.sleep(WATCH_SECONDS)
        assert evicted(connection) == 0, f"overwriting 1 MiB in values of {size} bytes evicted {evicted(connection)} keys"
        assert_kept(connection, untouched + keys, "keys")


def events(stage: Stage) -> str:
    cluster = Cluster(stage, 1, (*SMALL_DISK, "--maxmemory-policy", "allkeys-lfu", "--notify-keyspace-events", "Egxe"))
    connection, subscriber = cluster.connect(database=3), cluster.connect()
    subscriber("PSUBSCRIBE", "__keyevent@*")
    keys = write(connection, "key", FULL * 3 // 2)
    wait_until_fits(connection)
    connection("CONFIG", "SET", "maxmemory-policy", "noeviction")
    gone: set[bytes] = set()

    def is_counted() -> bool:
        gone.update(missing(connection, keys))
        return len(gone) == evicted(connection)

    wait_until("evicted_keys equals the number of missing keys", is_counted)
    messages = [subscriber.receive() for _ in gone]
    assert {channel for _, _, channel, _ in messages} == {b"__keyevent@3__:evicted"}
    announced = {key for *_, key in messages}
    assert len(announced) == len(gone), "an eviction was announced twice"
    assert missing(connection, sorted(announced)) == announced, "a key that was announced as evicted exists"
    return f"{len(gone)} evictions"


def cluster_eviction(stage: Stage) -> str:
    cluster = Cluster(stage, 3, SMALL_DISK)

    def wait_for_policy(policy: bytes) -> None:
        connections = [cluster.connect(index) for index in range(3)]
        wait_until(f"all nodes have {policy}", lambda: all(each("CONFIG", "GET", "maxmemory-policy")[1] == policy for each in connections))

    cluster.connect(1)("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    wait_for_policy(b"allkeys-lru")
    connection = cluster.connect()
    keys = write(connection, "first", 2 * FULL)
    wait_until_fits(connection)

    # The third node misses the next evictions, and returns with the values.
    before = missing(connection, keys)
    cluster.kill(2)
    cluster.wait_until_down(1)
    keys += write(connection, "second", FULL)
    wait_until("keys are evicted while a node is down", lambda: len(missing(connection, keys)) > len(before) + FULL // 4, 120)
    gone = sorted(missing(connection, keys))
    for node in cluster.nodes[:2]:
        node.end()
    cluster.start(0, 1, 2)
    cluster.wait_until_healthy()
    wait_for_policy(b"allkeys-lru")

    connection = cluster.connect(2)
    recent = write(connection, "third", FULL // 20)
    for index in range(3):
        reader = cluster.connect(index)
        reader("DYN.QUORUM", "R", 3, "W", 3)
        returned = set(gone) - missing(reader, gone)
        assert not returned, f"{len(returned)} evicted keys came back on node {index}"
    write(connection, "fourth", FULL // 2)
    wait_until("eviction continues after the restart", lambda: sum(evicted(cluster.connect(index)) for index in range(3)) > 0, 120)
    wait_until_fits(connection)
    assert len(missing(connection, recent)) < len(recent), "the cluster evicted all of the recent keys"
    connection("CONFIG", "SET", "maxmemory-policy", "noeviction")
    wait_for_policy(b"noeviction")
    return f"{len(gone)} keys stayed evicted"


SCENARIOS = [no_eviction, volatile_policies, recent_keys, overwrites, events, cluster_eviction]
