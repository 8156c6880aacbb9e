"""The differences that `compare` must find."""

from operations.backups import contents
from operations.backups.data import YEAR_2100_MS
from operations.backups.subcommands import expect
from operations.client import Connection
from operations.migrations.migration import Migration, assert_equal, compare, new_target
from operations.migrations.sources import Server
from operations.stage import Stage

# For each key: the command that creates it on the source, and the one that then changes it on the target.
CHANGES = {
    "missing": (("SET", 1), ("DEL",)),
    "string": (("SET", "one"), ("SET", "two")),
    "type": (("RPUSH", "a"), ("SET", "a")),
    "list order": (("RPUSH", "a", "b"), ("RPOPLPUSH", "list order")),
    "hash": (("HSET", "field", 1), ("HSET", "field", 2)),
    "score": (("ZADD", 1, "a"), ("ZADD", 1.5, "a")),
    "stream id": (("XADD", "1-1", "a", 1), ("XSETID", "2-1")),
    "later expiry": (("SET", 1, "PXAT", YEAR_2100_MS), ("PEXPIREAT", YEAR_2100_MS + 60_000)),
    "no expiry": (("SET", 1, "PXAT", YEAR_2100_MS), ("PERSIST",)),
}


def differences(stage: Stage) -> None:
    source, target = Server(stage), new_target(stage)
    original, copy = Connection(source.port, 7), target.connect(database=7)
    source("SADD", "equal", *range(200), "text")
    for key, ((name, *arguments), _) in CHANGES.items():
        original(name, key, *arguments)
    Migration(source, target).summary()
    assert_equal(source, target)

    for key, (_, (name, *arguments)) in CHANGES.items():
        copy(name, key, *arguments)
    copy("SET", "extra", 1)
    before = contents.read(target.connect())
    summary = compare(stage, source.url(), target.url()).summary(1)
    expect(summary, missing=1, extra=1, different=len(CHANGES) - 1)
    assert {(example["database"], example["key"]) for example in summary["examples"]} == {(7, key) for key in [*CHANGES, "extra"]}, summary
    contents.assert_same(contents.read(target.connect()), before, "the target after `compare`")

    copy("SET", "another extra", 1)
    expect(compare(stage, target.url(), source.url()).summary(1), missing=2, extra=1, different=len(CHANGES) - 1)
    expect(Migration(source, target, "--mirror").summary(), deleted=2)
    assert_equal(source, target)


SCENARIOS = [differences]
