"""Tries the new release on a whole cluster and goes back, and checks that there is no way back after the confirmation."""

import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from operations.client import Refused
from operations.lab import wait_until
from operations.nodes import Node, wait_until_met


def check_confirmation_is_refused(node: Node) -> None:
    client = node.client()
    client.send("DYN.CONFIRMUPGRADE")
    reply = client.receive()
    assert isinstance(reply, Refused) and "older release" in str(reply), f"with old nodes, the confirmation returned {reply!r}"


def try_and_go_back(serving: list[Node], old: str, new: str, wait_for_load: Callable[[], None]) -> None:
    nodes = list(serving)

    def replace(node: Node, binary: str, *flags: str, how: signal.Signals = signal.SIGTERM) -> None:
        serving.remove(node)
        time.sleep(0.5)
        node.end(how)
        node.start(binary, *flags)
        wait_until_met(nodes)
        node.wait_until_ready()
        serving.append(node)

    # One node postpones the confirmation for all.
    replace(nodes[0], new, "--auto-confirm-upgrade", "no")
    check_confirmation_is_refused(nodes[0])
    for node in nodes[1:]:
        replace(node, new)
    wait_for_load()
    assert all(node.info()["upgrade_confirmed"] == "0" for node in nodes)
    print("all nodes have tried the new release", flush=True)
    replace(nodes[0], old)
    # The old release also has to recover from the log and the open transactions of the new one.
    replace(nodes[1], old, how=signal.SIGKILL)
    wait_for_load()
    for node in nodes[2:]:
        replace(node, old)
    print("all nodes have gone back", flush=True)


def check_old_node_is_refused(nodes: list[Node], newcomer: Node, old: str) -> None:
    """Waits for the confirmation, and starts the old release with an empty directory."""
    wait_until("the upgrade is confirmed", lambda: all(node.info().get("upgrade_confirmed") == "1" for node in nodes))
    newcomer.start(old)
    try:
        wait_until("the old node is refused", lambda: "has confirmed its upgrade" in nodes[0].log.read_text())
    finally:
        newcomer.kill()
    assert nodes[0].info()["members"] == str(len(nodes))


def check_directory_is_refused(node: Node, old: str) -> None:
    def files() -> dict[Path, tuple[int, int]]:
        return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in [Path(node.folder), *Path(node.folder).rglob("*")]}

    node.end(signal.SIGKILL)
    before = files()
    start = subprocess.run([old, *node.words], capture_output=True, text=True, timeout=60, check=False)
    assert start.returncode != 0 and "newer than this release supports" in start.stdout + start.stderr, start
    assert files() == before, "the old release has changed the directory"
