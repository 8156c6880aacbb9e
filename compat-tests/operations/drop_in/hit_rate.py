"""Measures the hit rate of a cache under a Zipf load, beside a Redis that holds as many keys."""

import itertools
import random
import time
from statistics import mean

from operations.backups import real_servers
from operations.client import Connection
from operations.cluster import Cluster
from operations.stage import Stage

KEYS = 50_000
EXPONENT = 0.99
VALUE_BYTES = 2000
BATCH = 100
BATCHES = 2000
SETTINGS = ("--maxdisk", "32mb", "--partitions", "16")


def run_load(nodes: list[Connection], seconds: float = 0) -> tuple[float, float]:
    """Reads keys, and writes those that are missing. Returns the hit rate and the mean number of keys after a warm-up."""
    generator, hits, sizes, began = random.Random(1), [], [], time.monotonic()
    weights = list(itertools.accumulate(rank**-EXPONENT for rank in range(1, KEYS + 1)))
    for number, node in zip(range(BATCHES), itertools.cycle(nodes)):
        time.sleep(max(0, began + seconds * number / BATCHES - time.monotonic()))
        keys = generator.choices(range(KEYS), cum_weights=weights, k=BATCH)
        values = node.pipeline(("GET", key) for key in keys)
        absent = {key for key, value in zip(keys, values, strict=True) if value is None}
        node.pipeline(("SET", key, random.randbytes(VALUE_BYTES)) for key in absent)
        if number >= BATCHES * 0.4:
            hits.append(1 - len(absent) / BATCH)
            if number % 10 == 0:
                sizes.append(node("DBSIZE"))
    return mean(hits), mean(sizes)


def redis_holding(stage: Stage, policy: str, keys: int) -> Connection:
    """Starts an empty Redis whose maxmemory fits this many keys."""
    _, redis = real_servers.start(stage, real_servers.REDIS_7, None, "--maxmemory-policy", policy)
    assert redis
    redis.pipeline(("SET", key, bytes(VALUE_BYTES)) for key in range(keys))
    redis.pipeline([("CONFIG", "SET", "maxmemory", redis.info("memory")["used_memory"]), ("FLUSHALL",)])
    return redis


def measure(stage: Stage, policy: str, size: int) -> str:
    cluster = Cluster(stage, size, (*SETTINGS, "--maxmemory-policy", policy))
    rate, keys = run_load([cluster.connect(index) for index in range(size)])
    cluster.destroy()
    # Redis's LRU clock ticks once a second, so a faster load would put it at a disadvantage.
    redis_rate, redis_keys = run_load([redis_holding(stage, policy, round(keys))], seconds=30)
    result = f"Dynamis hits {rate:.1%} with {keys:,.0f} keys, and Redis {redis_rate:.1%} with {redis_keys:,.0f}"
    assert abs(redis_keys / keys - 1) < 0.02 and keys < KEYS / 3 and rate > redis_rate - 0.01, result
    return result


def lru_hit_rate(stage: Stage) -> str:
    return measure(stage, "allkeys-lru", 1)


def lfu_hit_rate(stage: Stage) -> str:
    return measure(stage, "allkeys-lfu", 1)


def cluster_hit_rate(stage: Stage) -> str:
    return measure(stage, "allkeys-lru", 3)


SCENARIOS = [lru_hit_rate, lfu_hit_rate, cluster_hit_rate]
