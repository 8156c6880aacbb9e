"""Kills each tool at seeded points and runs it again. It must never report success with other data than its source has.

A point is a share of the traffic of an undisturbed run, so it hardly depends on the speed of the machine. BACKUPS_SEED
chooses other points.
"""

import os
import random
import subprocess
from collections.abc import Callable, Iterator

from operations.backups import contents, data, real_servers
from operations.backups.mock_s3 import MockS3
from operations.backups.relay import Relay
from operations.backups.subcommands import Subcommand, backup, expect, manage, restore
from operations.client import Connection
from operations.cluster import Cluster
from operations.drop_in import append_only, first_start, server
from operations.lab import wait_until
from operations.migrations import sources
from operations.stage import Stage

SEED = int(os.environ.get("BACKUPS_SEED", "1"))


def shares(stage: Stage) -> list[float]:
    """Divides a run into equal parts, and returns a random point in each."""
    generator, count = random.Random(f"{SEED} {stage.folder.name}"), 2 if stage.is_short else 6
    return [(part + generator.random()) / count for part in range(count)]


def kills(stage: Stage, port: int, start: Callable[[Relay], subprocess.Popen], status: int = 0) -> Iterator[str]:
    """Yields a description after each kill. `start` prepares and starts a run that reaches `port` through the relay."""
    undisturbed, count = Relay(stage, port), 0
    assert start(undisturbed).wait(300) == status, "the undisturbed run has failed"
    for share in shares(stage):
        relay = Relay(stage, port, share * undisturbed.traffic)
        process = start(relay)
        wait_until("the run reaches its point", lambda relay=relay, process=process: relay.has_stopped() or process.poll() is not None, 300)
        process.kill()
        count += process.wait() < 0
        yield f"the run after a kill at {share:.1%} with BACKUPS_SEED={SEED}"
    assert 2 * count >= len(shares(stage)), f"only {count} runs were killed before they ended"


def fill(connection: Connection) -> None:
    """A loader needs several requests for the list."""
    data.write_strings(connection, 500)
    connection.pipeline(("RPUSH", "long", *(b"%01000d" % number for number in range(at, at + 500))) for at in range(0, 5000, 500))
    connection("PEXPIREAT", "long", data.YEAR_2100_MS)
    connection.pipeline(("RPUSH", f"short:{number}", "a", "b") for number in range(300))
    connection("FUNCTION", "LOAD", data.LIBRARY % "hello")


def change(connection: Connection) -> None:
    """Writes, overwrites and deletes keys in all slot ranges."""
    step = connection("INCR", "step")
    data.write_strings(connection, 60, f"step {step}")
    data.write_strings(connection, 40)
    connection("DEL", *(f"step {step - 1}:{number}" for number in range(50)))


def clear(cluster: Cluster) -> None:
    cluster.connect().pipeline([("FLUSHALL",), ("FUNCTION", "FLUSH")])


def replace(cluster: Cluster) -> None:
    """Only a new cluster gets the users of a backup unasked."""
    cluster.destroy()
    cluster.start(*range(len(cluster.nodes)))
    cluster.wait_until_healthy()


def new_cluster(stage: Stage) -> Cluster:
    return Cluster(stage, 1 if stage.is_short else 3)


def kill_create(stage: Stage) -> None:
    source, target = new_cluster(stage), Cluster(stage, 1)
    connection = source.connect()
    data.write_strings(connection, 1500)
    for options in [["--full"]] if stage.is_short else [["--full"], []]:

        def start(relay: Relay, options: list[str] = options) -> subprocess.Popen:
            change(connection)
            # The rate gives a full backup the time to save its progress.
            return Subcommand(stage, "backup", "create", stage.repository, "--from", relay.url, "--rate", "80kb", *options).process

        for what in kills(stage, source.nodes[0].port, start):
            change(connection)
            backup(source, *options).summary()
            manage(stage, "prune", "--keep", 1).summary()
            manage(stage, "verify").summary()
            clear(target)
            restore(target).summary()
            contents.assert_same(contents.read(target.connect()), contents.read(connection), what)


