"""Migrations during which the source or the target fails."""

import signal

from operations.lab import wait_until
from operations.migrations.migration import assert_equal, follow
from operations.migrations.sources import Server
from operations.migrations.writers import GROUPS
from operations.stage import Stage


def wait_until_replicating(replica: Server) -> None:
    wait_until("the replica is synchronized", lambda: replica.connection.info().get("master_link_status") == "up")


def failover(stage: Stage) -> None:
    """The primary becomes a replica in a planned failover, and is then taken away."""
    first, second = Server(stage), Server(stage)
    second("REPLICAOF", "127.0.0.1", first.port)
    wait_until_replicating(second)
    migration, writer = follow(first, "--from", second.url())

    first("FAILOVER", "TO", "127.0.0.1", second.port)
    wait_until_replicating(first)
    migration.source, writer.port = second, second.port
    writer.advance()
    migration.wait_until_copied()
    first.kill()
    migration.wait_until_copied()
    migration.finish(writer)


def lost_writes(stage: Stage) -> None:
    """The promoted replica lacks the last writes of the primary, so the target must give them up too."""
    primary, replica = Server(stage), Server(stage)
    replica("REPLICAOF", "127.0.0.1", primary.port)
    wait_until_replicating(replica)
    migration, writer = follow(primary, "--from", replica.url())
    wait_until("the replica has the data", lambda: replica("EXISTS", "still:0"))
    replica("REPLICAOF", "NO", "ONE")
    primary("DEL", "still:0")
    migration.wait_until_copied("lost")
    primary.kill()
    migration.source, writer.port = replica, replica.port
    migration.wait_until_copied()
    migration.finish(writer)


def backlog_overflow(stage: Stage) -> None:
    source = Server(stage)
    source("CONFIG", "SET", "repl-backlog-size", "16kb")
    migration, writer = follow(source)
    migration.process.send_signal(signal.SIGSTOP)
    source.break_links()
    source("DEL", "still:0")
    source("PERSIST", "still:1")
    source("SET", "in the gap", 1)
    source.connection.pipeline(("SET", "filler", bytes(1000)) for _ in range(1000))
    synchronizations = source.statistic("sync_full")
    migration.process.send_signal(signal.SIGCONT)
    migration.run_until("the source refuses to continue", lambda: source.statistic("sync_full") > synchronizations)
    migration.finish(writer)


def killed_nodes(stage: Stage) -> None:
    """Writes whose outcome is unknown are sent again, which must not double a list. The cut-over must survive a crash."""
    migration, writer = follow(Server(stage))
    target = migration.target
    for indexes in ([0], [1], [0, 1, 2]):
        target.kill(*indexes)
        writer.advance(100)
        target.start(*indexes)
        target.wait_until_healthy()
        migration.wait_until_copied()
    writer.stop()
    migration.cut_over()
    target.kill(0, 1, 2)
    target.start(0, 1, 2)
    target.wait_until_healthy()
    assert_equal(migration.source, target)


def empty_restart(stage: Stage) -> None:
    source = Server(stage)
    migration, writer = follow(source)
    still = {key: source("GET", key) for key in source("KEYS", "still:[0-9]*")}
    # The writer keeps running, so that changed keys are waiting to be read when the source comes back empty.
    source.kill()
    writer.stop()
    source.start()
    assert "restarted" in migration.error()
    copy = migration.target.connect()
    assert copy("MGET", *still) == list(still.values()), "the target has lost keys"
    lost = [key for group in GROUPS for key in (f"{group}:counter", f"{group}:hash") if not copy("EXISTS", key)]
    assert not lost, f"the target has lost {lost}"


def restart_with_data(stage: Stage) -> None:
    """Redis 7 saves its replication history in the dump, so the migration can continue."""
    source = Server(stage)
    migration, writer = follow(source)
    source.connection.send("SHUTDOWN", "SAVE")
    source.process.wait(60)
    source.start()
    migration.wait_until_copied()
    migration.finish(writer)


SCENARIOS = [killed_nodes, failover, lost_writes, backlog_overflow, empty_restart, restart_with_data]
