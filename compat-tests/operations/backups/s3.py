"""Repositories on an S3 server."""

import signal

from operations.backups import contents, data
from operations.backups.backup_faults import SLOWLY, filled
from operations.backups.garage import Garage
from operations.backups.mock_s3 import MockS3
from operations.backups.subcommands import Subcommand, expect
from operations.backups.writers import Writers
from operations.cluster import Cluster
from operations.stage import Stage


def start(garage: Garage, command: str, *options, **variables: str) -> Subcommand:
    return Subcommand(garage.stage, *command.split(), garage.repository, *options, environment=garage.environment | variables)


def s3(stage: Stage) -> None:
    garage, cluster = Garage(stage), Cluster(stage, 1)
    connection = cluster.connect()
    data.write_every_type(connection)
    expect(start(garage, "backup create", *cluster.urls("--from")).summary(), kind="full")
    connection("DEL", "list")
    connection("SET", "added", "later")
    increment = start(garage, "backup create", *cluster.urls("--from")).summary()
    expect(increment, kind="incremental", keys_written=1, keys_deleted=1)
    expected = contents.read(connection)

    expect(start(garage, "backup prune", "--keep", 1).summary(), backups_deleted=1, files_deleted=0)
    assert [each["id"] for each in start(garage, "backup list").summary()["backups"]] == [increment["id"]]
    expect(start(garage, "backup verify").summary(), backups=1)
    start(garage, "backup list", AWS_SECRET_ACCESS_KEY="0" * 64).error()

    connection("FLUSHALL")
    connection("FUNCTION", "FLUSH")
    start(garage, "restore", *cluster.urls("--to")).summary()
    contents.assert_same(contents.read(connection), expected, "the restore from S3")


def s3_stopped(stage: Stage) -> None:
    garage = Garage(stage)
    cluster, unchanged = filled(stage)
    writers = Writers(cluster)
    running = start(garage, "backup create", *cluster.urls("--from"), *SLOWLY)
    running.run_until("some segments are uploaded", lambda: garage.count_objects() >= 8)
    garage.kill()
    running.error()
    garage.start()
    expect(start(garage, "backup list").summary(), backups=[])
    summary = start(garage, "backup create", *cluster.urls("--from")).summary()
    writers.stop()
    expect(summary, resumed=True)
    start(garage, "backup verify").summary()
    target = Cluster(stage, 1)
    start(garage, "restore", *target.urls("--to")).summary()
    writers.check(contents.read(target.connect()), unchanged)


def s3_lock(stage: Stage) -> None:
    """A live run keeps its lock. A stalled one loses it, and must not finish its backup afterwards."""
    storage, (cluster, _) = MockS3(stage), filled(stage, 1, 500)
    running = storage.start("backup create", *cluster.urls("--from"), "--rate", "5kb")
    running.run_until("the backup has begun", lambda: storage.names("unfinished/"))
    assert "is using" in storage.start("backup create", *cluster.urls("--from")).error()
    running.process.send_signal(signal.SIGSTOP)
    storage.expire_locks()
    summary = storage.start("backup create", *cluster.urls("--from")).summary()
    running.process.send_signal(signal.SIGCONT)
    assert "taken over" in running.error()
    assert storage.names("backups/") == [f"backups/{summary['id']}.toml"] and not storage.names("locks/")


def s3_faults(stage: Stage) -> None:
    storage, (cluster, _) = MockS3(stage), filled(stage, 1, 500)
    for _ in range(3):
        storage.start("backup create", *cluster.urls("--from"), "--full").summary()
    # The bucket is too full even for a lock.
    storage.capacity = storage.used_bytes()
    assert "QuotaExceeded" in storage.start("backup create", *cluster.urls("--from")).error()
    storage.start("backup create", *cluster.urls("--from"), "--full", "--keep-if-full", 1).summary()

    # By default, the S3 library gives up after ten retries.
    storage.refusals, storage.truncations = 11, 1
    expect(storage.start("backup verify").summary(), backups=2)

    storage.forbidden_prefix = "data/"
    assert "Nothing was written" in storage.start("restore", *cluster.urls("--to")).error()
    assert "AccessDenied" in storage.start("backup verify").error()
    assert not storage.names("damaged/"), "a refused request counts as damage"


def s3_settings(stage: Stage) -> None:
    storage = MockS3(stage)
    address = f"127.0.0.1:{storage.server_port}"
    endpoints = [address, f" http://{address}", f"http://{address}/a b", f"http://{address}00000", f"http://{address}\n"]
    names = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION"]
    for name, value in [*(("AWS_ENDPOINT", each) for each in endpoints), *((each, "dummy\n") for each in names)]:
        error = storage.start("backup list", **{name: value}).error()
        assert name in error and "dummy" not in error, error
    for bucket in ("", "my bucket", "bucket?"):
        assert "bucket's name" in storage.start("backup list", bucket=bucket).error()
    expect(storage.start("backup list").summary(), backups=[])


SCENARIOS = [s3, s3_stopped, s3_lock, s3_faults, s3_settings]
