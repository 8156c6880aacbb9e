"""Restores during which a target node or the subcommand is killed."""

import signal
from pathlib import Path

from operations.backups import contents
from operations.backups.subcommands import backup, expect, restore
from operations.cluster import Cluster
from operations.stage import Stage

LISTS = 4000
ELEMENTS = [f"element {number} of a short list" for number in range(8)]
LISTS_BYTES = LISTS * sum(map(len, ELEMENTS))
# The restore needs many requests for a list of this length.
LONG_LIST = 200_000


def back_up(stage: Stage, requests) -> contents.Contents:
    source = Cluster(stage, 1)
    source.connect().pipeline(requests)
    backup(source).summary()
    saved = contents.read(source.connect())
    source.close()
    return saved


def back_up_lists(stage: Stage) -> contents.Contents:
    """Two writes of one list that do not see each other merge into a list with every element twice."""
    return back_up(stage, (("RPUSH", f"list:{number}", *ELEMENTS) for number in range(LISTS)))


def checkpoints(stage: Stage) -> list[Path]:
    return list(stage.folder.glob("dynamis-*.checkpoint"))


def assert_restored(target: Cluster, expected: contents.Contents) -> None:
    target.wait_until_healthy()
    connection = target.connect()
    connection("DYN.QUORUM", "R", len(target.nodes))
    contents.assert_same(contents.read(connection), expected, "the restored cluster")
    assert not checkpoints(target.stage), "the checkpoint is still there"


def target_killed(stage: Stage) -> None:
    expected, target = back_up_lists(stage), Cluster(stage, 3)
    running = restore(target, "--rate", LISTS_BYTES // 8)
    running.run_until("some lists are restored", lambda: target.connect(1)("DBSIZE") > LISTS // 10)
    target.kill(0)
    running.run_until("the restore has continued without the node", lambda: target.connect(1)("DBSIZE") > LISTS // 2)
    target.start(0)
    expect(running.summary(), failed=0)
    assert_restored(target, expected)


def stored_on(target: Cluster, index: int) -> set[int]:
    """Returns the numbers of the lists that one node has stored itself."""
    connection, stored = target.connect(index), set()
    for number in range(LISTS):
        connection.send("DYN.GET", f"list:{number}", "LOCAL")
        if connection.receive() != [None, []]:
            stored.add(number)
    return stored


def write_stranded(stage: Stage) -> str:
    """The first node stores some lists alone and dies. It returns only after the restore could have repeated them elsewhere."""
    expected, target = back_up_lists(stage), Cluster(stage, 3)
    running = restore(target, "--replace", "--rate", LISTS_BYTES // 12)
    running.run_until("some lists are restored", lambda: target.connect()("DBSIZE") > 0)
    target.kill(1)
    # A write begins with a read, so the third node has to answer reads while it refuses writes.
    target.connect(2)("CONFIG", "SET", "free-space-min-bytes", 1 << 50)
    running.run_until("the third node refuses writes", lambda: target.connect(2).info()["disk_writable"] == "0")
    before = stored_on(target, 0)
    running.run_until("the first node has stored more lists", lambda: stored_on(target, 0) - before)
    running.process.send_signal(signal.SIGSTOP)
    stranded = stored_on(target, 0) - stored_on(target, 2)
    assert stranded, "no list is only on the first node"
    target.kill(0, 2)
    target.start(1, 2)
    earlier = len(running.messages())
    running.process.send_signal(signal.SIGCONT)
    running.run_until("the restore waits for the dead node", lambda: "waiting: " in running.messages()[earlier:])
    target.start(0)
    expect(running.summary(), failed=0)
    assert_restored(target, expected)
    return f"{len(stranded)} lists were only on the dead node"


def restore_killed(stage: Stage) -> None:
    expected, target = back_up_lists(stage), Cluster(stage, 3)
    running = restore(target, "--replace", "--rate", LISTS_BYTES // 60)
    running.run_until("there is a checkpoint", lambda: any("position" in file.read_text() for file in checkpoints(stage)))
    saved = target.connect()("DBSIZE")
    running.run_until("the restore has passed its checkpoint", lambda: target.connect()("DBSIZE") > saved)
    running.kill()
    # With --replace, only a run that skips the finished part leaves these changes in place.
    connection = target.connect()
    done = contents.scan(connection)
    connection.pipeline(("PEXPIREAT", key, 1 << 42) for key in done)
    summary = restore(target, "--replace").summary()
    expect(summary, resumed=True, failed=0)
    assert sum(connection.pipeline(("PERSIST", key) for key in done)) > 0, "the second run has written everything again"
    assert_restored(target, expected)


def killed_in_collection(stage: Stage) -> None:
    """Without --replace, the second run must not mistake the partial list for a client's newer value."""
    pushes = (("RPUSH", "long", *range(start, start + 10_000)) for start in range(0, LONG_LIST, 10_000))
    expected, target = back_up(stage, [*pushes, ("PEXPIREAT", "long", 1 << 42), ("SET", "other", "key")]), Cluster(stage, 1)
    connection = target.connect()
    running = restore(target, "--rate", LONG_LIST // 2)
    running.run_until("the list is partly restored", lambda: connection("LLEN", "long") > 65_536)
    running.kill()
    assert connection("LLEN", "long") < LONG_LIST, "the restore was killed too late"
    expect(restore(target).summary(), resumed=True, failed=0)
    assert_restored(target, expected)


SCENARIOS = [target_killed, write_stranded, restore_killed, killed_in_collection]
