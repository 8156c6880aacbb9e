"""Starts the servers of all Python tests and benchmarks. `nodes` adds the flags of a node on loopback."""

import os
import signal
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Any

# A command with this prefix is killed when the thread that started it exits, even if the script gets SIGKILL.
DIES_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL", "--")


class Process(subprocess.Popen[bytes]):
    """The constructor does not wait for the program. With `log`, it appends all of the program's output to that file."""

    def __init__(self, command: Iterable[object], log: Path | str | None = None, **options: Any) -> None:
        self.command, self.log = list(map(str, command)), Path(log or os.devnull)
        with self.log.open("ab") as file:
            output = {"stdout": file, "stderr": file} if log else {}
            super().__init__(self.command, **{"stdin": subprocess.DEVNULL, **output, **options})

    def messages(self) -> str:
        return self.log.read_text(errors="replace")

    def end(self, how: signal.Signals = signal.SIGKILL, seconds: float | None = None) -> int:
        """Sends a signal unless the process has already exited, and waits for its exit status."""
        self.send_signal(how)
        return self.wait(seconds)
