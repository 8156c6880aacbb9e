"""Nodes as processes on loopback: they need no root, and no network of their own."""

import os
import random
import signal
import socket
import subprocess
import time

from operations.client import Client, Refused
from operations.lab import wait_until


def free_ports(count: int) -> list[int]:
    """Client ports of which those for the cluster (10,000 above) and for its view (1,000 above) are free, too."""
    found = []
    while len(found) < count:
        port = random.randrange(11000, 19000, 3)
        try:
            for other in (port, port + 1000, port + 10000):
                socket.create_server(("127.0.0.1", other)).close()
            found.append(port)
        except OSError:
            pass
    return found


class Node:
    """A node with a directory and a log in `folder`. It may be stopped, and started again by another binary."""

    def __init__(self, folder: str, port: int, seeds: list[int], words: tuple[str, ...] = ()):
        self.port, self.process = port, None
        self.folder = os.path.join(folder, str(port))
        self.log = open(self.folder + ".log", "ab")
        buses = ",".join(f"127.0.0.1:{seed + 10000}" for seed in seeds)
        self.words = ["--port", str(port), "--dir", self.folder, "--seeds", buses, *words]

    def start(self, binary: str, *flags: str) -> None:
        """Starts it, and does not wait until it serves."""
        self.process = subprocess.Popen([binary, *self.words, *flags], stdout=self.log, stderr=self.log)

    def wait_until_ready(self) -> float:
        """How many seconds it takes from now until it serves."""
        begun = time.time()
        wait_until(f"port {self.port} serves", lambda: "cluster_state:ok" in self.client()("CLUSTER", "INFO"), 120)
        return time.time() - begun

    def end(self, how: signal.Signals = signal.SIGTERM) -> None:
        """Stops it."""
        self.process.send_signal(how)
        self.process.wait(60)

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
