"""Upgrades two regions one node at a time under the mixed load, and makes their regional database local before the last node.

Each region has a client of the regional database, and two clients use the exact database through all nodes.
"""

import signal
import time
from dataclasses import dataclass

from operations import upgrade_load
from operations.client import Client
from operations.lab import wait_until
from operations.nodes import Node, wait_until_met
from operations.stage import Stage
from operations.upgrade_load import MixedLoad

# The regions of the nodes, in the order of their upgrades.
REGIONS = ["eu", "us", "eu", "us", "eu"]
REGIONAL, EXACT = 0, 1


@dataclass
class Database:
    """One database of a node. A load uses it in place of the node."""

    node: Node
    index: int

    @property
    def port(self) -> int:
        return self.node.port

    def client(self) -> Client:
        client = self.node.client()
        client("SELECT", self.index)
        return client


def configure(nodes: list[Node], *command: object) -> None:
    """Repeats a command that changes the ring until it has taken effect."""
    wait_until(f"{command} succeeds", lambda: nodes[0].client()(*command) == "OK", 180)
    wait_until("the ring is stable", lambda: all(node.info().get("ring_phase") == "stable" for node in nodes))


def check_policy(nodes: list[Node], database: int, kind: str, copies: int) -> None:
    for node in nodes:
        reply = node.client()("DYN.DATABASE", database)
        policy = dict(zip(reply[::2], reply[1::2], strict=True))
        assert (policy["kind"], policy["n"]) == (kind, copies), f"port {node.port} reports {policy}"


def start_load(name: str, nodes: list[Node], database: int, ticket_key: str = "tickets") -> MixedLoad:
    load = MixedLoad(name, [Database(node, database) for node in nodes], ticket_key)
    load.start()
    return load


def wait_for_progress(loads: list[MixedLoad]) -> None:
    for load in loads:
        load.wait_for_every_kind()


def replace(node: Node, binary: str, nodes: list[Node], loads: list[MixedLoad], seconds: float) -> None:
    uses = [(load.serving, database) for load in loads for database in load.serving if database.node is node]
    for serving, database in uses:
        serving.remove(database)
    time.sleep(0.5)
    node.end()
    time.sleep(seconds)
    node.start(binary)
    wait_until_met(nodes)
    node.wait_until_ready()
    for serving, database in uses:
        serving.append(database)
    print(f"port {node.port} is upgraded", flush=True)


def upgrade(stage: Stage, old: str, settings: tuple[str, ...], seconds: float) -> None:
    ports = [stage.port() for _ in REGIONS]
    nodes, regions = [], {name: [] for name in REGIONS}
    for port, region in zip(ports, REGIONS, strict=True):
        node = Node(stage.folder, port, ports, (*settings, "--zone", f"{region}-{port}"))
        stage.callback(node.kill)
        node.start(old)
        nodes.append(node)
        regions[region].append(node)
    wait_until_met(nodes)
    configure(nodes, "DYN.REGIONS", *regions)
    configure(nodes, "DYN.DATABASE", REGIONAL, "KIND", "regional")
    configure(nodes, "DYN.DATABASE", EXACT, "KIND", "exact")

    regional = [start_load(f"regional-{name}", members, REGIONAL) for name, members in regions.items()]
    exact = [start_load(f"exact-{number}", nodes, EXACT) for number in range(2)]
    wait_for_progress(regional + exact)
    for node in nodes[:-1]:
        replace(node, stage.binary, nodes, regional + exact, seconds)
        wait_for_progress(regional + exact)
        check_policy(nodes, REGIONAL, "regional", 5)
        check_policy(nodes, EXACT, "exact", 3)
    upgrade_load.finish(regional)

    # The scripts of a local database are isolated only within their region, so each region gets its own tickets.
    local = [start_load(f"local-{name}", members, REGIONAL, f"tickets:{name}") for name, members in regions.items()]
    wait_for_progress(local)
    configure(nodes, "DYN.DATABASE", REGIONAL, "KIND", "local")
    wait_for_progress(local + exact)
    check_policy(nodes, REGIONAL, "local", 5)
    print("the regional database has become local", flush=True)
    replace(nodes[-1], stage.binary, nodes, local + exact, seconds)
    wait_until("the upgrade is confirmed", lambda: all(node.info().get("upgrade_confirmed") == "1" for node in nodes))
    wait_for_progress(local + exact)
    upgrade_load.finish(local + exact)
    wait_until("the regions converge", lambda: nodes[0].client()("DYN.STABLE", 10000), 120)
    for database, loads in (EXACT, exact), (REGIONAL, regional), *((REGIONAL, [load]) for load in local):
        upgrade_load.verify(loads, [Database(members[0], database) for members in regions.values()])

    for node in regions["eu"]:
        node.end(signal.SIGKILL)
    for kind in upgrade_load.SEQUENCES.keys() - {"streams"}:
        local[-1].play(kind, ())
    for load in regional + local:
        upgrade_load.verify_sequences(load.completed, regions["us"][0])
    print("the second region has all data of the local database, and runs transactions alone")
