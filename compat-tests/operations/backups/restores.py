"""Restores into clusters of other sizes, and into a cluster that has data."""

import os
import re

from operations.backups import contents, data
from operations.backups.contents import FUNCTIONS, Entry
from operations.backups.subcommands import (
    Subcommand,
    backup,
    expect,
    export,
    import_files,
    manage,
    restore,
)
from operations.cluster import Cluster
from operations.lab import wait_until
from operations.stage import Stage


def other_sizes(stage: Stage) -> None:
    source = Cluster(stage, 3)
    connection = source.connect()
    data.write_every_type(connection)
    data.write_strings(connection, 2000)
    data.write_settings(connection)
    # Concurrent increments on several nodes make a counter of several parts.
    for index in range(3):
        source.connect(index)("INCRBY", "counter", 100)
    expected, settings = contents.read(connection), data.read_settings(connection)
    backup(source).summary()
    source.destroy()
    for size in (1, 5):
        target = Cluster(stage, size)
        expect(restore(target).summary(), written=contents.count_keys(expected), existing=0, failed=0, functions=1, settings=True)
        connection = target.connect(size - 1)
        contents.assert_same(contents.read(connection), expected, f"the restore into {size} nodes")
        contents.assert_same(data.read_settings(connection), settings, "the restored settings")
        assert connection("INCR", "counter") == 343 and connection("HINCRBY", "hash", "counter", 1) == -6
        assert connection("FCALL", "greet", 0) == b"hello"
        assert connection("XREADGROUP", "GROUP", "workers", "busy", "COUNT", 1, "STREAMS", "stream", ">")[0][1][0][0] == b"4-1"
        assert connection("AUTH", "reader", "secret") == "OK"
        target.close()


def same_cluster(stage: Stage) -> None:
    cluster = Cluster(stage, 3)
    connection = cluster.connect()
    data.write_every_type(connection)
    data.write_strings(connection, 1000)
    expected = contents.read(connection)
    backup(cluster).summary()
    connection("FLUSHALL")
    restore(cluster).summary()
    contents.assert_same(contents.read(cluster.connect(2)), expected, "the restore after FLUSHALL")

    for database, key in expected:
        if database == 3:
            cluster.connect(database=3)("DEL", key)
    deleted = cluster.connect(database=3)
    wait_until("the tombstones are gone", lambda: deleted("DYN.GET", "expiring", "R", 3) == [None, []])
    restore(cluster).summary()
    contents.assert_same(contents.read(cluster.connect(2)), expected, "the restore after the tombstones were removed")


def database_options(stage: Stage) -> None:
    cluster = Cluster(stage, 3)
    connection = cluster.connect()
    connection("DYN.DATABASE", 1, "FIRST-HOMES", "shared")
    connection("DYN.DATABASE", 2, "READS", "leased")
    saved = data.read_settings(connection)
    backup(cluster).summary()
    for options in ((1, "FIRST-HOMES", "spread"), (1, "READS", "leased"), (2, "FIRST-HOMES", "shared"), (2, "READS", "quorum")):
        connection("DYN.DATABASE", *options)
    assert data.read_settings(connection) != saved
    expect(restore(cluster, "--settings").summary(), settings=True)
    contents.assert_same(data.read_settings(connection), saved, "the restored options")


