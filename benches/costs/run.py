#!/usr/bin/env python3
"""Counts the instructions and system calls that a command costs all servers together. Prints a Markdown table.

The servers run under Callgrind, on a virtual clock and one at a time. Batches therefore have the same sizes in every
run, and no timer fires because the machine is slow. A single client visits the nodes in turn and lets them go idle
after each pipeline. Several clients form a closed loop. In the "busy" loads, all of them use one key.

The counts leave out memtable flushes, compaction and the kernel's instructions. Both systems use `appendfsync everysec`.
An fsync takes no virtual time, and the number of fsyncs depends on how the threads are scheduled, so the system calls
vary more with `--dw 1`.
"Wakes" and "sleeps" are handovers between threads, and "copied" is the number of bytes that memcpy moves.
It needs Linux on x86-64, a C compiler and Valgrind.

example: benches/run costs --nodes 3 --clients 48 --loads busy-INCR busy-ZADD -- --dw 1
"""

import argparse
import itertools
import random
import shutil
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "compat-tests"))

import callgrind
from clients import Clients, call
from loads import DEFAULT_LOADS, LOADS, Command, Load
from lockstep import COUNTERS, SHIM, Action, Failed, Lockstep
from operations.nodes import seed_list
from operations.stage import Stage

COLUMNS = ["instructions", "syscalls", *COUNTERS, "allocations", "atomics"]
CONNECTIONS = 48


