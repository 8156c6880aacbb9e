"""Runs `migrate` and `compare`, and checks their result with an independent client."""

import signal

from operations.backups import contents
from operations.backups.subcommands import Subcommand, expect
from operations.cluster import Cluster
from operations.lab import wait_until
from operations.migrations.sources import PASSWORD, Server, Shards
from operations.migrations.writers import Writer, fill
from operations.stage import Stage

READY = "ready for the cut-over"
WITH_PASSWORD = {"DYNAMIS_SOURCE_PASSWORD": PASSWORD}


def new_target(stage: Stage) -> Cluster:
    return Cluster(stage, 1 if stage.is_short else 3)


class Migration(Subcommand):
    """With a user, it authenticates to the source."""

    def __init__(self, source: Server | Shards, target: Cluster, *options, user: str = ""):
        self.source, self.target = source, target
        arguments = ["migrate", "--from", source.url(user), *target.urls("--to"), *options]
        super().__init__(source.stage, *arguments, environment=WITH_PASSWORD if user else None)

    def wait_until_ready(self) -> None:
        self.run_until("the migration is ready for the cut-over", lambda: READY in self.messages())

    def wait_until_copied(self, key: str = "marker") -> None:
        """Writes a key on the source, and waits until the target has it."""
        value = b"%d" % self.source("INCR", key)
        self.run_until(f"the target has the new value of {key}", lambda: self.target.connect()("GET", key) == value)

    def cut_over(self) -> dict:
        self.assert_running()
        self.process.send_signal(signal.SIGUSR1)
        return self.summary()

    def finish(self, writer: Writer) -> dict:
        """Cuts over right after the last write, and compares every key."""
        writer.advance()
        writer.stop()
        summary = self.cut_over()
        # A verifying pass would otherwise hide the changes that following has missed.
        expect(summary, repaired=0, skipped=0)
        assert_equal(self.source, self.target)
        return summary


def follow(source: Server | Shards, *options, user: str = "") -> tuple[Migration, Writer]:
    """Fills the source, starts its writer, and migrates it to a new cluster until it is ready for the cut-over."""
    target = new_target(source.stage)
    fill(source, 200 if source.stage.is_short else 2000)
    writer = Writer(source)
    migration = Migration(source, target, "--follow", *options, user=user)
    migration.wait_until_ready()
    return migration, writer


def wait_until_expired(source: Server | Shards) -> None:
    """Waits for the end of the writer's short-lived keys, which could otherwise expire between two reads."""
    servers = source.servers if isinstance(source, Shards) else [source]
    wait_until("the short-lived keys have expired", lambda: not any(server("KEYS", "*:brief:*") for server in servers))


def assert_equal(source: Server | Shards, target: Cluster) -> None:
    wait_until_expired(source)
    expected = source.read()
    assert expected, "the source is empty"
    contents.assert_same(contents.read(target.connect(-1)), expected, "the target")
    summary = compare(source.stage, source.url(), target.url()).summary()
    expect(summary, keys=contents.count_keys(expected), missing=0, extra=0, different=0)


def compare(stage: Stage, first: str, second: str, *options) -> Subcommand:
    return Subcommand(stage, "compare", "--from", first, "--to", second, *options)
