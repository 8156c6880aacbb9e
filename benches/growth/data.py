"""The data sets. Each is stored under the key of its name, except for `keys`."""

from collections.abc import Callable, Iterator

PER_REQUEST = 1000

# The start of a request, and what each element adds to it. `names` is a sorted set with equal scores.
ELEMENTS: dict[str, tuple[str, Callable[[int], str]]] = {
    "hash": ("HSET hash", lambda at: f" m{at} {at}"),
    "expiring": ("", lambda at: f"HSETEX expiring EX {10**6 + at} FIELDS 1 m{at} {at}\r\n"),
    "set": ("SADD set", lambda at: f" m{at}"),
    "list": ("RPUSH list", lambda at: f" {at}"),
    "zset": ("ZADD zset", lambda at: f" {at} m{at}"),
    "names": ("ZADD names", lambda at: f" 0 {at:08}"),
    "geo": ("GEOADD geo", lambda at: f" {at % 1000 / 100} {at // 1000 / 100} m{at}"),
    "stream": ("", lambda at: f"XADD stream {at + 1} field value\r\n"),
    "bloom": ("BF.INSERT bloom CAPACITY 10000 EXPANSION 8 ITEMS", lambda at: f" m{at}"),
    "keys": ("MSET", lambda at: f" job:{at} data"),
}


def requests(name: str, size: int) -> Iterator[bytes]:
    """The pipelines that create a data set. An element of `string` is 12 bytes."""
    if name == "string":
        yield b"SETRANGE string %d x\r\n" % (12 * size)
        return
    if name == "json":
        text = b'{"n":1,"t":true,"s":"x","o":{},"a":[%s0]}' % (b"1234," * size)
        yield b"*4\r\n$8\r\nJSON.SET\r\n$4\r\njson\r\n$1\r\n$\r\n$%d\r\n%s\r\n" % (len(text), text)
        return
    start, element = ELEMENTS[name]
    for first in range(0, size, PER_REQUEST):
        yield (start + "".join(map(element, range(first, min(size, first + PER_REQUEST)))) + "\r\n").encode()
