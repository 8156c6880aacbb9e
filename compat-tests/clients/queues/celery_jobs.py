"""Celery with Redis as its broker and result backend. `celery -A celery_jobs worker` runs the jobs that this program adds."""

import os
import sys
import time

import redis
from celery import Celery, chord
from celery.signals import worker_ready
from journal import DELAY_S, URL, is_delayed, jobs_to_produce, perform, record
from kombu.exceptions import OperationalError
from kombu.transport.redis import QoS

if sentinels := os.environ.get("QUEUE_SENTINELS"):
    app = Celery("celery_jobs", broker=";".join(f"sentinel://{address}" for address in sentinels.split(",")))
    # By default, a job that a worker had fetched when its connection broke returns only after an hour.
    app.conf.broker_transport_options = {"master_name": "main", "visibility_timeout": 5, "sentinel_kwargs": {"socket_timeout": 1, "retry": None}}
else:
    app = Celery("celery_jobs", broker=URL, backend=URL)


def save_or_record(qos, message, tag, save=QoS.append):
    """Celery saves a job as unacknowledged only after it has popped it, and drops it if the connection breaks in between."""
    try:
        save(qos, message, tag)
    except redis.ConnectionError:
        record("dropped", message.decode()[0][0])
        raise


QoS.append = save_or_record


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


def produce_through_faults(jobs: range, rate: int) -> None:
    """Adds jobs at a steady rate, and skips those that the server does not acknowledge."""
    for job in jobs:
        record("adding", job)
        try:
            double.delay(job)
            record("added", job)
        except OperationalError:
            record("broken", job)
        except AttributeError as error:
            # If the connection breaks while Celery declares its queue, it publishes on the closed channel, also on Redis.
            if error.name != "client":
                raise
            record("broken", job)
        time.sleep(jobs.step / rate)


if __name__ == "__main__":
    if "QUEUE_FAULTS" in os.environ:
        produce_through_faults(jobs_to_produce(), int(sys.argv[4]))
    else:
        produce(jobs_to_produce())
