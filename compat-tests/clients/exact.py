"""Applications that need transactions to be exact, run against nodes that fail meanwhile.

Usage: exact.py STOP_FILE HOST:PORT...

They run until STOP_FILE exists. Each request goes to a random node, and a request that fails may have taken effect.
"""

import random
import sys
import threading
import time
from collections import Counter
from pathlib import Path

import django
import limits
import redis
from django.conf import settings
from django.core.cache import caches
from django_redis.client import DefaultClient
from django_redis.exceptions import ConnectionInterrupted

STOP_FILE, ADDRESSES = Path(sys.argv[1]), sys.argv[2:]
URLS = [f"redis://{address}" for address in ADDRESSES]
OPTIONS = {"socket_timeout": 0.5, "socket_connect_timeout": 0.2}
ACCOUNTS, LIMIT = ["alice", "bob", "carol", "dave"], limits.parse("40/hour")

CLIENTS = [redis.Redis.from_url(url, retry=None, **OPTIONS) for url in URLS]
LIMITERS = [limits.strategies.MovingWindowRateLimiter(limits.storage.RedisStorage(url, retry=None, **OPTIONS)) for url in URLS]
POOL = {"CONNECTION_POOL_KWARGS": {"retry": None, **OPTIONS}}
settings.configure(CACHES={url: {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": url, "OPTIONS": POOL} for url in URLS})
django.setup()

tally, tally_lock, holders, faults = Counter(), threading.Lock(), [], []
# The tokens whose clients have finished with the lock, or do not know whether they have it.
finished = set()


def count(what):
    """Counts an event, and returns how often it has happened."""
    with tally_lock:
        tally[what] += 1
        return tally[what]


def transfer(node):
    """Moves money with WATCH and MULTI, and checks the total."""
    source, target = random.sample(ACCOUNTS, 2)
    with CLIENTS[node].pipeline() as pipeline:
        pipeline.watch(source, target)
        have, had = int(pipeline.get(source)), int(pipeline.get(target))
        pipeline.multi()
        pipeline.set(source, have - 7).set(target, had + 7).execute()
    count("transfers")
    check_total(CLIENTS[node])


def check_total(client):
    """Reads all accounts in one transaction."""
    (balances,) = client.pipeline().mget(ACCOUNTS).execute()
    if sum(map(int, balances)) != 1000 * len(ACCOUNTS):
        faults.append(f"the accounts hold {balances}")


def hold_lock(node):
    """Takes redis-py's Lock, which never expires here."""
    token = random.randbytes(8).hex()
    try:
        if not CLIENTS[node].lock("lock").acquire(blocking=False, token=token):
            return
        holders.append(token)
        time.sleep(0.002)
        if holders != [token]:
            faults.append(f"the lock has the holders {holders}")
        holders.remove(token)
        count("locks")
    finally:
        finished.add(token)
    release(node)


def release(node):
    """Releases the lock if its holder has finished. A failed attempt or release can have left it behind."""
    token = CLIENTS[node].get("lock")
    if token and token.decode() in finished:
        CLIENTS[node].lock("lock").do_release(token)


def hit(node):
    """Asks the rate limiter, 100 times for each user."""
    user = (count("hits") - 1) // 100
    try:
        count(("admitted" if LIMITERS[node].hit(LIMIT, str(user)) else "denied", user))
    except redis.RedisError:
        count(("doubtful", user))


def refuse_fallback(*_arguments, **_options):
    """After any error reply, django-redis calls TTL and then increments with GET and SET, which can set the counter back."""
    raise redis.RedisError("the script was refused")


DefaultClient.ttl = refuse_fallback


def increment(node):
    """Increments with django-redis, whose script only counts an existing key."""
    try:
        value = caches[URLS[node]].incr("counter")
    except (redis.RedisError, ConnectionInterrupted):
        count("doubtful increments")
    else:
        count("increments")
        if count(("value", value)) > 1:
            faults.append(f"incr returned {value} twice")


def repeat(work):
    """Runs an application until the stop file exists."""
    while not STOP_FILE.exists():
        try:
            work(random.randrange(len(URLS)))
        except redis.RedisError:
            count("errors")
        except Exception as error:
            faults.append(repr(error))
            raise
        time.sleep(0.005)


def main():
    """The exit status."""
    # The other clients time out quickly, and a failed WATCH aborts the next transaction of their pooled connection.
    patient, counter_key = redis.Redis.from_url(URLS[0], socket_timeout=30), str(caches[URLS[0]].make_key("counter"))
    patient.mset({counter_key: 0, **dict.fromkeys(ACCOUNTS, 1000)})
    threads = [threading.Thread(target=repeat, args=(work,)) for work in [transfer, hold_lock, hit, increment] * 3 + [release]]
    for thread in threads:
        thread.start()
    patient.set("started", 1)
    patient.connection_pool.disconnect()
    for thread in threads:
        thread.join()
    check_total(patient)
    counter = int(patient.pipeline().get(counter_key).execute()[0])
    if not tally["increments"] <= counter <= tally["increments"] + tally["doubtful increments"]:
        faults.append(f"the counter is {counter}")
    for user in range(tally["hits"] // 100):
        admitted, doubtful = tally["admitted", user], tally["doubtful", user]
        if admitted > LIMIT.amount or (tally["denied", user] and admitted + doubtful < LIMIT.amount):
            faults.append(f"user {user} was admitted {admitted} times, and {doubtful} requests failed")
    done = {name: number for name, number in tally.items() if isinstance(name, str)}
    faults.extend(f"too few {name}" for name in ["transfers", "locks", "hits", "increments"] if tally[name] < 20)
    print(done, *faults, sep="\n")
    return len(faults) > 0


sys.exit(main())
