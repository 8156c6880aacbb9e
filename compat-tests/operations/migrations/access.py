"""What the subcommand needs from the source, and that it leaves the source unchanged."""

from operations.backups import contents
from operations.backups.data import LIBRARY
from operations.backups.subcommands import expect
from operations.client import Connection
from operations.migrations import documentation
from operations.migrations.migration import (
    Migration,
    assert_equal,
    follow,
    new_target,
    wait_until_expired,
)
from operations.migrations.sources import PASSWORD, USER, Server
from operations.migrations.writers import Writer, fill
from operations.stage import Stage


def assert_read_only(source: Server, commands: list[str]) -> None:
    for name, (_, _, flags, *_) in zip(commands, source("COMMAND", "INFO", *commands), strict=True):
        assert not {"write", "may_replicate"} & set(flags), f"{name} can write"


def permissions(stage: Stage) -> None:
    """The documented permissions are enough. None of them allows a write, and nothing else is attempted."""
    source = Server(stage)
    assert_read_only(source, documentation.source_permissions())
    source.add_user()
    source("FUNCTION", "LOAD", LIBRARY % "hello")
    Connection(source.port, 2)("SET", "elsewhere", 1)
    migration, writer = follow(source, user=USER)
    # Only COMMAND GETKEYS finds the keys of this command.
    source("SORT", "still:list", "STORE", "sorted")
    migration.finish(writer)
    source.assert_nothing_denied()


def without_psync(stage: Stage) -> None:
    """Hosted services forbid replication. Following fails there, and a single copy works."""
    source, target = Server(stage), new_target(stage)
    source.add_user("-psync", "-replconf")
    fill(source, 2000)
    Writer(source).stop()
    wait_until_expired(source)
    assert "--follow" in Migration(source, target, "--follow", user=USER).error()
    assert not contents.read(target.connect()), "a refused migration has changed the target"
    source("ACL", "LOG", "RESET")
    password = stage.path("password")
    password.write_text("wrong\n")
    assert "WRONGPASS" in Migration(source, target, "--source-password-file", password, user=USER).error()
    source("ACL", "LOG", "RESET")
    password.write_text(f"{PASSWORD}\n")
    summary = Migration(source, target, "--source-password-file", password, user=USER).summary()
    expect(summary, written=source("DBSIZE"), deleted=0, passes=2)
    assert_equal(source, target)
    source.assert_nothing_denied()


def untouched_source(stage: Stage) -> None:
    """The subcommand sends no write even if it has every permission."""
    source, target = Server(stage), new_target(stage)
    fill(source, 200)
    Writer(source).stop()
    wait_until_expired(source)
    before, changes = source.read(), source.statistic("rdb_changes_since_last_save")
    source("CONFIG", "RESETSTAT")
    migration = Migration(source, target, "--follow")
    migration.wait_until_ready()
    migration.cut_over()
    commands = [name.removeprefix("cmdstat_") for name in source.connection.info("commandstats")]
    assert "dump" in commands, commands
    assert_read_only(source, commands)
    assert source.statistic("rdb_changes_since_last_save") == changes
    contents.assert_same(source.read(), before, "the source")
    assert_equal(source, target)


SCENARIOS = [permissions, without_psync, untouched_source]
