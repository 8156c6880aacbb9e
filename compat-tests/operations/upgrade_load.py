"""The mixed load of compat-tests/upgrade: short sequences of commands whose replies are known in advance.

Each command goes through a random node, so old and new nodes work on the same keys. A sequence has keys of its own,
and only scripts touch the one key that the clients share.
"""

import itertools
import random
import threading
import time

from operations.client import Refused
from operations.lab import wait_until
from operations.nodes import Node

TRANSFER = "return{redis.call('DECRBY',KEYS[1],ARGV[1]),redis.call('INCRBY',KEYS[2],ARGV[1])}"
TAKE_TICKET = "EVAL redis.call('SET',KEYS[1],(redis.call('GET',KEYS[1])or(0))+1)return(redis.call('GET',KEYS[1])) 1"
YEAR_2100 = 4_102_444_800
ENTRIES = [["1-0", ["f", "x"]], ["2-0", ["f", "y"]]]

# `@` stands for a new key prefix, and `;` separates commands on one connection. Each sequence ends with a read, which
# every node must repeat after the upgrade.
PLAIN = {
    "strings": [
        ("SET @a x", "OK"),
        ("APPEND @a y", 2),
        ("GETSET @a 1.5", "xy"),
        ("INCRBYFLOAT @a 0.5", "2"),
        ("INCR @a", 3),
        ("SETRANGE @a 1 0", 2),
        ("SETBIT @a 15 1", 0),
        ("GET @a", "31"),
    ],
    "several keys": [
        ("MSET @a 1 @b 2 @c 3", "OK"),
        ("MGET @a @b @c @d", ["1", "2", "3", None]),
        ("DEL @a @b @d", 2),
        ("COPY @c @d", 1),
        ("DEL @c", 1),
        ("MGET @a @b @c @d", [None, None, None, "3"]),
    ],
    "expiry": [
        ("SET @a x", "OK"),
        ("SET @b y EX 3600", "OK"),
        ("EXPIRE @a 3600", 1),
        ("PERSIST @a", 1),
        ("TTL @a", -1),
        ("EXPIRE @b 0", 1),
        ("MGET @a @b", ["x", None]),
    ],
    "collections": [
        ("HSET @h f 1", 1),
        ("HINCRBY @h f 2", 3),
        ("RPUSH @l x y", 2),
        ("LPOP @l", "x"),
        ("SADD @s x y", 2),
        ("SREM @s x", 1),
        ("ZADD @z 2 x", 1),
        ("ZUNIONSTORE @z 2 @z @s", 2),
        ("ZRANGE @z 0 -1", ["y", "x"]),
    ],
    "field expiry": [
        (f"HSETEX @h EXAT {YEAR_2100} FIELDS 3 a 1 b 2 c 3", 1),
        ("HPERSIST @h FIELDS 1 b", [1]),
        ("HGETEX @h EXAT 1 FIELDS 1 c", ["3"]),
        ("HINCRBY @h a 1", 2),
        ("HEXPIRETIME @h FIELDS 3 a b c", [YEAR_2100, -1, -2]),
    ],
    "JSON": [
        ('JSON.SET @j $ {"a":1,"b":[],"c":null}', "OK"),
        ("JSON.NUMINCRBY @j $.a 2", "[3]"),
        ("JSON.ARRAPPEND @j $.b 4 5", [2]),
        ("JSON.DEL @j $.c", 1),
        ("JSON.GET @j", '{"a":3,"b":[4,5]}'),
    ],
    "Bloom filters": [("BF.ADD @f x", 1), ("BF.MADD @f x y", [0, 1]), ("BF.MEXISTS @f x y z", [1, 1, 0])],
}
TRANSACTIONAL = {
    "MULTI": [
        ("MULTI; SET @a 1; INCR @b; RPUSH @l x; EXEC", ["OK", 1, 1]),
        ("MULTI; APPEND @a 0; INCR @b; LPOP @l; EXEC", [2, 2, "x"]),
        ("MGET @a @b", ["10", "2"]),
    ],
    # Release 0.8 writes in place if INFO follows a write, and then sends messages that no later release does.
    "MULTI with INFO": [
        ("MULTI; SET @a 1; INFO server; INCR @a; INCR @b; APPEND @c x; EXEC; GET @a", "2"),
        ("MGET @a @b @c", ["2", "1", "x"]),
    ],
    "scripts": [
        (f"EVAL {TRANSFER} 2 @a @b 5", [-5, 5]),
        (f"EVAL {TRANSFER} 2 @b @a 2", [3, -3]),
        ("MGET @a @b", ["-3", "3"]),
    ],
    "locks": [("SET @a x NX", "OK"), ("SET @a y NX", None), ("DEL @a", 1), ("SET @a z NX", "OK"), ("GET @a", "z")],
    "conditions": [
        ("SET @a 1 IFNE 0", "OK"),
        ("SET @a 2 IFEQ 1", "OK"),
        ("HSETEX @h FNX EX 3600 FIELDS 1 f v", 1),
        ("JSON.SET @j $ 1 NX", "OK"),
        ("MULTI; JSON.DEL @j; BF.ADD @f x; HPERSIST @h FIELDS 1 f; EXEC", [1, 1, [1]]),
        ("EXISTS @a @h @j @f", 3),
    ],
    "deadlines": [
        ("MULTI; SET @a x PX 50; SET @b y PX 50; PERSIST @b; HSETEX @h PX 50 FIELDS 1 f v; EXEC", ["OK", "OK", 1, 1]),
        ("SET @c 5 PX 50", "OK"),
        # This command only lets the time pass.
        ("BLPOP @none 0.1", []),
        ("EXISTS @a @c @h", 0),
        ("INCR @c", 1),
        ("MGET @a @b @c", [None, "y", "1"]),
    ],
    "streams": [
        ("XADD @x 1 f x", "1-0"),
        ("XGROUP CREATE @x g 0", "OK"),
        ("XADD @x 2 f y", "2-0"),
        ("XREADGROUP GROUP g c STREAMS @x >; XACK @x g 1 2", 2),
        ("XRANGE @x - +", ENTRIES),
    ],
}
SEQUENCES = PLAIN | TRANSACTIONAL
# A transaction may get these errors while the ring changes, or while a node of a cluster with regions restarts.
TEMPORARY = ("NOQUORUM", "UNAVAILABLE", "NOREPLICAS", "BUSY")


