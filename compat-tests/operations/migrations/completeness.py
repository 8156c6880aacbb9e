"""Situations in which a migration could end too early, never, or without some of the data."""

import os
import signal
import socket
import subprocess
from contextlib import suppress

from operations.backups.data import LIBRARY
from operations.backups.real_servers import REDIS_7
from operations.backups.relay import Relay
from operations.backups.subcommands import Subcommand, expect
from operations.client import Connection
from operations.cluster import Cluster
from operations.migrations.faults import wait_until_replicating
from operations.migrations.migration import READY, Migration, compare, new_target
from operations.migrations.sources import Server, Shards
from operations.stage import Stage


def early_input(stage: Stage) -> None:
    source, target = Server(stage), new_target(stage)
    source.process.send_signal(signal.SIGSTOP)
    migration = Subcommand(stage, "migrate", "--from", source.url(), *target.urls("--to"), "--follow", stdin=subprocess.PIPE, bufsize=0)
    keyboard = migration.process.stdin
    assert keyboard
    keyboard.write(b"\n\xff\n")
    migration.run_until("the early input is rejected", lambda: "ignored" in migration.messages())
    migration.process.send_signal(signal.SIGUSR1)
    source.process.send_signal(signal.SIGCONT)
    migration.run_until("the prompt appears", lambda: READY in migration.messages())
    source("SET", "late", 1)
    migration.run_until("a later write is copied", lambda: target.connect()("EXISTS", "late"))
    assert "cutting over" not in migration.messages()
    keyboard.write(b"\n")
    migration.summary()


def retrying_consumer(stage: Stage) -> None:
    """Redis replicates neither a repeated delivery nor a consumer that has received nothing."""
    source, target = Server(stage), new_target(stage)
    source.connection.pipeline(("SET", number, number) for number in range(3000))
    source.connection.pipeline([("XADD", "jobs", "1-1", "a", 1), ("XGROUP", "CREATE", "jobs", "workers", 0)])

    def read(consumer: str, start: str) -> list:
        return source("XREADGROUP", "GROUP", "workers", consumer, "STREAMS", "jobs", start)

    read("busy", ">")
    migration = Migration(source, target, "--follow")
    migration.run_until("the migration is ready", lambda: read("busy", "0") and READY in migration.messages())
    read("busy", "0")
    read("idle", "0")
    expect(migration.cut_over(), repaired=0)
    pending = ("XPENDING", "jobs", "workers", "-", "+", 1)
    assert target.connect()(*pending)[0][3] == source(*pending)[0][3], "the delivery count is outdated"
    assert len(target.connect()("XINFO", "CONSUMERS", "jobs", "workers")) == 2
    expect(compare(stage, source.url(), target.url()).summary(), different=0)


def several_sources(stage: Stage) -> None:
    first, second, target = Server(stage), Server(stage), new_target(stage)
    first("SET", "first", 1)
    second("SET", "second", 1)

    def assert_refused() -> None:
        for run in (Migration(first, target, "--from", second.url()), compare(stage, first.url(), first.url(), "--from", second.url())):
            assert f"127.0.0.1:{second.port}" in run.error()
        assert target.connect()("DBSIZE") == 0

    assert_refused()
    assert "neither" in compare(stage, first.url(), first.url(), "--to", second.url()).error()
    second("REPLICAOF", "127.0.0.1", first.port)
    wait_until_replicating(second)
    expect(compare(stage, first.url(), first.url(), "--from", second.url()).summary(), keys=1)
    second("REPLICAOF", "NO", "ONE")
    assert_refused()
    second.kill()
    assert_refused()


def promoted_replica(stage: Stage) -> None:
    """The old primary keeps running, so only the replica itself can reveal that it has taken writes."""
    primary, replica = Server(stage), Server(stage)
    replica("REPLICAOF", "127.0.0.1", primary.port)
    wait_until_replicating(replica)
    before, split, unreachable = (
        Migration(primary, Cluster(stage, 1), "--from", replica.url(), "--follow", "--timeout", 10) for _ in range(3)
    )
    for migration in (before, split, unreachable):
        migration.wait_until_ready()
    before.cut_over()
    replica("REPLICAOF", "NO", "ONE")
    replica("SET", "only here", 1)
    split.process.send_signal(signal.SIGUSR1)
    assert f"lacks the writes to 127.0.0.1:{replica.port}" in split.error()
    replica.kill()
    unreachable.process.send_signal(signal.SIGUSR1)
    assert "is still a replica" in unreachable.error()


