"""What the Python producers and workers of compat-tests/queues share. operations/journals.py describes the journal."""

import os
import sys
import time

URL = f"redis://{os.environ.get('QUEUE_SERVER')}/0"
DELAY_S = 2


def record(event: str, job: int = -1) -> None:
    with open(os.environ["QUEUE_JOURNAL"], "a") as journal:
        journal.write(f"{time.time()} {event} {job}\n")


def is_delayed(job: int) -> bool:
    return job % 20 == 1


def perform(job: int, is_first_attempt: bool) -> int:
    """Runs a job and returns its result."""
    if job % 20 == 2 and is_first_attempt:
        record("failed", job)
        raise RuntimeError("the first attempt fails on purpose")
    record("ran", job)
    return 2 * job


def jobs_to_produce() -> range:
    return range(*map(int, sys.argv[1:4]))
