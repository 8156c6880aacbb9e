"""Adds the jobs of clients/queues/celery_jobs.py from the given number on, without waiting for results, until SIGTERM."""

import itertools
import signal
import sys
import threading

from celery_jobs import double
from journal import DELAY_S, is_delayed, record

if __name__ == "__main__":
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    for job in itertools.count(int(sys.argv[1])):
        record("adding", job)
        double.apply_async([job], task_id=f"job-{job}", countdown=DELAY_S if is_delayed(job) else None)
        record("added", job)
        if stopping.wait(0.08):
            break
