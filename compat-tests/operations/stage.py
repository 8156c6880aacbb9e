"""The directory, ports and processes of one scenario."""

import itertools
import os
import subprocess
import threading
from contextlib import ExitStack
from pathlib import Path

from operations import panics
from operations.launcher import Process
from operations.nodes import free_ports

# A port stays reserved for the whole run, because a node that a scenario has killed needs it again.
reserved: set[int] = set()
reserving = threading.Lock()


class Skipped(Exception):
    """This machine lacks something that the scenario needs."""


class Stage(ExitStack):
    """Kills the scenario's processes when it is closed, and then fails if any of them logged a panic."""

    def __init__(self, binary: str, folder: Path, is_short: bool):
        super().__init__()
        self.binary, self.folder, self.is_short = binary, folder, is_short
        self.numbers = itertools.count()
        self.repository = folder / "repository"
        folder.mkdir()
        self.callback(panics.check, folder)

    def path(self, name: str) -> Path:
        """Returns a path that has not been used yet."""
        return self.folder / f"{next(self.numbers)}-{name}"

    def port(self) -> int:
        with reserving:
            while (port := free_ports(1)[0]) in reserved:
                pass
            reserved.add(port)
        return port

    def spawn(self, command: list, environment: dict[str, str] | None = None, **options) -> Process:
        """The process inherits only PATH, so it cannot pick up the caller's passwords, proxies or cloud credentials."""
        environment = {"PATH": os.environ["PATH"]} | (environment or {})
        process = Process(command, cwd=self.folder, env=environment, **options)
        self.callback(process.end)
        return process

    def run(self, command: list, environment: dict[str, str] | None = None, status: int = 0) -> str:
        """Runs a program to its end, checks its exit status, and returns all its output."""
        process = self.spawn(command, environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        output = process.communicate(timeout=300)[0].decode(errors="replace")
        assert process.returncode == status, f"{command} exited with {process.returncode} instead of {status}: {output[-2000:]}"
        return output
