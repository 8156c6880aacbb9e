"""The races of `benches/versus --cpu`, which compare the server CPU time per command.

`benches/versus` starts the servers and passes them in, with Dynamis last. The systems of a race take turns, so that a
noisy minute affects them all. Each is charged for all the CPU time that it uses from the first turn until every system
is idle again, which includes compaction and replicas that lag.
"""

import json
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol

TURNS = 6
PIPELINE = 16
HASHES = 10_000
FIELD_BYTES = 100
KEY_BYTES = len("key:000000000000")
DOCUMENT_BYTES = 300

# There are enough different documents that a compressed block almost never holds the same one twice.
DOCUMENTS = 50_000

# A system is idle when it uses less than this share of a core for each port that clients use, during one poll.
IDLE_SHARE = 0.05
IDLE_POLL_S = 0.2
IDLE_WAIT_S_MAX = 120

# The tests that redis-benchmark runs by default, in its order. Its LRANGE tests come between these and MSET.
TESTS = (
    "PING_INLINE", "PING_MBULK", "SET", "GET", "INCR", "LPUSH", "RPUSH", "LPOP", "RPOP", "SADD", "HSET", "SPOP", "ZADD",
    "ZPOPMIN",
)  # fmt: skip
LRANGE_LENGTHS = (100, 300, 500, 600)

# LRANGE takes about ten times as long as the other tests, so it sends a tenth of the requests.
LRANGE_SHARE = 10


class System(Protocol):
    """The server processes that serve one keyspace."""

    name: str
    directory: str
    ports: list[int]

    def cpu_s(self) -> float:
        """Returns the CPU time that all its processes have used."""


class Load(Protocol):
    """Runs benches/load against a system, and raises an exception if any command fails."""

    def __call__(
        self, system: System, task: str, pipeline: int, requests: int, more: Sequence[str], value_bytes: int, keys: int
    ) -> object: ...


@dataclass
class Result:
    """A race's table as lines of Markdown, and its rows of the summary as pairs of a description and ratios."""

    table: list[str]
    summary: list[tuple[str, str]]


def wait_until_idle(systems: Sequence[System]) -> list[float]:
    """Returns each system's CPU time once all are idle, or after the time limit."""
    deadline = time.monotonic() + IDLE_WAIT_S_MAX
    before = [system.cpu_s() for system in systems]
    while True:
        time.sleep(IDLE_POLL_S)
        now = [system.cpu_s() for system in systems]
        shares = ((new - old) / IDLE_POLL_S / len(system.ports) for system, new, old in zip(systems, now, before, strict=True))
        if all(share < IDLE_SHARE for share in shares):
            return now
        if time.monotonic() > deadline:
            print(f"still busy after {IDLE_WAIT_S_MAX} s; the remaining work is not counted", file=sys.stderr)
            return now
        before = now


def cpu_us(
    systems: Sequence[System], name: str, send: Callable[[System, int, int], object], requests: int, turns: int = TURNS
) -> list[float]:
    """Calls `send(system, turn, count)` for each turn, and returns each system's CPU microseconds per command."""
    count = max(1, requests // turns)
    before = [system.cpu_s() for system in systems]
    for turn in range(turns):
        for system in systems if turn % 2 == 0 else reversed(systems):
            send(system, turn, count)
    after = wait_until_idle(systems)
    costs = [(new - old) / (count * turns) * 1e6 for new, old in zip(after, before, strict=True)]
    figures = "; ".join(f"{system.name}: {cost:.1f}" for system, cost in zip(systems, costs, strict=True))
    print(f"{name}, CPU µs per command: {figures}", file=sys.stderr)
    return costs


def ratio(costs: Sequence[float]) -> float:
    """Divides the cost of Dynamis by that of the cheapest other system."""
    return costs[-1] / min(costs[:-1])


def table(title: str, systems: Sequence[System], rows: dict[str, list[float]]) -> list[str]:
    lines = ["", f"**{title}**", "", f"| | {' | '.join(system.name for system in systems)} | ratio |"]
    lines.append("|---|" + "--:|" * (len(systems) + 1))
    for name, costs in rows.items():
        lines.append(f"| {name} | {' | '.join(f'{cost:.2f}' for cost in costs)} | {ratio(costs):.2f} |")
    return lines


def summary(results: Sequence[Result]) -> list[str]:
    rows = [f"| {what} | {ratios} |" for result in results for what, ratios in result.summary]
    return ["", "| Dynamis | ratio |", "|---|--:|", *rows]


def redis_benchmark(arguments: Sequence[str], system: System, turn: int, count: int) -> None:
    """Each turn uses another node, because a command's cost depends on whether the node is the key's first home node."""
    port = system.ports[turn % len(system.ports)]
    command = ["redis-benchmark", "-h", "127.0.0.1", "-p", str(port), "-q", "-n", str(count), *arguments]
    # redis-benchmark prints the first error reply and exits with a failure.
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True, timeout=60 + count / 1000)


