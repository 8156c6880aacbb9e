"""Repositories on an S3 server."""

from operations.backups import contents, data
from operations.backups.backup_faults import SLOWLY, filled
from operations.backups.garage import Garage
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


SCENARIOS = [s3, s3_stopped]
