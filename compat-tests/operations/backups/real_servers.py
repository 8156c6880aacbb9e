"""Real Redis and Valkey servers, which decide what an RDB file contains."""

import shutil
import subprocess
from pathlib import Path

from operations import conda
from operations.backups import contents
from operations.client import Connection
from operations.lab import wait_until
from operations.stage import Stage

REDIS_7, REDIS_8, VALKEY = "Redis 7.0", "Redis 8.8", "Valkey 9.1"
PACKAGES = {REDIS_8: "redis-server", VALKEY: "valkey-server"}


def start(stage: Stage, server: str, file: Path | None = None, *settings) -> tuple[subprocess.Popen, Connection | None]:
    """Returns no connection if the server refuses the file."""
    folder, port = stage.path("redis"), stage.port()
    folder.mkdir()
    if file:
        shutil.copyfile(file, folder / "dump.rdb")
    return start_in(stage, server, folder, port, *settings)


def start_in(stage: Stage, server: str, folder: Path, port: int, *settings) -> tuple[subprocess.Popen, Connection | None]:
    """Starts a server in an existing directory, as for a restart."""
    # Debian's redis-tools has the server as redis-check-rdb, which behaves according to the name that it is called by.
    program = shutil.which("redis-check-rdb") if server == REDIS_7 else conda.install(PACKAGES[server]) / PACKAGES[server]
    command = ["redis-server", "--bind", "127.0.0.1", "--port", port, "--dir", folder, "--save", "", "--logfile", "log", *settings]
    process = stage.spawn(command, executable=program, stdout=subprocess.DEVNULL)
    wait_until(f"{server} has started", lambda: process.poll() is not None or Connection(port)("PING") == "PONG")
    return process, Connection(port) if process.poll() is None else None


def load(stage: Stage, server: str, file: Path) -> contents.Contents | None:
    """Returns what the server holds after loading the file, or None if it refuses the file."""
    process, connection = start(stage, server, file)
    loaded = connection and contents.read(connection, siblings=False)
    process.kill()
    return loaded


def assert_loads(stage: Stage, file: Path, expected: contents.Contents, what: str) -> None:
    servers = [REDIS_7] if stage.is_short else [REDIS_7, REDIS_8, VALKEY]
    for server in servers if contents.is_for_redis_7(expected) else [REDIS_8]:
        loaded = load(stage, server, file)
        assert loaded is not None, f"{server} refuses {what} ({file})"
        contents.assert_same(loaded, expected, f"{what} in {server}")
