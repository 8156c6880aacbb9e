"""Reads and checks the journals of the producers and workers that compat-tests/queues runs.

Each process appends lines of the form `TIME EVENT JOB` to its own journal. JOB is -1 if the event names no job.

    adding, added   a producer starts to add the job; the server has acknowledged it
    ready           a worker has started
    failed, ran     a worker ran the job, and the job raised an exception on purpose; or it succeeded
    finished        the worker knows that the server will not hand out the job again
    dropped         a Celery worker received the job, but lost its connection before it could run it
    broken, noquorum, refused, error
                    a connection broke; a request got NOQUORUM; it got an error that means that nothing was changed, such as
                    NOREPLICAS; or it got any other error

Of every 20 jobs, the second is delayed, and the third fails once and is retried.
"""

from collections import Counter, defaultdict
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

DELAY_S = 2
# Some libraries round times to milliseconds.
ROUNDING_S = 0.01
UNCERTAIN = ("broken", "noquorum")
FAILURES = (*UNCERTAIN, "refused")


class Entry(NamedTuple):
    time: float
    event: str
    job: int
    process: str


class Journals:
    """The journals in one folder, which belong to one library."""

    def __init__(self, folder: Path):
        entries = []
        for path in folder.glob("*.journal"):
            # The last line may be incomplete.
            for line in path.read_text().split("\n")[:-1]:
                time, event, job = line.split()
                entries.append(Entry(float(time), event, int(job), path.stem))
        self.events: dict[str, dict[int, list[Entry]]] = defaultdict(lambda: defaultdict(list))
        for entry in sorted(entries):
            self.events[entry.event][entry.job].append(entry)

    def of(self, job: int, *events: str) -> list[Entry]:
        return sorted(entry for event in events for entry in self.events[event].get(job, []))

    def count(self, event: str) -> int:
        return sum(map(len, self.events[event].values()))

    def lost(self) -> list[int]:
        """The acknowledged jobs that have not run."""
        return sorted(self.events["added"].keys() - self.events["ran"].keys())

    def lost_without_cause(self) -> int:
        """Counts the lost jobs that Sidekiq cannot have dropped itself.

        It holds a delayed or failed job only in memory while it moves the job to another key. A worker drops such a job if it
        cannot write it back, and one for each request for a due job whose reply it may have missed.
        """

        def at_workers(job: int, events: tuple[str, ...]) -> int:
            return sum(entry.process.startswith("worker") for entry in self.of(job, *events))

        moved = [job for job in self.lost() if job % 20 in (1, 2)]
        not_written_back = sum(not at_workers(job, FAILURES) for job in moved)
        return len(self.lost()) - len(moved) + max(0, not_written_back - at_workers(-1, UNCERTAIN))

    def repeats(self) -> dict[str, list[int]]:
        """The jobs that ran again after a success, by the failure that explains it, or under "unexplained"."""
        causes = defaultdict(list)
        # A node puts back the job of a fetch whose outcome is uncertain, so each such fetch explains one later run.
        fetches = [entry for entry in self.of(-1, *UNCERTAIN) if entry.process.startswith("worker")]
        for job, runs in self.events["ran"].items():
            # A request that carried the job, and was sent again, explains one more run.
            resent = self.of(job, *UNCERTAIN)
            finished = Counter(entry.process for entry in self.of(job, "finished"))
            for run, again in pairwise(runs):
                failures = []
                if resent:
                    failures = [resent.pop()]
                elif finished[run.process] < sum(other.process == run.process for other in runs):
                    since = (entry for entry in self.of(-1, *FAILURES) if run.time <= entry.time <= again.time)
                    failures = [entry for entry in since if entry.process == run.process]
                if not failures and (earlier := [entry for entry in fetches if entry.time <= again.time]):
                    failures = earlier[-1:]
                    fetches.remove(failures[0])
                causes[failures[0].event if failures else "unexplained"].append(job)
        return causes

    def mistimed(self) -> list[int]:
        """The delayed jobs that ran early, and the jobs that should have been retried but ran without a failed attempt."""
        return [
            job
            for job, (run, *_) in self.events["ran"].items()
            if (job % 20 == 1 and run.time < self.of(job, "adding")[0].time + DELAY_S - ROUNDING_S)
            or (job % 20 == 2 and not self.of(job, "failed"))
        ]
