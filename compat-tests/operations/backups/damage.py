"""Damaged RDB files and repositories must be noticed before anything from them is written."""

import re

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


SCENARIOS = [damaged_files, damaged_repository]
