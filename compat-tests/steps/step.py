"""The description of a step, and the conditions under which it can run."""

import os
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path

# Returns the reason why a step cannot run here, or None if it can.
Requirement = Callable[[], str | None]

# That folder is not part of the repository, so even CI may skip the tests that read it.
NO_SHARED_FOLDER = "../shared does not exist"

# Cargo builds the server with any integration test, and this is the smallest one. Building the server alone would give
# the dependencies other features, and compile them again.
SERVER_TARGETS = ("--test=tail",)


class Tier(IntEnum):
    """Each tier includes the ones before it."""

    QUICK = 1
    DEFAULT = 2
    FULL = 3
    RELEASE = 4

    def __str__(self) -> str:
        return self.name.lower()


@dataclass(frozen=True)
class Step:
    name: str
    tier: Tier
    # Bash runs it at the top of the repository.
    command: str
    # Earlier steps that must succeed first. Selecting this step selects them too.
    needs: tuple[str, ...] = ("build",)
    # Cargo's options for the programs that the step runs, if it needs the step `build`.
    targets: tuple[str, ...] = SERVER_TARGETS
    requires: Requirement | None = None
    # The time limit. It only catches hangs, so it is several times the usual duration.
    minutes: float = 10
    # Temporary files go to /dev/shm, which saves a fifth of the time of tests that start many nodes.
    in_memory: bool = False
    # The step does not depend on real time, so it continues beside later stages whenever a core is idle.
    in_idle_time: bool = False
    # The steps of a stage that share a lane run one after another.
    lane: str = ""
    # As root, the step gets its own loopback network, so that its ports cannot collide with those of another lane.
    is_isolated: bool = False
    # Git's patterns for the files of a rehearsal (see rehearsals.py).
    files: tuple[str, ...] = ()
    # The step stays in the terminal's process group, so that sudo can ask for a password.
    may_prompt: bool = False


def root() -> str | None:
    return None if os.geteuid() == 0 else "it needs root"


def shared_folder() -> str | None:
    return None if (Path(__file__).resolve().parents[3] / "shared").is_dir() else NO_SHARED_FOLDER


def tool(command: str, problem: str, prints: str = "") -> Requirement:
    """Requires that a command succeeds and prints some text. `problem` says what is missing and how to get it."""

    def check() -> str | None:
        words = command.split()
        found = shutil.which(words[0]) and subprocess.run(words, capture_output=True, text=True, check=False)
        return None if found and found.returncode == 0 and prints in found.stdout else problem

    return check


def commit(name: str) -> Requirement:
    return tool(f"git cat-file -e {name}^{{commit}}", f"commit {name} is missing; run: git fetch --unshallow")
