#!/usr/bin/env python3
"""Compares the CPU time of ordinary commands with Redis's, in pipelines of 16. Prints a Markdown table.

Each load runs as the default user and as one who is restricted to a key prefix. A cluster is compared with a Redis
primary and as many replicas, without WAIT. Both fsync every second. The two systems take turns, and each figure is the
median of several rounds, which leaves out flushes and compaction. It needs Linux and the package redis-tools.

example: benches/run ordinary --nodes 3 --members 10 100
"""

import argparse
import os
import random
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "compat-tests"))

from loads import LIMITER, Command, value
from operations.client import Connection, Refused, encode
from operations.nodes import seed_list
from operations.stage import Stage

KEYS, CONNECTIONS, PIPELINE, ROUNDS = 1024, 8, 16, 5
FSYNC = ["--appendfsync", "everysec"]
RESTRICTED = ["ACL", "SETUSER", "app", "on", ">secret", "~app:*", "+@all", "-@dangerous"]

# Each load turns a key's prefix into commands that leave the key as large as it was.
LOADS: dict[str, Callable[[str], list[Command]]] = {
    "GET": lambda key: [["GET", f"{key}:text"]],
    "SET": lambda key: [["SET", f"{key}:text", value()]],
    "GET, SET": lambda key: [["GET", f"{key}:text"], ["SET", f"{key}:other", value()]],
    "SET EX, TTL": lambda key: [["SET", f"{key}:session", value(), "EX", 3600], ["TTL", f"{key}:session"]],
    "SET NX, DEL": lambda key: [["SET", f"{key}:lock", "owner", "NX", "PX", 30_000], ["DEL", f"{key}:lock"]],
    "INCR": lambda key: [["INCR", f"{key}:count"]],
    "HGET": lambda key: [["HGET", f"{key}:hash", "m1"]],
    "HSET": lambda key: [["HSET", f"{key}:hash", "m1", value(20)]],
    "HINCRBY": lambda key: [["HINCRBY", f"{key}:hash", "visits", 1]],
    "HGETALL, EXPIRE": lambda key: [["HGETALL", f"{key}:hash"], ["EXPIRE", f"{key}:hash", 3600]],
    "SISMEMBER": lambda key: [["SISMEMBER", f"{key}:set", "m1"]],
    "SADD, SREM": lambda key: [["SADD", f"{key}:set", "new"], ["SREM", f"{key}:set", "new"]],
    "LLEN": lambda key: [["LLEN", f"{key}:list"]],
    "LRANGE": lambda key: [["LRANGE", f"{key}:list", 0, 9]],
    "LPUSH, RPOP": lambda key: [["LPUSH", f"{key}:list", value(20)], ["RPOP", f"{key}:list"]],
    "ZSCORE": lambda key: [["ZSCORE", f"{key}:scores", "m1"]],
    "ZINCRBY, ZREVRANK": lambda key: [["ZINCRBY", f"{key}:scores", 1, "m1"], ["ZREVRANK", f"{key}:scores", "m1"]],
    "ZADD, ZPOPMIN": lambda key: [["ZADD", f"{key}:scores", -1, "new"], ["ZPOPMIN", f"{key}:scores"]],
    "ZREVRANGE": lambda key: [["ZREVRANGE", f"{key}:scores", 0, 9, "WITHSCORES"]],
    "MULTI": lambda key: [["MULTI"], ["HSET", f"{key}:hash", "m1", 1], ["INCR", f"{key}:count"], ["EXEC"]],
    "limiter": lambda key: [["EVAL", LIMITER, 1, f"{key}:rate"]],
}


def creation(key: str, members: int) -> list[Command]:
    names = [f"m{number}" for number in range(members)]
    return [
        ["DEL", *(f"{key}:{kind}" for kind in ("hash", "set", "list", "scores"))],
        ["SET", f"{key}:text", value()],
        ["HSET", f"{key}:hash", *(word for name in names for word in (name, value(20)))],
        ["SADD", f"{key}:set", *names],
        ["RPUSH", f"{key}:list", *(value(20) for _ in names)],
        ["ZADD", f"{key}:scores", *(word for name in names for word in (str(random.randrange(10**6)), name))],
    ]


def for_all_keys(load: Callable[[str], list[Command]]) -> list[Command]:
    """The hash tag gives the keys of one transaction the same home nodes."""
    return [command for key in random.sample(range(KEYS), KEYS) for command in load(f"app:{{{key}}}")]


