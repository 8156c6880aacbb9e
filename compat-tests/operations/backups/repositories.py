"""A repository that is shared with other runs, clusters, programs or releases, or whose disk is full."""

import hashlib
import json
import os
import re
import signal
import tarfile
from pathlib import Path

from steps.step import shared_folder

from operations.backups import contents, data
from operations.backups.backup_faults import (
    KEYS,
    filled,
    mount_repository,
    restored,
    slow_backup,
)
from operations.backups.subcommands import backup, expect, manage, restore
from operations.cluster import Cluster
from operations.stage import Skipped, Stage

ROOT = Path(__file__).resolve().parents[3]
RELEASED = ROOT.parent / "shared/released/0bff53c1/nodes.tar.gz"


def ids(stage: Stage) -> list[str]:
    return [each["id"] for each in manage(stage, "list").summary()["backups"]]


def as_released(stage: Stage) -> None:
    """Removes what release 0.3 did not write."""
    for file in stage.repository.glob("backups/*.toml"):
        text = re.sub(r"(?m)^(# |is_cluster_checked =|point_in_time =|interrupted =).*\n", "", file.read_text())
        file.write_text(f"# {hashlib.sha256(text.encode()).hexdigest()}\n{text}")
        (stage.repository / "copies" / file.name).unlink(missing_ok=True)


def second_run(stage: Stage) -> None:
    """A second run is refused while the first one lives. After that, it saves the writes that were made in between."""
    cluster, _ = filled(stage, 1)
    connection = cluster.connect()
    first = backup(cluster).summary()["id"]
    running = slow_backup(cluster, "--full")
    running.process.send_signal(signal.SIGSTOP)
    for refused in (backup(cluster), manage(stage, "prune", "--keep", 1)):
        assert "is using" in refused.error()
    running.kill()
    assert ids(stage) == [first]
    manage(stage, "prune", "--keep", 1).summary()

    data.write_strings(connection, 100, "later")
    data.write_strings(connection, 100)
    connection("DEL", *(f"string:{number}" for number in range(100, 200)))
    connection("FUNCTION", "LOAD", data.LIBRARY % "later")
    expect(backup(cluster, "--full").summary(), resumed=True, kind="full", keys=KEYS)
    expect(manage(stage, "prune", "--keep", 1).summary(), backups_deleted=1)
    assert not (stage.repository / "data" / first).exists()
    contents.assert_same(restored(stage), contents.read(connection), "the backup after an interrupted one")
    expect(backup(cluster).summary(), resumed=False, kind="incremental", keys_written=0)


def other_cluster(stage: Stage) -> None:
    (lost, expected), new = filled(stage, 1, 100), Cluster(stage, 1)
    real = backup(lost).summary()["id"]
    assert "another cluster" in backup(new).error()
    restore(new, "--match", "string:1").summary()
    assert "another cluster" in backup(new, "--full").error()
    assert ids(stage) == [real]

    stray = backup(new, "--new-cluster").summary()["id"]
    expect(restore(new).summary(), id=stray)
    # Release 0.3 took such a backup without being asked.
    as_released(stage)
    assert real in restore(new).error()
    assert "another cluster" in backup(new).error()
    expect(manage(stage, "prune", "--keep", 1).summary(), backups_deleted=0)

    restore(new, "--id", real).summary()
    new.close()
    new.start(0)
    new.wait_until_healthy()
    expect(backup(new).summary(), keys=100)
    expect(manage(stage, "prune", "--keep", 1).summary(), backups_deleted=2)
    contents.assert_same(restored(stage), expected, "the backup of the restored cluster")


def foreign_files(stage: Stage) -> None:
    cluster, _ = filled(stage, 1, 20)
    old, renamed, digest = backup(cluster).summary()["id"], backup(cluster, "--full").summary()["id"], "a" * 64
    (stage.repository / f"backups/{renamed}.toml").rename(stage.repository / "backups/pinned.toml")
    foreign = ["backups/2019.toml", "backups/settings.toml", "unfinished/job.toml", "damaged/list.txt", "data/events.lz4"]
    foreign += [f"data/other/{digest}.rdb.lz4", f"data/{old}/dump.rdb.lz4", f"data/{old}/{digest}.rdb.lz4.saved"]
    leftovers = [f"data/{old}/{digest}.rdb.lz4.1f.new", f"backups/{old}.toml.1f.new", f"data/20200101-000000-000/{digest}.index.lz4"]
    for file in (stage.repository / name for name in foreign + leftovers):
        file.parent.mkdir(exist_ok=True)
        file.write_text("content")
        os.utime(file, (0, 0))
    newest = backup(cluster, "--full").summary()["id"]
    expect(manage(stage, "prune", "--keep", 1).summary(), backups_deleted=1)
    assert [name for name in foreign + leftovers if (stage.repository / name).exists()] == foreign
    assert ids(stage) == [newest]
    expect(manage(stage, "verify", "--id", "pinned").summary(), keys=20)


