"""Clients that count upwards during a backup, and the check of what the backup promises about their writes."""

import threading
import time

from operations.backups import contents
from operations.client import Connection, Refused
from operations.cluster import Cluster
from operations.lab import wait_until

PREFIX = b"counting:"
KEYS_PER_WRITER = 20


class Writers:
    """One writer per node sets its own strings and hash fields to rising numbers. Create it just before the backup starts."""

    def __init__(self, cluster: Cluster, quorum: int = 0):
        self.sent: dict[bytes, int] = {}
        self.acknowledged: dict[bytes, int] = {}
        self.stopping = threading.Event()
        self.threads = [threading.Thread(target=self.write, args=(node.port, quorum), daemon=True) for node in cluster.nodes[:3]]
        cluster.stage.callback(self.stopping.set)
        for thread in self.threads:
            thread.start()
        wait_until("every key has been written twice", lambda: self.count_above(1) == KEYS_PER_WRITER * len(self.threads))
        self.lowest = self.acknowledged.copy()
        self.highest: dict[bytes, int] = {}

    def begin(self) -> None:
        """Raises the lower bounds to writes made from now on, for a backup that starts after a fault."""
        sent = self.sent.copy()
        wait_until("a writer has rewritten its keys", lambda: sum(self.acknowledged[key] > sent[key] for key in sent) >= KEYS_PER_WRITER)
        self.lowest = self.acknowledged.copy()

    def count_above(self, number: int) -> int:
        return sum(value > number for value in self.acknowledged.copy().values())

    def write(self, port: int, quorum: int) -> None:
        connection, step = None, 0
        while not self.stopping.is_set():
            index, step = step % KEYS_PER_WRITER, step + 1
            key = PREFIX + b"%d:%d" % (port, index)
            try:
                if connection is None:
                    connection = Connection(port)
                    connection("DYN.QUORUM", "R", quorum, "W", quorum)
                number = self.sent[key] = self.sent.get(key, 0) + 1
                connection(*(("HSET", key, "number") if index % 2 else ("SET", key)), number)
                self.acknowledged[key] = number
            except (OSError, Refused):
                connection = None
                time.sleep(0.1)
            time.sleep(0.015)

    def stop(self) -> None:
        """Call this as soon as the backup has ended."""
        self.highest = self.sent.copy()
        self.stopping.set()
        for thread in self.threads:
            thread.join()
        assert self.acknowledged != self.lowest, "no write succeeded during the backup"

    def check(self, restored: contents.Contents, unchanged: contents.Contents) -> None:
        """The restored data must consist of the unchanged keys, and of a number within its bounds for each counting key."""
        others = dict(restored)
        for key, lowest in self.lowest.items():
            assert (0, key) in others, f"{key} is missing"
            entry = others.pop((0, key))
            number = int(entry.value[b"number"] if entry.type == "hash" else entry.value)
            assert lowest <= number <= self.highest[key], f"{key} is {number}, and not from {lowest} to {self.highest[key]}"
        contents.assert_same(others, unchanged, "the restored cluster")
