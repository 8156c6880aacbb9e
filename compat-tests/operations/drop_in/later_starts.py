"""Starts a node again after Redis has used the same directory."""

import os
import shutil
from pathlib import Path

from operations.backups import real_servers
from operations.backups.data import LIBRARY
from operations.drop_in.server import Server, fingerprints, new_folder
from operations.stage import Stage


def run_redis(stage: Stage, folder: Path, append_only: str, *requests: tuple) -> None:
    process, redis = real_servers.start_in(stage, real_servers.REDIS_7, folder, stage.port(), "--appendonly", append_only)
    assert redis
    redis.pipeline([*requests, ("SAVE",)])
    process.terminate()
    process.wait(60)


def ask_node(stage: Stage, folder: Path, append_only: str, *requests: tuple) -> list:
    server = Server(stage, "--dir", folder, "--appendonly", append_only)
    replies = server.connect().pipeline(requests)
    server.stop()
    return replies


def newer_redis_data(stage: Stage) -> None:
    for append_only, name in [("no", "dump.rdb"), ("yes", "appendonlydir")][: 1 if stage.is_short else 2]:
        folder = new_folder(stage)
        run_redis(stage, folder, append_only, ("SET", "key", "old"))
        assert ask_node(stage, folder, append_only, ("GETSET", "key", "trial")) == [b"old"]
        # Neither another path nor a later file time means that the data has changed.
        folder = folder.rename(stage.path("moved"))
        (folder / "dump.rdb").touch()
        assert ask_node(stage, folder, append_only, ("GET", "key")) == [b"trial"]

        run_redis(stage, folder, append_only, ("SET", "key", "new"))
        before = fingerprints(folder.rglob("*"))
        for flags in (["--appendonly", append_only], []):
            assert name in Server(stage, "--dir", folder, *flags).refusal()
        assert fingerprints(folder.rglob("*")) == before, "a refused start changed the directory"

        # Both remedies in the message work.
        empty = new_folder(stage)
        shutil.move(folder / name, empty)
        assert ask_node(stage, empty, append_only, ("GET", "key")) == [b"new"]
        assert ask_node(stage, folder, append_only, ("GET", "key")) == [b"trial"]


def dump_after_empty_start(stage: Stage) -> None:
    """The node's own export does not stop it, but a dump of Redis does."""
    folder = new_folder(stage)
    server = Server(stage, "--dir", folder, "--appendonly", "no")
    server.connect()("SET", "key", "trial")
    stage.run(["redis-cli", "-h", "127.0.0.1", "-p", server.port, "--rdb", folder / "dump.rdb"])
    server.stop()
    assert ask_node(stage, folder, "no", ("GET", "key")) == [b"trial"]
    run_redis(stage, folder, "no", ("SET", "key", "new"))
    assert "dump.rdb" in Server(stage, "--dir", folder, "--appendonly", "no").refusal()

    # The file's time matters only in a directory of 0.3, which has no record of its first start.
    os.utime(folder / "dump.rdb", (1, 1))
    assert "dump.rdb" in Server(stage, "--dir", folder, "--appendonly", "no").refusal()
    (folder / "redis-origin").unlink()
    assert ask_node(stage, folder, "no", ("GET", "key")) == [b"trial"]
    run_redis(stage, folder, "no")
    assert "dump.rdb" in Server(stage, "--dir", folder, "--appendonly", "no").refusal()


def newer_data_after_crash(stage: Stage) -> None:
    """An interrupted import must not bring back what Redis has deleted since."""
    folder = new_folder(stage)
    run_redis(stage, folder, "no", ("SET", "deleted", 1), ("FUNCTION", "LOAD", LIBRARY % "hello"))
    ask_node(stage, folder, "no")
    # This is the state after a crash just before the end of the import.
    (folder / "redis-import").mkdir()
    run_redis(stage, folder, "no", ("RENAME", "deleted", "added"), ("FUNCTION", "FLUSH"))
    assert ask_node(stage, folder, "no", ("KEYS", "*"), ("FUNCTION", "LIST")) == [[b"added"], []]


SCENARIOS = [newer_redis_data, dump_after_empty_start, newer_data_after_crash]
