"""Nodes as processes on loopback: they need no root, and no network of their own."""

import os
import random
import signal
import socket
import time
from collections.abc import Iterable
from pathlib import Path

from operations.client import Client, Refused
from operations.lab import wait_until
from operations.launcher import Process

BUS_ABOVE = 10000


def are_free(ports: Iterable[int]) -> bool:
    """Whether a server could listen on all of these ports now."""
    try:
        for port in ports:
            socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True


def free_ports(count: int) -> list[int]:
    """Client ports of which those for the cluster (10,000 above) and for its view (1,000 above) are free, too."""
    found = []
    while len(found) < count:
        port = random.randrange(11000, 19000, 3)
        if are_free((port, port + 1000, port + BUS_ABOVE)):
            found.append(port)
    return found


def seed_list(ports: list[int], bus_above: int = BUS_ABOVE) -> str:
    """The value of --seeds for the nodes that have these client ports."""
    return ",".join(f"127.0.0.1:{port + bus_above}" for port in ports)


class Node:
    """A node with a directory and a log in `folder`. It may be stopped, and started again by another binary."""

    def __init__(self, folder: str, port: int, seeds: list[int], words: tuple[str, ...] = (), bus_above: int = BUS_ABOVE):
        self.process: Process | None = None
        self.port, self.folder = port, os.path.join(folder, str(port))
        self.log = Path(self.folder + ".log")
        self.log.touch()
        self.words = ["--port", str(port), "--dir", self.folder, "--seeds", seed_list(seeds, bus_above), *words]
        if bus_above != BUS_ABOVE:
            self.words += ["--cluster-port", str(port + bus_above)]

    def start(self, binary: str, *flags: str, prefix: Iterable[str] = ()) -> None:
        """Starts it, and does not wait until it serves."""
        self.process = Process([*prefix, binary, *self.words, *flags], self.log)

    def wait_until_ready(self) -> float:
        """How many seconds it takes from now until it serves."""
        begun = time.time()
        wait_until(f"port {self.port} serves", lambda: "cluster_state:ok" in self.client()("CLUSTER", "INFO"), 120)
        return time.time() - begun

    def end(self, how: signal.Signals = signal.SIGTERM) -> None:
        """Stops it."""
        self.process.end(how, 60)

    def kill(self) -> None:
        """Ends it if it runs, and does not wait."""
        if self.process:
            self.process.kill()

    def client(self) -> Client:
        """A connection."""
        return Client("127.0.0.1", self.port, patience=30)

    def info(self) -> dict[str, str]:
        """What INFO says of the cluster; nothing while it does not answer."""
        try:
            lines = self.client()("INFO", "dynamo").split("\r\n")
        except (OSError, Refused):
            return {}
        return dict(line.split(":", 1) for line in lines if ":" in line)


def wait_until_met(nodes: list[Node]) -> None:
    """Returns once these nodes reach each other, and no others."""
    wait_until("all nodes reach each other", lambda: all(node.info().get("members_up") == str(len(nodes)) for node in nodes))
