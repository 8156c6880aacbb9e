"""Starts a node from a stock redis.conf, in a directory that a real Redis has left behind."""

import os
import re
import shutil
from pathlib import Path

from operations import conda, packages
from operations.backups import contents, real_servers
from operations.client import Connection
from operations.drop_in import append_only, mixed_load
from operations.drop_in.server import Server, disk_use, fingerprints, new_folder
from operations.stage import Skipped, Stage

UNIT_FLAGS = ("--supervised", "systemd", "--daemonize", "no")


def debian_file() -> Path:
    installed = Path("/etc/redis/redis.conf")
    if os.access(installed, os.R_OK):
        return installed
    packages.fetch("redis-server")
    return packages.FOLDER / "etc/redis/redis.conf"


def start_stock(stage: Stage, file: Path, folder: Path, *flags) -> Server:
    # The installed file may have been edited, and a test must not listen on a public address.
    if re.findall(r"(?m)^bind .*", file.read_text()) != ["bind 127.0.0.1 -::1"]:
        raise Skipped(f"{file} does not bind to loopback only")
    return Server(stage, file, *UNIT_FLAGS, "--dir", folder, *flags)


def leave_files(stage: Stage, *settings, strings: int = 0, server: str = real_servers.REDIS_7) -> tuple[Path, contents.Contents]:
    """Returns the directory of a stopped Redis, and its data. If it has an append-only file, that is newer than the dump."""
    folder = new_folder(stage)
    process, redis = real_servers.start(stage, server, None, "--dir", folder, *settings)
    mixed_load.run(redis, 100, 0)
    redis.pipeline(("SET", f"bulk:{number}", os.urandom(2000)) for number in range(strings))
    redis.pipeline([("SET", "doomed", "value"), ("SAVE",)])
    has_aof = redis("CONFIG", "GET", "appendonly")[1] == b"yes"
    if has_aof:
        redis("SET", "after the dump", "value")
    left = append_only.read(redis)
    process.terminate()
    process.wait(60)
    # Redis's own replay loses details, such as the number of entries that a consumer group has read.
    return folder, reload(stage, server, folder, *settings) if has_aof else left


def reload(stage: Stage, server: str, folder: Path, *settings) -> contents.Contents:
    copy = shutil.copytree(folder, stage.path("copy"))
    return append_only.read(real_servers.start(stage, server, None, "--dir", copy, *settings)[1])


def assert_imports_once(start, folder: Path, expected: contents.Contents) -> str:
    """Returns the log of the first start."""
    before = fingerprints(folder.rglob("*"))
    first = start()
    connection = first.connect()
    contents.assert_same(append_only.read(connection), expected, "the first start")
    assert connection("DEL", "doomed") == 1
    first.stop()
    second = start()
    remaining = {key: entry for key, entry in expected.items() if key != (0, b"doomed")}
    contents.assert_same(append_only.read(second.connect()), remaining, "the second start")
    second.kill()
    assert fingerprints(before) == before, "the node changed Redis's files"
    return first.messages()


def stock_file(stage: Stage) -> None:
    folder, expected = leave_files(stage)
    log = assert_imports_once(lambda: start_stock(stage, debian_file(), folder), folder, expected)
    notices = [line for line in log.splitlines() if re.search("daemonize|pidfile|rdbcompression", line)]
    assert len(notices) == 1, f"expected one notice about the ignored directives: {log}"
    listed = set(re.findall(r"[\w-]+", notices[0]))
    assert {"daemonize", "supervised", "pidfile", "logfile", "rdbcompression", "hz"} <= listed, notices[0]
    assert not {"bind", "appendfsync", "tcp-keepalive"} & listed, notices[0]


def stock_file_with_aof(stage: Stage) -> None:
    folder, expected = leave_files(stage, "--appendonly", "yes")
    assert (0, b"after the dump") in expected
    assert_imports_once(lambda: start_stock(stage, debian_file(), folder, "--appendonly", "yes"), folder, expected)


def newer_stock_files(stage: Stage) -> str:
    found = []
    for server, package in real_servers.PACKAGES.items():
        prefix = conda.install(package).parent
        for file in [*prefix.rglob("redis.conf"), *prefix.rglob("valkey.conf")]:
            folder, expected = leave_files(stage, server=server)
            assert_imports_once(lambda file=file, folder=folder: start_stock(stage, file, folder), folder, expected)
            found.append(server)
    assert found, "no package has a stock file"
    return f"the packages with a stock file: {', '.join(found)}"


