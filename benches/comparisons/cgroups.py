"""Limits the memory of a server, including its page cache, with cgroup v1 or v2. It needs root."""

import atexit
import tempfile
from collections.abc import Sequence
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")


def parent() -> Path:
    """Returns the cgroup closest to this process whose children can have a memory limit."""
    entries = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    paths = {controller: Path(path.lstrip("/")) for _, controllers, path in entries for controller in controllers.split(",")}
    if "memory" in paths:
        return ROOT / "memory" / paths["memory"]
    # In v2, only the root can both contain processes and pass a controller on to its children.
    own = paths.get("", Path())
    for group in (own, *own.parents):
        if "memory" in (ROOT / group / "cgroup.subtree_control").read_text().split():
            return ROOT / group
    raise OSError("no cgroup has the memory controller")


def limited(limit_bytes: int, command: Sequence[str]) -> list[str]:
    """Returns a command that runs `command` in a new cgroup without swap. The cgroup is removed when this process exits."""
    try:
        group = Path(tempfile.mkdtemp(prefix="dynamis-versus-", dir=parent()))
        atexit.register(group.rmdir)
        is_v2 = (group / "memory.max").exists()
        limit, swap = ("memory.max", "memory.swap.max") if is_v2 else ("memory.limit_in_bytes", "memory.swappiness")
        (group / limit).write_text(str(limit_bytes))
        if (group / swap).exists():
            (group / swap).write_text("0")
    except OSError as error:
        raise RuntimeError(f"could not limit a server's memory: {error}; run this as root, outside a container") from error
    return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs"), *command]
