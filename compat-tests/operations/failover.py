"""Three machines that run either Dynamis or Redis with Sentinel, a fourth that can join them, and the faults they suffer."""

import itertools
import signal
import time

from operations.client import Client
from operations.lab import Lab, Node, wait_until

MACHINES = range(3)
SPARE = 3
FAULT_S = 6
SENTINEL_PORT = 26379


def sentinel_environment(lab: Lab, at: int) -> dict[str, str]:
    """Gives the clients on a machine all Sentinels, starting with their own."""
    addresses = [lab.address((at + step) % len(MACHINES)) for step in MACHINES]
    return {"QUEUE_SENTINELS": ",".join(f"{address}:{SENTINEL_PORT}" for address in addresses)}


class Deployment:
    """The servers of a lab with four machines. Subclasses start them and choose which machine fails."""

    def __init__(self, lab: Lab):
        self.lab = lab
        # The lab expects its first nodes in the order of their machines.
        self.processes = [[Node(lab, at, self.server_command(at))] for at in [*MACHINES, SPARE]]
        for at, (server,) in enumerate(self.processes):
            server.address = lab.address(at)
            lab.give_address(at, server.address)

    def server_command(self, at: int) -> list[str]:
        raise NotImplementedError

    def victim(self) -> int:
        raise NotImplementedError

    def start(self, at: int) -> None:
        for node in self.processes[at]:
            node.start()

    def kill(self) -> None:
        at = self.victim()
        for node in self.processes[at]:
            node.kill()
        time.sleep(FAULT_S)
        self.start(at)

    def pause(self) -> None:
        nodes = self.processes[self.victim()]
        for node in nodes:
            node.process.send_signal(signal.SIGSTOP)
        time.sleep(FAULT_S)
        for node in nodes:
            node.process.send_signal(signal.SIGCONT)

    def partition(self) -> None:
        at = self.victim()
        others = [other for other in [*MACHINES, SPARE] if other != at]
        self.lab.cut(at, others)
        time.sleep(FAULT_S)
        self.lab.heal(at, others)

    def join(self) -> None:
        self.start(SPARE)


class Dynamis(Deployment):
    """Nodes with default settings. Clients use the node on their own machine, and the machines fail in turn."""

    name = "Dynamis"

    def __init__(self, lab: Lab, binary: str, *flags: str):
        self.command, self.turns = [binary, *flags], itertools.cycle(MACHINES)
        super().__init__(lab)

    def server_command(self, at: int) -> list[str]:
        seeds = ",".join(f"{self.lab.address(other)}:16379" for other in MACHINES)
        folder = str(self.lab.folder / f"data-{at}")
        return [*self.command, "--bind", self.lab.address(at), "--protected-mode", "no", "--seeds", seeds, "--dir", folder]

    def victim(self) -> int:
        return next(self.turns)

    def client_environment(self, at: int) -> dict[str, str]:
        return {"QUEUE_SERVER": f"{self.lab.address(at)}:6379"}

    def client(self) -> Client:
        return Client(self.lab.address(0))

    def wait_until_healthy(self) -> None:
        nodes = [node for (node,) in self.processes if node.process]
        healthy = {"members_up": str(len(nodes)), "loading": "0"}
        wait_until("all nodes serve and reach each other", lambda: all(healthy.items() <= node.info().items() for node in nodes))

    def has_joined(self) -> bool:
        return all(node.info()["ring_phase"] == "stable" for (node,) in self.processes)


class DynamisAsSentinel(Dynamis):
    """Nodes that act as Sentinels, through which the clients find their node."""

    def __init__(self, lab: Lab, binary: str):
        super().__init__(lab, binary, "--sentinel-port", str(SENTINEL_PORT), "--sentinel-master-name", "main")

    def client_environment(self, at: int) -> dict[str, str]:
        return sentinel_environment(self.lab, at)

    def wait_until_healthy(self) -> None:
        def sees_all(at: int) -> bool:
            return Client(self.lab.address(at), SENTINEL_PORT)("SENTINEL", "CKQUORUM", "main").startswith(f"OK {len(MACHINES)} ")

        super().wait_until_healthy()
        wait_until("the Sentinels see each other", lambda: all(map(sees_all, MACHINES)))


class Sentinel(Deployment):
    """A Redis primary and its replicas, with a Sentinel on each of the three machines. The primary's machine fails."""

    name = "Redis with Sentinel"

    def __init__(self, lab: Lab):
        super().__init__(lab)
        for at in MACHINES:
            settings = [f"monitor main {lab.address(0)} 6379 2", "down-after-milliseconds main 1000", "failover-timeout main 2000"]
            command = self.command(at, "sentinel", [f"sentinel {setting}" for setting in settings])
            self.processes[at].append(Node(lab, at, [*command, "--sentinel"]))

    def command(self, at: int, name: str, settings: list[str]) -> list[str]:
        """The settings go into a file, because a failover rewrites them."""
        folder = self.lab.folder / f"{name}-{at}"
        folder.mkdir()
        path = folder / "redis.conf"
        path.write_text("\n".join([f"bind {self.lab.address(at)}", "protected-mode no", f"dir {folder}", *settings, ""]))
        return ["redis-server", str(path)]

    def server_command(self, at: int) -> list[str]:
        role = [f"replicaof {self.lab.address(0)} 6379"] if at in MACHINES[1:] else []
        # The spare machine has no clients, so it must not become the primary.
        priority = ["replica-priority 0"] if at == SPARE else []
        return self.command(at, "redis", ["appendonly yes", "repl-diskless-sync-delay 0", *role, *priority])

    def ask_sentinel(self, at: int, *words: str):
        return Client(self.lab.address(at), SENTINEL_PORT)("SENTINEL", *words, "main")

    def victim(self) -> int:
        address, _ = self.ask_sentinel(0, "get-master-addr-by-name")
        return [self.lab.address(at) for at in MACHINES].index(address)

    def join(self) -> None:
        self.processes[SPARE][0].start("--replicaof", self.lab.address(self.victim()), "6379")

    def client_environment(self, at: int) -> dict[str, str]:
        return sentinel_environment(self.lab, at)

    def client(self) -> Client:
        return Client(self.lab.address(self.victim()))

    def wait_until_healthy(self) -> None:
        replicas = sum(bool(server.process) for server, *_ in self.processes) - 1

        def is_healthy() -> bool:
            known = [len(self.ask_sentinel(at, kind)) for at in MACHINES for kind in ("replicas", "sentinels")]
            return min(known) >= 2 and self.client()("INFO", "replication").count("state=online") == replicas

        wait_until("all replicas are online and the Sentinels know them", is_healthy)

    def has_joined(self) -> bool:
        return self.processes[SPARE][0].info().get("master_link_status") == "up"