def live_cluster(stage: Stage) -> None:
    cluster = Cluster(stage, 3)
    connection = cluster.connect()
    data.write_every_type(connection)
    data.write_settings(connection)
    saved, saved_settings = contents.read(connection), data.read_settings(connection)
    keys = contents.count_keys(saved)
    backup(cluster).summary()

    connection("DEL", "set", "large:list", "large:set")
    connection("SET", "siblings:string", "resolved")
    connection("SET", "zset", "another type")
    connection("RPUSH", "list", "later")
    connection("HSET", "large:hash", "later", "field")
    connection("XADD", "stream", "*", "later", "entry")
    connection("PERSIST", "expiring")
    connection("SET", "later", "key")
    connection("FUNCTION", "LOAD", "REPLACE", data.LIBRARY % "later")
    connection("DYN.DATABASE", 5, "CONFLICT", "siblings")
    connection("ACL", "SETUSER", "reader", "off")
    expected, settings = contents.read(connection), data.read_settings(connection)

    def check(options: list, added: contents.Contents, **fields) -> None:
        summary = restore(cluster, *options).summary()
        expected.update(added)
        contents.assert_same(contents.read(connection), expected, f"the restore with {options}")
        expect(summary, **fields)
        expected_settings = saved_settings if "--settings" in options else settings
        contents.assert_same(data.read_settings(connection), expected_settings, f"the settings after {options}")

    def only(*names: bytes) -> contents.Contents:
        return {(0, name): saved[0, name] for name in names}

    for typo in (["--match", "lrage:*"], ["--db", 9]):
        mistaken = restore(cluster, *typo)
        expect(mistaken.summary(), written=0)
        assert f"no key in the backup matches {typo[0]}" in mistaken.messages()
    check(["--match", "large:[l]*"], only(b"large:list"), written=1, existing=0, functions=0)
    moved = {(7, key): entry for (database, key), entry in saved.items() if database == 3}
    check(["--db", "3:7", "--db", 15], moved, written=len(moved), existing=1, functions=0)
    summary = restore(cluster).summary(1)
    expect(summary, written=2, existing=keys - 2, differing=7)
    listed = re.findall('key "(.*)"', (stage.folder / summary["report"]).read_text())
    assert sorted(listed) == ["#!lua name=greetings", "expiring", "large:hash", "list", "siblings:string", "stream", "zset"], listed
    check(["--keep-existing"], only(b"set", b"large:set"), written=0, existing=keys, differing=7, settings=False)
    check(["--db", 0, "--match", "l*t", "--replace"], only(b"list", b"large:list", b"large:set", b"large:zset"), written=4)
    assert expected[FUNCTIONS, b"greetings"] != saved[FUNCTIONS, b"greetings"]
    check(["--replace"], saved, written=keys, existing=0, functions=1, settings=False)
    check(["--settings"], {}, written=0, settings=True)


def lost_keys(stage: Stage) -> None:
    """A key that has expired is skipped. A key that the target refuses is reported, and does not stop the others."""
    source, target = Cluster(stage, 1), Cluster(stage, 1, ("--max-siblings", "2"))
    connection = source.connect()
    connection("SET", "plain", "value")
    for value in range(4):
        connection("DYN.SET", "crowded", value)
    connection("SET", "brief", "value", "EX", 15)
    expect(backup(source).summary(), keys=3)
    wait_until("the key has expired", lambda: not connection("EXISTS", "brief"))
    summary = restore(target).summary(1)
    expect(summary, written=1, expired=1, failed=1)
    assert "crowded" in (stage.folder / summary["report"]).read_text()
    assert "another cluster" in backup(target).error(), "an incomplete cluster can displace the backup"
    restored = contents.read(target.connect())
    assert restored[0, b"plain"] == Entry("string", b"value") and (0, b"brief") not in restored


def evicting_target(stage: Stage) -> None:
    """A cache is a good target until one of its nodes evicts, even if the restore is not connected to that node."""
    source, target = Cluster(stage, 1), Cluster(stage, 3, ("--maxmemory-policy", "allkeys-lru", "--maxdisk", "1gb"))
    source.connect().pipeline(("SET", number, os.urandom(1000)) for number in range(2000))
    backup(source).summary()
    expect(restore(target).summary(), written=2000, evicted=None)

    slow = Subcommand(stage, "restore", stage.repository, "--to", target.url(), "--replace", "--rate", "200kb")
    slow.run_until("the restore has begun", lambda: any(stage.folder.glob("*.checkpoint")))
    target.connect(2)("CONFIG", "SET", "maxdisk", "200kb")
    assert slow.summary(1)["evicted"] > 0
    assert target.connect()("DBSIZE") < 2000

    # Earlier evictions do not count.
    target.connect(2)("CONFIG", "SET", "maxdisk", "1gb")
    wait_until("a restore succeeds", lambda: "evicted" not in restore(target).summary(0, 1))
    assert target.connect()("DBSIZE") == 2000


