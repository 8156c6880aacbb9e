"""Collections that are backed up, exported, restored and imported in pieces."""

from operations.backups import contents, real_servers
from operations.backups.subcommands import (
    backup,
    expect,
    export,
    import_files,
    manage,
    restore,
)
from operations.client import Connection
from operations.cluster import Cluster
from operations.stage import Stage

MEMBERS = 3000
BATCH = 100


def text(number: int) -> str:
    return f"{number:05}" * 200


def write_each_type(connection: Connection) -> None:
    for start in range(1, MEMBERS, BATCH):
        batch = range(start, start + BATCH)
        connection("HSET", "hash", *(word for number in batch for word in (number, text(number))))
        connection("ZADD", "zset", *(word for number in batch for word in (number % 7, text(number))))
        connection("SADD", "set", *map(text, batch))
        connection("RPUSH", "list", *map(text, batch))
        connection.pipeline(("XADD", "stream", number, "body", text(number)) for number in batch)
    connection("HINCRBY", "hash", "counter", 5)
    connection("PEXPIREAT", "list", 1 << 42)
    for group in ("b", "aa"):
        connection("XGROUP", "CREATE", "stream", group, 0)
        connection("XGROUP", "CREATECONSUMER", "stream", group, "idle")
        for consumer in ("z", "yy", "z"):
            connection("XREADGROUP", "GROUP", group, consumer, "COUNT", 40, "STREAMS", "stream", ">")
    connection("XDEL", "stream", 7, MEMBERS)


def large_collections(stage: Stage) -> None:
    source = Cluster(stage, 5)
    connection = source.connect()
    write_each_type(connection)
    connection("DYN.SET", "hash", "FIELD", 9, "concurrent")
    expected = contents.read(connection)
    expect(backup(source).summary(), keys_written=5)
    expect(backup(source).summary(), keys=5, keys_written=0)
    file = export(source)
    source.close()
    real_servers.assert_loads(stage, file, expected, "the export")
    for load in (restore, lambda target: import_files(target, [file])):
        target = Cluster(stage, 1)
        expect(load(target).summary(), written=5)
        contents.assert_same(contents.read(target.connect()), expected, "the loaded cluster")
        assert target.connect()("DYN.GET", "hash", "FIELD", 9)[1] == [text(9).encode(), b"concurrent"]


def large_collections_of_redis(stage: Stage) -> None:
    """Redis compresses the nodes of its lists and streams."""
    _, redis = real_servers.start(stage, real_servers.REDIS_7)
    write_each_type(redis)
    redis("SAVE")
    target = Cluster(stage, 3)
    expect(import_files(target, list(stage.folder.glob("*-redis/dump.rdb"))).summary(), written=5)
    contents.assert_same(contents.read(target.connect()), contents.read(redis), "the imported file")


def key_beyond_request_limit(stage: Stage) -> None:
    """The stream spans several files of the repository, and its node restarts while it is read."""
    source, target = (Cluster(stage, 1, ("--maxmemory", "256mb")) for _ in range(2))
    connection, entries = source.connect(), range(1, 5000)
    connection.pipeline(("XADD", "stream", number, "body", text(number) * 10) for number in entries)
    running = backup(source, "--rate", 12 << 20)
    running.run_until("a part of the stream is stored", lambda: any(stage.repository.glob("data/*/*.rdb.lz4")))
    source.kill(0)
    source.start(0)
    expect(running.summary(0, 3), keys=1)
    manage(stage, "verify").summary()
    expect(restore(target).summary(), written=1)
    reads = [("XRANGE", "stream", start, "+", "COUNT", BATCH) for start in entries[::BATCH]]
    assert target.connect().pipeline(reads) == source.connect().pipeline(reads), "the restored stream differs"


def rerun_without_checkpoint(stage: Stage) -> None:
    """The second run replaces the partial list and restores the users. After that, the list belongs to the clients."""
    source, target = Cluster(stage, 1), Cluster(stage, 1)
    source.connect().pipeline([*(("RPUSH", "list", text(number)) for number in range(MEMBERS)), ("ACL", "SETUSER", "app")])
    backup(source).summary()
    connection, elsewhere = target.connect(), stage.path("state")
    elsewhere.mkdir()
    running = restore(target, "--rate", 400_000, "--state-dir", elsewhere)
    running.run_until("the list is partly restored", lambda: connection("EXISTS", "list"))
    running.kill()
    assert connection("LLEN", "list") < MEMBERS, "the restore was killed too late"
    expect(restore(target).summary(), resumed=False, written=1, settings=True)
    contents.assert_same(contents.read(connection), contents.read(source.connect()), "the restored cluster")
    assert b"app" in connection("ACL", "USERS")
    expect(restore(target).summary(), written=0, existing=1, differing=0, settings=False)
    connection("LSET", "list", -1, "changed")
    expect(restore(target).summary(1), written=0, existing=1, differing=1)


SCENARIOS = [large_collections, large_collections_of_redis, key_beyond_request_limit, rerun_without_checkpoint]
