"""Celery with Redis as its broker and result backend. `celery -A celery_jobs worker` runs the jobs that this program adds."""

from celery import Celery, chord
from celery.signals import worker_ready
from journal import DELAY_S, URL, is_delayed, jobs_to_produce, perform, record

app = Celery("celery_jobs", broker=URL, backend=URL)


@worker_ready.connect
def ready(**_):
    record("ready")


@app.task(name="double", bind=True, autoretry_for=[RuntimeError], default_retry_delay=1)
def double(task, job):
    return perform(job, task.request.retries == 0)


@app.task(name="total")
def total(results):
    return sum(results)


def produce(jobs: range) -> None:
    """Adds the first half of the jobs one by one, and the second half as a chord."""
    signatures = [double.s(job).set(countdown=DELAY_S) if is_delayed(job) else double.s(job) for job in jobs]
    for job in jobs:
        record("adding", job)
    half = len(jobs) // 2
    results = [signature.delay() for signature in signatures[:half]]
    summed = chord(signatures[half:])(total.s())
    for job in jobs:
        record("added", job)
    assert [result.get() for result in results] == [2 * job for job in jobs[:half]]
    assert summed.get() == 2 * sum(jobs[half:])


if __name__ == "__main__":
    produce(jobs_to_produce())