def plain(title: str, systems: Sequence[System], requests: int) -> Result:
    """Runs the default tests of redis-benchmark, one at a time."""
    rows: dict[str, list[float]] = {}

    def run(name: str, arguments: Sequence[str], count: int) -> None:
        rows[name] = cpu_us(systems, name, partial(redis_benchmark, arguments), count)

    wait_until_idle(systems)
    for test in TESTS:
        run(test, ["-t", test], requests)
    # `-t lrange_100` would refill the list within the measurement, so this fills it once and sends the same commands.
    for system in systems:
        redis_benchmark(["-t", "lpush", "-P", str(PIPELINE)], system, 0, requests)
    wait_until_idle(systems)
    for length in LRANGE_LENGTHS:
        run(f"LRANGE_{length}", ["LRANGE", "mylist", "0", str(length - 1)], requests // LRANGE_SHARE)
    run("MSET", ["-t", "mset"], requests)

    ratios = {name: ratio(costs) for name, costs in rows.items()}
    worst = max(ratios, key=ratios.__getitem__)
    figures = f"{statistics.median(ratios.values()):.2f} / {ratios[worst]:.2f} ({worst})"
    return Result(table(f"{title}: CPU µs per command", systems, rows), [(f"{title}: median / worst test", figures)])


def seed(turn: int) -> list[str]:
    """With the default seed, every turn would write the same values to the same keys."""
    return ["--seed", str(turn + 2)]


def small_hashes(title: str, systems: Sequence[System], load: Load, requests: int) -> Result:
    """Overwrites one random field of a random hash. Redis waits for one replica after each pipeline."""
    fill = "HSET hash:{key} " + " ".join(f"field:{digit} {{value}}" for digit in range(10))
    for system in systems:
        load(system, "fill", PIPELINE, HASHES, ["--command", fill], FIELD_BYTES, HASHES)
    wait_until_idle(systems)

    def send(system: System, turn: int, count: int) -> None:
        wait = "none" if system is systems[-1] else "batch"
        more = ["--command", "HSET hash:{key} field:{digit} {value}", "--wait", wait, *seed(turn)]
        load(system, "set", PIPELINE, count, more, FIELD_BYTES, HASHES)

    costs = cpu_us(systems, "HSET", send, requests)
    return Result(table(f"{title}: CPU µs per command", systems, {"HSET": costs}), [(title, f"{ratio(costs):.2f}")])


def document(chance: random.Random, words: Sequence[str]) -> str:
    """Returns a JSON object with fixed field names, random values, and a note that pads it to DOCUMENT_BYTES."""
    first, last, city = chance.choices(words, k=3)
    fields = {
        "id": chance.randrange(10**9),
        "session": f"{chance.getrandbits(64):016x}",
        "name": f"{first.title()} {last.title()}",
        "email": f"{first}.{last}@example.com",
        "city": city.title(),
        "status": chance.choice(("active", "pending", "suspended", "closed")),
        "created_at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(1_700_000_000 + chance.randrange(10**8))),
        "balance": chance.randrange(10**6) / 100,
        "verified": chance.random() < 0.5,
        "note": " ".join(chance.choices(words, k=DOCUMENT_BYTES // 4)),
    }
    return json.dumps(fields, separators=(",", ":"))[: DOCUMENT_BYTES - 2] + '"}'


def write_documents(path: Path) -> None:
    chance = random.Random(0)
    syllables = [consonant + vowel for consonant in "bdfghklmnprstvw" for vowel in "aeiou"]
    words = ["".join(chance.choices(syllables, k=chance.randint(2, 4))) for _ in range(1000)]
    path.write_text("".join(document(chance, words) for _ in range(DOCUMENTS)))


def disk_bytes(system: System) -> int:
    """Returns the space that all files of a system occupy, including its write-ahead log."""
    total = 0
    for path in Path(system.directory).rglob("*"):
        # The server may be deleting the inputs of its last compaction.
        with suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total


def large_store(title: str, systems: Sequence[System], load: Load, keys: int) -> Result:
    """Loads more JSON documents than fit in the cache, and then overwrites random ones."""
    documents = Path(systems[-1].directory).with_name("documents")
    write_documents(documents)

    def send(task: str, system: System, turn: int, count: int) -> None:
        more = ["--values", str(documents), *seed(turn)]
        load(system, task, PIPELINE, count, more, DOCUMENT_BYTES, keys)

    def sizes() -> list[float]:
        return [disk_bytes(system) / (keys * (KEY_BYTES + DOCUMENT_BYTES)) for system in systems]

    loading, loaded = cpu_us(systems, "loading", partial(send, "fill"), keys, turns=1), sizes()
    overwriting, overwritten = cpu_us(systems, "random SET", partial(send, "set"), keys // 3), sizes()
    rows = {
        "loading, CPU µs per command": loading,
        "random SET, CPU µs per command": overwriting,
        "size on disk ÷ keys and values, after loading": loaded,
        "size on disk ÷ keys and values, after the random SETs": overwritten,
    }
    size = "The same data: size on disk ÷ size of the keys and values, after loading / after the random SETs"
    ratios = [(title, f"{ratio(overwriting):.2f}"), (size, f"{loaded[-1]:.2f} / {overwritten[-1]:.2f}")]
    return Result(table(title, systems, rows), ratios)