def backup_by_root(stage: Stage) -> None:
    """Everything that root adds belongs to the repository's owner, who takes the scheduled backups."""
    if os.geteuid() != 0:
        raise Skipped("writing into another user's repository needs root")
    cluster, _ = filled(stage, 1, 20)
    owner = (65534, 65533)
    stage.repository.mkdir(0o700)
    os.chown(stage.repository, *owner)
    for kind in ("full", "incremental"):
        cluster.connect()("INCR", "changes")
        expect(backup(cluster).summary(), kind=kind)
        assert {(path.stat().st_uid, path.stat().st_gid) for path in stage.repository.rglob("*")} == {owner}


def full_repository(stage: Stage) -> None:
    """The disk holds two backups and a half."""
    mount_repository(stage, 5 << 19)
    cluster = Cluster(stage, 1)
    cluster.connect().pipeline(("SET", f"{{{number % 4}}}{number}", os.urandom(1 << 15)) for number in range(32))
    complete = [backup(cluster, "--full").summary()["id"] for _ in range(2)]
    assert "No space left" in backup(cluster, "--full", "--keep-if-full", 2).error()
    assert sorted({file.parent.name for file in stage.repository.glob("data/*/*")}) == complete == ids(stage)

    filler, disk = stage.repository / "filler", os.statvfs(stage.repository)
    filler.write_bytes(bytes(disk.f_bavail * disk.f_frsize))
    expect(manage(stage, "prune", "--keep", 1).summary(), backups_deleted=1)
    filler.unlink()
    complete = [backup(cluster, "--full", *options).summary()["id"] for options in ([], ["--keep-if-full", 1])]
    assert ids(stage) == complete
    contents.assert_same(restored(stage), contents.read(cluster.connect()), "the backup on a disk that was full")


def making_room(stage: Stage) -> None:
    """The disk holds four backups and a half. An increment is deleted only together with its base."""
    mount_repository(stage, 9 << 19)
    cluster = Cluster(stage, 1)
    connection = cluster.connect()
    connection("SET", "usual", os.urandom(1 << 20))
    old = [backup(cluster, *options).summary()["id"] for options in ([], [], *[["--full"]] * 3)]
    connection("SET", "huge", os.urandom(4 << 20))
    error = backup(cluster, "--keep-if-full", 1).error()
    assert ids(stage) == old and "would free only" in error and "unchanged" in error, error
    connection("DEL", "huge")
    summary = backup(cluster, "--full", "--keep-if-full", 1).summary()
    assert summary["pruned"] == old[:2] and ids(stage) == [*old[2:], summary["id"]]
    expect(manage(stage, "verify").summary(), backups=4)


def released_repository(stage: Stage) -> None:
    """A repository that release 0.3 wrote restores, and takes an increment."""
    if reason := shared_folder():
        raise Skipped(reason)
    with tarfile.open(RELEASED) as archive:
        archive.extractall(stage.folder, [member for member in archive if member.name.startswith("backups/")])
    (stage.folder / "backups").rename(stage.repository)
    cluster = Cluster(stage, 1)
    connection = cluster.connect()
    assert restore(cluster).summary()["written"] > 0
    # The new node stands in for the upgraded cluster, which would have kept its ID.
    for file in stage.repository.glob("backups/*.toml"):
        file.write_text(re.sub(r'cluster_id = "\w+"', f'cluster_id = "{connection.info()["cluster_id"]}"', file.read_text()))
    as_released(stage)
    connection("DEL", contents.scan(connection)[0])
    connection("SET", "added", "later")
    expect(backup(cluster).summary(), kind="incremental")
    manage(stage, "prune", "--keep", 1).summary()
    contents.assert_same(restored(stage), contents.read(connection), "the increment")


def entry_point(stage: Stage) -> None:
    image = (ROOT / "config/Dockerfile").read_text().rpartition("\nFROM ")[2]
    [volume], [entry] = re.findall(r"(?m)^VOLUME (.*)", image), re.findall(r"(?m)^ENTRYPOINT (.*)", image)
    assert f"\nWORKDIR {volume}\n" in image, "a restore cannot write its checkpoint"
    places = {"dynamis-server": stage.binary, volume: stage.folder, "* -::*": "127.0.0.1"}
    program = [places.get(word, word) for word in json.loads(entry)]
    cluster, _ = filled(stage, 1, 20)
    stage.run([*program, "backup", "create", stage.repository, *cluster.urls("--from")])
    expect(json.loads(stage.run([*program, "backup", "list", stage.repository, "--json"]))["backups"][0], keys=20)
    for name in ("restore", "import", "migrate", "compare", "convert-config"):
        assert re.search(rf"Usage: \S+ {name} ", stage.run([*program, name, "--help"]))


SCENARIOS = [second_run, other_cluster, foreign_files, backup_by_root, full_repository, making_room, released_repository, entry_point]
