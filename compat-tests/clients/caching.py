"""Checks that a write through another node invalidates redis-py's client-side cache: caching.py READER WRITER"""

import sys
import time

import redis
from redis.cache import CacheConfig


def main() -> None:
    """Exits with a message if the cache is unused or stays stale."""
    reader = redis.Redis.from_url(f"redis://{sys.argv[1]}", protocol=3, cache_config=CacheConfig())
    writer = redis.Redis.from_url(f"redis://{sys.argv[2]}")
    for value in (b"one", b"two", b"three"):
        writer.set("py:cached", value)
        deadline = time.monotonic() + 30
        while reader.get("py:cached") != value:
            if time.monotonic() > deadline:
                sys.exit(f"the cache never returned {value!r}")
            time.sleep(0.01)

    for _ in range(1000):
        reader.get("py:cached")
    observer = redis.Redis.from_url(f"redis://{sys.argv[1]}")
    calls = observer.info("commandstats")["cmdstat_get"]["calls"]
    if calls > 100:
        sys.exit(f"the cache is not used: the node has served {calls} GETs")


main()
