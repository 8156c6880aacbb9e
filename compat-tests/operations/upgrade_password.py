"""Follows the upgrade steps of a cluster that has a password but no cluster secret."""

from operations.client import Client
from operations.lab import wait_until
from operations.nodes import Node, wait_until_met
from operations.stage import Stage

PASSWORD = "sesame"
SECRET = ("--cluster-secret", "first")


class GuardedNode(Node):
    def client(self) -> Client:
        return Client("127.0.0.1", self.port, patience=30, password=PASSWORD)


def upgrade(stage: Stage, old: str) -> None:
    ports = [stage.port() for _ in range(4)]
    *nodes, newcomer = [GuardedNode(stage.folder, port, ports[:3], ("--partitions", "64", "--requirepass", PASSWORD)) for port in ports]

    def count_through_every_node() -> None:
        wait_until_met(nodes)
        for node in nodes:
            node.wait_until_ready()
        counts = [node.client()("INCR", "count") for node in nodes]
        assert counts == list(range(len(counted) + 1, len(counted) + len(nodes) + 1)), f"{counts} follows {counted}"
        counted.extend(counts)

    def restart_in_turn(*flags: str) -> None:
        for node in nodes:
            node.end()
            node.start(stage.binary, *flags)
            count_through_every_node()

    counted: list[int] = []
    try:
        for node in nodes:
            node.start(old)
        count_through_every_node()
        restart_in_turn(*SECRET, "--previous-cluster-secret", "none")
        wait_until("the upgrade is confirmed", lambda: all(node.info().get("upgrade_confirmed") == "1" for node in nodes))
        restart_in_turn(*SECRET)
        newcomer.start(stage.binary, *SECRET)
        nodes.append(newcomer)
        count_through_every_node()
    finally:
        for node in [*nodes, newcomer]:
            node.kill()
    print("a cluster with a password is upgraded, and has admitted a node with its first secret", flush=True)
