"""The races of `benches/versus --peers`: the CPU time of one replicated write, beside Redis, Kvrocks and etcd.

The systems' speeds differ by a factor of ten, so each gets as many writes per turn as it completes in about the same time.
`benches/versus` starts the servers and passes them in, with Dynamis last.
"""

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from comparisons import turns
from comparisons.cpu_races import System

KEYS = 10_000
CLIENTS = 48
TURN_S = 0.4


@dataclass(frozen=True)
class Peer:
    name: str
    system: System
    # It takes the numbers of writes and of clients, and raises an exception if a write fails.
    write: Callable[[int, int], None]


def contestant(peer: Peer, clients: int) -> turns.Contestant:
    """Warms the system up, and sizes its turns."""
    trial, begun = 200 + 50 * clients, time.monotonic()
    peer.write(trial, clients)
    # With only a few writes per client, opening the connections would be much of the cost.
    writes = max(trial, int(trial * TURN_S / (time.monotonic() - begun)))

    def send() -> int:
        peer.write(writes, clients)
        return writes

    return turns.Contestant(peer.system, send)


def column(peers: Sequence[Peer], clients: int, rounds: int) -> list[str]:
    costs = turns.cpu_us([contestant(peer, clients) for peer in peers], rounds)
    cells = [turns.cells(own, costs[-1]) for own in costs]
    print(f"clients: {clients}", *cells, sep="; ", file=sys.stderr)
    return cells


def table(start: Callable[[str], Sequence[Peer]], stop: Callable[[System], None], rounds: int) -> Iterator[str]:
    """`start` takes the value of `appendfsync`."""
    columns = []
    for fsync, loads in (("everysec", (CLIENTS, 1)), ("always", (CLIENTS,))):
        peers = start(fsync)
        columns += [column(peers, clients, rounds) for clients in loads]
        for peer in peers:
            stop(peer.system)
    yield f"| CPU µs per write | {CLIENTS} clients | Ratio | One client | Ratio | {CLIENTS} clients, with fsync | Ratio |"
    yield "|---|" + "--:|--:|" * len(columns)
    for cells in zip([peer.name for peer in peers], *columns, strict=True):
        yield f"| {' | '.join(cells)} |"
