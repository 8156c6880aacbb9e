"""Continuous backups, restores to a point in time, and the feed of changes."""

import itertools
import json
import os
import time
from datetime import UTC, datetime

from operations.backups import contents, data, documentation
from operations.backups.contents import Contents, Entry
from operations.backups.drill import command_for, run_block
from operations.backups.history import BRIEF, BRIEF_MS, History
from operations.backups.mock_s3 import MockS3
from operations.backups.subcommands import Subcommand, backup, expect, manage, restore
from operations.cluster import Cluster
from operations.lab import wait_until
from operations.stage import Stage

# `restore --at` refuses a state that is older than this, with an interval of one second.
STALE_SECONDS_MAX = 12


def shown(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds")


def newest_time(listing: Subcommand) -> float:
    if listing.process.wait(60) != 0 or not (newest := listing.summary()["newest"]):
        return 0
    return datetime.fromisoformat(newest["time"]).timestamp()


def saved(follower: Subcommand, list_backups) -> float:
    """Waits for a moment that has all earlier writes, and returns its time. The first one may have begun before them."""
    seconds = time.time()
    for _ in range(2):
        follower.run_until("a later moment is saved", lambda after=seconds: time.sleep(0.2) or newest_time(list_backups()) > after)
        seconds = newest_time(list_backups())
    return seconds


def saved_in(stage: Stage, follower: Subcommand) -> float:
    return saved(follower, lambda: manage(stage, "list"))


def lines_of(command: Subcommand) -> list[dict]:
    """A killed command may have written a part of its last line."""
    return [json.loads(line) for line in command.stdout.read_text().split("\n")[:-1]]


def rebuilt(lines: list[dict]) -> Contents:
    """The keys of a consumer that has applied these lines."""
    readers = {
        "string": str.encode,
        "list": lambda items: [item.encode() for item in items],
        "hash": lambda fields: {name.encode(): value.encode() for name, value in fields},
    }
    state = {}
    for line in lines:
        state.pop((line["db"], line["key"].encode()), None)
        if not line.get("deleted") and (line["expires_at_ms"] or float("inf")) > 1000 * time.time():
            state[line["db"], line["key"].encode()] = Entry(line["type"], readers[line["type"]](line["value"]), line["expires_at_ms"] or -1)
    return state


def every_moment(stage: Stage) -> None:
    """Transactions, scripts and expiries run through a kill, a flush, a join and a killed follower."""
    cluster = Cluster(stage, 4 if stage.is_short else 5, base=("--partitions", "64") if stage.is_short else ())
    history, follower = History(cluster), backup(cluster, "--follow", 1, "--timeout", 5)
    checkpoints = [saved_in(stage, follower)]
    consumer = manage(stage, "changes", "--follow")

    def go_on() -> None:
        history.advance()
        checkpoints.append(saved_in(stage, follower))

    go_on()
    cluster.kill(0)
    go_on()
    cluster.start(0)
    cluster.wait_until_healthy()
    go_on()
    consumer.run_until("the consumer has some lines", lambda: len(lines_of(consumer)) > 10)
    consumer.kill()
    history.flush()
    go_on()
    cluster.add_node(stage.port())
    cluster.wait_until_healthy()
    go_on()
    follower.kill()
    history.advance()
    follower = backup(cluster, "--follow", 1, "--timeout", 5)
    go_on()
    history.stop()
    time.sleep(BRIEF_MS / 1000)
    final, end = contents.read(cluster.connect()), saved_in(stage, follower)
    follower.kill()
    cluster.close()
    assert not any(key.startswith(BRIEF) for _, key in final)
    manage(stage, "verify").summary()

    # The consumer has stored a line in the middle of a step.
    consumed = lines_of(consumer)[:-2]
    resumed = manage(stage, "changes", "--after", consumed[-1]["id"])
    resumed.wait(0)
    contents.assert_same(rebuilt(consumed + lines_of(resumed)), final, "the consumer's copy")

    target, states = Cluster(stage, 1), set()
    samples = 12 if stage.is_short else 60
    for at in sorted([*checkpoints, *(checkpoints[0] + (end - checkpoints[0]) * n / samples for n in range(samples))]):
        restoring = restore(target, "--at", shown(at + 0.001), "--mirror")
        if restoring.process.wait(300) != 0 and at not in checkpoints:
            assert "no backup covers" in restoring.error()
            continue
        states.add(restoring.summary()["id"])
        since, until = history.period_of(contents.read(target.connect()))
        assert since <= at + 0.002 and until >= at - STALE_SECONDS_MAX, f"the state for {at} is from between {since} and {until}"
    assert len(states) > len(checkpoints), f"only {len(states)} different states were restored"
    restore(target, "--mirror").summary()
    contents.assert_same(contents.read(target.connect()), final, "the newest state")


def undo(stage: Stage) -> None:
    """Runs the first commands of the manual."""
    cluster = Cluster(stage, 3)
    connection = cluster.connect()
    data.write_every_type(connection)
    following, undoing = documentation.code_blocks("sh")[:2]
    follower = stage.spawn(*command_for(cluster, f"exec {following}", "node"))

    def saved_by_script() -> float:
        after = time.time() + 1
        wait_until("a later moment is saved", lambda: time.sleep(0.2) or newest_time(manage(stage, "list")) > after, 120)
        assert follower.poll() is None
        return time.time()

    saved_by_script()
    connection.pipeline([("SET", "later", "1"), ("RPUSH", "list", "more"), ("SET", b"\xff", b"\xfe")])
    expected, before_mistake = contents.read(connection), saved_by_script()
    time.sleep(2)
    connection.pipeline([("FLUSHDB",), ("SET", "later", "wrong"), ("SET", "litter", "1")])
    saved_by_script()
    assert "10 minutes ago" in undoing
    run_block(cluster, undoing.replace("10 minutes ago", f"@{int(before_mistake) + 1}"), "node")
    contents.assert_same(contents.read(connection), expected, "the cluster after the undo")

    saved_by_script()
    [feed] = [block for block in documentation.code_blocks("sh") if "backup changes" in block]
    first_id = manage(stage, "list").summary()["backups"][0]["id"]
    lines = stage.run(*command_for(cluster, feed.replace(" ID", f" {first_id}").replace(" --follow", ""), None)).splitlines()
    changes = [(line["key"], line.get("value")) for line in map(json.loads, lines)]
    # A write that is reported just after a snapshot is also in the next increment.
    states = [value for key, value in changes if key == "litter"]
    assert [state for state, _ in itertools.groupby(states)] == ["1", None], states
    assert ({"base64": "/w=="}, {"base64": "/g=="}) in changes


def chosen_keys(stage: Stage) -> None:
    """A dry run and a time that is refused change nothing, and a mirror changes only the selected keys."""
    cluster = Cluster(stage, 1)
    connection, other = cluster.connect(), cluster.connect(database=1)
    connection("MSET", "app:same", 1, "app:changed", 1, "app:deleted", 1, "other", 1)
    follower = backup(cluster, "--follow", 1)
    at = saved_in(stage, follower)
    follower.kill()
    connection.pipeline([("MSET", "app:changed", 2, "app:new", 2, "other", 2), ("DEL", "app:deleted")])
    other("SET", "app:elsewhere", 2)
    before = contents.read(connection)

    assert "no backup covers" in restore(cluster, "--mirror", "--at", shown(at - 3600)).error()
    assert "Nothing was written" in restore(cluster, "--mirror", "--at", shown(at + 3600)).error()
    ambiguous = restore(cluster, "--mirror", "--at", shown(at).removesuffix("+00:00"))
    ambiguous.wait(1, 2)
    assert "time zone" in ambiguous.messages()
    options = ("--at", shown(at + 0.001), "--mirror", "--db", 0, "--match", "app:*")
    preview = restore(cluster, *options, "--dry-run")
    preview.wait(0)
    *lines, summary = lines_of(preview)
    assert {line["key"]: line["action"] for line in lines} == {"app:changed": "overwrite", "app:deleted": "create", "app:new": "delete"}
    expect(summary, create=1, overwrite=1, delete=1)
    contents.assert_same(contents.read(connection), before, "the cluster after the dry run")

    restore(cluster, *options).summary()
    assert connection("MGET", "app:same", "app:changed", "app:deleted", "app:new", "other") == [b"1", b"1", b"1", None, b"2"]
    assert other("GET", "app:elsewhere") == b"2"


def following_to_s3(stage: Stage) -> None:
    """The follower's user has only the documented permissions. A swap is saved, and the cluster knows of the backup."""
    storage, cluster = MockS3(stage), Cluster(stage, 1)
    connection = cluster.connect()
    [rule] = [block for block in documentation.code_blocks("text") if block.startswith("ACL SETUSER backup")]
    connection(*rule.split())
    source = ("--from", cluster.url().replace("//", "//backup@"))
    follower = storage.start("backup create", *source, "--follow", 1, DYNAMIS_PASSWORD="PASSWORD")
    for change in (data.write_every_type, lambda client: client("SWAPDB", 0, 5), lambda client: client("SET", "last", 1)):
        change(connection)
        saved(follower, lambda: storage.start("backup list"))
    follower.kill()
    assert connection("ACL", "LOG") == [] and storage.names("backups/")[-1].endswith(".increment.toml")
    target = Cluster(stage, 1)
    storage.start("restore", *target.urls("--to")).summary()
    contents.assert_same(contents.read(target.connect()), contents.read(connection), "the restore from S3")

    connection("DYN.BACKEDUP", 0, "EVERY", 1)
    wait_until("the backup is overdue", lambda: int(connection.info()["backup_overdue_s"]) > 0)
    connection("DYN.BACKEDUP", "STOP")
    assert connection.info()["backup_overdue_s"] == "0"


def merged_journal(stage: Stage) -> None:
    """A journal of 128 MiB is merged into a backup without the cluster's help, and what has left the period is pruned."""
    cluster = Cluster(stage, 1)
    connection = cluster.connect()
    data.write_strings(connection, 500)
    follower = backup(cluster, "--follow", 1, "--keep-for", "1s", "--keep", 1)
    saved_in(stage, follower)
    connection("DEL", "string:7")
    saved_in(stage, follower)
    first_increments = set(stage.repository.glob("backups/*.increment.toml"))

    for merges in (1, 2):
        known = set(stage.repository.glob("backups/*[0-9].toml"))
        connection.pipeline(("SET", f"large:{n}", os.urandom(16).hex() * (1 << 15)) for n in range(140))
        follower.run_until(f"merge {merges} has ended", lambda known=known: set(stage.repository.glob("backups/*[0-9].toml")) - known)
        connection("INCR", "merges")
        saved_in(stage, follower)
    follower.kill()
    assert "comparing all keys" not in follower.messages() and "could not" not in follower.messages(), follower.messages()
    assert first_increments and not any(file.exists() for file in first_increments)
    assert all(file.name > max(first_increments).name for file in stage.repository.glob("journal/*")), "the first journal has not been pruned"
    manage(stage, "verify").summary()
    target = Cluster(stage, 1)
    restore(target).summary()
    contents.assert_same(contents.read(target.connect()), contents.read(connection), "the restore of a merged backup")


SCENARIOS = [every_moment, undo, chosen_keys, following_to_s3, merged_journal]
