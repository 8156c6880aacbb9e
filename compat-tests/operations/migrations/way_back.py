"""Migrates from Dynamis to Redis and Valkey."""

import re
import signal
import statistics
import time
from types import SimpleNamespace

from operations.backups import contents, data, real_servers
from operations.backups.subcommands import Subcommand, expect
from operations.client import Connection
from operations.cluster import Cluster
from operations.lab import wait_until
from operations.migrations import documentation
from operations.migrations.application import PYTHON, Application, assert_results, end
from operations.migrations.migration import (
    READY,
    Migration,
    assert_equal,
    wait_until_expired,
)
from operations.migrations.sources import PASSWORD, Server, Shards
from operations.migrations.writers import Writer, fill
from operations.stage import Skipped, Stage


def migrate(source: Cluster, target: Server | Shards | Cluster, *options) -> Subcommand:
    return Subcommand(source.stage, "migrate", *source.urls("--from"), "--to", target.url(), *options)


def wait_until_ready(migration: Subcommand) -> None:
    """Waits for a prompt that no gap has outdated."""
    migration.run_until("the migration is ready", lambda: READY in migration.messages().rpartition("may have been missed")[2])


def cut_over(migration: Subcommand) -> dict:
    migration.assert_running()
    migration.process.send_signal(signal.SIGUSR1)
    return migration.summary()


def start_writer(cluster: Cluster, more=lambda _number: []) -> Writer:
    return Writer(SimpleNamespace(port=cluster.nodes[-1].port, stage=cluster.stage), more)


def assert_copied(source: Cluster, target: Server | Shards) -> None:
    wait_until_expired(target)
    contents.assert_same(target.read(), contents.read(source.connect(-1), siblings=False), "the target")


def lag_ms(source: Connection, target: Connection) -> float:
    """Returns the time from the reply to a write until the target has it."""
    value, start = b"%d" % source("INCR", "marker"), time.monotonic()
    while target("GET", "marker") != value:
        assert time.monotonic() < start + 120, "a write did not reach the target"
        time.sleep(0.002)
    return 1000 * (time.monotonic() - start)


def back_with_faults(stage: Stage) -> None:
    """The command is killed, then its connections to the target, and then the node that it follows."""
    cluster, target = Cluster(stage, 3), Server(stage)
    source, writer = cluster.connect(2), start_writer(cluster)
    data.write_every_type(source)
    first = migrate(cluster, target, "--follow", "--skip", "siblings")
    first.run_until("a key is copied", lambda: target("EXISTS", "list"))
    first.kill()
    source("DEL", "list")
    assert "not empty" in migrate(cluster, target, "--follow").error()

    source("ACL", "SETUSER", "reader", "on", f">{PASSWORD}", *documentation.rules("reader"))
    target("ACL", "SETUSER", "writer", "on", f">{PASSWORD}", *documentation.rules("writer"))
    urls = [*(word.replace("//", "//reader@") for word in cluster.urls("--from")), "--to", target.url("writer")]
    passwords = dict.fromkeys(["DYNAMIS_PASSWORD", "DYNAMIS_SOURCE_PASSWORD"], PASSWORD)
    migration = Subcommand(stage, "migrate", *urls, "--follow", "--mirror", "--skip", "siblings", environment=passwords)
    wait_until_ready(migration)
    assert target("CLIENT", "KILL", "USER", "writer")
    cluster.kill(0)
    cluster.connect(1, 3)("DEL", "set")
    migration.run_until("the deletion is copied", lambda: not Connection(target.port, 3)("EXISTS", "set"))
    cluster.start(0)
    cluster.wait_until_healthy()
    wait_until_ready(migration)
    writer.stop()
    cluster.connect(0, 7)("SET", "last write", "in a new database")
    source("FUNCTION", "LOAD", "REPLACE", data.LIBRARY % "goodbye")
    expect(cut_over(migration), repaired=0, skipped=0, keys_with_siblings=4)
    assert re.search(r"keys waiting, lag \d", migration.messages())
    assert_copied(cluster, target)
    target.assert_nothing_denied()


def unfit_target(stage: Stage) -> None:
    cluster, target = Cluster(stage, 1), Server(stage, real_servers.REDIS_7, "--proto-max-bulk-len", "1mb", "--databases", 20)
    source, documents = cluster.connect(), [f"document:{number}" for number in range(110)]
    source.pipeline(("JSON.SET", key, "$", "[1]") for key in documents)
    source.pipeline([("BF.ADD", "filter", 1), ("SETRANGE", "large", 1 << 20, 1), ("HSETEX", "hash", "EX", 9999, "FIELDS", 1, "a", 1)])
    Connection(target.port, 19)("SET", "foreign", 1)
    assert "not empty" in migrate(cluster, target).error()
    assert target("DBSIZE") == 0

    named = re.findall(r'cannot hold the key "(.*?)".*--skip (.*)', migrate(cluster, target, "--mirror", "--follow").error())
    assert dict(named) == dict.fromkeys([*documents, "filter"], "modules") | {"large": "oversized", "hash": "field-expiry"}
    assert not target.connection.info("keyspace")
    skip = ("--mirror", "--skip", "modules,oversized,field-expiry")
    expect(migrate(cluster, target, *skip).summary(), skipped=len(named))
    assert target.read() == {(0, b"hash"): contents.Entry("hash", {b"a": b"1"})}

    migration = migrate(cluster, target, "--follow", *skip)
    wait_until_ready(migration)
    target("CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", 1)
    assert "has evicted keys" in migration.error()