class Benchmark:
    """A cluster that holds the keys of the chosen loads."""

    def __init__(self, stage: Stage, nodes: int, options: argparse.Namespace) -> None:
        self.options, self.serials = options, itertools.count()
        self.ports = [stage.port() for _ in range(nodes)]
        # Valgrind takes a long time to read line tables.
        stage.run(["strip", "--strip-debug", "-o", "redis-server" if options.redis else "dynamis-server", stage.binary])
        commands = [self.server_command(port, stage.path("data")) for port in self.ports]
        self.servers = Lockstep(stage, commands, callgrind.CACHE_OPTIONS if options.cache else [])
        self.wait_until_ready()
        self.clients = Clients(self.servers, self.ports[:1] if options.redis else self.ports, max(CONNECTIONS, *options.clients))
        self.servers.pass_time(3)
        for name in options.loads:
            self.create_keys(LOADS[name])
        self.servers.pass_time(2)
        self.servers.step(Action.INSTRUMENT)

    def server_command(self, port: int, folder: Path) -> list[str]:
        folder.mkdir()
        if self.options.redis:
            command = ["./redis-server", "--save", "", "--appendonly", "yes", "--repl-diskless-sync", "no", "--jemalloc-bg-thread", "no"]
            if port != self.ports[0]:
                command += ["--replicaof", "127.0.0.1", str(self.ports[0])]
        else:
            command = ["./dynamis-server", "--seeds", seed_list(self.ports), "--io-threads", "1", "--appendfsync", "everysec"]
        return [*command, "--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder), *self.options.flags]

    def is_ready(self, port: int) -> bool:
        if self.options.redis:
            replication = call(self.servers, port, "INFO", "replication")
            return "role:master" in replication or "master_link_status:up" in replication
        ring = call(self.servers, port, "DYN.RING")
        return (
            all(f":{other}" in ring for other in self.ports)
            and "stable" in call(self.servers, port, "DYN.RING", "CHANGE")
            and call(self.servers, port, "EVAL", "return 1", 1, "key") == "1"
        )

    def wait_until_ready(self) -> None:
        for _ in range(300):
            self.servers.pass_time(0.5)
            try:
                if all(map(self.is_ready, self.ports)):
                    return
            except ConnectionRefusedError:
                continue
        raise Failed("the servers did not become ready")

    def create_keys(self, load: Load) -> None:
        if load.create:
            self.clients.run(([load.create(key)] for key in range(load.keys)), CONNECTIONS if load.keys > CONNECTIONS else 1)
        # The first command on a large collection builds its index.
        self.clients.run(([load.command(key % load.keys, next(self.serials))] for key in range(CONNECTIONS)), CONNECTIONS)

    def pipelines(self, load: Load, count: int, clients: int, depth: int) -> Iterator[list[Command]]:
        for index in range(count):
            # A single client sends each key to every node, so that the share of forwarded writes is exact.
            first = index // len(self.ports) * depth
            keys = [key % load.keys if clients == 1 else random.randrange(load.keys) for key in range(first, first + depth)]
            commands = [load.command(key, next(self.serials)) for key in keys]
            yield [*commands, ["WAIT", 1, 0]] if self.options.wait else commands

    def measure(self, name: str, clients: int, depth: int) -> list[float]:
        """Returns the value of each column per command."""
        random.seed(name)
        count = max(max(288, 40 * clients) // depth, 6 * clients)
        self.clients.run(self.pipelines(LOADS[name], count // 6, clients, depth), clients)
        self.servers.dump()
        before = self.servers.counts()
        reply_bytes = self.clients.run(self.pipelines(LOADS[name], count, clients, depth), clients)
        profiles = self.servers.dump()
        costs = self.servers.counts() - before
        costs["peer bytes"] -= reply_bytes
        # The shim makes these system calls on the server's behalf.
        costs["syscalls"] = costs["polls"] + costs["sleeps"]
        for node, profile in enumerate(profiles):
            costs += callgrind.totals(profile, without_library=SHIM)
            if self.options.keep:
                self.options.keep.mkdir(parents=True, exist_ok=True)
                shutil.copy(profile, self.options.keep / f"{name}-{len(self.ports)}-{clients}-{depth}.{node}")
        return [costs[column] / (count * depth) for column in COLUMNS]


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=Path, default="target/release/dynamis-server", metavar="PATH", help="default: %(default)s")
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=DEFAULT_LOADS, metavar="LOAD", help=", ".join(LOADS))
    for flag, default in [("--nodes", [1, 3]), ("--clients", [1, CONNECTIONS]), ("--pipeline", [1])]:
        parser.add_argument(flag, nargs="+", type=int, default=default, metavar="N", help="default: %(default)s")
    parser.add_argument("--redis", action="store_true", help="measure a Redis primary and its replicas instead")
    parser.add_argument("--wait", action="store_true", help="end each pipeline with WAIT 1")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="save the profiles for callgrind_annotate")
    parser.add_argument("--cache", action="store_true", help="add simulated cache misses to the saved profiles")
    parser.add_argument("flags", nargs="*", metavar="-- FLAG", help="flags for every server")
    options = parser.parse_args()
    if min(*options.nodes, *options.clients, *options.pipeline) < 1:
        parser.error("--nodes, --clients and --pipeline must be at least 1")
    if options.wait and 1 in options.nodes:
        parser.error("--wait needs a replica; use --nodes 3")
    if options.redis:
        # Debian's redis-tools ships the server under this name. It acts as a server once it is called redis-server.
        options.binary = Path(shutil.which("redis-check-rdb") or parser.error("--redis needs the package redis-tools"))
    for program in ("valgrind", "cc", "strip", options.binary.resolve()):
        if not shutil.which(program):
            parser.error(f"{program} is missing; install or build it first")
    return options


def print_row(cells: Iterable[str | int]) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def main() -> None:
    options = arguments()
    print_row(["load", "nodes", "clients", "pipeline", *COLUMNS])
    print_row(["---"] + ["--:"] * (3 + len(COLUMNS)))
    for nodes in options.nodes:
        with (
            tempfile.TemporaryDirectory(prefix="dynamis-costs-") as scratch,
            Stage(str(options.binary.resolve()), Path(scratch, "stage"), is_short=False) as stage,
        ):
            benchmark = Benchmark(stage, nodes, options)
            for clients, depth, name in itertools.product(options.clients, options.pipeline, options.loads):
                costs = benchmark.measure(name, clients, depth)
                print_row([name, nodes, clients, depth, *(f"{cost:.2f}" if cost < 100 else f"{cost:,.0f}" for cost in costs)])


if __name__ == "__main__":
    try:
        main()
    except Failed as failure:
        sys.exit(f"benches/costs: {failure}")
