"""Migrations from each kind of source, and of changes that need special treatment."""

import random
import time
from functools import partial

from operations.backups import contents
from operations.backups.data import LIBRARY
from operations.backups.real_servers import REDIS_7, REDIS_8, VALKEY
from operations.client import Connection
from operations.migrations.migration import Migration, follow, new_target
from operations.migrations.sources import USER, Server, Shards
from operations.migrations.writers import GROUPS, Writer, fill
from operations.stage import Stage


def crash(migration: Migration, writer: Writer, user: str = "") -> Migration:
    """Kills the subcommand, and continues with --mirror, which must also delete a key that the source has lost meanwhile."""
    source, target = migration.source, migration.target
    migration.wait_until_copied("doomed")
    migration.kill()
    source("DEL", "doomed")
    writer.advance(5)
    assert "--mirror" in Migration(source, target, "--follow", user=user).error()
    assert target.connect()("EXISTS", "doomed"), "a refused migration has changed the target"
    migration = Migration(source, target, "--follow", "--mirror", user=user)
    migration.wait_until_ready()
    return migration


def survive_interruptions(source: Server) -> None:
    migration, writer = follow(source)
    for _ in range(1 if source.stage.is_short else 2):
        migration = crash(migration, writer)
        for _ in range(1 if source.stage.is_short else 5):
            source.break_links()
            writer.advance(5)
            migration.wait_until_copied()
    assert source.statistic("sync_partial_ok") > 0, "no broken link was continued from the backlog"
    migration.finish(writer)


def redis_7(stage: Stage) -> None:
    survive_interruptions(Server(stage, REDIS_7))


def redis_8(stage: Stage) -> None:
    survive_interruptions(Server(stage, REDIS_8))


def valkey(stage: Stage) -> None:
    survive_interruptions(Server(stage, VALKEY))


def resharding(stage: Stage) -> None:
    """Slots move during the first pass, after a crash, and to a shard that joins later."""
    source, target = Shards(stage), new_target(stage)
    fill(source, 2000)
    writer = Writer(source)
    migration = Migration(source, target, "--follow", user=USER)
    for group in GROUPS[:10]:
        source.move(group, halfway=lambda: writer.advance(3))
    migration.wait_until_ready()

    def crash_halfway() -> None:
        nonlocal migration
        migration = crash(migration, writer, USER)

    source.move(GROUPS[10], halfway=crash_halfway)
    for index, group in enumerate(GROUPS[11:20]):
        source.move(group, halfway=partial(source.break_links, index % 3))
        migration.wait_until_copied(f"{group}:marker")
    new = source.add_shard()
    source.wait_until_agreed()
    for group in GROUPS[20:]:
        source.move(group, new, halfway=partial(migration.wait_until_copied, f"{group}:marker"))
    migration.finish(writer)
    for server in source.servers:
        server.assert_nothing_denied()


def databases(stage: Stage) -> None:
    """These commands change keys that they do not name, or that are in another database."""
    source = Server(stage)
    other = Connection(source.port, 3)
    other("MSET", "flushed", 1, "also flushed", 2)
    migration, writer = follow(source)

    def wait_for(database: int, *keys: bytes) -> None:
        copy = migration.target.connect(database=database)
        migration.run_until(f"database {database} has only {keys}", lambda: contents.scan(copy) == list(keys))

    wait_for(3, b"also flushed", b"flushed")
    other("FLUSHDB")
    wait_for(3)
    source("MOVE", "still:0", 3)
    source("COPY", "still:1", "copy", "DB", 3)
    wait_for(3, b"copy", b"still:0")
    source("SWAPDB", 3, 15)
    wait_for(15, b"copy", b"still:0")
    wait_for(3)
    source("FLUSHALL")
    wait_for(15)
    fill(source, 100)
    source("SORT", "still:list", "DESC", "STORE", "sorted")
    source("ZUNIONSTORE", "union", 2, f"still:{GROUPS[0]}", f"still:{GROUPS[1]}")
    other.pipeline([("MULTI",), ("INCR", "transaction"), ("SELECT", 4), ("INCR", "transaction"), ("EXEC",)])
    migration.finish(writer)


