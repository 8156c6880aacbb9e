#!/usr/bin/env python3
"""Measures how the cost of large work grows with its size, and how it affects other clients. Prints Markdown tables.

Three nodes run each row at two sizes, while another client writes other keys. The rows are workloads ("work:"), every
command whose cost can depend on size, plain and in a script ("hash:", "list:" and so on), and ZADD on a sorted set that
exceeds index-bytes ("index:"). Growth is the ratio of the CPU time per element, or per command if the cost should not
depend on the size, so 1 is ideal. The exit status is 1 if any request fails or the server has a command without a row.
"""

import argparse
import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "compat-tests"))

import commands
import workloads
from rig import Failed, Result, Rig


class Run:
    """The options of a run, and whether anything has failed."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.small, self.large = (int(size) for size in options.sizes.split(","))
        self.is_wanted, self.binary = re.compile(options.only).search, str(Path(options.binary).resolve())
        self.settings = ["--maxmemory", options.maxmemory] if options.maxmemory else []
        self.has_failed = False
        # The column titles of a table that has no row yet.
        self.head: tuple[str, str, str] | None = (f"at {self.small:,}", f"at {self.large:,}", "Growth")

    def report(self, title: str, first: Result, second: Result, is_linear: bool) -> None:
        if self.head:
            print_head(*self.head)
            self.head = None
        error = second.error or first.error
        self.has_failed |= bool(error)
        growth = error[:100] or f"{second.cpu_s / first.cpu_s * (self.small / self.large if is_linear else 1):.1f}"
        costs = f"{first.cpu_s * 1000:.1f} | {second.cpu_s * 1000:.1f}"
        print(f"| {title} | {costs} | {growth} | {second.peak_mib} | {max(first.slowest_ms, second.slowest_ms):.0f} |", flush=True)

    def measure(self, prepare: Callable[[Rig, int], workloads.Work], size: int, settings: Sequence[str]) -> tuple[Result, int]:
        """Runs a workload on a new cluster. Also returns the memory that the indexes of one node used before it."""
        with Rig(self.binary, settings or self.settings) as rig:
            try:
                work = prepare(rig, size)
            except (Failed, OSError) as error:
                return Result(error=f"in the preparation: {error}"), 0
            index_bytes = int(rig.info("indexes_bytes"))
            rig.wait_for_write_back()
            return rig.measure(work), index_bytes

    def run_workloads(self) -> None:
        for title, settings, is_linear, prepare in workloads.WORKLOADS:
            if self.is_wanted(title := f"work: {title}"):
                first, second = (self.measure(prepare, size, settings)[0] for size in (self.small, self.large))
                self.report(title, first, second, is_linear)

    def walk(self, name: str) -> None:
        if not (rows := list(commands.selected(name, self.is_wanted))):
            return
        with Rig(self.binary, self.settings) as rig:
            if missing := commands.missing(rig):
                print(f"add these commands to benches/growth/commands.py: {' '.join(missing)}", file=sys.stderr)
                self.has_failed = True
            walk = commands.Walk(rig, name, self.small)
            results = [walk.run(*row[1:]) for row in rows]
        with Rig(self.binary, self.settings) as rig:
            walk = commands.Walk(rig, name, self.large)
            for (title, line, is_linear, in_script), first in zip(rows, results, strict=True):
                self.report(title, first, walk.run(line, is_linear, in_script), is_linear)

    def exceed_index(self) -> None:
        titles = {times: f"index: `ZADD` on a set that needs {times} times `index-bytes`" for times in (4, 16)}
        if wanted := [times for times, title in titles.items() if self.is_wanted(title)]:
            self.head = ("if it fits", "if it does not", "Ratio")
            fitting, needed = self.measure(workloads.rescore, self.large, ["--index-bytes", "4gb"])
            for times in wanted:
                exceeding, _ = self.measure(workloads.rescore, self.large, ["--index-bytes", str(needed // times)])
                self.report(titles[times], fitting, exceeding, is_linear=False)


def print_head(first: str, second: str, ratio: str) -> None:
    print(f"\n| Work | CPU ms {first} | CPU ms {second} | {ratio} | Peak MiB of a node | Slowest other `SET`, ms |")
    print("|---|--:|--:|--:|--:|--:|", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", metavar="PATH", required=True, help="the dynamis-server to measure")
    parser.add_argument("--sizes", metavar="SMALL,LARGE", default="100000,1000000", help="at least 10000 (default: %(default)s)")
    parser.add_argument("--only", metavar="REGEX", default="", help="runs the rows whose titles match, such as '^work' or 'ZADD.*plain'")
    parser.add_argument("--maxmemory", metavar="SIZE", help="limits the nodes of the rows that have no settings of their own")
    options = parser.parse_args()
    run = Run(options)
    run.run_workloads()
    for name in commands.COMMANDS:
        run.walk(name)
    run.exceed_index()
    return int(run.has_failed)


if __name__ == "__main__":
    sys.exit(main())
