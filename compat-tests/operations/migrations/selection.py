"""Migrations of a part of the data."""

from operations.backups import contents
from operations.backups.real_servers import REDIS_8
from operations.backups.subcommands import expect
from operations.client import Connection
from operations.migrations.migration import (
    Migration,
    follow,
    new_target,
    wait_until_expired,
)
from operations.migrations.sources import Server
from operations.migrations.writers import GROUPS, Writer, fill
from operations.stage import Stage


def selected_keys(stage: Stage) -> None:
    """Keys outside the selection are not copied. On the target, they neither require --mirror nor fall victim to it."""
    source, target = Server(stage), new_target(stage)
    fill(source, 20)
    other = Connection(source.port, 1)
    other("SET", "{1}:other database", 1)
    target.connect()("SET", "{1}:unselected database", 1)
    target.connect(database=5)("SET", "unselected name", 1)
    unselected = contents.read(target.connect())
    selection = ("--db", "0:5", "--match", "{1*")
    Writer(source).stop()
    unselected_writer = Writer(source, groups=GROUPS[2:10])
    assert Migration(source, target, *selection).summary()["written"] > 0
    unselected_writer.stop()
    writer = Writer(source)
    target.connect(database=5)("SET", "{1}:extra", 1)
    migration = Migration(source, target, "--follow", "--mirror", *selection)
    migration.wait_until_ready()
    other("SET", "{1}:counter", "other database")
    source("RENAME", "still:0", "{1}:renamed into the selection")
    source("RENAME", "{1}:hash", "renamed out of the selection")
    writer.advance(5)
    writer.stop()
    migration.cut_over()
    wait_until_expired(source)
    selected = {(5, key): entry for (database, key), entry in source.read().items() if database == 0 and key.startswith(b"{1")}
    contents.assert_same(contents.read(target.connect()), selected | unselected, "the target")


def unsupported_key(stage: Stage) -> None:
    """The source gets an array, which Dynamis cannot store."""
    source = Server(stage, REDIS_8)
    migration, writer = follow(source)
    target = migration.target
    source("ARSET", "samples", 0, "first")
    for message in (migration.error(), Migration(source, target, "--mirror").error()):
        assert "samples" in message and "arrays" in message, message

    migration = Migration(source, target, "--follow", "--mirror", "--skip", "arrays")
    migration.wait_until_ready()
    source("ARSET", "samples", 1, "second")
    writer.stop()
    expect(migration.cut_over(), repaired=0)
    source("DEL", "samples")
    wait_until_expired(source)
    contents.assert_same(contents.read(target.connect()), source.read(), "the target")


SCENARIOS = [selected_keys, unsupported_key]
