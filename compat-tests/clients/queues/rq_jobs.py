"""RQ. `rq worker --with-scheduler` runs the jobs that this program adds."""

import time
from datetime import timedelta

from journal import DELAY_S, URL, is_delayed, jobs_to_produce, perform, record
from redis import Redis
from rq import Queue, Retry, get_current_job


def double(job: int) -> int:
    return perform(job, get_current_job().retries_left == 1)


def produce(jobs: range) -> None:
    queue, added = Queue(connection=Redis.from_url(URL)), {}
    for job in jobs:
        record("adding", job)
        call = {"args": [job], "retry": Retry(max=1, interval=1)}
        if is_delayed(job):
            # RQ rounds the time down to a whole second.
            added[job] = queue.enqueue_in(timedelta(seconds=DELAY_S + 1), "rq_jobs.double", **call)
        else:
            added[job] = queue.enqueue("rq_jobs.double", **call)
        record("added", job)
    for job, handle in added.items():
        # This waits on the job's stream of results, which also has the failed attempts.
        while not (result := handle.latest_result(timeout=1)) or result.type != result.Type.SUCCESSFUL:
            time.sleep(0.1)
        assert result.return_value == 2 * job


if __name__ == "__main__":
    produce(jobs_to_produce())
