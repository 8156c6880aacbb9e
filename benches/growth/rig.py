"""A cluster of three nodes, and the measurement of one piece of work on it."""

import itertools
import re
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from operations.cluster import Cluster
from operations.lab import wait_until
from operations.stage import Stage

TIMEOUT_S = 90
BYSTANDER_PAUSE_S = 0.02
POLL_S = 0.05
SETTLING_S_MAX = 15
# The nodes are idle when they use less than this share of a core, beyond what they use without any work.
IDLE_SHARE = 0.1
# A write-back starts when a collection has been idle for up to two seconds.
WRITE_BACK_S = 2.2
END = b"end-of-replies\r\n"


class Failed(Exception):
    """A command or a tool has returned an error."""


def exchange(connection: socket.socket, requests: bytes) -> bytes:
    """Sends a pipeline and returns its replies unparsed, because Python would take longer to parse them than the nodes to reply."""

    def send() -> None:
        with suppress(OSError):
            connection.sendall(requests + b"ECHO " + END)

    threading.Thread(target=send, daemon=True).start()
    replies = bytearray()
    while not replies.endswith(END):
        if not (received := connection.recv(1 << 18)):
            raise Failed("the node closed the connection")
        replies += received
        if error := re.search(rb"\r\n-([A-Z]{3,} [ -~]*)", b"\r\n" + replies[-len(received) - 16 :]):
            raise Failed(error[1].decode())
    return bytes(replies[: replies.rindex(b"$")])


@dataclass
class Result:
    """The cost of one piece of work. `peak_mib` is the resident memory of the largest node."""

    cpu_s: float = 0
    peak_mib: int = 0
    slowest_ms: float = 0
    error: str = ""


class Rig(ExitStack):
    """Stops its nodes and deletes their files when it is closed."""

    def __init__(self, binary: str, settings: Sequence[str]) -> None:
        super().__init__()
        # If the cluster does not start, this stack stops the nodes that did.
        with ExitStack() as starting:
            scratch = starting.enter_context(tempfile.TemporaryDirectory(prefix="dynamis-growth-"))
            self.stage = starting.enter_context(Stage(binary, Path(scratch, "stage"), is_short=False))
            self.cluster = Cluster(self.stage, 3, ("--bind", "127.0.0.1", *settings), base=())
            wait_until("all nodes accept writes", lambda: all(node.client()("MSET", "a", 1, "b", 1) for node in self.cluster.nodes))
            self.push(starting.pop_all())
        self.ports = [node.port for node in self.cluster.nodes]
        self.pids = self.find_pids()
        time.sleep(0.5)
        before = self.cpu_s()
        time.sleep(0.5)
        self.idle_share: float = (self.cpu_s() - before) / 0.5

    def find_pids(self) -> list[int]:
        return [int(self.info("process_id", node)) for node in range(len(self.ports))]

    def restart(self) -> None:
        """Empties the nodes' caches. The operating system keeps their files in its own."""
        self.wait_for_write_back()
        for node in self.cluster.nodes:
            node.end()
        self.cluster.start(*range(len(self.ports)))
        self.cluster.wait_until_healthy()
        self.pids = self.find_pids()

    def cpu_s(self) -> float:
        """Sums the nodes' CPU clocks, whose IDs are computed as in clock_getcpuclockid(3). Ticks would be too coarse."""
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in self.pids)

    def connect(self, node: int = 0) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.ports[node]), TIMEOUT_S)

    def send(self, requests: bytes, node: int = 0) -> bytes:
        with self.connect(node) as connection:
            return exchange(connection, requests)

    def send_each(self, pipelines: Iterable[bytes]) -> None:
        with self.connect() as connection:
            for requests in pipelines:
                exchange(connection, requests)

    def info(self, field: str, node: int = 0) -> str:
        return self.send(b"INFO everything\r\n", node).decode().partition(f"\n{field}:")[2].split()[0]

    def settle(self, quiet_s: float = POLL_S) -> None:
        """Waits until the nodes have been idle for `quiet_s`, but not indefinitely."""
        start = busy = time.monotonic()
        while time.monotonic() < min(busy + quiet_s, start + SETTLING_S_MAX):
            before = self.cpu_s()
            time.sleep(POLL_S)
            if self.cpu_s() - before > (IDLE_SHARE + self.idle_share) * POLL_S:
                busy = time.monotonic()

    def wait_for_write_back(self) -> None:
        """Waits until the nodes have stopped writing pages, so that this work is not charged to the next row."""
        before = None
        while before != (before := [self.info("pages_written", node) for node in range(len(self.ports))]):
            time.sleep(WRITE_BACK_S)
        self.settle()

    def measure(self, work: Callable[[], object], settles: bool = True) -> Result:
        """Runs `work` beside a client that writes other keys. With `settles`, it includes the work of replicas that lag."""
        result, done = Result(), threading.Event()
        for pid in self.pids:
            # Resets the peak of the resident memory.
            Path(f"/proc/{pid}/clear_refs").write_text("5")
        bystander = threading.Thread(target=self.write_other_keys, args=(result, done))
        before, start = self.cpu_s(), time.monotonic()
        bystander.start()
        try:
            work()
            if settles:
                self.settle()
        except (Failed, OSError) as error:
            result.error = str(error)
        finally:
            done.set()
            bystander.join()
        used = self.cpu_s() - before
        result.cpu_s = max(used - self.idle_share * (time.monotonic() - start), used / 2)
        statuses = [Path(f"/proc/{pid}/status").read_text() for pid in self.pids]
        result.peak_mib = max(int(status.partition("VmHWM:")[2].split()[0]) for status in statuses) >> 10
        return result

    def write_other_keys(self, result: Result, done: threading.Event) -> None:
        with self.connect(1) as connection, connection.makefile("rb") as replies:
            for number in itertools.count():
                start = time.monotonic()
                try:
                    connection.sendall(b"SET bystander:%d value\r\n" % (number % 100))
                    reply = replies.readline().decode().strip()
                except OSError as error:
                    reply = str(error)
                result.slowest_ms = max(result.slowest_ms, (time.monotonic() - start) * 1000)
                if reply != "+OK":
                    result.error = result.error or f"SET of another key: {reply}"
                if done.wait(BYSTANDER_PAUSE_S):
                    return
