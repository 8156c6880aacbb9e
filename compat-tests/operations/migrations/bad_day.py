"""Migrates with swapped sides, a dead node, an emptied target, and targets that accept less than Redis 8."""

import signal
import subprocess
from pathlib import Path

from operations.backups import real_servers
from operations.backups.subcommands import expect
from operations.cluster import Cluster
from operations.lab import wait_until
from operations.migrations import way_back
from operations.migrations.migration import READY, Migration, compare
from operations.migrations.sources import Server
from operations.stage import Skipped, Stage


def swapped_sides(stage: Stage) -> None:
    production, new = Server(stage), Cluster(stage, 1)
    production.connection.pipeline(("SET", number, number) for number in range(200))
    for trial_keys in 0, 19:
        new.connect().pipeline(("SET", f"trial:{number}", 1) for number in range(trial_keys))
        for options in (), ("--mirror",):
            message = way_back.migrate(new, production, *options).error()
            assert f":{new.nodes[0].port} has {trial_keys} keys" in message and f":{production.port} has 200" in message, message
            assert "swapped" in message and "--mirror" not in message, message
    assert production("DBSIZE") == 200
    migration = Migration(production, new, "--mirror")
    expect(migration.summary(), deleted=19)
    assert "has 200 keys" in migration.messages()
    migration = Migration(production, new, "--match", "typo*")
    expect(migration.summary(), written=0)
    assert "no key in" in migration.messages()


def emptied_target(stage: Stage) -> None:
    source, target = Server(stage), Cluster(stage, 1)
    migration = Migration(source, target, "--follow")
    migration.wait_until_ready()
    source.connection.pipeline([("SELECT", 3), *(("SET", number, number) for number in range(500)), ("SELECT", 0)])
    migration.run_until("the keys are copied", lambda: target.connect(0, 3)("DBSIZE") == 500)
    target.connect(0, 3)("FLUSHDB")
    migration.cut_over()
    assert target.connect(0, 3)("DBSIZE") == 500 and "has changed on the target" in migration.messages()


def dead_node(stage: Stage) -> None:
    source, target = Cluster(stage, 3), Server(stage)
    source.connect()("SET", "key", 1)
    source.kill(2)
    wait_until("the failure is noticed", lambda: source.nodes[0].info()["members_down"] == "1")
    migration = way_back.migrate(source, target, "--follow")
    migration.run_until("the operator is warned", lambda: "not possible now" in migration.messages())
    assert READY not in migration.messages() and f":{source.nodes[2].port + 10000} is down" in migration.messages()
    source.start(2)
    way_back.wait_until_ready(migration)
    way_back.cut_over(migration)
    assert target("GET", "key") == b"1"


def restricted_target(stage: Stage) -> None:
    """The target lacks CLIENT, loses its connections, and refuses one of two streams."""
    source, target = Cluster(stage, 1), Server(stage, real_servers.REDIS_7, "--rename-command", "CLIENT", "HIDDEN")
    source.connect().pipeline([("XADD", "jobs", "*", "a", 1), ("XADD", "events", "IDMP", "producer", 1, "*", "a", 1)])
    migration = way_back.migrate(source, target, "--follow", "--skip", "streams")
    way_back.wait_until_ready(migration)
    assert target("HIDDEN", "KILL", "TYPE", "normal")
    source.connect()("SET", "later", 1)
    migration.run_until("all keys are compared again", lambda: "may have been missed" in migration.messages())
    way_back.wait_until_ready(migration)
    expect(way_back.cut_over(migration), skipped=1)
    assert sorted(target("KEYS", "*")) == [b"jobs", b"later"]


def rounded_floats(stage: Stage) -> None:
    first, second = Cluster(stage, 1), Cluster(stage, 1)
    pairs = {
        "rounded": ('{"a":[27.303165983962586]}', '{"a":[27.303165983962582]}'),
        "float": ("[27.303165983962586]", "[27.30316598396]"),
        "integer": ("[9007199254740993]", "[9007199254740992]"),
        "string": ('["27.303165983962586"]', '["27.303165983962582"]'),
        "order": ('{"a":1.5,"b":1.5}', '{"b":1.5,"a":1.5}'),
    }
    for key, documents in pairs.items():
        for cluster, document in zip((first, second), documents, strict=True):
            cluster.connect()("JSON.SET", key, "$", document)
    expect(compare(stage, first.url(), second.url()).summary(1), different=len(pairs) - 1)


def first_process(stage: Stage) -> None:
    """In a container, the command is process 1."""
    container = ["unshare", "--pid", "--fork", "--kill-child"]
    if subprocess.run([*container, "true"], capture_output=True, check=False).returncode != 0:
        raise Skipped("a PID namespace needs root")
    urls = ["--from", Server(stage).url(), "--to", Cluster(stage, 1).url()]
    process = stage.spawn([*container, stage.binary, "migrate", *urls, "--follow"], stderr=subprocess.PIPE, text=True)
    assert any(READY in line for line in process.stderr)
    stage.run(["kill", "-TERM", Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().strip()])
    assert process.wait(30) == 128 + signal.SIGTERM


SCENARIOS = [swapped_sides, emptied_target, dead_node, restricted_target, rounded_floats, first_process]
