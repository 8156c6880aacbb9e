"""A Dynamis cluster on loopback."""

import shutil
import signal

from operations.client import Connection
from operations.lab import wait_until
from operations.nodes import Node, wait_until_met
from operations.stage import Stage

# An overloaded machine must not look like a failure. Few partitions make the nodes cheaper.
SETTINGS = ("--request-timeout-ms", "10000", "--first-home-timeout-ms", "3000", "--suspicion-timeout-ms", "4000", "--partitions", "64")


class Cluster:
    """The constructor returns when all nodes serve clients. With an empty `base`, they have the server's defaults."""

    def __init__(self, stage: Stage, size: int, settings: tuple[str, ...] = (), base: tuple[str, ...] = SETTINGS):
        self.stage, self.settings = stage, (*base, *settings)
        self.seeds = [stage.port() for _ in range(size)]
        self.nodes: list[Node] = []
        stage.callback(self.close)
        for port in self.seeds:
            self.add_node(port)
        self.wait_until_healthy()

    def add_node(self, port: int) -> None:
        self.nodes.append(Node(str(self.stage.folder), port, self.seeds, self.settings))
        self.start(-1)

    def start(self, *indexes: int) -> None:
        for index in indexes:
            self.nodes[index].start(self.stage.binary)

    def kill(self, *indexes: int) -> None:
        for index in indexes:
            self.nodes[index].end(signal.SIGKILL)

    def send_signal(self, number: signal.Signals, *indexes: int) -> None:
        for index in indexes:
            self.nodes[index].process.send_signal(number)

    def close(self) -> None:
        self.kill(*range(len(self.nodes)))

    def destroy(self) -> None:
        """Kills every node and deletes its directory."""
        self.close()
        for node in self.nodes:
            shutil.rmtree(node.folder)

    def wait_until_healthy(self) -> None:
        wait_until_met(self.nodes)
        for node in self.nodes:
            node.wait_until_ready()
        wait_until("the ring is stable", lambda: all(node.info().get("ring_phase") == "stable" for node in self.nodes), 120)

    def wait_until_down(self, count: int, seen_by: int = 0) -> None:
        wait_until(f"{count} nodes are marked as down", lambda: self.nodes[seen_by].info().get("members_down") == str(count))

    def connect(self, index: int = 0, database: int = 0) -> Connection:
        return Connection(self.nodes[index].port, database)

    def url(self, index: int = 0) -> str:
        return f"redis://127.0.0.1:{self.nodes[index].port}"

    def urls(self, option: str) -> list[str]:
        """Names the first two nodes with `--from` or `--to`."""
        return [word for index in range(len(self.nodes))[:2] for word in (option, self.url(index))]
