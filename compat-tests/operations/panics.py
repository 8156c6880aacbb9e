"""Finds panics in logs. A node survives most panics, so a test's other checks may not notice one."""

import os
from pathlib import Path


def check(folder: Path | str) -> None:
    """Raises an error if any log below a folder reports a panic. Call it after the nodes have been stopped."""
    found = []
    for parent, folders, names in os.walk(folder):
        # The store's write-ahead log has the same extension.
        if "objects" in folders:
            folders.remove("objects")
        for log in (Path(parent, name) for name in names if name.endswith(".log")):
            found += [f"{log}: {line}" for line in log.read_text(errors="replace").splitlines() if "panicked" in line]
    if found:
        raise RuntimeError("\n".join(["a node panicked:", *found[:10]]))
