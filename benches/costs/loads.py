"""The commands whose costs can be counted."""

import random
from collections.abc import Callable
from dataclasses import dataclass

Command = list[str | int]

LIMITER = "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 600) end return n"
FILL_STREAM = "for i = 1, ARGV[2] do redis.call('XADD', KEYS[1], '*', 'f', ARGV[1]) end"
# The number of members in a small and in a large collection.
SMALL, LARGE = 50, 1000


@dataclass(frozen=True)
class Load:
    """`command` takes the number of a key and a serial number. `create` makes each key beforehand."""

    keys: int
    command: Callable[[int, int], Command]
    create: Callable[[int], Command] | None = None


def value(size: int = 100) -> str:
    return random.randbytes(size // 2).hex()


def pairs(count: int) -> Command:
    """Numbers with values, which serve as the fields of a hash or as the scored members of a sorted set."""
    arguments: Command = []
    for number in range(count):
        arguments += [number, value()]
    return arguments


LOADS = {
    "GET": Load(600, lambda key, _: ["GET", f"g:{key}"], lambda key: ["SET", f"g:{key}", value()]),
    "SET": Load(600, lambda key, _: ["SET", f"s:{key}", value()], lambda key: ["SET", f"s:{key}", value()]),
    "HSET": Load(600, lambda key, _: ["HSET", f"h:{key}", 3, value()], lambda key: ["HSET", f"h:{key}", *pairs(10)]),
    "SETNX": Load(10**6, lambda key, serial: ["SET", f"n:{{{key}}}{serial}", "x", "NX", "EX", 600]),
    "limiter": Load(10**6, lambda key, serial: ["EVAL", LIMITER, 1, f"l:{{{key}}}{serial}"]),
    "XADD": Load(
        48,
        lambda key, _: ["XADD", f"x:{key}", "MAXLEN", "~", LARGE, "*", "f", value()],
        # The lengths differ, so that the streams are not all trimmed at the same time.
        lambda key: ["EVAL", FILL_STREAM, 1, f"x:{key}", value(), LARGE + 2 * key],
    ),
    "INCR": Load(600, lambda key, _: ["INCR", f"i:{key}"], lambda key: ["INCR", f"i:{key}"]),
    "INCR+GET": Load(
        600, lambda key, serial: ["GET" if serial % 2 else "INCR", f"m:{key}"], lambda key: ["INCR", f"m:{key}"]
    ),
    "GET+SET": Load(
        600,
        lambda key, serial: ["GET", f"b:{key}"] if serial % 2 else ["SET", f"b:{key}", value()],
        lambda key: ["SET", f"b:{key}", value()],
    ),
    "HGETALL": Load(600, lambda key, _: ["HGETALL", f"a:{key}"], lambda key: ["HSET", f"a:{key}", *pairs(10)]),
    "LPUSH+RPOP": Load(
        600,
        lambda key, _: random.choice([["LPUSH", f"q:{key}", value(50)], ["RPOP", f"q:{key}"]]),
        lambda key: ["RPUSH", f"q:{key}", *(value(50) for _ in range(SMALL))],
    ),
    "ZADD": Load(
        600,
        lambda key, serial: ["ZADD", f"z:{key}", serial, f"member:{serial % SMALL}"],
        lambda key: ["ZADD", f"z:{key}", *(word for at in range(SMALL) for word in (str(at), f"member:{at}"))],
    ),
    "busy-INCR": Load(1, lambda *_: ["INCR", "counter"]),
    "busy-INCR+GET": Load(1, lambda _, serial: ["GET" if serial % 2 else "INCR", "polled"]),
    "busy-HSET": Load(1, lambda _, serial: ["HSET", "hash", serial % 10, value()], lambda _: ["HSET", "hash", *pairs(10)]),
    "busy-LPUSH": Load(1, lambda *_: ["LPUSH", "list", value()], lambda _: ["LPUSH", "list", *pairs(LARGE // 2)]),
    "busy-ZADD": Load(
        1, lambda *_: ["ZADD", "board", random.randrange(LARGE), value(16)], lambda _: ["ZADD", "board", *pairs(LARGE)]
    ),
    "busy-APPEND": Load(1, lambda *_: ["APPEND", "text", value(10)], lambda _: ["SET", "text", value(10_000)]),
    "busy-limiter": Load(1, lambda *_: ["EVAL", LIMITER, 1, "limit"]),
}
DEFAULT_LOADS = ["GET", "SET", "HSET", "SETNX", "limiter", "XADD", "LPUSH+RPOP", "ZADD", "GET+SET"]