class System:
    """Some servers, with connections for both users."""

    def __init__(self, stage: Stage, commands: dict[int, list[str]], ports: list[int]) -> None:
        self.pids = []
        for port, command in commands.items():
            folder = stage.path("data")
            folder.mkdir()
            flags = ["--port", port, "--bind", "127.0.0.1", "--dir", folder]
            self.pids.append(stage.spawn([*command, *flags], log=os.devnull).pid)
        for port in ports:
            connect(port).pipeline([RESTRICTED])
        self.users = [[connect(ports[at % len(ports)]) for at in range(CONNECTIONS)] for _ in range(2)]
        for connection in self.users[1]:
            connection.pipeline([["AUTH", "app", "secret"]])

    def cpu_seconds(self) -> float:
        # Linux derives the ID of a process's CPU clock from its PID in this way.
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in self.pids)

    def run(self, commands: list[Command], user: int = 0) -> float:
        """Returns the microseconds of CPU time per command."""
        pipelines = [[encode(*command) for command in commands[at : at + PIPELINE]] for at in range(0, len(commands), PIPELINE)]
        before = self.cpu_seconds()
        for at in range(0, len(pipelines), CONNECTIONS):
            turn = list(zip(self.users[user], pipelines[at:], strict=False))
            for connection, pipeline in turn:
                connection.socket.sendall(b"".join(pipeline))
            for reply in (connection.receive() for connection, pipeline in turn for _ in pipeline):
                if isinstance(reply, Refused):
                    sys.exit(f"benches/run ordinary: {commands[0][0]} failed: {reply}")
        # The replicas may still be working.
        time.sleep(0.01)
        return (self.cpu_seconds() - before) * 1e6 / len(commands)


def connect(port: int) -> Connection:
    for _ in range(300):
        try:
            connection = Connection(port)
            connection.pipeline([["SET", "app:ready", 1]])
        except (OSError, Refused):
            time.sleep(0.2)
        else:
            return connection
    sys.exit(f"benches/run ordinary: the server on port {port} did not accept a write within a minute")


def start(stage: Stage, nodes: int) -> list[System]:
    # Debian's redis-tools ships the server under this name. It acts as a server once it is called redis-server.
    program = shutil.which("redis-check-rdb") or sys.exit("benches/run ordinary needs the package redis-tools")
    (stage.folder / "redis-server").symlink_to(program)
    redis = ["./redis-server", "--save", "", "--appendonly", "yes", "--repl-diskless-sync", "no", *FSYNC]
    primary, ports = stage.port(), [stage.port() for _ in range(nodes)]
    replicas = {stage.port(): [*redis, "--replicaof", "127.0.0.1", str(primary)] for _ in range(min(nodes, 3) - 1)}
    return [
        System(stage, {primary: redis, **replicas}, [primary]),
        System(stage, {port: [stage.binary, "--seeds", seed_list(ports), *FSYNC] for port in ports}, ports),
    ]


def measure(systems: list[System], members: int) -> Iterator[tuple[str, list[float]]]:
    """Yields each load with Redis's time, and with the ratio to it for each user."""
    created = for_all_keys(lambda key: creation(key, members))
    for system in systems:
        system.users[0][0].pipeline(created)
    for name, load in LOADS.items():
        rounds = []
        for commands in (for_all_keys(load) for _ in range(ROUNDS)):
            times = [[system.run(commands, user) for system in systems] for user in range(2)]
            rounds.append([times[0][0], *(ours / theirs for theirs, ours in times)])
        yield name, [statistics.median(column) for column in zip(*rounds, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=Path, default="target/release/dynamis-server", metavar="PATH", help="default: %(default)s")
    parser.add_argument("--nodes", type=int, choices=range(1, 10), default=1, metavar="N", help="default: %(default)s")
    parser.add_argument("--members", nargs="+", type=int, default=[10, 100], metavar="N", help="collection sizes; default: %(default)s")
    options = parser.parse_args()
    if not shutil.which(options.binary.resolve()) or min(options.members) < 2:
        parser.error("--binary must be a built server, and --members at least 2")
    print("| Load | Members | Redis, µs | Ratio | Ratio, restricted user |\n|---|--:|--:|--:|--:|")
    ratios = []
    with (
        tempfile.TemporaryDirectory(prefix="dynamis-ordinary-") as scratch,
        Stage(str(options.binary.resolve()), Path(scratch, "stage"), is_short=False) as stage,
    ):
        systems = start(stage, options.nodes)
        for members in options.members:
            for name, (redis_us, *both) in measure(systems, members):
                print(f"| {name} | {members} | {redis_us:.1f} | {both[0]:.1f} | {both[1]:.1f} |", flush=True)
                ratios += both
    print(f"\nThe median ratio is {statistics.median(ratios):.1f}, and the worst is {max(ratios):.1f}.")


if __name__ == "__main__":
    main()