class Abandoned(Exception):
    """A command failed in a way that the upgrade permits, so its outcome is unknown."""


def send(node: Node, commands: str):
    """Returns the reply to the last command."""
    client = node.client()
    return [client(*command.split()) for command in commands.split(";")][-1]


class MixedLoad(threading.Thread):
    """One client. The caller removes a node from `serving` before it stops that node."""

    def __init__(self, name: str, serving: list[Node], ticket_key: str = "tickets"):
        super().__init__(name=name, daemon=True)
        self.serving, self.prefixes = serving, (f"{name}:{number}:" for number in itertools.count())
        self.completed: list[tuple[str, str]] = []
        self.ticket_key = ticket_key
        self.tolerated: tuple[str, ...] = TEMPORARY
        self.tickets: list[int] = []
        self.abandoned: list[str] = []
        self.is_over, self.has_failed = False, True

    def run(self) -> None:
        kinds = itertools.cycle(SEQUENCES)
        while not self.is_over:
            try:
                self.play(next(kinds), self.tolerated)
                self.tickets.append(int(self.call(f"{TAKE_TICKET} {self.ticket_key}", self.tolerated)))
            except Abandoned as error:
                self.abandoned.append(str(error))
            # Leave CPU time for the ring changes.
            time.sleep(0.05)
        self.has_failed = False

    def call(self, commands: str, tolerated: tuple[str, ...]):
        node = random.choice(list(self.serving))
        try:
            return send(node, commands)
        except (OSError, Refused) as error:
            is_permitted = node not in self.serving if isinstance(error, OSError) else any(word in str(error) for word in tolerated)
            raise (Abandoned if is_permitted else AssertionError)(f"{commands} on port {node.port}: {error!r}") from error

    def play(self, kind: str, tolerated: tuple[str, ...]) -> None:
        prefix = next(self.prefixes)
        for template, expected in SEQUENCES[kind]:
            commands = template.replace("@", prefix)
            reply = self.call(commands, tolerated if kind in TRANSACTIONAL else ())
            assert reply == expected, f"{commands} returned {reply!r} instead of {expected!r}"
        self.completed.append((kind, prefix))

    def wait_for_every_kind(self) -> None:
        """Fails if some kind of command does not work with the current mix of releases."""
        start = len(self.completed)

        def is_done() -> bool:
            return not self.is_alive() or {kind for kind, _ in self.completed[start:]} == set(SEQUENCES)

        try:
            wait_until("every kind of command has succeeded", is_done)
        except BaseException as error:
            error.add_note(f"the last errors were: {self.abandoned[-5:]}")
            raise
        assert self.is_alive(), f"{self.name} failed; see its traceback above"


def verify_sequences(completed: list[tuple[str, str]], node: Node) -> None:
    """Repeats the last read of each sequence."""
    for kind, prefix in completed:
        read, expected = SEQUENCES[kind][-1]
        reply = send(node, read.replace("@", prefix))
        assert reply == expected, f"{kind} at {prefix} reads {reply!r} on port {node.port} instead of {expected!r}"


def finish(loads: list[MixedLoad]) -> None:
    """Stops the loads, and plays each sequence once more. No error is tolerated any more."""
    for load in loads:
        load.is_over = True
    for load in loads:
        load.join(60)
        assert not load.has_failed, f"{load.name} failed or did not stop"
        for kind in SEQUENCES:
            load.play(kind, ())


def verify(loads: list[MixedLoad], nodes: list[Node]) -> None:
    """Checks the data of finished loads that share their tickets."""
    for load in loads:
        for node in nodes:
            verify_sequences(load.completed, node)
    tickets = [ticket for load in loads for ticket in load.tickets]
    abandoned = sum(len(load.abandoned) for load in loads)
    assert len(set(tickets)) == len(tickets), "two scripts took the same ticket"
    last_ticket = int(send(nodes[0], f"GET {loads[0].ticket_key}"))
    assert max(tickets) <= last_ticket <= len(tickets) + abandoned, "a script was lost or ran twice"
    print(f"mixed load: {sum(len(load.completed) for load in loads)} sequences verified, {abandoned} permitted errors")
