"""Restores into clusters of other sizes, and into a cluster that has data."""

from operations.backups import contents, data
from operations.backups.contents import FUNCTIONS, Entry
from operations.backups.subcommands import backup, expect, restore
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
    check([], only(b"set", b"large:set"), written=2, existing=keys - 2, settings=False)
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


SCENARIOS = [other_sizes, same_cluster, database_options, live_cluster, lost_keys]
