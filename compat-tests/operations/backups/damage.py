"""Damaged RDB files and repositories must be noticed, and nothing may be loaded from a damaged file."""

import random
import re
from pathlib import Path

from operations.backups import contents, data, real_servers
from operations.backups.subcommands import (
    Subcommand,
    backup,
    expect,
    import_files,
    manage,
    restore,
)
from operations.cluster import Cluster
from operations.stage import Stage


def flip(content: bytes, offset: int) -> bytes:
    return content[:offset] + bytes([content[offset] ^ 0x10]) + content[offset + 1 :]


def damaged_files(stage: Stage) -> None:
    _, redis = real_servers.start(stage, real_servers.REDIS_7)
    data.write_strings(redis, 2000)
    redis("SAVE")
    [intact] = stage.folder.glob("*-redis/dump.rdb")
    content = intact.read_bytes()
    expect(Subcommand(stage, "import", intact, "--check").summary(), keys=2000, skipped=0)
    # A string key that claims a value of 2^60 bytes.
    huge = b"REDIS0009\xfe\x00\x00\x03key\x81" + (1 << 60).to_bytes(8, "big") + b"value"
    cuts = [content[:length] for length in (0, 5, len(content) // 2, len(content) - 9, len(content) - 1)]
    flips = [flip(content, offset) for offset in (0, len(content) // 2, len(content) - 20, len(content) - 1)]
    cluster = Cluster(stage, 1)
    for damaged in [huge, *cuts, *flips]:
        file = stage.path("damaged.rdb")
        file.write_bytes(damaged)
        error = import_files(cluster, [intact, file]).error()
        offset = re.search(r"offset (\d+)", error)
        assert file.name in error and offset and int(offset[1]) <= len(damaged), f"no file or offset in: {error}"
    contents.assert_same(contents.read(cluster.connect()), {}, "the node after damaged imports")


def damaged_repository(stage: Stage) -> None:
    cluster = Cluster(stage, 1)
    connection = cluster.connect()
    # The hash tag keeps all keys in one segment, so a restore of the damaged segment must write nothing at all.
    data.write_strings(connection, 200, "{tag}")
    backup(cluster).summary()
    [segment], [index] = stage.repository.glob("data/*/*.rdb.lz4"), stage.repository.glob("data/*/*.index.lz4")
    expect(manage(stage, "verify").summary(), backups=1, keys=200)
    connection("FLUSHALL")
    for file in (segment, index):
        content = file.read_bytes()
        for damaged in (flip(content, len(content) // 2), content[:-1], None):
            if damaged is None:
                file.unlink()
            else:
                file.write_bytes(damaged)
            error = manage(stage, "verify").error()
            assert file.name in error, f"the error does not name {file.name}: {error}"
            if file == segment:
                assert file.name in restore(cluster).error()
                assert connection("DBSIZE") == 0
        file.write_bytes(content)
    expect(restore(cluster).summary(), written=200)

    segment.unlink()
    summary = backup(cluster).summary()
    expect(summary, kind="full", keys_written=200)
    expect(manage(stage, "verify", "--id", summary["id"]).summary(), keys=200)


def spoil(file: Path) -> None:
    """A second call repairs the file."""
    file.write_bytes(flip(file.read_bytes(), 30))


def salvage(stage: Stage) -> None:
    """Damages the files of an increment that has changed, added and deleted one key each."""
    source, target = Cluster(stage, 1), Cluster(stage, 1)
    connection = source.connect()
    data.write_strings(connection, 200)
    connection("MSET", "{a}changed", "old", "{a}deleted", "old")
    full, old = backup(source).summary()["id"], contents.read(connection)
    connection.pipeline([("MSET", "{a}changed", "new", "{a}added", "new"), ("DEL", "{a}deleted")])
    increment, new = backup(source).summary()["id"], contents.read(connection)
    [segment], [index] = (stage.repository.glob(f"data/{increment}/*.{kind}.lz4") for kind in ("rdb", "index"))

    def check(status: int, expected: contents.Contents) -> dict:
        target.connect()("FLUSHALL")
        summary = restore(target).summary(status)
        contents.assert_same(contents.read(target.connect()), expected, f"the restore with the summary {summary}")
        return summary

    spoil(index)
    assert "up to 1 deleted keys have come back" in check(1, old | new)["other_losses"][0]
    spoil(segment)
    assert "up to 2 keys are missing or have older values" in check(1, old)["other_losses"][0]
    spoil(index)
    summary = check(1, {place: entry for place, entry in new.items() if not place[1].startswith(b"{a}")})
    expect(summary, missing=2, other_losses=[], damaged_files=[str(segment.relative_to(stage.repository))])
    assert sorted(re.findall('key "(.*)"', (stage.folder / summary["report"]).read_text())) == ["{a}added", "{a}changed"]

    assert segment.name in manage(stage, "verify", "--newest").error()
    manage(stage, "prune", "--keep", 1).summary()
    assert {each["id"]: each["damaged"] for each in manage(stage, "list").summary()["backups"]} == {full: False, increment: True}
    expect(backup(source).summary(), kind="incremental", keys_written=2, keys_deleted=1)
    expect(manage(stage, "verify", "--newest").summary(), backups=1)

    # A backup finds a damaged index without the help of `verify`, and a manifest has a copy.
    spoil(min(stage.repository.glob(f"data/{full}/*.index.lz4")))
    summary = backup(source).summary()
    assert 0 < summary["keys_written"] < 50, summary
    spoil(manifest := stage.repository / f"backups/{summary['id']}.toml")
    assert manifest.name in manage(stage, "verify", "--newest").error()
    expect(manage(stage, "prune", "--keep", 1).summary(), backups_deleted=3)
    assert not list(stage.repository.glob("damaged/*"))
    check(0, new)
    manifest.unlink()
    for refused in (restore(target), manage(stage, "verify"), manage(stage, "prune", "--keep", 1)):
        assert f"copies/{manifest.name}" in refused.error()


def damaged_chunk(stage: Stage) -> None:
    """A large key continues in a second file, whose damage must not cost the other keys of its segment."""
    source, target = Cluster(stage, 1), Cluster(stage, 1)
    connection = source.connect()
    data.write_strings(connection, 100, "{a}")
    others = contents.read(connection)
    for _ in range(20):
        connection("RPUSH", "{a}large", *(random.randbytes(1 << 14) for _ in range(64)))
    backup(source).summary()
    *_, last, first = sorted(stage.repository.glob("data/*/*.rdb.lz4"), key=lambda file: file.stat().st_size)
    spoil(last)
    expect(restore(target).summary(1), missing=1)
    contents.assert_same(contents.read(target.connect()), others, "the restore without the large key")
    spoil(last)
    spoil(first)
    assert first.name in manage(stage, "verify").error()
    assert backup(source).summary()["keys_written"] > 1, "the large key was alone in its segment"
    manage(stage, "prune", "--keep", 1).summary()
    expect(manage(stage, "verify").summary(), keys=101)


SCENARIOS = [damaged_files, damaged_repository, salvage, damaged_chunk]
