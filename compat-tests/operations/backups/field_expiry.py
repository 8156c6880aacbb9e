"""Hashes whose fields have deadlines, in imports, backups and exports."""

from operations.backups import contents, real_servers
from operations.backups.subcommands import backup, expect, export, import_files, restore
from operations.client import Connection
from operations.cluster import Cluster
from operations.lab import wait_until
from operations.stage import Stage

FAR_MS = 4_000_000_000_000
FIELDS = 2500


def write_hashes(connection: Connection) -> None:
    """The large hash moves in several pieces. Two thirds of its fields have a deadline, and no two deadlines are equal."""
    connection.pipeline(("HSET", "large", number, f"{number:05}" * 200) for number in range(FIELDS))
    connection.pipeline(("HPEXPIREAT", "large", FAR_MS - number, "FIELDS", 1, number) for number in range(FIELDS) if number % 3)
    connection("PEXPIREAT", "large", FAR_MS - 100)
    connection("HSET", "small", "permanent", 1)
    connection("HSETEX", "small", "PXAT", FAR_MS, "FIELDS", 1, "token", 2)


def assert_older_sibling(connection: Connection, key: str, value: bytes, deadline: int) -> None:
    """Only the RDB record shows the deadline of a hidden sibling. It follows the value, encoded as a length."""
    encoded = b"\x81" + deadline.to_bytes(8, "big") if deadline else b"\0"
    assert value + encoded in connection("DYN.DUMP", key)[1], f"{key} lacks the sibling {value!r} with the deadline {deadline}"


def field_deadlines(stage: Stage) -> None:
    """The hashes go from Redis through an import, a rename, two backups, a restore and an export back to Redis."""
    _, redis = real_servers.start(stage, real_servers.REDIS_8)
    write_hashes(redis)
    redis("SAVE")
    source = Cluster(stage, 3)
    connection = source.connect()
    expect(import_files(source, list(stage.folder.glob("*-redis/dump.rdb"))).summary(), written=2)
    contents.assert_same(contents.read(connection), contents.read(redis), "the imported file")
    connection("DYN.SET", "large", "FIELD", 7, "concurrent")
    redis("HSETEX", "large", "KEEPTTL", "FIELDS", 1, 7, "concurrent")
    siblings = {b"lasting sibling": 0, b"expiring sibling": FAR_MS + 5}
    for key in ("large", "small"):
        connection.pipeline(("DYN.RESTORE", key, "SIBLING", "mixed", *sibling) for sibling in [*siblings.items(), ("shown", FAR_MS)])
        redis("HSETEX", key, "PXAT", FAR_MS, "FIELDS", 1, "mixed", "shown")
    for server in (redis, connection):
        server.pipeline([("RENAME", "large", "renamed"), ("RENAME", "small", "moved"), ("RENAME", "moved", "small")])
    backup(source).summary()
    for server in (redis, connection):
        server.pipeline([("HPERSIST", "renamed", "FIELDS", 1, 1), ("HPEXPIREAT", "small", FAR_MS + 1, "FIELDS", 1, "token")])
    expect(backup(source).summary(), keys_written=2)
    source.close()
    target = Cluster(stage, 1)
    expect(restore(target).summary(), written=2)
    assert len(target.connect()("DYN.GET", "renamed", "FIELD", 7)[1]) == 2, "the field has lost a sibling"
    for key in ("renamed", "small"):
        assert target.connect()("DYN.GET", key, "FIELD", "mixed")[1] == [*siblings, b"shown"]
        for value, deadline in siblings.items():
            assert_older_sibling(target.connect(), key, value, deadline)
    real_servers.assert_loads(stage, export(target, is_for_redis_7=False), contents.read(redis), "the export")


def logged_field_deadlines(stage: Stage) -> None:
    """A field survives the replay if the log extends a deadline that has passed by the time of the import."""
    target = Cluster(stage, 1)
    for kind in (real_servers.REDIS_8, real_servers.VALKEY):
        _, redis = real_servers.start(stage, kind, None, "--appendonly", "yes", "--appendfsync", "always")
        write_hashes(redis)
        changes = [
            ("HSETEX", "brief", "FNX", "PX", 50, "FIELDS", 4, "lapsed", 1, "persisted", 2, "extended", 3, "taken", 4),
            ("HGETEX", "brief", "PERSIST", "FIELDS", 1, "persisted"),
            ("HEXPIRE", "brief", 86_400, "GT", "FIELDS", 1, "extended"),
            ("HINCRBYFLOAT", "brief", "extended", 0.5),
            ("HGETDEL", "brief", "FIELDS", 1, "taken"),
        ]
        redis.pipeline([("MULTI",), *changes, ("EXEC",)])
        wait_until("a field has expired", lambda redis=redis: not redis("HEXISTS", "brief", "lapsed"))
        log = stage.folder / redis("CONFIG", "GET", "dir")[1].decode() / "appendonlydir"
        expected = contents.read(redis)
        import_files(target, [log], "--replace").summary()
        contents.assert_same(contents.read(target.connect()), expected, f"the log of {kind}")
    import_files(target, [log], "--replace", "--skip", "field-expiry").summary()
    contents.assert_same(contents.read(target.connect()), contents.without_field_deadlines(expected), "the log without its deadlines")


SCENARIOS = [field_deadlines, logged_field_deadlines]
