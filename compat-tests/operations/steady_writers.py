"""Runs the writers in clients/sentinel/, and finds their lost writes and their pauses."""

import os
import subprocess
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

from operations.client import Client
from operations.job_libraries import HERE, PYTHON, kill_group

PROGRAMS = {"redis-py": [*PYTHON, "writer.py"], "ioredis": ["node", "writer.mjs"], "node-redis": ["node", "writer.mjs"]}
KEYS_PER_READ = 200


class Writer:
    """A client that writes a new key every 20 ms. `prefix` is the command that runs it on its machine."""

    def __init__(self, name: str, folder: Path, stack: ExitStack, environment: dict[str, str], prefix: list[str]):
        self.name, self.journal, self.log = name, folder / f"{name}.journal", folder / f"{name}.log"
        with self.journal.open("wb") as journal, self.log.open("wb") as log:
            options = {"cwd": HERE / "clients/sentinel", "env": os.environ | environment, "process_group": 0}
            self.process = subprocess.Popen([*prefix, *PROGRAMS[name], name], stdout=journal, stderr=log, **options)
        stack.callback(kill_group, self.process)

    def acknowledged(self) -> dict[str, float]:
        """The time of each acknowledged write, by its key."""
        if self.process.poll() is not None:
            raise RuntimeError(f"{self.name} exited: {self.log.read_text()[-2000:]}")
        lines = map(str.split, self.journal.read_text().split("\n")[:-1])
        return {f"{self.name}:{number}": float(time) for time, number in lines}

    def works_since(self, moment: float) -> bool:
        return any(time > moment for time in self.acknowledged().values())

    def verify(self, client: Client) -> tuple[list[float], list[float]]:
        """Returns the times of the acknowledged writes that the server has kept, and of those that it has lost."""
        writes, kept, lost = list(self.acknowledged().items()), [], []
        for start in range(0, len(writes), KEYS_PER_READ):
            keys, times = zip(*writes[start : start + KEYS_PER_READ], strict=True)
            for time, value in zip(times, client("MGET", *keys), strict=True):
                (lost if value is None else kept).append(time)
        return kept, lost


def longest_pause(times: list[float], start: float, end: float) -> float:
    """The longest interval without a write between two moments."""
    return max(later - earlier for earlier, later in pairwise([start, *(time for time in times if start < time < end), end]))