def functions(stage: Stage) -> None:
    source = Server(stage)
    source("FUNCTION", "LOAD", LIBRARY % "hello")
    source("FUNCTION", "LOAD", "#!lua name=old\nredis.register_function('old', function() return 1 end)")
    migration, writer = follow(source)
    copy = migration.target.connect()
    assert (copy("FCALL", "greet", 0), copy("FCALL", "old", 0)) == (b"hello", 1)
    source("FUNCTION", "LOAD", "REPLACE", LIBRARY % "goodbye")
    source("FUNCTION", "DELETE", "old")
    source("FUNCTION", "LOAD", "#!lua name=new\nredis.register_function('push', function(keys) return redis.call('LPUSH', keys[1], 1) end)")
    source("FCALL", "push", 1, "pushed")
    migration.finish(writer)


def busy_hash(stage: Stage) -> None:
    """A hash of 3 MB changes all the time. Small keys must keep arriving, and the hash must not be sent whole again."""
    source, target, fields, size = Server(stage), new_target(stage), 6000, 500
    source.connection.pipeline(("HSET", "large", field, random.randbytes(size)) for field in range(fields))
    writer = Writer(source, lambda number: [("HSET", "large", f"new:{number}", number), ("HDEL", "large", number % 500)])
    migration = Migration(source, target, "--follow")
    migration.wait_until_ready()
    for _ in range(10):
        migration.wait_until_copied()
    writer.stop()
    copy = target.connect()

    def change(value: bytes) -> int:
        """Returns the bytes that the nodes have received from clients by the time the change has arrived."""
        source("HSET", "large", "changed", value)
        migration.run_until("the changed field has arrived", lambda: copy("HGET", "large", "changed") == value)
        return sum(int(target.connect(index).info()["total_net_input_bytes"]) for index in range(len(target.nodes)))

    before = change(b"once")
    received = change(b"twice") - before
    assert 0 < received < fields * size / 2, f"the target received {received} bytes for one changed field"
    source("EXPIRE", "large", 86_400)
    migration.finish(Writer(source, lambda number: [("HINCRBY", "large", "counter", number)]))


def expiring_keys(stage: Stage) -> None:
    """A cache keeps replicating the deletion of expired keys after its writers have stopped. That must not block the cut-over."""
    source, target = Server(stage), new_target(stage)
    source.connection.pipeline(("SET", f"cached:{number}", number, "PX", 100 * number) for number in range(1, 6000))
    migration = Migration(source, target, "--follow")
    migration.wait_until_ready()
    migration.cut_over()
    # Reading a key that expires meanwhile would fail, so both sides drop those that expire in the next minute.
    soon = [key for key in contents.scan(source.connection) if source("PEXPIRETIME", key) < 1000 * (time.time() + 60)]
    source("DEL", *soon)
    target.connect()("DEL", *soon)
    assert source("DBSIZE") > 0
    contents.assert_same(contents.read(target.connect()), source.read(), "the target")


def idle_consumer(stage: Stage) -> None:
    """A read that finds no entry changes the consumer's seen-time, and Redis does not replicate that."""
    source, target = Server(stage), new_target(stage)
    fill(source, 2000)
    source("XGROUP", "CREATE", "idle", "workers", "$", "MKSTREAM")
    poll = ("XREADGROUP", "GROUP", "workers", "poller", "STREAMS", "idle", ">")
    source("XADD", "idle", "*", "job", 1)
    writer = Writer(source, lambda _: [poll])
    migration = Migration(source, target, "--follow")
    migration.wait_until_ready()
    writer.more = lambda _: []
    writer.advance()
    source("XADD", "idle", "*", "job", 2)
    source(*poll)
    migration.finish(writer)


SCENARIOS = [resharding, redis_7, redis_8, valkey, databases, functions, busy_hash, expiring_keys, idle_consumer]
