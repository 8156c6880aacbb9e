"""The nodes that are examined: processes of the real binary, each in a directory of its own, gone when the examination is over."""

import itertools
import os
import shutil
import tempfile
import threading
import time
from pathlib import Path

from operations import panics
from operations.client import Client, Refused
from operations.launcher import DIES_WITH_PARENT
from operations.nodes import Node, are_free

# Client ports; the cluster view, the bus and the port for TLS lie at fixed distances above, all below the ports of outgoing connections.
FIRST_PORT, PORTS, VIEW_ABOVE, BUS_ABOVE, TLS_ABOVE = 14_000, 900, 1_000, 2_000, 3_000
READY_SECONDS = 60

next_port = itertools.count(os.getpid() % PORTS)
choosing = threading.Lock()


class Cluster:
    """So many nodes, formed and ready; a context manager."""

    def __init__(self, binary: Path, nodes: int, settings: dict[str, str], certificates: Path | None = None):
        self.binary, self.settings, self.certificates = binary, settings, certificates
        self.home = Path(tempfile.mkdtemp(prefix="dynamis-suite-"))
        self.ports = [free_port() for _ in range(nodes)]
        self.nodes: list[Node] = []

    def __enter__(self):
        seeds = self.ports if len(self.ports) > 1 else []
        for port in self.ports:
            own = dict(self.settings)
            if self.certificates:
                files = {"tls-cert-file": "server.crt", "tls-key-file": "server.key", "tls-ca-cert-file": "ca.crt"}
                own |= {name: self.certificates / file for name, file in files.items()}
                own |= {"tls-port": port + TLS_ABOVE, "cluster-view-tls-port": 0}
            flags = [word for name, value in own.items() for word in (f"--{name}", str(value))]
            node = Node(self.home, port, seeds, flags, BUS_ABOVE)
            node.start(self.binary, prefix=DIES_WITH_PARENT)
            self.nodes.append(node)
        try:
            for node in self.nodes:
                self.wait_until_ready(node)
        except Exception:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for node in self.nodes:
            node.process.end()
        try:
            panics.check(self.home)
        finally:
            shutil.rmtree(self.home, ignore_errors=True)

    def ended(self) -> str:
        """The log of a node that ended by itself, or nothing."""
        for node in self.nodes:
            if node.process.poll() is not None:
                return f"the node on port {node.port} ended by itself ({node.process.returncode}):\n{node.process.messages()[-4000:]}"
        return ""

    def wait_until_ready(self, node: Node) -> None:
        """Until the node reaches all members and takes writes."""
        deadline = time.monotonic() + READY_SECONDS
        while time.monotonic() < deadline:
            if self.ended():
                raise RuntimeError(self.ended())
            try:
                client = Client("127.0.0.1", node.port, patience=5)
                reachable = f"members_up:{len(self.ports)}\r\n" in client("INFO", "dynamo")
                if reachable and client("SET", "ready", "1") == "OK" and client("DEL", "ready") == 1:
                    return
            except (OSError, Refused):
                pass
            time.sleep(0.05)
        raise RuntimeError(f"the node on port {node.port} is not ready after {READY_SECONDS} s:\n{node.process.messages()[-4000:]}")


def free_port() -> int:
    """A port that nobody listens on, neither there nor where its other ports will be."""
    with choosing:
        for _ in range(PORTS):
            port = FIRST_PORT + next(next_port) % PORTS
            if are_free(port + above for above in (0, VIEW_ABOVE, BUS_ABOVE, TLS_ABOVE)):
                return port
    raise RuntimeError(f"no free port from {FIRST_PORT} on")
