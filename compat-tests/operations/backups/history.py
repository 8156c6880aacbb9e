"""Clients whose keys record the transactions that made them, and the check that a restored state has really existed."""

import json
import math
import threading
import time

from operations.backups.contents import Contents, Entry, assert_same
from operations.client import Connection, Refused
from operations.cluster import Cluster
from operations.lab import wait_until

FAR_FUTURE_MS = 4_000_000_000_000
BRIEF = b"brief:"
BRIEF_MS = 1500
SCRIPT = "for _, command in ipairs(cjson.decode(ARGV[1])) do redis.call(unpack(command)) end return 1"


def step(writer: int, serial: int) -> list[list[str]]:
    """The commands of one transaction. Its keys are in different partitions."""
    commands = [
        ["RPUSH", f"log:{writer}", serial],
        ["SET", f"string:{writer}:{serial % 7}", serial],
        ["DEL", f"string:{writer}:{(serial + 3) % 7}"],
        ["HSET", f"hash:{writer}", serial % 5, serial],
        ["SET", f"lasting:{writer}:{serial % 3}", serial, "PXAT", FAR_FUTURE_MS + serial],
        ["SET", f"{BRIEF.decode()}{writer}:{serial}", serial, "PX", BRIEF_MS],
    ]
    return [[str(word) for word in command] for command in commands]


def replay(writer: int, serials: list[int]) -> Contents:
    """The keys that these transactions leave, except for the brief ones."""
    state: Contents = {}
    for serial in serials:
        for name, key, *arguments in step(writer, serial)[:-1]:
            place, words = (0, key.encode()), [word.encode() for word in arguments]
            if name == "RPUSH":
                state.setdefault(place, Entry("list", [])).value.append(words[0])
            elif name == "HSET":
                state.setdefault(place, Entry("hash", {})).value[words[0]] = words[1]
            elif name == "SET":
                state[place] = Entry("string", words[0], int(words[2]) if words[1:] else -1)
            else:
                state.pop(place, None)
    return state


class History:
    """Three clients alternate between MULTI and a script, and move to the next node after an error."""

    def __init__(self, cluster: Cluster):
        self.cluster, self.stopping = cluster, threading.Event()
        # For each writer, the Unix times at which each serial number was sent and acknowledged.
        self.sent: list[dict[int, float]] = [{}, {}, {}]
        self.acknowledged: list[dict[int, float]] = [{}, {}, {}]
        self.flush_times = (math.inf, math.inf)
        self.threads = [threading.Thread(target=self.write, args=(writer,), daemon=True) for writer in range(3)]
        cluster.stage.callback(self.stopping.set)
        for thread in self.threads:
            thread.start()
        self.advance()

    def write(self, writer: int) -> None:
        connection, node, serial = None, writer, 0
        while not self.stopping.wait(0.05):
            serial += 1
            commands = step(writer, serial)
            self.sent[writer][serial] = time.time()
            try:
                connection = connection or self.cluster.connect(node % len(self.cluster.nodes))
                self.run(connection, commands, as_script=serial % 2 == 0)
                self.acknowledged[writer][serial] = time.time()
            except (OSError, Refused):
                connection, node = None, node + 1

    @staticmethod
    def run(connection: Connection, commands: list[list[str]], as_script: bool) -> None:
        if as_script:
            connection("EVAL", SCRIPT, len(commands), *(command[1] for command in commands), json.dumps(commands))
        else:
            connection.pipeline([["MULTI"], *commands, ["EXEC"]])

    def advance(self) -> None:
        """Waits until every writer has completed a few more transactions."""
        goals = [len(times) + 5 for times in self.acknowledged]
        wait_until("the writers make progress", lambda: all(len(times) >= goal for times, goal in zip(self.acknowledged, goals, strict=True)))

    def flush(self) -> None:
        began = time.time()
        self.cluster.connect()("FLUSHDB")
        self.flush_times = (began, time.time())

    def stop(self) -> None:
        self.stopping.set()
        for thread in self.threads:
            thread.join()

    def lifetime(self, writer: int, log: list[int], is_after_flush: bool) -> tuple[float, float] | None:
        """The widest period in which the writer can have had this log, or None if it lacks an acknowledged transaction."""
        sent, (flush_began, flush_ended) = self.sent[writer], self.flush_times
        last = max(log, default=0)
        certain = {serial: at for serial, at in self.acknowledged[writer].items() if not is_after_flush or sent[serial] > flush_ended}
        is_flushed_late = is_after_flush and any(self.acknowledged[writer].get(serial, math.inf) < flush_began for serial in log)
        if is_flushed_late or any(serial <= last for serial in certain.keys() - set(log)):
            return None
        since = max(sent.get(last, 0), flush_began if is_after_flush else 0)
        return since, min([math.inf if is_after_flush else flush_ended, *(at for serial, at in certain.items() if serial > last)])

    def period_of(self, restored: Contents) -> tuple[float, float]:
        """Fails unless the cluster can have had all these keys at once, and returns the bounds of that time."""
        logs = [[int(serial) for serial in restored.get((0, b"log:%d" % writer), Entry("list", [])).value] for writer in range(3)]
        expected = {place: entry for writer, log in enumerate(logs) for place, entry in replay(writer, log).items()}
        assert_same({place: entry for place, entry in restored.items() if not place[1].startswith(BRIEF)}, expected, "a transaction in part")
        for is_after_flush in (False, True):
            lifetimes = [self.lifetime(writer, log, is_after_flush) for writer, log in enumerate(logs)]
            if all(lifetimes) and (since := max(first for first, _ in lifetimes)) <= (until := min(last for _, last in lifetimes)):
                return since, until
        raise AssertionError(f"the cluster never had these logs at once: {logs}")
