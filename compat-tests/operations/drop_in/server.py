"""A single node that is started as Redis would be: with a file and flags, and without seeds."""

import hashlib
import os
import signal
from contextlib import suppress
from pathlib import Path

from operations.client import Connection
from operations.lab import wait_until
from operations.stage import Stage


class Server:
    """The constructor starts the process and does not wait for it. Without `port`, a flag gives it a free one."""

    def __init__(self, stage: Stage, *arguments, port: int | None = None):
        self.port = port or stage.port()
        flags = [] if port else ["--port", self.port]
        self.process = stage.spawn([stage.binary, *arguments, *flags], log=stage.path("server.log"))

    def messages(self) -> str:
        return self.process.messages()

    def wait_for(self, what: str, condition) -> None:
        """Waits for a condition that must arise while the node is running."""
        wait_until(what, lambda: self.process.poll() is not None or condition(), 180)
        assert self.process.poll() is None, f"the node exited with {self.process.returncode}: {self.messages()[-2000:]}"

    def connect(self, password: str = "") -> Connection:
        """Waits until the node serves clients."""
        self.wait_for("the node serves", lambda: Connection(self.port, password=password)("DBSIZE") >= 0)
        return Connection(self.port, password=password)

    def is_listening(self) -> bool:
        try:
            Connection(self.port)
        except ConnectionRefusedError:
            return False
        return True

    def refusal(self) -> str:
        """Waits until the node has refused to start, and returns all its output."""
        wait_until("the node exits", lambda: self.process.poll() is not None or self.is_listening(), 180)
        assert self.process.poll() in (1, 2), f"the node did not refuse to start: {self.messages()[-2000:]}"
        return self.messages()

    def stop(self) -> None:
        assert self.process.end(signal.SIGTERM, 60) == 0, f"the node exited with {self.process.returncode}: {self.messages()[-2000:]}"

    def kill(self) -> None:
        self.process.end()


def new_folder(stage: Stage, name: str = "dir") -> Path:
    folder = stage.path(name)
    folder.mkdir()
    return folder


def disk_use(folder: Path | str) -> int:
    """Counts allocated bytes as `du` does, in a folder whose files come and go."""
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):
                total += os.lstat(os.path.join(parent, name)).st_blocks * 512
    return total


def fingerprints(files) -> dict[Path, tuple[str, int]]:
    return {file: (hashlib.sha256(file.read_bytes()).hexdigest(), file.stat().st_mtime_ns) for file in files if file.is_file()}
