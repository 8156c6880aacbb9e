"""Chains of incremental backups: their size, their age in INFO, and their contents after pruning."""

import os
import random
import time
from pathlib import Path

from operations.backups import contents, data
from operations.backups.contents import Entry
from operations.backups.subcommands import backup, expect, manage, restore
from operations.client import Connection
from operations.cluster import Cluster
from operations.lab import wait_until
from operations.stage import Stage

CHAIN_STEPS = 14


def repository_bytes(stage: Stage) -> int:
    return sum(file.stat().st_size for file in stage.repository.rglob("*") if file.is_file())


def data_files(stage: Stage) -> set[Path]:
    return set(stage.repository.glob("data/*/*"))


def increment_size(stage: Stage) -> str:
    keys = 30_000
    cluster = Cluster(stage, 3)
    connection = cluster.connect()
    data.write_strings(connection, keys)
    full = backup(cluster).summary()
    full_bytes = repository_bytes(stage)
    connection.pipeline(("SET", f"string:{number}", random.randbytes(data.VALUE_BYTES)) for number in range(0, keys, 100))
    increment = backup(cluster).summary()
    expect(increment, kind="incremental", keys=keys, keys_written=keys // 100, keys_deleted=0)
    share = (repository_bytes(stage) - full_bytes) / full_bytes
    assert share <= 0.03 and increment["bytes_written"] <= 0.03 * full["bytes_written"], f"{share:.1%}: {increment} after {full}"
    expect(backup(cluster).summary(), kind="incremental", keys_written=0)
    return f"the increment is {share:.1%} of the full backup"


def backup_age(stage: Stage) -> None:
    cluster = Cluster(stage, 3)

    def ages() -> list[int]:
        return [int(cluster.connect(index).info()["last_backup_age_s"]) for index in range(3)]

    assert ages() == [-1] * 3
    cluster.connect()("SET", "key", "value")
    started = time.time()
    backup(cluster).summary()
    wait_until("every node reports an age of 5 seconds", lambda: min(ages()) >= 5)
    cluster.close()
    cluster.start(0, 1, 2)
    cluster.wait_until_healthy()
    assert all(5 <= age <= time.time() - started + 2 for age in ages()), f"after a restart: {ages()}"
    started = time.time()
    backup(cluster).summary()
    wait_until("every node reports the new backup", lambda: all(0 <= age <= time.time() - started + 2 for age in ages()))


def change(connection: Connection, model: contents.Contents, generator: random.Random) -> None:
    """Applies one random write to the cluster and to the model."""
    database, key = place = generator.randrange(3), b"key:%d" % generator.randrange(150)
    value, old = generator.randbytes(40), model.get(place)
    connection("SELECT", database)
    action = generator.choices(["set", "hset", "del", "expire", "flush"], [40, 30, 20, 10, 0.3])[0]
    if action == "hset" and (old is None or old.type == "hash"):
        field, old = b"%d" % generator.randrange(4), old or Entry("hash", {})
        connection("HSET", key, field, value)
        model[place] = old._replace(value=old.value | {field: value})
    elif action == "expire" and old:
        model[place] = old._replace(deadline=data.YEAR_2100_MS + generator.randrange(1000))
        connection("PEXPIREAT", key, model[place].deadline)
    elif action == "del":
        connection("DEL", key)
        model.pop(place, None)
    elif action == "flush":
        connection("FLUSHDB")
        for flushed in [each for each in model if each[0] == database]:
            del model[flushed]
    else:
        connection("SET", key, value)
        model[place] = Entry("string", value)


def prune(stage: Stage, backups: dict[str, contents.Contents], keep: int) -> None:
    dropped = list(backups)[:-keep]
    expect(manage(stage, "prune", "--keep", keep).summary(), backups_deleted=len(dropped))
    for name in dropped:
        del backups[name]
    manifests = "".join(file.read_text() for file in stage.repository.glob("backups/*.toml"))
    unused = [file for file in data_files(stage) if file.name.split(".")[0] not in manifests]
    assert not unused, f"prune has kept {unused}"


def chains(stage: Stage) -> str:
    seed = int(os.environ.get("BACKUPS_SEED", random.randrange(1 << 32)))
    generator = random.Random(seed)
    source, target = Cluster(stage, 1), Cluster(stage, 1)
    connection, model, backups, kinds = source.connect(), {}, {}, []

    def check(name: str) -> None:
        target.connect()("FLUSHALL")
        restore(target, "--id", name).summary()
        contents.assert_same(contents.read(target.connect()), backups[name], f"backup {name}")

    try:
        for step in range(CHAIN_STEPS):
            for _ in range(generator.choice([0, 10, 40, 80]) if step else 800):
                change(connection, model, generator)
            summary = backup(source, *["--full"] * (generator.random() < 0.15)).summary()
            expect(summary, keys=len(model))
            backups[summary["id"]] = dict(model)
            kinds.append(summary["kind"])
            if generator.random() < 0.4:
                prune(stage, backups, generator.randint(1, 4))
            assert [each["id"] for each in manage(stage, "list").summary()["backups"]] == list(backups)
            expect(manage(stage, "verify").summary(), backups=len(backups))
            check(generator.choice(list(backups)))
        # A last full backup leaves the whole chain for prune to delete.
        backups[backup(source, "--full").summary()["id"]] = dict(model)
        prune(stage, backups, 1)
        check(*backups)
        assert "incremental" in kinds
    except AssertionError as error:
        error.add_note(f"BACKUPS_SEED={seed} repeats this chain")
        raise
    return f"seed {seed}, {kinds.count('incremental')} increments"


SCENARIOS = [increment_size, backup_age, chains]
