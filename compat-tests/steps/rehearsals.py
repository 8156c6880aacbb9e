"""Remembers the files with which each rehearsal last passed, so that CI repeats it only after they have changed.

The record is committed. It holds digests instead of a commit, so it needs no history and misses no change.
"""

import hashlib
import json
import subprocess
import threading
from pathlib import Path

from steps.step import Step

RECORD = Path("compat-tests/steps/rehearsed.json")
writing = threading.Lock()


def digest(step: Step) -> str | None:
    """Returns None outside a Git repository, and if a pattern matches no file."""
    command = ["git", "ls-files", "-z", "--error-unmatch", "--", *step.files]
    listed = subprocess.run(command, capture_output=True, text=True, check=False)
    if listed.returncode != 0:
        return None
    total = hashlib.sha256()
    for path in filter(Path.is_file, map(Path, listed.stdout.split("\0"))):
        total.update(f"{path}\0".encode() + hashlib.sha256(path.read_bytes()).digest())
    return total.hexdigest()[:16]


def is_due(step: Step) -> bool:
    current = digest(step)
    return current is None or json.loads(RECORD.read_text()).get(step.name) != current


def record(step: Step) -> None:
    """Notes that a step has passed, if it is a rehearsal."""
    with writing:
        if step.files and (current := digest(step)):
            digests = json.loads(RECORD.read_text()) | {step.name: current}
            RECORD.write_text(json.dumps(digests, indent=2, sort_keys=True) + "\n")
