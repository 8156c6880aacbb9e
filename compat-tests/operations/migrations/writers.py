"""The data on the source, and a client that keeps changing it with commands that must not be applied twice."""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event

from operations.backups.data import YEAR_2100_MS
from operations.client import Refused
from operations.lab import wait_until
from operations.migrations.sources import Router, Server, Shards

# The keys of a group share a hash tag, so that commands on several keys also work on a Redis Cluster.
GROUPS = [f"{{{number}}}" for number in range(24)]
SCRIPT = "redis.call('APPEND', KEYS[1], redis.call('INCR', KEYS[2]) .. ',') return redis.call('ZINCRBY', KEYS[3], 0.1, ARGV[1])"
# Failovers, moving slots and flushes cause these errors.
EXPECTED_ERRORS = ("READONLY", "UNBLOCKED", "LOADING", "TRYAGAIN", "CLUSTERDOWN", "NOGROUP", "BUSYGROUP", "ERR no such key")


def fill(source: Server | Shards, count: int) -> None:
    """Writes keys that the writer leaves alone, so that only a pass can copy them."""
    for number in range(count):
        source("SET", f"still:{number}", random.randbytes(100), *(("PXAT", YEAR_2100_MS + number) if number % 2 else ()))
    source("SET", b"still:\x00\xff\r\n", bytes(range(256)))
    source("RPUSH", "still:list", *range(1000))
    source("PFADD", "still:visitors", "a", "b")
    for group in GROUPS:
        source("SADD", f"still:{group}", 1, 2, "three")


def requests(group: str, number: int) -> list[tuple]:
    stream = f"{group}:stream"
    return [
        ("INCR", f"{group}:counter"),
        ("LPUSH", f"{group}:waiting", number, -number),
        ("LMOVE", f"{group}:waiting", f"{group}:active", "RIGHT", "LEFT"),
        ("SET", f"{group}:draft", number, "EX", 86_400),
        ("RENAME", f"{group}:draft", f"{group}:final:{number % 5}"),
        ("DEL", f"{group}:final:{random.randrange(5)}"),
        ("HSET", f"{group}:hash", number % 50, number),
        ("XGROUP", "CREATE", stream, "workers", 0, "MKSTREAM"),
        ("XADD", stream, "*", "number", number),
        ("XREADGROUP", "GROUP", "workers", f"worker{number % 3}", "COUNT", 1, "STREAMS", stream, ">"),
        ("EVAL", SCRIPT, 3, f"{group}:log", f"{group}:calls", f"{group}:scores", number % 7),
        ("SET", f"{group}:brief:{number}", number, "PX", random.randrange(1, 400)),
        ("PUBLISH", "news", number),
    ]


class Writer:
    """Writes until it is stopped. Set `port` to send it to another server."""

    def __init__(self, source: Server | Shards, more=lambda _number: [], groups: list[str] = GROUPS):
        self.groups = groups
        self.port, self.more, self.rounds, self.stopping = source.port, more, 0, Event()
        self.pause = 0.04 if source.stage.is_short else 0.01
        self.running = ThreadPoolExecutor(1).submit(self.write)
        source.stage.callback(self.stopping.set)
        self.advance()

    def write(self) -> None:
        router = Router(self.port)
        while not self.stopping.wait(self.pause):
            group = self.groups[self.rounds % len(self.groups)]
            for request in requests(group, self.rounds) + self.more(self.rounds):
                try:
                    reply = router(*request)
                    if request[0] == "XREADGROUP" and reply and random.random() < 0.7:
                        router("XACK", reply[0][0], "workers", reply[0][1][0][0])
                except Refused as error:
                    if not str(error).startswith(EXPECTED_ERRORS):
                        raise
                    if str(error).startswith("READONLY"):
                        router = Router(self.port)
                except OSError:
                    router = Router(self.port)
                    time.sleep(0.01)
                    break
            else:
                self.rounds += 1

    def advance(self, rounds: int = len(GROUPS)) -> None:
        """Waits for further writes, by default to every group."""
        goal = self.rounds + rounds
        wait_until("the writer has advanced", lambda: self.running.done() or self.rounds >= goal, 120)
        if self.running.done():
            self.running.result()

    def stop(self) -> None:
        self.stopping.set()
        self.running.result()