def named_files(stage: Stage) -> None:
    """Flags select the files without a redis.conf."""
    names = ["--dbfilename", "other.rdb", "--appenddirname", "logs", "--appendfilename", "other.aof"]
    for mode in ("yes", "no"):
        folder, _ = leave_files(stage, *names, "--appendonly", "yes")
        expected = reload(stage, real_servers.REDIS_7, folder, *names, "--appendonly", mode)
        flags = ["--dir", folder, *names, "--appendonly", mode]
        assert_imports_once(lambda flags=flags: Server(stage, *flags), folder, expected)


def without_flags(stage: Stage) -> None:
    """Redis loads dump.rdb without any flag. A file that the flags do not select must not lead to an empty node either."""
    folder, expected = leave_files(stage)
    for flags in (["--appendonly", "yes"], ["--dbfilename", "other.rdb"]):
        assert "dump.rdb" in Server(stage, "--dir", folder, *flags).refusal()
    assert_imports_once(lambda: Server(stage, "--dir", folder), folder, expected)

    used = new_folder(stage)
    server = Server(stage, "--dir", used)
    server.connect()
    server.stop()
    shutil.copyfile(folder / "dump.rdb", used / "dump.rdb")
    assert "dump.rdb" in Server(stage, "--dir", used).refusal()

    # The dump is older than the append-only file.
    folder, _ = leave_files(stage, "--appendonly", "yes")
    assert "appendonlydir" in Server(stage, "--dir", folder).refusal()


def crash_and_restart(stage: Stage, mode: str) -> None:
    folder, expected = leave_files(stage, "--appendonly", mode, strings=20_000)
    before, size = fingerprints(folder.rglob("*")), disk_use(folder)
    server = start_stock(stage, debian_file(), folder, "--appendonly", mode)
    server.wait_for("a part of the data is imported", lambda: disk_use(folder) > size + 5 * 2**20)
    assert not server.is_listening(), "the port was open when only a part of the data had been written"
    server.kill()

    server = start_stock(stage, debian_file(), folder, "--appendonly", mode)
    server.wait_for("the port is open", server.is_listening)
    sample = [key for database, key in expected if database == 0][::100]
    assert Connection(server.port)("EXISTS", *sample) == len(sample), "the first client found only a part of the data"
    contents.assert_same(append_only.read(server.connect()), expected, f"the start after a crash, with appendonly {mode}")
    assert fingerprints(before) == before, "the node changed Redis's files"
    server.kill()


def killed_import(stage: Stage) -> None:
    crash_and_restart(stage, "no")
    crash_and_restart(stage, "yes")


def refused_starts(stage: Stage) -> None:
    folder, expected = leave_files(stage)
    dump, port = folder / "dump.rdb", stage.port()
    intact = dump.read_bytes()
    flags = ["--dir", folder, "--port", port, "--bind", "127.0.0.1", "--seeds", f"127.0.0.1:{port + 10000}"]
    error = Server(stage, debian_file(), *flags, port=port).refusal()
    assert "import" in error and "dump.rdb" in error, error

    # The second attempt must not take the first one's directory for a finished import.
    dump.write_bytes(intact[:-20])
    for _ in range(2):
        error = start_stock(stage, debian_file(), folder).refusal()
        assert "dump.rdb" in error, error
    assert dump.read_bytes() == intact[:-20]
    dump.write_bytes(intact)
    contents.assert_same(append_only.read(start_stock(stage, debian_file(), folder).connect()), expected, "the start with the repaired dump")

    folder = new_folder(stage)
    _, redis = real_servers.start(stage, real_servers.REDIS_7, None, "--dir", folder, "--databases", 32)
    redis.pipeline([("SET", "storable", 1), ("SELECT", 20), ("SET", "beyond", 1), ("SAVE",)])
    error = start_stock(stage, debian_file(), folder).refusal()
    assert "dump.rdb" in error and re.search(r"\b20\b", error), error


SCENARIOS = [stock_file, stock_file_with_aof, newer_stock_files, named_files, without_flags, killed_import, refused_starts]
