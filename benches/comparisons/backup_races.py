"""The races of `benches/versus --backups`, which compare the CPU time per key of saving and loading the same data.

`benches/versus` passes in the functions that start and stop servers. Dynamis is charged for all its nodes until they are
idle again, and for the subcommand or `redis-cli`. Each step checks its number of keys, so that skipped work never looks fast.
"""

import base64
import json
import random
import resource
import statistics
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from pathlib import Path

from comparisons.cpu_races import System, wait_until_idle
from comparisons.queue_races import TIMEOUT_S, connect

STRINGS = 400_000
STRING_BYTES = 100
HASHES = 20_000
FIELDS = 20
FIELD_BYTES = 16
SCAN_COUNT = 1_000
REDIS_ROUNDS = 3

HEAD = [
    "| keys | nodes | work | Dynamis, µs per key | of that, the client | Redis, µs per key | ratio |",
    "|---|--:|---|--:|--:|--:|--:|",
]


@dataclass(frozen=True)
class Work:
    """A row of the table. `baseline` names the work of Redis that it is compared with."""

    name: str
    baseline: str


FULL = Work("full backup", "`SAVE`")
EXPORT = Work("`redis-cli --rdb`", "`SAVE`")
INCREMENT = Work("increment without changes", "`SAVE`")
SCAN = Work("`SCAN`", "`SAVE`")
REPLACE = Work("`import --replace`", "start")
KEEP = Work("`restore`, keeping existing keys", "start")


@dataclass(frozen=True)
class Servers:
    """The Dynamis program, and context managers that run Redis in a directory or an empty cluster of a given size."""

    binary: str
    redis: Callable[[Path], AbstractContextManager[System]]
    dynamis: Callable[[int], AbstractContextManager[System]]


@dataclass(frozen=True)
class Cost:
    """CPU time in seconds."""

    nodes: float
    client: float


def run(*command: str, stdin: bytes = b"") -> bytes:
    done = subprocess.run(command, input=stdin, capture_output=True, timeout=TIMEOUT_S, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)} exited with status {done.returncode}: {done.stderr.decode()[-1000:]}")
    return done.stdout


def redis_cli(system: System, *arguments: str, stdin: bytes = b"") -> bytes:
    return run("redis-cli", "-h", "127.0.0.1", "-p", str(system.ports[0]), *arguments, stdin=stdin)


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise RuntimeError(f"{what} is {found}, but should be {expected}")


def fill(redis: System, kind: str, keys: int) -> None:
    generator = random.Random(0)

    def text(length: int) -> str:
        return base64.b64encode(generator.randbytes(length))[:length].decode()

    def command(key: int) -> str:
        if kind == "strings":
            return f"SET key:{key:012} {text(STRING_BYTES)}\r\n"
        return f"HSET key:{key:012} {' '.join(f'field:{field} {text(FIELD_BYTES)}' for field in range(FIELDS))}\r\n"

    redis_cli(redis, "--pipe", stdin="".join(map(command, range(keys))).encode())


def redis_costs(servers: Servers, directory: Path, keys: int) -> dict[str, float]:
    """Returns the median CPU seconds of loading and of saving the dump in `directory`."""
    with tempfile.TemporaryDirectory(dir=directory) as empty, servers.redis(Path(empty)) as redis:
        empty_start = redis.cpu_s()
    starts, saves = [], []
    for _ in range(REDIS_ROUNDS):
        with servers.redis(directory) as redis:
            started = redis.cpu_s()
            expect("the reply to SAVE", redis_cli(redis, "SAVE").strip(), b"OK")
            saves.append(redis.cpu_s() - started)
            starts.append(started - empty_start)
            expect("the number of keys in Redis", int(redis_cli(redis, "DBSIZE")), keys)
    return {"start": statistics.median(starts), "`SAVE`": statistics.median(saves)}


def children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def measure(system: System, action: Callable[[], object]) -> Cost:
    [nodes_before], client_before = wait_until_idle([system]), children_cpu_s()
    action()
    [nodes_after] = wait_until_idle([system])
    return Cost(nodes_after - nodes_before, children_cpu_s() - client_before)


def scan(system: System, keys: int) -> None:
    found, cursor = 0, b""
    with ExitStack() as stack:
        connection = connect(system.ports[0], stack)
        while cursor != b"0":
            cursor, page = connection("SCAN", cursor or 0, "COUNT", SCAN_COUNT)
            found += len(page)
    expect("the number of keys that SCAN returned", found, keys)


def dynamis_costs(servers: Servers, nodes: int, dump: Path, keys: int) -> Iterator[tuple[Work, Cost]]:
    def subcommand(system: System, arguments: list[str], **expected: object) -> Cost:
        option = "--from" if arguments[0] == "backup" else "--to"
        urls = [argument for port in system.ports for argument in (option, f"redis://127.0.0.1:{port}")]

        def action() -> None:
            summary = json.loads(run(servers.binary, *arguments, *urls, "--json"))
            expect(f"the summary of {arguments[0]}", {name: summary[name] for name in expected}, expected)

        return measure(system, action)

    with tempfile.TemporaryDirectory(dir=dump.parent) as scratch:
        repository, exported = f"{scratch}/repository", f"{scratch}/exported.rdb"
        create = ["backup", "create", repository]
        with servers.dynamis(nodes) as source:
            yield REPLACE, subcommand(source, ["import", str(dump), "--replace", "--state-dir", scratch], written=keys)
            yield FULL, subcommand(source, create, kind="full", keys_written=keys)
            yield INCREMENT, subcommand(source, create, kind="incremental", keys=keys, keys_written=0)
            yield EXPORT, measure(source, lambda: redis_cli(source, "--rdb", exported))
            expect("the number of exported keys", json.loads(run(servers.binary, "import", exported, "--check", "--json"))["keys"], keys)
            yield SCAN, measure(source, lambda: scan(source, keys))
        with servers.dynamis(nodes) as target:
            yield KEEP, subcommand(target, ["restore", repository, "--state-dir", scratch], written=keys)


def rows(servers: Servers, scratch: str, divisor: int) -> Iterator[str]:
    """Runs all races with the number of keys divided by `divisor`, and yields each row as soon as it is known."""
    for kind, keys in (("strings", STRINGS // divisor), ("hashes", HASHES // divisor)):
        directory = Path(tempfile.mkdtemp(dir=scratch))
        with servers.redis(directory) as redis:
            fill(redis, kind, keys)
            redis_cli(redis, "SAVE")
        for nodes in (1, 3):
            # Redis is measured again for each cluster, because the speed of a shared machine drifts.
            baselines = redis_costs(servers, directory, keys)
            for work, cost in dynamis_costs(servers, nodes, directory / "dump.rdb", keys):
                ours, client, theirs = (seconds / keys * 1e6 for seconds in (cost.nodes + cost.client, cost.client, baselines[work.baseline]))
                costs = f"{ours:.1f} | {f'{client:.1f}' if client else ''} | {work.baseline}: {theirs:.2f} | {ours / theirs:.1f}"
                yield f"| {keys:,} {kind} | {nodes} | {work.name} | {costs} |"
