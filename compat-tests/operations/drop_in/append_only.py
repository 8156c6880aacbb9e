"""Imports append-only files, and compares the results with real servers that loaded a copy."""

import re
import shutil
from pathlib import Path

from operations.backups import contents, real_servers
from operations.backups.files import FOLDER, require_folder
from operations.backups.real_servers import REDIS_7, REDIS_8, VALKEY
from operations.backups.subcommands import expect, import_files
from operations.client import Connection
from operations.cluster import Cluster
from operations.drop_in import mixed_load
from operations.drop_in.server import fingerprints, new_folder
from operations.lab import wait_until
from operations.stage import Stage

REDIS_7_DIRECTORY = FOLDER / "own/redis-7.0-appendonlydir"
REDIS_8_DIRECTORY = FOLDER / "own/redis-8.8-appendonlydir"
INCREMENT = "appendonly.aof.2.incr.aof"
WITH_MODULE = FOLDER / "redis-replicator/appendonly6.aof"
# It ends with functions in the format of a release candidate of Redis 7.0. Redis ignores their errors, and the import must not.
WITH_OLD_FUNCTIONS = FOLDER / "redis-replicator/appendonly-with-ts.aof"


def read(connection: Connection) -> contents.Contents:
    """Leaves out the times in consumer groups, because they depend on when the file was replayed."""
    found = contents.read(connection, siblings=False)
    for entry in found.values():
        for name in [name for name in entry.value if name[0] == "group"] if entry.type == "stream" else []:
            last, entries_read, pending, consumers = entry.value[name]
            entry.value[name] = (last, entries_read, [(id_, owner, count) for id_, owner, _, count in pending], sorted(consumers))
    return found


def copy(source: Path, target: Path) -> Path:
    """The copy is writable even if the source is not."""
    if source.is_dir():
        target.mkdir()
        for file in source.iterdir():
            shutil.copyfile(file, target / file.name)
    else:
        shutil.copyfile(source, target)
    return target


def load(stage: Stage, server: str, source: Path) -> contents.Contents:
    folder = new_folder(stage, "copy")
    copy(source, folder / ("appendonlydir" if source.is_dir() else "appendonly.aof"))
    process, connection = real_servers.start(stage, server, None, "--dir", folder, "--appendonly", "yes")
    assert connection, f"{server} refuses {source}"
    loaded = read(connection)
    process.kill()
    return loaded


def assert_imports(cluster: Cluster, source: Path, server: str = REDIS_7) -> tuple[contents.Contents, str]:
    """Returns the imported data and the notices, and empties the cluster again."""
    before = fingerprints([source, *source.glob("*")])
    run = import_files(cluster, [source])
    expected, connection = load(cluster.stage, server, source), cluster.connect()
    assert expected, f"{server} finds nothing in {source}"
    summary = run.summary()
    contents.assert_same(read(connection), expected, f"the import of {source}")
    expect(summary, written=contents.count_keys(expected))
    assert fingerprints([source, *source.glob("*")]) == before, f"the import changed {source}"
    connection.pipeline([("FLUSHALL",), ("FUNCTION", "FLUSH")])
    return expected, run.messages()


def aof_files(stage: Stage) -> str:
    require_folder()
    cluster = Cluster(stage, 1)
    everything = [*FOLDER.glob("*/*.aof"), *(manifest.parent for manifest in FOLDER.rglob("*.manifest"))]
    sources = [REDIS_7_DIRECTORY] if stage.is_short else sorted(set(everything) - {WITH_MODULE})
    assert REDIS_7_DIRECTORY in sources
    for source in sources:
        if source == WITH_OLD_FUNCTIONS:
            error = import_files(cluster, [source]).error()
            offset = int(re.search(r"at offset (\d+): function failed", error)[1])
            source = stage.path("without-functions.aof")
            source.write_bytes(WITH_OLD_FUNCTIONS.read_bytes()[:offset])
        imported, _ = assert_imports(cluster, source, REDIS_8 if source == REDIS_8_DIRECTORY else REDIS_7)
        if source.parent.name == "own":
            keys = {key for _, key in imported}
            assert {b"renewed", b"renewed:base", b"last:a", b"last:b"} <= keys and b"lapsed" not in keys, f"{source} has {keys}"
    return f"{len(sources)} files and directories"


def truncated_tails(stage: Stage) -> None:
    require_folder()
    cluster = Cluster(stage, 1)
    for cut in [14] if stage.is_short else [5, 14, 20]:
        source = copy(REDIS_7_DIRECTORY, stage.path("truncated"))
        kept = (source / INCREMENT).read_bytes()[:-cut]
        (source / INCREMENT).write_bytes(kept)
        imported, notices = assert_imports(cluster, source)
        assert not {(0, b"last:a"), (0, b"last:b")} & imported.keys(), "a part of the last transaction was applied"
        dropped = len(kept) - kept.rindex(b"*1\r\n$5\r\nMULTI")
        assert re.search(rf"\b{dropped} bytes", notices), f"no notice says that {dropped} bytes were dropped: {notices}"


