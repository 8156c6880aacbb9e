"""The client of compat-tests/upgrade that keeps making small edits to three large keys.

Nodes replicate such edits as patches and deltas, so each release has to apply those of the other.
"""

import json
import random
import threading
import time

from operations.lab import wait_until
from operations.nodes import Node
from operations.upgrade_load import YEAR_2100

FILLING = [f"{number:04}" * 25 for number in range(800)]


class Editor(threading.Thread):
    """Each edit adds one number to all three keys. The caller removes a node from `serving` before it stops that node."""

    def __init__(self, serving: list[Node]):
        super().__init__(name="editor", daemon=True)
        self.serving, self.attempts = serving, 0
        self.acknowledged: set[int] = set()
        self.is_over, self.has_failed = False, True
        client = serving[0].client()
        client("JSON.SET", "large:json", "$", json.dumps({"edits": [], "filling": FILLING}))
        client("BF.INSERT", "large:bloom", "CAPACITY", 100_000, "ITEMS", *FILLING)
        client("HSET", "large:hash", *(word for field in FILLING for word in (field, "")))

    def run(self) -> None:
        while not self.is_over:
            node = random.choice(list(self.serving))
            try:
                self.edit(node)
                if self.attempts % 10 == 0:
                    self.verify(node, self.acknowledged)
            except OSError:
                if node in self.serving:
                    raise
            # Leave CPU time for the ring changes.
            time.sleep(0.2)
        self.has_failed = False

    def edit(self, node: Node) -> None:
        client, number = node.client(), self.attempts
        self.attempts += 1
        client("HSETEX", "large:hash", "PX", 1, "FIELDS", 1, f"expired:{number}", "")
        client("HSETEX", "large:hash", "EXAT", YEAR_2100 + number, "FIELDS", 1, number, "")
        client("BF.ADD", "large:bloom", number)
        client("JSON.ARRAPPEND", "large:json", "$.edits", number)
        self.acknowledged.add(number)

    def wait_for_progress(self) -> None:
        wanted = len(self.acknowledged) + 5
        wait_until("the large keys have been edited", lambda: not self.is_alive() or len(self.acknowledged) >= wanted)
        assert self.is_alive(), "the editor failed; see its traceback above"

    def verify(self, node: Node, acknowledged: set[int]) -> None:
        client = node.client()
        document = json.loads(client("JSON.GET", "large:json"))
        edits = document["edits"]
        assert document["filling"] == FILLING, f"the document is damaged on port {node.port}"
        assert acknowledged <= set(edits), f"port {node.port} lacks the edits {acknowledged - set(edits)}"
        assert len(set(edits)) == len(edits) and max(edits) < self.attempts, f"port {node.port} has extra edits: {edits}"
        # The document is written last, so the other keys must have all of its edits, even in a backup.
        found = client("BF.MEXISTS", "large:bloom", "never added", *edits, *FILLING[::20])
        assert not found[0] and all(found[1:]), f"the filter returns {found} on port {node.port}"
        deadlines = client("HEXPIRETIME", "large:hash", "FIELDS", len(edits), *edits)
        assert deadlines == [YEAR_2100 + number for number in edits], f"port {node.port} has the deadlines {deadlines}"
        # The newest of these fields may not have expired yet.
        expired = client("HMGET", "large:hash", *(f"expired:{number}" for number in edits))[:-1]
        assert all(value is None for value in expired), f"port {node.port} returns expired fields"

    def verify_finished(self, nodes: list[Node]) -> None:
        assert not self.has_failed, "the editor failed or did not stop"
        for node in nodes:
            self.verify(node, self.acknowledged)
        print(f"large keys: {len(self.acknowledged)} edits verified")