def siblings(stage: Stage) -> None:
    """Neither Redis nor a database with CONFLICT newest can hold siblings, so only --skip may leave them behind."""
    cluster, redis, newest = Cluster(stage, 1), Server(stage), Cluster(stage, 1, ("--conflict", "newest"))
    cluster.connect().pipeline([("SET", "plain", 1), ("DYN.SET", "cart", "milk"), ("DYN.SET", "cart", "bread")])
    for target, options in ((redis, []), (redis, ["--follow", "--mirror"]), (newest, [])):
        error = migrate(cluster, target, *options).error()
        assert re.findall('siblings of the key "(.*?)"', error) == ["cart"] and "--skip siblings" in error, error
    migration = migrate(cluster, redis, "--mirror", "--skip", "siblings")
    expect(migration.summary(), keys_with_siblings=1)
    assert redis("GET", "cart") == b"bread" and '"cart"' in migration.messages()
    assert "the same cluster" in migrate(cluster, cluster, "--mirror").error()


def expiring_fields(number: int) -> list[tuple]:
    return [("HSETEX", "fields", "EX", 86_400, "FIELDS", 1, number % 20, number), ("SADD", "numbers", number % 100)]


def back_to_valkey(stage: Stage) -> None:
    """A writer delays the cut-over, but keys that keep expiring do not."""
    cluster, target = Cluster(stage, 3), Server(stage, real_servers.VALKEY)
    source, writer = cluster.connect(), start_writer(cluster, expiring_fields)
    data.write_every_type(source)
    assert "changed during the copy" in migrate(cluster, target, "--skip", "siblings").error()
    migration = migrate(cluster, target, "--follow", "--mirror", "--skip", "siblings")
    wait_until_ready(migration)
    migration.process.send_signal(signal.SIGUSR1)
    writer.advance(200)
    sessions = [f"session:{number}" for number in range(600)]
    source.pipeline(("SET", key, 1, "PX", 100 * number + 1) for number, key in enumerate(sessions))
    migration.assert_running()
    writer.stop()
    expect(migration.summary(), repaired=0, skipped=0)
    assert source("DEL", *sessions) and target("DEL", *sessions), "the cut-over waited for the last expiry"
    assert_copied(cluster, target)


def back_to_shards(stage: Stage) -> None:
    cluster, target = Cluster(stage, 1), Shards(stage)
    fill(cluster.connect(), 200)
    cluster.connect()("FUNCTION", "LOAD", data.LIBRARY % "hello")
    cluster.connect(0, 1)("SET", "elsewhere", 1)
    assert "it has no database 1" in migrate(cluster, target).error()
    writer = start_writer(cluster)
    cluster.connect(0, 1)("FLUSHDB")
    migration = migrate(cluster, target, "--follow", "--mirror")
    wait_until_ready(migration)
    target.move("{1}", halfway=writer.advance)
    writer.stop()
    expect(cut_over(migration), repaired=0, skipped=0)
    assert_copied(cluster, target)


def move(migration: Subcommand, cluster: Cluster, application: Application, writer: Writer, target: Connection) -> str:
    """Kills a node during a migration, and cuts over after its restart. Returns the lag and the pause."""
    source = Connection(writer.port)
    wait_until_ready(migration)
    lags = []
    while sum(lags) < 5000:
        lags.append(lag_ms(source, target))
    cluster.kill(0)
    after_kill = lag_ms(source, target)
    application.advance("ran")
    writer.advance()
    cluster.start(0)
    cluster.wait_until_healthy()
    wait_until("the node is repaired", lambda: cluster.connect()("DYN.STABLE", 5000), 180)
    application.stop()
    wait_until_ready(migration)
    writer.stop()
    start = time.monotonic()
    expect(cut_over(migration), repaired=0, skipped=0)
    lag = f"median lag {statistics.median(lags):.0f} ms, at most {max(lags):.0f} ms, {after_kill:.0f} ms after the kill"
    return f"{lag}, pause {time.monotonic() - start:.1f} s"


def there_and_back(stage: Stage) -> str:
    """Celery and a writer of every type move from Redis to three nodes, and on to another Redis."""
    if not PYTHON.exists():
        raise Skipped("Celery is missing; run compat-tests/install")
    old, new = (Server(stage, real_servers.REDIS_8) for _ in range(2))
    cluster, application = Cluster(stage, 3), Application(stage)
    fill(old, 2000)
    application.start_worker(old.port)
    application.start_producer(old.port)
    there = move(Migration(old, cluster, "--follow"), cluster, application, Writer(old, expiring_fields), cluster.connect(2))
    assert_equal(old, cluster)
    old.kill()

    application.start_worker(cluster.nodes[2].port)
    application.start_producer(cluster.nodes[1].port)
    addresses = {"redis://node1:6379": cluster.url(0), "redis://node2:6379": cluster.url(1), "redis://new-redis:6379": new.url()}
    _, *arguments = documentation.command("dynamis-server migrate --from redis://node1", addresses)
    back = move(Subcommand(stage, *arguments), cluster, application, start_writer(cluster, expiring_fields), new.connection)
    assert_copied(cluster, new)
    cluster.close()

    application.start_worker(new.port)
    wait_until("every job has run", lambda: not application.journals().lost(), 180)
    end(application.worker)
    assert_results(new.connection, application.journals())
    return f"{application.journals().count('added')} jobs and {new('DBSIZE')} keys; there: {there}; back: {back}"


SCENARIOS = [there_and_back, back_with_faults, unfit_target, siblings, back_to_valkey, back_to_shards]
