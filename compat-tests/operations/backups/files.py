"""Imports and exports the RDB files in ../shared/rdb, and compares the results with real servers."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from steps.step import shared_folder

from operations.backups import contents, real_servers
from operations.backups.real_servers import REDIS_7, REDIS_8, VALKEY
from operations.backups.subcommands import Subcommand, expect, export, import_files
from operations.cluster import Cluster
from operations.stage import Skipped, Stage

FOLDER = Path(__file__).resolve().parents[4] / "shared/rdb"
# What the import must refuse in these files unless --skip names it.
SKIPS = {
    "own/redis-8.8-unsupported.rdb": ["arrays"],
    "redis-rdb-tools/redis_40_with_module.rdb": ["modules"],
}
# The short form takes these files in addition to those that Redis 7.0 loads.
WITH_FIELD_EXPIRY = [
    *(f"own/{server}-unsupported.rdb" for server in ("redis-7.4", "redis-8.8", "valkey-9.1")),
    "hdt3213-rdb/hash_as_listpack_with_hfe.rdb",
    "hdt3213-rdb/valkey_hash2_with_hfe.rdb",
]
# No server loads these files without their modules.
WITH_MODULES = {
    "redis-rdb-tools/redis_40_with_module.rdb": {(0, b"simplekey"): contents.Entry("string", b"someval")},
    "redis-rdb-tools/redis_60_with_module_aux.rdb": {},
}
# This file has a module value of type 6, which has no known length.
UNREADABLE = "redis-replicator/module.rdb"
DATABASE_20 = "own/redis-7.0-database-20.rdb"
NODES = 3


@dataclass
class Batch:
    """Files that have no key in common, so that they can be imported into one node at the same time."""

    names: list[str]
    expected: contents.Contents


def require_folder() -> None:
    if reason := shared_folder():
        raise Skipped(reason)


def expected_contents(stage: Stage, name: str) -> contents.Contents:
    if name in WITH_MODULES:
        return WITH_MODULES[name]
    for server in (REDIS_7, REDIS_8, VALKEY):
        if (loaded := real_servers.load(stage, server, FOLDER / name)) is not None:
            return {key: entry for key, entry in loaded.items() if entry.type != "array"}
    raise AssertionError(f"no real server loads {name}")


def is_for_redis_7(name: str) -> bool:
    magic = (FOLDER / name).read_bytes()[:9]
    return magic.startswith(b"REDIS") and int(magic[5:]) <= 10


def batches(stage: Stage) -> list[Batch]:
    """Each run waits for the cluster for some seconds, so the short form combines files. The full form takes them one by one."""
    result: list[Batch] = []
    for name in sorted(str(path.relative_to(FOLDER)) for path in FOLDER.rglob("*.rdb")):
        if name in (UNREADABLE, DATABASE_20) or (stage.is_short and not is_for_redis_7(name) and name not in WITH_FIELD_EXPIRY):
            continue
        expected = expected_contents(stage, name)
        alike = [batch for batch in result if contents.is_for_redis_7(batch.expected) == contents.is_for_redis_7(expected)]
        batch = next((batch for batch in alike if stage.is_short and not batch.expected.keys() & expected.keys()), None)
        if batch is None:
            result.append(batch := Batch([], {}))
        batch.names.append(name)
        batch.expected |= expected
    return result


def skip_options(kinds: list[str]) -> list[str]:
    return ["--skip", ",".join(kinds)] if kinds else []


def round_trips(stage: Stage, share: list[Batch]) -> None:
    cluster = Cluster(stage, 1)
    connection = cluster.connect()
    for batch in share:
        imports = [import_files(cluster, [FOLDER / name], *skip_options(SKIPS.get(name, []))) for name in batch.names]
        written = sum(each.summary()["written"] for each in imports)
        contents.assert_same(contents.read(connection), batch.expected, f"the import of {batch.names}")
        assert written == contents.count_keys(batch.expected), f"the summaries of {batch.names} count {written} keys"
        file = export(cluster, is_for_redis_7=contents.is_for_redis_7(batch.expected))
        real_servers.assert_loads(stage, file, batch.expected, f"the export of {batch.names}")
        connection("FLUSHALL")
        connection("FUNCTION", "FLUSH")


def files(stage: Stage) -> str:
    require_folder()
    work = batches(stage)
    assert work, f"{FOLDER} has no RDB files"
    stages = [stage.enter_context(Stage(stage.binary, stage.path("share"), stage.is_short)) for _ in range(NODES)]
    with ThreadPoolExecutor(NODES) as pool:
        list(pool.map(round_trips, stages, [work[start::NODES] for start in range(NODES)]))
    return f"{sum(len(batch.names) for batch in work)} files, {sum(len(batch.expected) for batch in work)} keys and libraries"


def refused_files(stage: Stage) -> None:
    require_folder()
    cluster = Cluster(stage, 1)
    connection = cluster.connect()
    harmless = FOLDER / "own/redis-7.0-types.rdb"
    for name, kinds in SKIPS.items():
        for kind in kinds:
            others = skip_options([other for other in kinds if other != kind])
            error = import_files(cluster, [harmless, FOLDER / name], *others).error()
            assert kind in error, f"{name}: the error does not name {kind}: {error}"
        Subcommand(stage, "import", FOLDER / name, "--check").error()
        Subcommand(stage, "import", FOLDER / name, "--check", *skip_options(kinds)).summary()
    error = import_files(cluster, [harmless, FOLDER / UNREADABLE], "--skip", "modules").error()
    assert UNREADABLE in error and "type 6" in error, error
    error = import_files(cluster, [FOLDER / DATABASE_20]).error()
    assert "--db" in error, error
    contents.assert_same(contents.read(connection), {}, "the node after refused imports")


def skipped_keys(stage: Stage) -> None:
    require_folder()
    cluster = Cluster(stage, 1)
    connection = cluster.connect()
    name = "own/redis-7.0-unsupported.rdb"
    everything = expected_contents(stage, name)
    streams = [key for (_, key), entry in everything.items() if entry.type == "stream"]
    summary = import_files(cluster, [FOLDER / name], "--skip", "streams,functions").summary()
    strings = {key: entry for key, entry in everything.items() if entry.type == "string"}
    contents.assert_same(contents.read(connection), strings, "the import without streams and functions")
    expect(summary, written=len(strings), functions=0)
    report = (stage.folder / summary["report"]).read_bytes()
    assert streams and all(key in report for key in streams), f"the report does not list {streams}: {report}"

    connection("FLUSHALL")
    _, redis = real_servers.start(stage, REDIS_7, FOLDER / DATABASE_20, "--databases", 32)
    redis("SWAPDB", 20, 1)
    expected = contents.read(redis)
    assert {database for database, _ in expected} == {0, 1}
    import_files(cluster, [FOLDER / DATABASE_20], "--db", "0", "--db", "20:1").summary()
    contents.assert_same(contents.read(connection), expected, "the import of database 20")


def several_files(stage: Stage) -> None:
    """Files that disagree about a key need an option: the first one wins with --keep-existing, and the last with --replace."""
    cluster, paths, loaded = Cluster(stage, 3), [], []
    for name in ("first", "second"):
        _, redis = real_servers.start(stage, REDIS_7)
        redis.pipeline([("RPUSH", "shared", name, name), ("SET", name, "own"), ("SAVE",)])
        paths.append(Path(redis("CONFIG", "GET", "dir")[1].decode()) / "dump.rdb")
        loaded.append(contents.read(redis))
    expect(import_files(cluster, paths).summary(1), written=3, existing=1, differing=1)
    expect(import_files(cluster, paths, "--keep-existing").summary(), written=0, existing=4, differing=1)
    contents.assert_same(contents.read(cluster.connect()), loaded[1] | loaded[0], "the import of two files")
    expect(import_files(cluster, paths, "--replace", "--match", "sh*").summary(), written=2)
    mistaken = import_files(cluster, paths, "--match", "hs*")
    expect(mistaken.summary(), written=0)
    assert "no key in the files matches --match 'hs*'" in mistaken.messages()
    contents.assert_same(contents.read(cluster.connect()), loaded[0] | loaded[1], "the import of two files with --replace")


SCENARIOS = [files, refused_files, skipped_keys, several_files]
