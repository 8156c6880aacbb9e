"""Machines of one's own: each has a network namespace with an address and a hosts file, and may run a node.

It takes root. Whatever was made is gone when the lab is closed; a node whose script dies is killed by the system.
"""

import itertools
import os
import shutil
import signal
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path

from operations import panics
from operations.client import Client, Refused
from operations.launcher import Process

# A hardware address that nobody has: packets to it leave and arrive nowhere, as with a pulled cable.
NOBODY = "02:00:00:00:00:01"
READY_SECONDS = 60

# What the system removes goes a moment later: each lab has names of its own.
numbers = itertools.count()


def run(*command: str, is_sure: bool = True) -> str:
    """What a command prints. With `is_sure` its failure is ours."""
    done = subprocess.run(command, capture_output=True, text=True)
    if is_sure and done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.strip()}")
    return done.stdout


def wait_until(what: str, look, seconds: float = READY_SECONDS) -> None:
    """Looks again and again until `look` says yes."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if look():
                return
        except (OSError, Refused):
            pass
        if time.monotonic() > deadline:
            raise RuntimeError(f"waited {seconds} s in vain until {what}")
        time.sleep(0.05)


class Lab:
    """A switch on which this script sits too, and the machines at it."""

    def __init__(self, machines: int, user: int = 0):
        self.folder, self.user = Path(tempfile.mkdtemp(prefix="dynamis-lab-")), user
        # Nodes of another user find their way through it.
        self.folder.chmod(0o711)
        # compat-tests/harness/network.rs clears away networks of such names whose process is gone.
        self.name = f"dy{os.getpid()}-{next(numbers)}"
        self.subnet = f"10.{128 + os.getpid() % 64}.{self.name[-1]}"
        self.bridge, self.namespaces, self.nodes = f"{self.name}br", [], []
        self.hosts = self.folder / "hosts"
        self.set_names({})
        # Nobody is asked for names: what is not in the file is not known.
        (self.folder / "resolv.conf").write_text("nameserver 127.0.0.1\noptions timeout:1 attempts:1\n")
        try:
            run("ip", "link", "add", self.bridge, "type", "bridge")
            run("ip", "addr", "add", f"{self.subnet}.1/24", "dev", self.bridge)
            run("ip", "link", "set", self.bridge, "up")
            for at in range(machines):
                self.add_machine(at)
        except BaseException:
            self.close()
            raise

    def add_machine(self, at: int) -> None:
        """Connects one more machine, which has no address yet."""
        namespace, cable = f"{self.name}n{at}", f"{self.name}v{at}"
        run("ip", "netns", "add", namespace)
        self.namespaces.append(namespace)
        run("ip", "link", "add", cable, "type", "veth", "peer", "name", "bus", "netns", namespace)
        run("ip", "link", "set", cable, "master", self.bridge, "up")
        run("ip", "-n", namespace, "link", "set", "lo", "up")
        run("ip", "-n", namespace, "link", "set", "bus", "up")

    def address(self, number: int) -> str:
        """An address that a machine can have."""
        return f"{self.subnet}.{10 + number}"

    def give_address(self, at: int, address: str) -> None:
        """From now on a machine has this address, and no other."""
        run("ip", "-n", self.namespaces[at], "addr", "flush", "dev", "bus")
        run("ip", "-n", self.namespaces[at], "addr", "add", f"{address}/24", "dev", "bus")
        # Whoever had it before may be remembered.
        for namespace in self.namespaces:
            run("ip", "-n", namespace, "neigh", "flush", "dev", "bus", is_sure=False)
        run("ip", "neigh", "flush", "dev", self.bridge, is_sure=False)

    def set_names(self, names: dict[str, str]) -> None:
        """From now on these names lead to these addresses, on every machine."""
        # In place: the machines have this very file.
        self.hosts.write_text("127.0.0.1 localhost\n" + "".join(f"{address} {name}\n" for name, address in names.items()))

    def cut(self, one: int, others: list[int]) -> None:
        """Pulls the cables between a machine and others. Nobody is told."""
        for at, other in [(one, other) for other in others] + [(other, one) for other in others]:
            self.neighbour(at, "replace", self.nodes[other].address, "lladdr", NOBODY, "nud", "permanent")

    def heal(self, one: int, others: list[int]) -> None:
        """Puts them back."""
        for at, other in [(one, other) for other in others] + [(other, one) for other in others]:
            self.neighbour(at, "del", self.nodes[other].address)

    def neighbour(self, at: int, verb: str, *words: str) -> None:
        """Changes what a machine knows of its neighbours."""
        run("ip", "-n", self.namespaces[at], "neigh", verb, *words, "dev", "bus")

    def command(self, at: int, command: list[str]) -> list[str]:
        """A command as it is run on a machine."""
        names = 'mount --bind "$1" /etc/hosts && mount --bind "$2" /etc/resolv.conf && shift 2 && exec "$@"'
        inside = ["unshare", "--mount", "--propagation", "private", "sh", "-c", names, "sh", str(self.hosts), str(self.folder / "resolv.conf")]
        user = ["--reuid", str(self.user), "--regid", str(self.user), "--clear-groups"] if self.user else []
        return ["ip", "netns", "exec", self.namespaces[at], *inside, "setpriv", *user, "--pdeathsig", "KILL", "--", *command]

    def wait_until_whole(self) -> None:
        """Until every node reaches every other, and they serve."""
        for node in self.nodes:
            wait_until(f"{node.name} reaches all others", lambda: node.info()["members_up"] == str(len(self.nodes)))
            wait_until(f"{node.name} serves", lambda: node.info()["loading"] == "0")
            wait_until(f"{node.name} has a stable ring", lambda: node.info()["ring_phase"] == "stable")

    def close(self) -> None:
        """Ends the nodes and removes what was made."""
        for node in self.nodes:
            node.kill()
        for namespace in self.namespaces:
            run("ip", "netns", "del", namespace, is_sure=False)
        run("ip", "link", "del", self.bridge, is_sure=False)
        try:
            panics.check(self.folder)
        finally:
            shutil.rmtree(self.folder, ignore_errors=True)


class Node:
    """A node on a machine of the lab."""

    def __init__(self, lab: Lab, at: int, command: list[str], password: str = "", environment: dict[str, str] | None = None):
        self.lab, self.at, self.command, self.password = lab, at, command, password
        self.environment = environment or {}
        self.name, self.address, self.process = f"node {at}", "", None
        self.log = lab.folder / f"node-{at}.log"
        self.log.touch()
        lab.nodes.append(self)

    def start(self, *more: str) -> None:
        """Starts it; does not wait."""
        self.process = Process(self.lab.command(self.at, [*self.command, *more]), self.log, env=os.environ | self.environment)

    def kill(self, how: signal.Signals = signal.SIGKILL) -> None:
        """Ends it, if it runs."""
        if self.process:
            self.process.end(how, 30)
            self.process = None

    def client(self, patience: float = 10) -> Client:
        """A new connection."""
        return Client(self.address, patience=patience, password=self.password)

    def info(self) -> dict[str, str]:
        """All that INFO says."""
        lines = self.client(2)("INFO", "everything").splitlines()
        return dict(line.split(":", 1) for line in lines if ":" in line)

    def metrics(self) -> dict[str, str]:
        """All that /metrics says."""
        with urllib.request.urlopen(f"http://{self.address}:9121/metrics", timeout=2) as page:
            lines = page.read().decode().splitlines()
        return dict(line.rsplit(" ", 1) for line in lines if not line.startswith("#"))

    def lines(self, since: int = 0) -> list[str]:
        """What it has logged behind so many bytes."""
        with open(self.log, "rb") as log:
            log.seek(since)
            return log.read().decode(errors="replace").splitlines()