def several_nodes(stage: Stage) -> None:
    """Any nodes of one cluster may be named, and the libraries of all shards count."""
    source, target = Shards(stage), Cluster(stage, 2)
    first, second, third = source.servers
    first("FUNCTION", "LOAD", LIBRARY % "hello")
    second("FUNCTION", "LOAD", LIBRARY.replace("greet", "meet") % "hello")
    Migration(source, target, "--from", third.url()).summary()
    assert len(target.connect()("FUNCTION", "LIST")) == 2
    expect(compare(stage, target.url(0), source.url(), "--from", target.url(1)).summary(), functions=[])
    third("FUNCTION", "LOAD", LIBRARY % "goodbye")
    assert "greetings" in Migration(source, target, "--mirror").error()
    assert "neither" in Migration(source, target, "--mirror", "--from", Shards(stage).url()).error()


class LateWriter(Relay):
    """Rewrites a key with its own value before each request or reply that it forwards."""

    def forward(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            writer = Connection(self.target_port)
            while received := source.recv(1 << 16):
                writer("SET", "state", "same")
                target.sendall(received)
            target.shutdown(socket.SHUT_WR)


def late_write(stage: Stage) -> None:
    """Without --follow, a writer fails the migration even if no comparison ever sees a difference."""
    source, target = Server(stage), new_target(stage)
    source("SET", "state", "same")
    migration = Subcommand(stage, "migrate", "--from", LateWriter(stage, source.port).url, *target.urls("--to"))
    assert "stop all writers" in migration.error()
    expect(Migration(source, target, "--mirror").summary(), written=0)


def partial_cluster(stage: Stage) -> None:
    """The named node does not know the other shard, as after a wrong CLUSTER FORGET."""
    shard, target = Server(stage, REDIS_7, "--cluster-enabled", "yes", "--cluster-require-full-coverage", "no"), new_target(stage)
    shard("CLUSTER", "ADDSLOTSRANGE", 0, 8191)
    for run in (Migration(shard, target), Migration(shard, target, "--follow"), compare(stage, shard.url(), target.url())):
        assert "no owner for 8192 of the 16384 hash slots" in run.error()


def evicting_target(stage: Stage) -> None:
    """The target evicts keys after they were verified."""
    source, target = Server(stage), Cluster(stage, 1, ("--maxmemory-policy", "allkeys-lru", "--maxdisk", "1gb"))
    source.connection.pipeline(("SET", number, os.urandom(1000)) for number in range(2000))
    migration = Migration(source, target, "--follow")
    migration.wait_until_ready()
    target.connect()("CONFIG", "SET", "maxdisk", "200kb")
    assert "the target has evicted" in migration.error()


def compared_libraries(stage: Stage) -> None:
    source, target = Server(stage), new_target(stage)
    sides = [(source.connection, {"equal": 1, "value": 1, "missing": 1}), (target.connect(), {"equal": 1, "value": 2, "extra": 1})]
    for server, libraries in sides:
        for name, result in libraries.items():
            server("FUNCTION", "LOAD", f"#!lua name={name}\nredis.register_function('{name}', function() return {result} end)")
    expected = [{"library": name, "difference": name} for name in ("missing", "value", "extra")]
    expect(compare(stage, source.url(), target.url()).summary(1), functions=expected, different=0)
    for options in (("--skip", "functions"), ("--db", 0)):
        expect(compare(stage, source.url(), target.url(), *options).summary(), functions=[])


SCENARIOS = [early_input, retrying_consumer, several_sources, promoted_replica, several_nodes, late_write, partial_cluster]
SCENARIOS += [evicting_target, compared_libraries]
