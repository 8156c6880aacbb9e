"""Measures CPU time in many short, alternating turns.

Two long runs of the same server can differ by a fifth on a shared machine. Neighbouring turns see the same noise, so
the median of their ratios is much more stable.
"""

import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from comparisons.cpu_races import System, wait_until_idle


@dataclass(frozen=True)
class Contestant:
    system: System
    # Sends the commands of one turn, and returns their number.
    send: Callable[[], int]
    # Runs before each turn, and its CPU time is not counted.
    prepare: Callable[[], None] = lambda: None


def cpu_us(contestants: Sequence[Contestant], rounds: int) -> list[list[float]]:
    """Returns the CPU microseconds per command of each contestant's turns. A turn lasts until its servers are idle."""
    costs: list[list[float]] = [[] for _ in contestants]
    order = list(zip(contestants, costs, strict=True))
    wait_until_idle([contestant.system for contestant in contestants])
    for _ in range(rounds):
        for contestant, own in order:
            contestant.prepare()
            before = contestant.system.cpu_s()
            commands = contestant.send()
            [after] = wait_until_idle([contestant.system])
            own.append((after - before) / commands * 1e6)
        order.reverse()
    return costs


def cells(theirs: Sequence[float], ours: Sequence[float]) -> str:
    """Formats two cells: their median cost, and the median and quartiles of our cost divided by theirs."""
    cost = statistics.median(theirs)
    text = f"{cost:,.{int(cost < 100)}f}"
    if theirs is ours:
        return f"{text} |"
    ratios = [our / their for our, their in zip(ours, theirs, strict=True)]
    if len(ratios) == 1:
        return f"{text} | {ratios[0]:.2f}"
    low, median, high = statistics.quantiles(ratios, method="inclusive")
    return f"{text} | {median:.2f} ({low:.2f}\N{EN DASH}{high:.2f})"


def method(rounds: int) -> str:
    return (
        f"Each cost is the median of {rounds} alternating rounds. A ratio divides the cost of Dynamis by that of the row's "
        "system in the same round; the table shows its median and quartiles."
    )