def kill_in_bucket(stage: Stage) -> None:
    """Kills `backup create`, `backup prune` and `backup verify` between and within their requests to the storage."""
    storage, source, target = MockS3(stage), Cluster(stage, 1), Cluster(stage, 1)
    connection = source.connect()
    data.write_strings(connection, 1000)
    for options in ([], [], ["--full"], []):
        change(connection)
        newest = storage.start("backup create", *source.urls("--from"), *options).summary()["id"]
    expected, intact = contents.read(connection), storage.objects.copy()
    lost = [name for name in storage.names(f"data/{newest}") if name.endswith(".rdb.lz4")]
    damaged = intact | {name: (intact[name][0][::-1], intact[name][1]) for name in lost}

    def check(objects: dict, status: int, *command: str) -> None:
        def start(relay: Relay) -> subprocess.Popen:
            storage.objects = objects.copy()
            return storage.start(*command, port=relay.port).process

        for what in kills(stage, storage.server_port, start, status):
            if objects is intact:
                storage.start("backup verify").summary()
            storage.expire_locks()
            storage.start(*command).wait(status)
            if objects is damaged:
                storage.start("backup create", *source.urls("--from")).summary()
            clear(target)
            storage.start("restore", *target.urls("--to")).summary()
            contents.assert_same(contents.read(target.connect()), expected, f"{command[0]}: {what}")

    check(intact, 0, "backup create", *source.urls("--from"), "--full")
    check(intact, 0, "backup prune", "--keep", "1")
    check(damaged, 1, "backup verify")


def check_load(target: Cluster, command: list, expected: contents.Contents, users: list[bytes]) -> None:
    """Every second run loses its checkpoint, as it would in a new pod."""
    stage = target.stage

    def start(relay: Relay) -> subprocess.Popen:
        replace(target)
        return Subcommand(stage, *command, "--to", relay.url).process

    for number, what in enumerate(kills(stage, target.nodes[0].port, start)):
        elsewhere = ["--state-dir", server.new_folder(stage)] if number % 2 else []
        Subcommand(stage, *command, *target.urls("--to"), *elsewhere).summary()
        contents.assert_same(contents.read(target.connect(-1)), expected, what)
        assert target.connect()("ACL", "USERS") == users, f"{what} has left out a user"


def kill_restore(stage: Stage) -> None:
    source = Cluster(stage, 1)
    connection = source.connect()
    fill(connection)
    data.write_settings(connection)
    backup(source).summary()
    check_load(new_cluster(stage), ["restore", stage.repository], contents.read(connection), connection("ACL", "USERS"))


def kill_import(stage: Stage) -> None:
    source, target = sources.Server(stage, real_servers.REDIS_7, "--appendonly", "yes"), new_cluster(stage)
    fill(source.connection)
    source("SAVE")
    for name in ("dump.rdb", "appendonlydir"):
        check_load(target, ["import", source.folder / name], source.read(), [b"default"])


def kill_migrate(stage: Stage) -> None:
    """A second `migrate` may refuse a target that has keys. `compare` must notice that they are incomplete."""
    source, target = sources.Server(stage), new_cluster(stage)
    fill(source.connection)

    def run(tool: str, url: str, *options: str) -> Subcommand:
        return Subcommand(stage, tool, "--from", source.url(), "--to", url, *options)

    def start(relay: Relay) -> subprocess.Popen:
        clear(target)
        return run("migrate", relay.url).process

    for what in kills(stage, target.nodes[0].port, start):
        change(source.connection)
        if run("migrate", target.url()).process.wait(300) != 0:
            run("compare", target.url()).wait(1)
            run("migrate", target.url(), "--mirror").summary()
        contents.assert_same(contents.read(target.connect(-1)), source.read(), what)

    source("RPOP", "long")
    for _ in kills(stage, target.nodes[0].port, lambda relay: run("compare", relay.url).process, status=1):
        expect(run("compare", target.url()).summary(1), different=1, missing=0, extra=0)


def kill_export(stage: Stage) -> None:
    """A node runs only two exports at a time, so it must end those whose clients have died."""
    source, file = new_cluster(stage), stage.path("export.rdb")
    connection, port = source.connect(), source.nodes[0].port
    fill(connection)

    def export(port: int) -> subprocess.Popen:
        return stage.spawn(["redis-cli", "-h", "127.0.0.1", "-p", port, "--rdb", file], stderr=subprocess.DEVNULL)

    for what in kills(stage, port, lambda relay: export(relay.port)):
        change(connection)
        assert export(port).wait(300) == 0, f"{what} has failed"
        contents.assert_same(real_servers.load(stage, real_servers.REDIS_7, file) or {}, contents.read(connection), what)


def kill_first_start(stage: Stage) -> None:
    """This import uses a private node, so a point is a share of the bytes that it writes to disk."""
    for share in shares(stage):
        folder, expected = first_start.leave_files(stage, strings=4000)
        flags = ["--dir", folder, "--bind", "127.0.0.1", "--dbfilename", "dump.rdb"]
        point = server.disk_use(folder) * (1 + 0.9 * share)
        node = server.Server(stage, *flags)
        node.wait_for("the import reaches its point", lambda folder=folder, point=point: server.disk_use(folder) > point)
        node.kill()
        node = server.Server(stage, *flags)
        contents.assert_same(append_only.read(node.connect()), expected, f"the start after a kill at {share:.1%} with BACKUPS_SEED={SEED}")
        node.kill()


SCENARIOS = [kill_create, kill_in_bucket, kill_restore, kill_import, kill_migrate, kill_export, kill_first_start]
