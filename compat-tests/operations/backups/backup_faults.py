"""Backups under load while nodes, the ring, the repository or the subcommand itself fail or change."""

import os
import signal
import time
from pathlib import Path

from operations.backups import contents, data
from operations.backups.subcommands import (
    Subcommand,
    backup,
    expect,
    export,
    manage,
    restore,
)
from operations.backups.writers import Writers
from operations.cluster import Cluster
from operations.lab import run
from operations.stage import Skipped, Stage

KEYS = 4000
# At this rate, a backup of the strings takes about ten seconds.
SLOWLY = ("--rate", KEYS * data.VALUE_BYTES // 10)


def filled(stage: Stage, size: int = 3, keys: int = KEYS) -> tuple[Cluster, contents.Contents]:
    cluster = Cluster(stage, size)
    data.write_strings(cluster.connect(), keys)
    return cluster, contents.read(cluster.connect())


def slow_backup(cluster: Cluster, *options) -> Subcommand:
    """Returns a running backup that has recorded its first segment."""
    running = backup(cluster, *SLOWLY, *options)
    progress = cluster.stage.repository / "unfinished"
    running.run_until("the backup has saved a segment", lambda: any(map(has_segment, progress.glob("*.toml"))))
    return running


def has_segment(progress_file: Path) -> bool:
    segments = progress_file.parent.parent.glob(f"data/{progress_file.stem}/*.rdb.lz4")
    progress = progress_file.read_text()
    return any(segment.name.removesuffix(".rdb.lz4") in progress for segment in segments)


def restored(stage: Stage, *options) -> contents.Contents:
    manage(stage, "verify").summary()
    target = Cluster(stage, 1)
    restore(target, *options).summary()
    return contents.read(target.connect())


def assert_no_backup(stage: Stage) -> None:
    assert not list(stage.repository.glob("backups/*.toml")), "a failed backup has left a manifest"


def healthy(stage: Stage) -> None:
    cluster, unchanged = filled(stage)
    writers = Writers(cluster)
    summary = slow_backup(cluster).summary()
    writers.stop()
    expect(summary, kind="full", degraded=False, resumed=False, keys=len(unchanged) + len(writers.lowest))
    writers.check(restored(stage), unchanged)

    # The increment must fetch the keys that changed while, or after, the first backup read them.
    summary = backup(cluster).summary()
    expect(summary, kind="incremental")
    contents.assert_same(restored(stage), contents.read(cluster.connect()), "the increment")


def node_killed(stage: Stage) -> None:
    cluster, unchanged = filled(stage)
    writers = Writers(cluster)
    running = slow_backup(cluster)
    cluster.kill(0)
    # The promise is already secured when the node dies, so the backup need not be degraded.
    running.summary(0, 3)
    writers.stop()
    writers.check(restored(stage), unchanged)


def node_down(stage: Stage) -> None:
    cluster, unchanged = filled(stage)
    writers = Writers(cluster)
    cluster.kill(0)
    cluster.wait_until_down(1, seen_by=1)
    writers.begin()
    summary = backup(cluster, "--timeout", 5).summary(3)
    writers.stop()
    expect(summary, degraded=True, point_in_time=True)
    expect(manage(stage, "list").summary()["backups"][0], degraded=True)
    writers.check(restored(stage), unchanged)


def majority_down(stage: Stage) -> None:
    """Fallback nodes answer ordinary reads for the missing home nodes, and their keys then seem not to exist."""
    cluster, everything = filled(stage, 5, 200 if stage.is_short else KEYS)
    cluster.kill(2, 3, 4)
    cluster.wait_until_down(3)
    cluster.wait_until_down(3, seen_by=1)
    backup(cluster, "--timeout", 2).error()
    assert_no_backup(stage)
    if stage.is_short:
        return
    export(cluster, status=1)

    cluster.start(2, 3, 4)
    cluster.wait_until_healthy()
    running = slow_backup(cluster, "--timeout", 10)
    cluster.kill(2, 3, 4)
    running.error()
    assert_no_backup(stage)

    cluster.start(2, 3, 4)
    cluster.wait_until_healthy()
    backup(cluster).summary(0, 3)
    contents.assert_same(restored(stage), everything, "the backup after the nodes returned")


def ring_change(stage: Stage) -> None:
    cluster, unchanged = filled(stage)
    writers = Writers(cluster)
    version = cluster.nodes[0].info()["ring_version"]
    running = slow_backup(cluster, "--timeout", 120)
    cluster.add_node(stage.port())
    running.run_until("the ring has begun to change", lambda: cluster.nodes[0].info().get("ring_version", version) != version)
    # The pause makes sure that the backup spans the whole change, however slow the machine is.
    running.process.send_signal(signal.SIGSTOP)
    cluster.wait_until_healthy()
    running.process.send_signal(signal.SIGCONT)
    summary = running.summary()
    writers.stop()
    expect(summary, degraded=False)
    writers.check(restored(stage), unchanged)


def swapdb(stage: Stage, has_snapshot: bool = True) -> None:
    """The small database has been saved when it is swapped with the large one, which must not affect the backup."""
    cluster = Cluster(stage, 3)
    data.write_strings(cluster.connect(database=1), 50, "small")
    data.write_strings(cluster.connect(database=2), KEYS, "large")
    before = contents.read(cluster.connect())
    swapped = {(3 - database, key): entry for (database, key), entry in before.items()}
    if not has_snapshot:
        cluster.connect()("ACL", "SETUSER", "default", "-dyn.snapshot")
    writers = Writers(cluster)
    running = slow_backup(cluster)
    running.run_until("the large database is being saved", lambda: saved_bytes(stage) > KEYS * data.VALUE_BYTES // 8)
    cluster.connect(2)("SWAPDB", 1, 2)
    running.assert_running()
    running.summary(0 if has_snapshot else 3)
    writers.stop()
    writers.check(restored(stage), before if has_snapshot else swapped)


def swapdb_degraded(stage: Stage) -> None:
    """A backup without a snapshot must read both swapped databases again."""
    swapdb(stage, has_snapshot=False)


def saved_bytes(stage: Stage) -> int:
    return sum(file.stat().st_size for file in stage.repository.glob("data/*/*.rdb.lz4"))


def one_copy(stage: Stage) -> None:
    """Writes with W = 1 exist only on a stopped node, so a majority read of the other two would miss them."""
    cluster, unchanged = filled(stage)
    writers = Writers(cluster, quorum=1)
    cluster.kill(0, 1)
    cluster.wait_until_down(2, seen_by=2)
    writers.begin()
    cluster.send_signal(signal.SIGSTOP, 2)
    cluster.start(0, 1)
    for node in cluster.nodes[:2]:
        node.wait_until_ready()
    running = backup(cluster, "--timeout", 120)
    # A backup that does not wait for the node would finish in this time.
    time.sleep(6)
    running.assert_running()
    cluster.send_signal(signal.SIGCONT, 2)
    running.summary()
    writers.stop()
    writers.check(restored(stage), unchanged)


def mount_repository(stage: Stage, size: int) -> None:
    if os.geteuid() != 0:
        raise Skipped("mounting a small file system needs root")
    stage.repository.mkdir()
    # compat-tests/harness/disk.rs unmounts disks with this name whose process is gone.
    run("mount", "-t", "tmpfs", "-o", f"size={size}", f"dydisk-{os.getpid()}", str(stage.repository))
    stage.callback(run, "umount", "--lazy", str(stage.repository))


def full_disk(stage: Stage) -> None:
    mount_repository(stage, KEYS * data.VALUE_BYTES // 2)
    cluster, unchanged = filled(stage)
    writers = Writers(cluster)
    error = backup(cluster, *SLOWLY).error()
    assert "No space left" in error, error
    assert_no_backup(stage)
    run("mount", "-o", "remount,size=64m", str(stage.repository))
    backup(cluster).summary()
    writers.stop()
    writers.check(restored(stage), unchanged)


def backup_killed(stage: Stage) -> None:
    cluster, unchanged = filled(stage)
    writers = Writers(cluster)
    slow_backup(cluster).kill()
    assert_no_backup(stage)
    [progress] = stage.repository.glob("unfinished/*.toml")
    saved = {file: file.stat().st_mtime_ns for file in stage.repository.glob("data/*/*.rdb.lz4")}
    writers.begin()
    summary = backup(cluster).summary()
    writers.stop()
    expect(summary, resumed=True, kind="full", keys=len(unchanged) + len(writers.lowest))
    manifest = (stage.repository / f"backups/{summary['id']}.toml").read_text()
    kept = [file for file in saved if file.name.removesuffix(".rdb.lz4") in manifest and file.stat().st_mtime_ns == saved[file]]
    assert kept, "the second run has saved everything again"
    assert not progress.exists()
    writers.check(restored(stage), unchanged)


SCENARIOS = [healthy, node_killed, node_down, majority_down, ring_change, swapdb, swapdb_degraded, one_copy, full_disk, backup_killed]
