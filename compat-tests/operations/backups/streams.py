"""The idempotent IDs and released entries of Redis 8's streams survive every way of moving data."""

from operations.backups import contents, real_servers
from operations.backups.subcommands import backup, export, import_files, restore
from operations.client import Connection
from operations.cluster import Cluster
from operations.lab import wait_until
from operations.migrations.migration import READY, Migration, compare
from operations.migrations.sources import Server
from operations.stage import Stage

# The large stream is read and written in pieces.
BODIES = {"small": "v", "large": "v" * 100_000}
COUNTERS = [b"length", b"idmp-duration", b"idmp-maxsize", b"pids-tracked", b"iids-tracked"]


def write(redis: Connection, producer: str) -> None:
    for key, body in BODIES.items():
        redis("XGROUP", "CREATE", key, producer, "$", "MKSTREAM")
        redis("XCFGSET", key, "IDMP-DURATION", 3600, "IDMP-MAXSIZE", 9)
        ids = [redis("XADD", key, "IDMP", producer, number, "*", "body", body) for number in range(20)]
        redis.pipeline([("XADD", key, "IDMPAUTO", producer, "MAXLEN", "~", 1000, "LIMIT", 5, "*", "a", 1, "bc", 2)] * 2)
        redis("XREADGROUP", "GROUP", producer, "ann", "COUNT", 8, "CLAIM", 0, "STREAMS", key, ">")
        redis("XNACK", key, producer, "FAIL", "IDS", 2, ids[5], ids[1])
        redis("XNACK", key, producer, "FATAL", "IDS", 1, ids[3])
        redis("XACKDEL", key, producer, "DELREF", "IDS", 1, ids[0])


def observe(server: Connection) -> list[object]:
    """Repeats messages and claims released entries, which changes the streams."""
    seen: list[object] = []
    for key in BODIES:
        for producer in ("early", "late"):
            seen.append(server("XADD", key, "IDMP", producer, 19, "*", "body", "again"))
            seen.append(server("XADD", key, "IDMPAUTO", producer, "*", "bc", 2, "a", 1))
            seen.append(server("XPENDING", key, producer))
            claimed = server("XREADGROUP", "GROUP", producer, "bob", "COUNT", 3, "CLAIM", 0, "STREAMS", key, ">")
            seen.append([(entry[0], entry[3]) for entry in claimed[0][1]])
        info = contents.pairs(server("XINFO", "STREAM", key))
        seen.append([info[name] for name in COUNTERS])
    return seen


def idempotent_streams(stage: Stage) -> None:
    source = Server(stage, real_servers.REDIS_8, "--aof-use-rdb-preamble", "no")
    migrated, restored, imported, replayed = (Cluster(stage, 1) for _ in range(4))
    write(source.connection, "early")
    source("CONFIG", "SET", "appendonly", "yes")
    wait_until("the append-only file is rewritten", lambda: b"aof_rewrite_in_progress:0" in source("INFO", "persistence"))
    migration = Migration(source, migrated, "--follow")
    migration.run_until("the migration is ready", lambda: READY in migration.messages())
    write(source.connection, "late")
    migration.cut_over()
    compare(stage, source.url(), migrated.url()).summary()
    backup(migrated).summary()
    restore(restored).summary()
    _, exported = real_servers.start(stage, real_servers.REDIS_8, export(migrated, is_for_redis_7=False))
    assert exported, "Redis refuses the export"
    source("SAVE")
    source("WAITAOF", 1, 0, 0)
    import_files(imported, [source.folder / "dump.rdb"]).summary()
    import_files(replayed, [source.folder / "appendonlydir"]).summary()
    expected = observe(source.connection)
    assert observe(exported) == expected, "the export differs"
    for name, cluster in {"migrated": migrated, "restored": restored, "imported": imported, "replayed": replayed}.items():
        assert observe(cluster.connect()) == expected, f"the {name} streams differ"


SCENARIOS = [idempotent_streams]