def refused_aofs(stage: Stage) -> None:
    require_folder()
    cluster = Cluster(stage, 1)

    def assert_refused(source: Path, name: str, offsets: range | None = None) -> str:
        error = import_files(cluster, [source]).error()
        assert name in error, f"the error does not name {name}: {error}"
        if offsets:
            numbers = [int(number.replace(",", "")) for number in re.findall(r"(?:offset|byte) (\d[\d,]*)", error)]
            assert any(number in offsets for number in numbers), f"the error names no offset in {offsets}: {error}"
        assert cluster.connect().info("keyspace") == {}, f"the refused import of {source} wrote keys"
        return error

    def damaged(data: bytes) -> Path:
        source = copy(REDIS_7_DIRECTORY, stage.path("damaged"))
        (source / INCREMENT).write_bytes(data)
        return source

    module = WITH_MODULE.read_bytes()
    at = module.rindex(b"*", 0, module.index(b"hellotype.insert"))
    assert "hellotype.insert" in assert_refused(WITH_MODULE, WITH_MODULE.name, range(at, at + 1)).lower()

    intact = (REDIS_7_DIRECTORY / INCREMENT).read_bytes()
    at = intact.index(b"*3\r\n$5\r\nLPUSH")
    assert_refused(damaged(intact[:at] + bytes(8) + intact[at + 8 :]), INCREMENT, range(at, at + 9))
    if stage.is_short:
        return
    assert_refused(damaged(intact[:at] + intact[at:].replace(b"$5", b"$4", 1)), INCREMENT, range(at, at + 16))
    failing = b"*3\r\n$4\r\nSADD\r\n$6\r\nlast:a\r\n$1\r\nx\r\n"
    assert "WRONGTYPE" in assert_refused(damaged(intact + failing), INCREMENT, range(len(intact), len(intact) + 1))

    # Only the last file may have a truncated tail.
    source = damaged(intact[:-5])
    (source / "appendonly.aof.3.incr.aof").write_bytes(b"*2\r\n$4\r\nINCR\r\n$1\r\nx\r\n")
    with (source / "appendonly.aof.manifest").open("a") as manifest:
        manifest.write("file appendonly.aof.3.incr.aof seq 3 type i\n")
    assert_refused(source, INCREMENT, range(intact.rindex(b"*1\r\n$5\r\nMULTI"), len(intact)))

    source = damaged(intact)
    (source / INCREMENT).unlink()
    assert_refused(source, INCREMENT)


def aof_of_mixed_load(stage: Stage) -> str:
    cluster, keys = Cluster(stage, 1 if stage.is_short else 3), 0
    cases = [(REDIS_7, "yes"), (REDIS_7, "no"), (REDIS_8, "yes"), (VALKEY, "no")]
    for seed, (server, preamble) in enumerate(cases[:1] if stage.is_short else cases):
        folder = new_folder(stage)
        settings = ["--dir", folder, "--appendonly", "yes", "--aof-use-rdb-preamble", preamble, "--aof-timestamp-enabled", "yes"]
        process, redis = real_servers.start(stage, server, None, *settings)
        steps = 200 if stage.is_short else 3000
        mixed_load.run(redis, steps, 2 * seed)
        redis("BGREWRITEAOF")
        mixed_load.run(redis, steps, 2 * seed + 1)
        wait_until("the rewrite has ended", lambda redis=redis: redis.info("persistence")["aof_rewrite_in_progress"] == "0")
        process.terminate()
        process.wait(60)
        keys += len(assert_imports(cluster, folder / "appendonlydir", server)[0])
    return f"{keys} keys"


def misnamed_files(stage: Stage) -> None:
    cluster, folder = Cluster(stage, 1), new_folder(stage)
    _, redis = real_servers.start(stage, REDIS_7, None, "--dir", folder)
    assert redis
    redis.pipeline([("SET", "count", 1), ("SAVE",)])
    dump, increment = (folder / "dump.rdb").read_bytes(), b"*2\r\n$4\r\nINCR\r\n$5\r\ncount\r\n"
    cases = {
        "appendonly.aof.bak": (dump + increment, b"2"),
        "commands.rdb": (b"#TS:1\r\n" + increment * 3, b"3"),
        "manifest.old": (b"# A copy.\nfile dump.rdb seq 1 type b\nfile commands.rdb seq 1 type i\n", b"4"),
        "dump.manifest": (dump, b"1"),
        "piped.aof": (dump + b"0a" * 20, b"1"),
    }
    for name, (data, count) in cases.items():
        (folder / name).write_bytes(data)
        expect(import_files(cluster, [folder / name]).summary(), written=1)
        assert cluster.connect()("GETDEL", "count") == count, name
    for tail in (dump, bytes(8) + increment):
        (folder / "damaged.rdb").write_bytes(dump + tail)
        assert f"offset {len(dump)}" in import_files(cluster, [folder / "damaged.rdb"]).error()
        assert cluster.connect()("DBSIZE") == 0


SCENARIOS = [misnamed_files, aof_files, truncated_tails, refused_aofs, aof_of_mixed_load]
