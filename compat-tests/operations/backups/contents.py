"""Reads everything that Redis or Dynamis holds, with ordinary commands, and compares the results."""

from typing import NamedTuple

from operations.client import Connection, Refused

# The database number under which the function libraries are listed.
FUNCTIONS = -1
# The siblings of the keys with this prefix are read too.
SIBLINGS = b"siblings:"


class Entry(NamedTuple):
    type: str
    value: object
    deadline: int = -1
    field_deadlines: tuple[tuple[bytes, int], ...] = ()


Contents = dict[tuple[int, bytes], Entry]


def pairs(reply: list) -> dict:
    result = dict(zip(reply[::2], reply[1::2], strict=True))
    assert 2 * len(result) == len(reply), f"a name occurs twice in {reply[:20]}"
    return result


def stream(reply: list) -> dict:
    """Keeps the stored state in a reply of XINFO STREAM FULL, and drops what depends on the server's version or layout."""
    info = pairs(reply)
    result = {name: info[name] for name in (b"entries", b"last-generated-id", b"max-deleted-entry-id")}
    # Some files of Redis 5 store a wrong length. Redis 7.0 copies it into both of these fields, and Dynamis counts the entries.
    result["entries removed"] = info[b"entries-added"] - info[b"length"]
    for group in map(pairs, info[b"groups"]):
        consumers = {each[b"name"]: (each[b"seen-time"], each[b"pending"]) for each in map(pairs, group[b"consumers"])}
        result["group", group[b"name"]] = (group[b"last-delivered-id"], group[b"entries-read"], group[b"pending"], consumers)
    return result


# For each type: the arguments before and after the key, and the function that normalizes the reply.
READERS = {
    "string": (["GET"], [], bytes),
    "list": (["LRANGE"], [0, -1], list),
    "set": (["SMEMBERS"], [], sorted),
    "hash": (["HGETALL"], [], pairs),
    "zset": (["ZRANGE"], [0, -1, "WITHSCORES"], lambda reply: [(member, float(score)) for member, score in pairs(reply).items()]),
    "stream": (["XINFO", "STREAM"], ["FULL", "COUNT", 0], stream),
    "ReJSON-RL": (["JSON.GET"], [], bytes),
    "MBbloom--": (["DUMP"], [], bytes),
    "array": (["EXISTS"], [], bool),
}


def scan(connection: Connection) -> list[bytes]:
    cursor, keys = 0, set()
    while cursor != b"0":
        cursor, found = connection("SCAN", cursor, "COUNT", 1000)
        keys.update(found)
    return sorted(keys)


def with_siblings(connection: Connection, key: bytes, entry: Entry) -> Entry:
    if entry.type == "string":
        return entry._replace(value=(entry.value, connection("DYN.GET", key)[1]))
    # A copy holds the visible value of a field once, however many siblings have it (see docs/backup.md).
    fields = {
        field: (value, [sibling for sibling in connection("DYN.GET", key, "FIELD", field)[1] if sibling != value])
        for field, value in entry.value.items()
    }
    return entry._replace(value=fields)


def with_field_deadlines(connection: Connection, key: bytes, entry: Entry) -> Entry:
    fields = sorted(entry.value)
    try:
        deadlines = connection("HPEXPIRETIME", key, "FIELDS", len(fields), *fields)
    except Refused as error:
        if "unknown command" not in str(error) and "older release" not in str(error):
            raise
        return entry
    return entry._replace(field_deadlines=tuple((field, at) for field, at in zip(fields, deadlines, strict=True) if at > 0))


def without_field_deadlines(contents: Contents) -> Contents:
    return {key: entry._replace(field_deadlines=()) for key, entry in contents.items()}


def is_for_redis_7(contents: Contents) -> bool:
    """Whether Redis 7.0 and Valkey can load an export of these contents."""
    return not any(entry.field_deadlines for entry in contents.values())


def read(connection: Connection, siblings: bool = True, databases: int = 16) -> Contents:
    """Reads all databases and function libraries. Leaves the connection in database 0."""
    contents = {}
    for database in reversed(range(databases)):
        connection("SELECT", database)
        keys = scan(connection)
        types = connection.pipeline(("TYPE", key) for key in keys)
        deadlines = connection.pipeline(("PEXPIRETIME", key) for key in keys)
        values = connection.pipeline((*READERS[kind][0], key, *READERS[kind][1]) for key, kind in zip(keys, types, strict=True))
        for key, kind, deadline, value in zip(keys, types, deadlines, values, strict=True):
            # Redis lists a hash whose fields have all expired until it has removed them.
            if value != []:
                entry = Entry(kind, READERS[kind][2](value), deadline)
                entry = with_field_deadlines(connection, key, entry) if kind == "hash" else entry
                contents[database, key] = with_siblings(connection, key, entry) if siblings and key.startswith(SIBLINGS) else entry
    for library in map(pairs, connection("FUNCTION", "LIST", "WITHCODE")):
        contents[FUNCTIONS, library[b"library_name"]] = Entry("library", library[b"library_code"])
    return contents


def count_keys(contents: Contents) -> int:
    return sum(database != FUNCTIONS for database, _ in contents)


def excerpts(actual: object, expected: object) -> str:
    """Shows two values around their first difference."""
    first, second = repr(actual), repr(expected)
    at = next((at for at, (one, other) in enumerate(zip(first, second, strict=False)) if one != other), 0)
    shown = slice(max(0, at - 100), at + 100)
    return f"{first[shown]} instead of {second[shown]}"


def assert_same(actual: Contents, expected: Contents, what: str) -> None:
    differing = sorted(key for key in actual.keys() | expected.keys() if actual.get(key) != expected.get(key))
    examples = [f"  {key}: {excerpts(actual.get(key), expected.get(key))}" for key in differing[:5]]
    assert not differing, "\n".join([f"{what}: {len(differing)} of {len(expected)} keys differ", *examples])
