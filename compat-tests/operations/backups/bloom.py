"""Bloom filters in backups, exports and imports."""

import random
from pathlib import Path

from operations.backups.subcommands import backup, expect, export, import_files, restore
from operations.cluster import Cluster
from operations.stage import Stage

# RedisBloom 2.8.2 has saved these three filters.
SAVED = Path(__file__).parents[2] / "fuzz/corpus/files/bloom.rdb"


def dumps(cluster: Cluster) -> dict[bytes, tuple[bytes, int]]:
    connection = cluster.connect()
    return {key: (connection("DUMP", key), connection("PEXPIRETIME", key)) for key in connection("KEYS", "*")}


def bloom_filters(stage: Stage) -> None:
    """Small filters move whole. Large ones move in pieces, however few of their bits are set."""
    source = Cluster(stage, 3)
    connection = source.connect()
    expect(import_files(source, [SAVED]).summary(), written=3)
    assert connection("BF.MEXISTS", "g", *"abcdefghi") == [1] * 9
    for key in ("empty", "sparse", "dense"):
        connection("BF.RESERVE", key, "0.01", 2_000_000)
    connection("BF.MADD", "sparse", *range(50))
    connection("PEXPIREAT", "sparse", 1 << 42)
    connection("BF.LOADCHUNK", "dense", 2_500_000, random.Random(1).randbytes(2_200_000))
    expected = dumps(source)
    expect(backup(source).summary(), keys_written=6)
    expect(backup(source).summary(), keys=6, keys_written=0)
    file = export(source)
    source.close()
    for load in (restore, lambda target: import_files(target, [file])):
        target = Cluster(stage, 1)
        expect(load(target).summary(), written=6)
        assert dumps(target) == expected, "the loaded filters differ"
        assert target.connect()("BF.MEXISTS", "sparse", *range(50)) == [1] * 50


SCENARIOS = [bloom_filters]
