"""Moves random data of all types through each tool while a client writes. After status 0, both sides must be equal.

A run may also fail, but must then succeed with the option that its message names. MIGRATIONS_SEED chooses other data.
"""

import itertools
import os
import random
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from operations.backups import contents
from operations.backups.data import YEAR_2100_MS
from operations.backups.relay import Relay
from operations.backups.subcommands import (
    Subcommand,
    backup,
    expect,
    import_files,
    restore,
)
from operations.client import Connection
from operations.cluster import Cluster
from operations.drop_in import mixed_load
from operations.lab import wait_until
from operations.migrations import way_back
from operations.migrations.sources import Server
from operations.stage import Stage

SEED = int(os.environ.get("MIGRATIONS_SEED", "1"))
# Every migration of the random data sends at least this many batches of requests to its target.
TARGET_REQUESTS_MIN = 100
# No source has a key with this name.
LIVE = b"written during the load"


def requests_for_dynamis(rng: random.Random) -> list[tuple]:
    """Adds the data that Redis 7.0 cannot hold."""
    name, number = rng.randrange(6), rng.randrange(100)
    choices = [
        [("DYN.SET", f"siblings:string:{name}", number)],
        [("SET", f"siblings:string:{name}", number)],
        [("HSET", f"siblings:hash:{name}", "plain", number), ("DYN.SET", f"siblings:hash:{name}", "FIELD", number % 3, rng.randrange(4))],
        [("HSETEX", f"fields:{name}", "PXAT", YEAR_2100_MS + number, "FIELDS", 1, number % 5, number)],
        [("JSON.SET", f"document:{name}", "$", f'{{"a":[{number},{rng.random()}]}}')],
        [("BF.ADD", f"filter:{name}", number)],
    ]
    return rng.choice(choices) if rng.random() < 0.3 else mixed_load.random_requests(rng)


class Data:
    """The random writes of one scenario."""

    def __init__(self, stage: Stage, requests: Callable[[random.Random], list[tuple]] = mixed_load.random_requests):
        self.stage, self.requests, self.rng = stage, requests, random.Random(f"{SEED} {stage.folder.name}")

    def fill(self, port: int) -> None:
        mixed_load.run(Connection(port), 0, SEED)
        self.write(port, 300)

    def write(self, port: int, steps: int) -> None:
        """Returns when the keys with a short life have expired."""
        connection = Connection(port)
        for _ in range(steps):
            connection.pipeline(self.requests(self.rng))
        time.sleep(2 * mixed_load.SHORT_LIFE_MS / 1000)


class Gate(Relay):
    """Holds one of a migration's requests to its target back until `opened` is set.

    A migration ends with a check of its source, so it has to notice every write that is made during this pause. A write at
    an arbitrary moment could instead fall between that check and the exit of the process.
    """

    def __init__(self, stage: Stage, target_port: int, requests: int) -> None:
        self.requests, self.reached, self.opened = itertools.count(requests, -1), threading.Event(), threading.Event()
        super().__init__(stage, target_port)
        stage.callback(self.opened.set)

    def forward(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            carries_requests = target.getpeername()[1] == self.target_port
            while received := source.recv(1 << 16):
                if carries_requests and next(self.requests) == 0:
                    self.reached.set()
                    self.opened.wait()
                target.sendall(received)
            target.shutdown(socket.SHUT_WR)


def read(port: int) -> contents.Contents:
    return {place: entry for place, entry in contents.read(Connection(port)).items() if place[1] != LIVE}


def assert_same(target: int, expected: contents.Contents, run: Subcommand) -> None:
    contents.assert_same(read(target), expected, f"`{run.name}` with MIGRATIONS_SEED={SEED}")


def check_migrations(data: Data, source: int, target: int) -> None:
    def start(*options: str, through: int = target) -> Subcommand:
        return Subcommand(data.stage, "migrate", "--from", f"redis://127.0.0.1:{source}", "--to", f"redis://127.0.0.1:{through}", *options)

    data.fill(source)
    gate = Gate(data.stage, target, data.rng.randrange(TARGET_REQUESTS_MIN))
    run = start(through=gate.port)
    run.run_until("the migration reaches the gate", gate.reached.is_set)
    data.write(source, data.rng.randrange(1, 40))
    gate.opened.set()
    if run.process.wait(300) != 0:
        assert "changed during the copy" in run.error(), run.messages()
        run = start("--mirror")
    run.summary()
    assert_same(target, read(source), run)

    run = start("--follow", "--mirror")
    data.write(source, 100)
    way_back.wait_until_ready(run)
    data.write(source, 100)
    way_back.cut_over(run)
    assert_same(target, read(source), run)


def check_load(data: Data, target: Cluster, load: Callable[..., Subcommand], expected: contents.Contents) -> None:
    """Clients have recreated some keys before the load, and write another one while it runs."""
    port = target.nodes[0].port
    data.write(port, data.rng.randrange(1, 20))
    others = {place: entry for place, entry in read(port).items() if place not in expected}
    run, client = load(), target.connect()
    wait_until("the load has ended", lambda: client("INCR", LIVE) and run.process.poll() is not None, 300)
    if run.process.returncode != 0:
        assert run.summary(1)["differing"] > 0
        run = load("--replace")
    run.summary()
    assert_same(port, expected | others, run)
    # Equal keys of any type must not count as different.
    expect(load().summary(), written=0, differing=0)


def random_import(stage: Stage) -> None:
    data, source, target = Data(stage), Server(stage), Cluster(stage, 1)
    data.fill(source.port)
    source("SAVE")
    check_load(data, target, lambda *options: import_files(target, [source.folder / "dump.rdb"], *options), read(source.port))


def random_restore(stage: Stage) -> None:
    data, cluster = Data(stage, requests_for_dynamis), Cluster(stage, 1)
    data.fill(cluster.nodes[0].port)
    backup(cluster).summary()
    expected = read(cluster.nodes[0].port)
    cluster.connect()("FLUSHALL")
    check_load(data, cluster, lambda *options: restore(cluster, *options), expected)


def random_from_redis(stage: Stage) -> None:
    check_migrations(Data(stage), Server(stage).port, Cluster(stage, 1).nodes[0].port)


def random_to_redis(stage: Stage) -> None:
    check_migrations(Data(stage), Cluster(stage, 1).nodes[0].port, Server(stage).port)


def random_between_clusters(stage: Stage) -> None:
    source, target = (Cluster(stage, 1 if stage.is_short else 3) for _ in range(2))
    check_migrations(Data(stage, requests_for_dynamis), source.nodes[0].port, target.nodes[0].port)


SCENARIOS = [random_import, random_restore, random_from_redis, random_to_redis, random_between_clusters]
