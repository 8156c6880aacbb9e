"""Writes the keys PREFIX:0, PREFIX:1 and so on with redis-py, and prints the time at which each is acknowledged.

    writer.py PREFIX

It connects to the Sentinels in QUEUE_SENTINELS, or else to QUEUE_SERVER.
"""

import itertools
import os
import sys
import time

from redis import Redis, RedisError, Sentinel

PAUSE_S = 0.02


def connect() -> Redis:
    if "QUEUE_SENTINELS" not in os.environ:
        return Redis.from_url(f"redis://{os.environ['QUEUE_SERVER']}", socket_timeout=10)
    addresses = [address.split(":") for address in os.environ["QUEUE_SENTINELS"].split(",")]
    # With its default retries, redis-py spends seconds on a dead Sentinel before it asks the next one.
    sentinel = Sentinel([(host, int(port)) for host, port in addresses], sentinel_kwargs={"socket_timeout": 1, "retry": None})
    return sentinel.master_for("main", socket_timeout=10)


client = connect()
for number in itertools.count():
    try:
        client.set(f"{sys.argv[1]}:{number}", number)
        print(time.time(), number, flush=True)
    except RedisError as error:
        print(time.time(), repr(error), file=sys.stderr)
    time.sleep(PAUSE_S)
