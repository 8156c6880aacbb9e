"""The races of `benches/versus --redis-8`: the server CPU time of field expiry, JSON and Bloom filters on one node.

Each race compares two servers, which take turns as in cpu_races.py. Every command is measured with and without
pipelining, because system calls dominate the cost of a single command.
"""

import json
import random
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from .cpu_races import (
    FIELD_BYTES,
    HASHES,
    PIPELINE,
    TURNS,
    Load,
    System,
    cpu_us,
    seed,
    wait_until_idle,
)

RACES = ("expiry", "sizes", "modules", "plain")
HEAD = [
    f"| Command | Compared with | CPU µs, theirs / ours | Ratio | In pipelines of {PIPELINE} | Ratio |",
    "|---|---|--:|--:|--:|--:|",
]
DOCUMENTS = 1_000
DOCUMENT_BYTES = 2_000
# Kvrocks rewrites a whole filter for each new item, so a larger one would take it many minutes.
FILTER_CAPACITY = 100_000
# Dynamis writes the pages of a large collection once it has been idle for up to two seconds.
WRITE_BACK_S = 2.2
TEN_FIELDS = " ".join(f"field:{digit} {{value}}" for digit in range(10))


def document() -> str:
    """Returns an order with as many items as fit. It has no spaces, because benches/load splits commands at them."""
    chance = random.Random(0)
    items: list[dict[str, object]] = []
    order = {"id": 1, "items": items, "customer": {"name": "Ada", "visits": 1_000_000}}
    while len(text := json.dumps(order, separators=(",", ":"))) < DOCUMENT_BYTES:
        items.append({"sku": f"{chance.getrandbits(96):024x}", "price": chance.randrange(10**4) / 100, "gift": False})
    return text


@dataclass
class Race:
    """Two servers. The ratios divide the cost of the second by that of the first."""

    systems: Sequence[System]
    load: Load
    requests: int

    def fill(self, command: str, keys: Sequence[int]) -> None:
        """Sends a command once for each value of `{key}`. `keys` gives the number of values for each server."""
        for system, count in zip(self.systems, keys, strict=True):
            self.load(system, "fill", PIPELINE, count, ["--command", command], FIELD_BYTES, count)
        time.sleep(WRITE_BACK_S)
        wait_until_idle(self.systems)

    def row(self, name: str, command: str, keys: Sequence[int], writes_pages: bool = False) -> str:
        """Measures a command with random values of `{key}`, and returns its row of the table."""

        def cells(pipeline: int, requests: int) -> str:
            def send(system: System, turn: int, count: int) -> None:
                more = ["--command", command, *seed(1000 * pipeline + turn)]
                self.load(system, "set", pipeline, count, more, FIELD_BYTES, keys[self.systems.index(system)])
                if writes_pages and turn == TURNS - 1 and system is self.systems[-1]:
                    time.sleep(WRITE_BACK_S)

            theirs, ours = cpu_us(self.systems, name, send, requests)
            return f"{theirs:.1f} / {ours:.1f} | {ours / theirs:.2f}"

        return f"| {name} | {self.systems[0].name} | {cells(1, self.requests)} | {cells(PIPELINE, 2 * self.requests)} |"

    def expiry(self) -> Iterator[str]:
        """Writes and reads one of the ten fields of a hash, and renews its deadline."""
        keys = [HASHES] * 2
        self.fill(f"HSETEX hash:{{key}} EX 3600 FIELDS 10 {TEN_FIELDS}", keys)
        yield self.row("`HSETEX`", "HSETEX hash:{key} EX 3600 FIELDS 1 field:{digit} {value}", keys)
        yield self.row("`HGETEX`", "HGETEX hash:{key} EX 3600 FIELDS 1 field:{digit}", keys)

    def sizes(self, fields: int) -> Iterator[str]:
        """Gives the first server a hash of a thousand fields, and the second a larger one. All have deadlines."""
        keys = [1_000, fields]
        self.fill("HSETEX hash EX 3600 FIELDS 1 field:{key} {score}", keys)
        # In a short run, the one write-back at its end would outweigh the commands.
        longer = replace(self, requests=10 * self.requests)
        yield longer.row(f"`HEXPIRE`, {fields:,} fields", "HEXPIRE hash 3600 FIELDS 1 field:{key}", keys, writes_pages=True)
        yield self.row(f"`HLEN`, {fields:,} fields", "HLEN hash", keys)

    def modules(self) -> Iterator[str]:
        """Reads and writes a number at the end of a document, and adds and looks up random items in one filter."""
        keys = [DOCUMENTS] * 2
        self.fill(f"JSON.SET order:{{key}} $ {document()}", keys)
        yield self.row("`JSON.GET`, one path in 2 kB", "JSON.GET order:{key} $.customer.visits", keys)
        yield self.row("`JSON.SET`, one path in 2 kB", "JSON.SET order:{key} $.customer.visits 1{score}", keys)
        self.fill(f"BF.RESERVE filter 0.01 {FILTER_CAPACITY}", [1, 1])
        yield self.row("`BF.ADD`", "BF.ADD filter item:{key}", [FILTER_CAPACITY] * 2, writes_pages=True)
        # This row draws the same items as the one above, so the filter has to test all of their bits.
        yield self.row("`BF.EXISTS`", "BF.EXISTS filter item:{key}", [FILTER_CAPACITY] * 2)

    def plain(self) -> Iterator[str]:
        """Writes and reads one of the ten fields of a hash that has no deadlines."""
        keys = [HASHES] * 2
        self.fill(f"HSET hash:{{key}} {TEN_FIELDS}", keys)
        yield self.row("`HSET`", "HSET hash:{key} field:{digit} {value}", keys)
        yield self.row("`HGET`", "HGET hash:{key} field:{digit}", keys)