def flushed_cluster(stage: Stage) -> None:
    """Undoing a flush neither chooses a backup that was taken after it, nor undoes later settings."""
    original, replacement = Cluster(stage, 1), Cluster(stage, 1)
    connection = original.connect()
    data.write_strings(connection, 20)
    data.write_settings(connection)
    original.connect(database=2)("SET", "elsewhere", 1)
    good = backup(original).summary()["id"]
    expect(restore(replacement).summary(), settings=True)
    connection.pipeline([("FLUSHDB",), ("SET", "later", 1)])
    for options in ([], ["--full"]):
        backup(original, *options).summary()
        assert good in restore(original).error()
    assert [each["emptied_databases"] for each in manage(stage, "list").summary()["backups"]] == [[], [0], []]
    expect(restore(original, "--db", 2).summary(), existing=1)
    for cluster in (original, replacement):
        connection = cluster.connect()
        connection.pipeline([("ACL", "DELUSER", "reader"), ("DYN.DATABASE", 5, "CONFLICT", "siblings"), ("FLUSHALL",)])
        settings = data.read_settings(connection)
        expect(restore(cluster, "--id", good).summary(), written=21, settings=False)
        contents.assert_same(data.read_settings(connection), settings, "the settings of a flushed cluster")


def chosen_policies(stage: Stage) -> None:
    """A new cluster keeps the options that its operator has set, even if siblings cannot be restored under them."""
    source, target = Cluster(stage, 1), Cluster(stage, 1)
    source.connect().pipeline([("DYN.DATABASE", 0, "R", 1, "W", 3), ("DYN.SET", "cart", "milk"), ("DYN.SET", "cart", "bread")])
    backup(source).summary()
    connection = target.connect()
    connection.pipeline([("DYN.DATABASE", 0, "DW", 1, "CONFLICT", "newest"), ("DYN.DATABASE", 1, "W", 1)])
    run = restore(target)
    expect(run.summary(1), failed=1, settings=True)
    assert "database 0 keeps dw 1 conflict newest" in run.messages() and "--skip siblings" in run.messages(), run.messages()
    first, second = (contents.pairs(connection("DYN.DATABASE", database)) for database in (0, 1))
    assert [first[name] for name in (b"r", b"w", b"dw", b"conflict")] == [1, 3, 1, b"newest"] and second[b"w"] == 1
    expect(restore(target, "--skip", "siblings").summary(), written=1, skipped=1)
    assert connection("GET", "cart") == b"bread"


def flush_during_restore(stage: Stage) -> None:
    cluster = Cluster(stage, 1)
    connection = cluster.connect()
    data.write_strings(connection, 2000)
    backup(cluster).summary()
    connection("FLUSHALL")
    running = restore(cluster, "--rate", 500 * data.VALUE_BYTES)
    running.run_until("some keys are restored", lambda: connection("DBSIZE"))
    connection("FLUSHALL")
    assert "was flushed" in running.error()
    restore(cluster).summary()
    assert connection("DBSIZE") == 2000


def wrong_clock(stage: Stage) -> None:
    """The nodes' clocks are a day behind that of the subcommands, for which every deadline has therefore passed."""
    source, target = Cluster(stage, 1), Cluster(stage, 1)
    for cluster in (source, target):
        cluster.destroy()
        cluster.nodes[0].start(stage.binary, prefix=["env", "DYNAMIS_REPLAY_CLOCK_BEHIND_MS=86400000"])
        cluster.wait_until_healthy()
    source.connect().pipeline([("SET", "session", 1, "EX", 3600), ("HSETEX", "hash", "EX", 3600, "FIELDS", 1, "token", 1)])
    expected, file = contents.read(source.connect()), export(source, is_for_redis_7=False)
    backup(source).summary()
    migration = ["migrate", *source.urls("--from"), *target.urls("--to")]
    for load in (lambda: restore(target), lambda: import_files(target, [file]), lambda: Subcommand(stage, *migration)):
        target.connect()("FLUSHALL")
        expect(load().summary(), written=2)
        contents.assert_same(contents.read(target.connect()), expected, "the keys with deadlines")


SCENARIOS = [other_sizes, same_cluster, database_options, live_cluster, lost_keys, evicting_target, flushed_cluster, chosen_policies]
SCENARIOS += [flush_during_restore, wrong_clock]
