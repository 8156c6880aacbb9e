#!/usr/bin/env python3
"""Derives the speed-up of larger clusters over three nodes from CPU time, and prints a Markdown table.

The nodes take turns on a virtual clock, as in run.py, so that each sees the batches of a busy machine of its own.
Each has 32 clients on its plain port. The speed-up is the ratio of the busiest nodes' CPU times per request, and each time
is the median of three runs. That leaves out idle work, and assumes that neither the disks nor the network limit the throughput.
It needs Linux on x86-64, a C compiler and Valgrind's headers.
"""

import argparse
import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "compat-tests"))
from clients import Clients, call
from loads import Command
from lockstep import Failed, Lockstep
from operations.nodes import seed_list
from operations.stage import Stage

SIZES, CLIENTS_PER_NODE, REQUESTS_PER_CLIENT, STORED_KEYS = (3, 6, 12, 24), 32, 6, 4_000
VALUE = "v" * 100
COLOURS = ("#0072b2", "#009e73", "#d55e00", "#aa4499")


def new_key() -> str:
    return os.urandom(8).hex()


LOADS: dict[str, Callable[[], list[Command]]] = {
    "GET": lambda: [["GET", f"key:{random.randrange(STORED_KEYS)}"]],
    "SET": lambda: [["SET", new_key(), VALUE]],
    "MULTI on two keys": lambda: [["MULTI"], ["INCR", new_key()], ["INCR", new_key()], ["EXEC"]],
    "MSET of ten keys": lambda: [["MSET", *(word for _ in range(10) for word in (new_key(), VALUE))]],
}


def form(stage: Stage, ports: list[int]) -> Lockstep:
    flags = ["--seeds", seed_list(ports[:3]), "--maxmemory", "256mb", "--io-threads", "1", "--appendfsync", "everysec"]
    servers = Lockstep(stage, [[stage.binary, "--port", str(port), "--dir", str(stage.path("data")), *flags] for port in ports], None)
    signs = (f"members_up:{len(ports)}\r", "ring_phase:stable", "stability_round:0")
    for _ in range(100):
        servers.pass_time(2)
        try:
            if all(sign in info for info in (call(servers, port, "INFO", "dynamo") for port in ports) for sign in signs):
                return servers
        except ConnectionRefusedError:
            continue
    raise Failed("the cluster did not form")


def cpu_seconds(servers: Lockstep) -> list[float]:
    """The expression is the ID that Linux gives to the CPU clock of a process."""
    return [time.clock_gettime(~server.pid << 3 | 2) for server in servers.servers]


def measure(binary: str, size: int) -> dict[str, tuple[float, float]]:
    """Returns the busiest node's CPU time and all nodes' frames for one request of each load."""
    with tempfile.TemporaryDirectory() as folder, Stage(binary, Path(folder) / "nodes", is_short=False) as stage:
        ports, concurrency, costs = [stage.port() for _ in range(size)], CLIENTS_PER_NODE * size, {}
        servers, count = form(stage, ports), concurrency * REQUESTS_PER_CLIENT
        clients = Clients(servers, ports, concurrency)
        servers.pass_time(1)
        clients.run(([["SET", f"key:{number}", VALUE]] for number in range(STORED_KEYS)), concurrency)
        for name, request in LOADS.items():
            times, frames = [], servers.counts()["frames"]
            for _ in range(3):
                before = cpu_seconds(servers)
                clients.run((request() for _ in range(count)), concurrency)
                times.append(max(now - then for now, then in zip(cpu_seconds(servers), before, strict=True)))
            costs[name] = (statistics.median(times) / count, (servers.counts()["frames"] - frames) / (3 * count))
        return costs


def plot(speed_ups: dict[str, list[float]]) -> str:
    """An SVG image with one line for each load."""
    parts = ['<rect width="600" height="340" fill="white"/>', '<text x="20" y="18">Speed-up over three nodes</text>']
    for factor in range(0, 9, 2):
        y = 300 - 32 * factor
        parts.append(f'<path d="M50 {y}H580" stroke="#ddd"/><text x="30" y="{y + 4}">{factor}</text>')
    parts += [f'<text x="{50 + 21 * size}" y="322" text-anchor="middle">{size} nodes</text>' for size in SIZES]
    lines = {"Linear": [size / SIZES[0] for size in SIZES]} | speed_ups
    for row, ((name, factors), colour) in enumerate(zip(lines.items(), ("#888", *COLOURS), strict=True)):
        points = " ".join(f"{50 + 21 * size},{300 - 32 * factor:.0f}" for size, factor in zip(SIZES, factors, strict=True))
        parts.append(f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2"/>')
        parts.append(f'<text x="60" y="{62 + 20 * row}" fill="{colour}">{name}</text>')
    opening = '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 600 340" font-family="sans-serif" font-size="13">'
    return "\n".join([opening, *parts, "</svg>\n"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", default=str(ROOT / "target/release/dynamis-server"), help="the server to measure")
    parser.add_argument("--plot", type=Path, metavar="SVG", help="also draw the result into this file")
    options = parser.parse_args()
    costs = [measure(os.path.abspath(options.binary), size) for size in SIZES]
    speed_ups = {name: [costs[0][name][0] / cost[name][0] for cost in costs] for name in LOADS}
    print("| Speed-up (frames per request) |", " | ".join(f"{size} nodes" for size in SIZES), "|\n|---|" + "--:|" * len(SIZES))
    for name, factors in speed_ups.items():
        print(f"| {name} |", " | ".join(f"{factor:.1f} ({cost[name][1]:.1f})" for factor, cost in zip(factors, costs, strict=True)), "|")
    if options.plot:
        options.plot.write_text(plot(speed_ups))


if __name__ == "__main__":
    main()
