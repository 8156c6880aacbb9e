"""The data that the scenarios write."""

import random

from operations.backups.contents import Contents, Entry
from operations.client import Connection

YEAR_2100_MS = 4_102_444_800_000
LIBRARY = "#!lua name=greetings\nredis.register_function('greet', function() return '%s' end)"
VALUE_BYTES = 200


def write_strings(connection: Connection, count: int, prefix: str = "string") -> None:
    """The values are random, so that compression does not shrink them."""
    connection.pipeline(("SET", f"{prefix}:{number}", random.randbytes(VALUE_BYTES)) for number in range(count))


def write_every_type(connection: Connection) -> None:
    """Writes small and large values of each type into databases 0, 3 and 15, and loads a function library."""
    many = [f"member:{number:05}" for number in range(800)]
    numbered = [word for number, member in enumerate(many) for word in (number / 4, member)]
    small = [
        ("SET", "", "empty name"),
        ("SET", b"binary\x00\xff\r\n", bytes(range(256))),
        ("SET", "empty", ""),
        ("SET", "expiring", "value", "PXAT", YEAR_2100_MS),
        ("INCRBY", "counter", 40),
        ("INCRBY", "counter", 2),
        ("PFADD", "visitors", "a", "b", "c"),
        ("HSET", "hash", "field", "value", "empty", ""),
        ("HINCRBY", "hash", "counter", -7),
        ("PEXPIREAT", "hash", YEAR_2100_MS + 1),
        ("RPUSH", "list", "a", "b", "a", 1),
        ("SADD", "set", 1, 2, "three"),
        ("ZADD", "zset", "-inf", "low", 0.1, "middle", "inf", "high"),
        *(("XADD", "stream", f"{number}-1", "number", number) for number in range(1, 8)),
        ("XDEL", "stream", "6-1"),
        ("XGROUP", "CREATE", "stream", "workers", 0),
        ("XGROUP", "CREATECONSUMER", "stream", "workers", "idle"),
        ("XREADGROUP", "GROUP", "workers", "busy", "COUNT", 3, "STREAMS", "stream", ">"),
        ("XACK", "stream", "workers", "2-1"),
        ("XGROUP", "CREATE", "empty stream", "waiting", "$", "MKSTREAM"),
        *(("DYN.SET", "siblings:string", value) for value in ("oldest", "middle", "newest")),
        ("HSET", "siblings:hash", "plain", "value"),
        *(("DYN.SET", "siblings:hash", "FIELD", "city", value) for value in ("Bern", "Chur")),
        ("SET", "deleted", "value"),
        ("DEL", "deleted"),
    ]
    large = [
        ("SET", "large:string", random.randbytes(200_000)),
        ("RPUSH", "large:list", *many),
        ("SADD", "large:set", *many),
        ("HSET", "large:hash", *numbered),
        ("ZADD", "large:zset", *numbered),
        ("PEXPIREAT", "large:zset", YEAR_2100_MS + 2),
    ]
    for database, requests in ((15, [("SET", "last", "database")]), (3, small), (0, small + large)):
        connection("SELECT", database)
        for request in requests:
            connection(*request)
    assert connection("DYN.GET", "siblings:string")[1] == [b"oldest", b"middle", b"newest"]
    assert connection("DYN.GET", "siblings:hash", "FIELD", "city")[1] == [b"Bern", b"Chur"]
    connection("FUNCTION", "LOAD", LIBRARY % "hello")


def write_settings(connection: Connection) -> None:
    connection("DYN.DATABASE", 5, "R", 1, "W", 3, "SLOPPY", "no", "CONFLICT", "newest")
    connection("ACL", "SETUSER", "reader", "on", ">secret", "%R~string:*", "+get")


def read_settings(connection: Connection) -> Contents:
    """Returns the policies and the users in the form that `contents.assert_same` compares."""
    policies = {(database, b"policy"): Entry("policy", connection("DYN.DATABASE", database)) for database in range(16)}
    return policies | {(0, b"user " + user.split()[1]): Entry("user", user) for user in connection("ACL", "LIST")}
