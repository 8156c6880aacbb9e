"""The description of a step, and the conditions under which it can run."""

import os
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

    def __str__(self) -> str:
        return self.name.lower()


@dataclass(frozen=True)
class Step:
    name: str
    tier: Tier
    # Bash runs it at the top of the repository.
    command: str
    # Earlier steps that must succeed first. Selecting this step selects them too.
    needs: tuple[str, ...] = ("install", "build")
    # Cargo's options for the programs that the step runs, if it needs the step `build`.
    targets: tuple[str, ...] = SERVER_TARGETS
    requires: Requirement | None = None
    # The time limit. It only catches hangs, so it is several times the usual duration.
    minutes: float = 10
    # Temporary files go to /dev/shm, which saves a fifth of the time of tests that start many nodes.
    in_memory: bool = False
    # The step does not depend on real time, so it continues beside later stages whenever a core is idle.
    in_idle_time: bool = False
    # The step stays in the terminal's process group, so that sudo can ask for a password.
    may_prompt: bool = False


def root() -> str | None:
    return None if os.geteuid() == 0 else "it needs root"


def shared_folder() -> str | None:
    return None if (Path(__file__).resolve().parents[3] / "shared").is_dir() else NO_SHARED_FOLDER


def commit(name: str) -> Requirement:
    def check() -> str | None:
        found = subprocess.run(["git", "cat-file", "-e", f"{name}^{{commit}}"], capture_output=True, check=False)
        return None if found.returncode == 0 else f"commit {name} is missing; run: git fetch --unshallow"

    return check
