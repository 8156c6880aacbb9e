"""Celery and RQ with one queue for two regions: shared_queue.py FIRST_REGION_ADDRESS SECOND_REGION_ADDRESS

Every job has to run exactly once. The program prints "ready" and waits for a line before the link is cut, and again
before it is healed.
"""

import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from operations.job_libraries import Library, kill_group

FIRST, SECOND = ({"QUEUE_SERVER": address} for address in sys.argv[1:])
# The jobs of each phase. None of these numbers is delayed or retried.
LINKED, CUT, WAITING = range(3, 11), range(23, 31), range(43, 49)
PHASE_LIMIT_S = 120


def wait(libraries: list[Library], what: str, is_done: Callable[[Library], bool]) -> None:
    deadline = time.monotonic() + PHASE_LIMIT_S
    for library in libraries:
        while not is_done(library):
            if time.monotonic() > deadline or any(producer.poll() for producer in library.producers):
                for log in sorted(library.folder.glob("*.log")):
                    print(f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-12:], sep="\n")
                sys.exit(f"{library.name} failed while waiting until {what}")
            time.sleep(0.2)


def has_produced(library: Library, place: dict[str, str]) -> bool:
    """Whether the producers have all their results. Like a supervisor, this restarts the last worker if it has exited."""
    if library.workers[-1].poll() is not None:
        library.start_worker(place, [])
    return all(producer.poll() == 0 for producer in library.producers)


def pause() -> None:
    print("ready", flush=True)
    sys.stdin.readline()


with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
    libraries = [Library(name, Path(folder), stack) for name in ("Celery", "RQ")]
    for library in libraries:
        library.start_worker(SECOND, [])
        library.start_worker(FIRST, [])
    wait(libraries, "the workers are ready", Library.is_ready)
    for library in libraries:
        library.start_producer(SECOND, [], LINKED, 1000)
    wait(libraries, "both regions have run their jobs", Library.has_produced)
    pause()

    for library in libraries:
        library.start_producer(FIRST, [], CUT, 1000)
    wait(libraries, "the first region has run its jobs alone", lambda library: has_produced(library, FIRST))
    for library in libraries:
        for worker in library.workers:
            kill_group(worker)
        library.start_producer(FIRST, [], WAITING, 1000)
    wait(libraries, "the last jobs are queued", lambda library: bool(library.journals().of(WAITING[-1], "added")))
    pause()

    wait(libraries, "the second region has run the last jobs", lambda library: has_produced(library, SECOND))
    for library in libraries:
        journals = library.journals()
        runs = {job: len(journals.of(job, "ran")) for job in [*LINKED, *CUT, *WAITING]}
        assert set(runs.values()) == {1}, f"{library.name} ran its jobs this often: {runs}"
