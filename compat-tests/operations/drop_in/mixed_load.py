"""Random commands of every data type, for a real server that writes an append-only file."""

import random
import time

from operations.backups.data import LIBRARY, YEAR_2100_MS
from operations.client import Connection

SHORT_LIFE_MS = 30


def random_requests(rng: random.Random) -> list[tuple]:
    def key(kind: str) -> str:
        return f"{kind}:{rng.randrange(12)}"

    string, stream, brief, member, number = key("string"), key("stream"), key("brief"), key("member"), rng.randrange(100)
    choices = [
        [("SELECT", rng.choice([0, 0, 1, 15]))],
        [("SET", string, rng.randbytes(number))],
        [("SET", string, number, "EX", 86400 + number)],
        [("APPEND", string, member), ("SETRANGE", string, number, "x"), ("SETBIT", string, number, 1)],
        [("GETEX", string, "PXAT", YEAR_2100_MS), ("GETDEL", key("string"))],
        [("MSET", string, 1, key("string"), 2), ("RENAME", string, key("string"))],
        [("COPY", string, string + ":copy", "DB", 2, "REPLACE"), ("MOVE", key("string"), 3)],
        [("INCRBY", key("counter"), number), ("INCRBYFLOAT", key("float"), 0.1)],
        [("SET", brief, 1, "PX", SHORT_LIFE_MS), ("INCR", brief)],
        [("SET", brief, 1, "PX", SHORT_LIFE_MS), ("PERSIST", brief)],
        [("INCR", brief)],
        [("HSET", key("hash"), member, number), ("HINCRBYFLOAT", key("hash"), "float", 0.25), ("HDEL", key("hash"), member)],
        [("RPUSH", key("list"), member, number, number), ("LMOVE", key("list"), key("list"), "LEFT", "RIGHT")],
        [("LPOP", key("list")), ("LREM", key("list"), 1, member), ("LINSERT", key("list"), "BEFORE", member, number)],
        [("SADD", key("set"), member, number, -number), ("SPOP", key("set")), ("SMOVE", key("set"), key("set"), member)],
        [("SUNIONSTORE", key("set"), key("set"), key("set")), ("SORT", key("list"), "ALPHA", "STORE", key("sorted"))],
        [("ZADD", key("zset"), number / 7, member, number, number), ("ZINCRBY", key("zset"), 0.1, member), ("ZPOPMIN", key("zset"))],
        [("PFADD", key("visitors"), number), ("GEOADD", key("places"), number, number / 2, member)],
        [("XADD", stream, "MAXLEN", 20, "*", member, number)],
        [("XADD", "jobs", "*", "job", number), ("XGROUP", "CREATE", "jobs", f"group:{rng.random()}", "$")],
        [("MULTI",), ("INCR", key("counter")), ("LPUSH", key("list"), member), ("UNLINK", key("hash")), ("EXEC",)],
        [("EVAL", "redis.call('INCR', KEYS[1]) redis.call('SPOP', KEYS[2])", 2, key("counter"), key("set"))],
    ]
    return [("SWAPDB", 1, 15)] if rng.random() < 0.005 else rng.choice(choices)


def run(connection: Connection, steps: int, seed: int) -> None:
    """Returns when the keys with a short life have expired."""
    rng = random.Random(seed)
    connection.pipeline(request for _ in range(steps) for request in random_requests(rng))
    queue = f"queue:{seed}"
    connection.pipeline(
        [
            ("SELECT", 0),
            ("FUNCTION", "LOAD", "REPLACE", LIBRARY % seed),
            ("RPUSH", "large", *range(2000)),
            *(("XADD", queue, f"{number}-1", "job", number) for number in range(1, 6)),
            ("XGROUP", "CREATE", queue, "workers", 0),
            ("XREADGROUP", "GROUP", "workers", "first", "COUNT", 3, "STREAMS", queue, ">"),
            ("XACK", queue, "workers", "1-1"),
            ("XCLAIM", queue, "workers", "second", 0, "2-1"),
        ]
    )
    time.sleep(2 * SHORT_LIFE_MS / 1000)
