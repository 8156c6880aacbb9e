"""One region's part of an application: regions.py REGION OTHER_REGION host:port host:port

It uses Django's sessions and cache, and every strategy of `limits`, with the settings from their manuals. Another
process does the same in the other region. After each phase but the last, it prints "ready" and waits for a line.
"""

import sys

import django
import limits
from check import expect, finish
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache

REGION, OTHER, *ADDRESSES = sys.argv[1:]
URLS = [f"redis://{address}" for address in ADDRESSES]
# The requests of each region in each phase. They differ, so that twice one region's count is not the sum.
REQUESTS = {"eu": 7, "us": 4}
PHASES = ["linked", "cut", "degraded"]
GENEROUS, TIGHT = limits.parse("1000/hour"), limits.parse("3/hour")

# Django writes through the first node, and reads through the second.
settings.configure(SECRET_KEY="x", CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URLS}})
django.setup()
STORAGE = limits.storage.storage_from_string(URLS[0])
LIMITERS = {name: strategy(STORAGE) for name, strategy in limits.strategies.STRATEGIES.items()}


def log_in(user: str) -> str:
    session = SessionStore()
    session.create()
    session.cycle_key()
    session["user"] = user
    session.save()
    return session.session_key


def hits(strategy: str, user: str) -> int:
    return GENEROUS.amount - LIMITERS[strategy].get_window_stats(GENEROUS, strategy, user).remaining


def prepare() -> None:
    cache.set(f"travellers:{REGION}", {phase: log_in("traveller") for phase in PHASES})
    if REGION == "eu":
        cache.add("visits", 0)
        for name, limiter in LIMITERS.items():
            limiter.hit(GENEROUS, name, "regular")


def serve(phase: str) -> None:
    own = f"{REGION}:{phase}"
    sessions = {f"{own}:{number}": log_in(f"{own}:{number}") for number in range(REQUESTS[REGION])}
    cache.set_many(sessions)
    expect(f"{own}: get_many", cache.get_many(sessions), sessions)
    for user, key in sessions.items():
        expect("a new session", SessionStore(key).get("user"), user)
        expect(f"{user}: add and touch", (cache.add(user, "other"), cache.touch(user, 600)), (False, True))
        cache.incr("visits")
        for name, limiter in LIMITERS.items():
            expect(f"{user}: {name}", [limiter.hit(GENEROUS, name, client) for client in ("regular", phase)], [True, True])
    for name, limiter in LIMITERS.items():
        expect(f"{own}: the limit of {name}", [limiter.hit(TIGHT, name, own) for _ in range(4)], [True, True, True, False])
        limiter.clear(TIGHT, name, own)
        expect(f"{own}: {name} after clear", limiter.test(TIGHT, name, own), True)
    traveller = SessionStore(cache.get(f"travellers:{OTHER}")[phase])
    expect(f"{own}: a session from the other region", traveller.get("user"), "traveller")
    traveller.flush()


def verify() -> None:
    both = sum(REQUESTS.values())
    expect("visits", cache.get("visits"), both * len(PHASES))
    for name in LIMITERS:
        expect(f"the hits of {name}", hits(name, "regular"), 1 + both * len(PHASES))
        # This strategy opens a window with SET. If both regions do so in a cut, their first hits count as one.
        opens_with_set = name == "sliding-window-counter"
        expect(f"the hits of {name} in a window that began in the cut", hits(name, "cut"), both - 1 if opens_with_set else both)
    for phase in PHASES:
        for user in (f"{OTHER}:{phase}:{number}" for number in range(REQUESTS[OTHER])):
            expect("a login in the other region", SessionStore(cache.get(user)).get("user"), user)
        expect(f"{phase}: a logout in the other region", SessionStore().exists(cache.get(f"travellers:{REGION}")[phase]), False)


def pause() -> None:
    print("ready", flush=True)
    if not sys.stdin.readline():
        sys.exit("the test has ended")


def main() -> None:
    prepare()
    for phase in PHASES:
        pause()
        serve(phase)
    pause()
    verify()
    finish()


main()
