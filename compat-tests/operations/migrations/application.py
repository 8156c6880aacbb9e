"""Moves a running Celery application from Redis to three nodes and back, by the steps of docs/migrating.md."""

import json
import subprocess
from pathlib import Path

from operations.backups import real_servers
from operations.backups.subcommands import Subcommand, expect
from operations.client import Connection
from operations.cluster import Cluster
from operations.journals import Journals
from operations.lab import wait_until
from operations.migrations import documentation
from operations.migrations.migration import READY, assert_equal
from operations.migrations.sources import Server
from operations.stage import Skipped, Stage

TESTS = Path(__file__).resolve().parents[2]
PYTHON = TESTS / ".venv/bin/python"
JOBS_PER_STEP = 40


class Application:
    """One producer and one worker."""

    def __init__(self, stage: Stage):
        self.stage = stage

    def journals(self) -> Journals:
        return Journals(self.stage.folder)

    def spawn(self, name: str, port: int, *arguments) -> subprocess.Popen:
        environment = {
            "PYTHONPATH": str(TESTS / "clients/queues"),
            "QUEUE_SERVER": f"127.0.0.1:{port}",
            "QUEUE_JOURNAL": str(self.stage.path(f"{name}.journal")),
        }
        with self.stage.path(f"{name}.log").open("wb") as log:
            return self.stage.spawn([PYTHON, "-B", *arguments], environment, stdout=log, stderr=log)

    def start_worker(self, port: int) -> None:
        # A pool of threads leaves no child processes behind if the scenario fails.
        self.worker = self.spawn("worker", port, "-m", "celery", "-A", "celery_jobs", "worker", "--pool", "threads", "--concurrency", 2)

    def start_producer(self, port: int) -> None:
        self.producer = self.spawn("producer", port, "-P", Path(__file__).with_name("celery_producer.py"), self.journals().count("added"))

    def advance(self, event: str) -> None:
        goal = self.journals().count(event) + JOBS_PER_STEP
        wait_until(f"the journals have more '{event}' events", lambda: self.journals().count(event) >= goal, 180)

    def stop(self) -> None:
        """Stops the worker first, so that jobs are waiting in the queue."""
        end(self.worker)
        self.advance("added")
        end(self.producer)
        assert len(self.journals().lost()) >= JOBS_PER_STEP


def end(process: subprocess.Popen) -> None:
    process.terminate()
    assert process.wait(120) == 0, f"{process.args} exited with {process.returncode}"


def celery(stage: Stage) -> str:
    if not PYTHON.exists():
        raise Skipped("Celery is missing; run compat-tests/install")
    old, cluster, application = Server(stage), Cluster(stage, 3), Application(stage)
    application.start_worker(old.port)
    application.start_producer(old.port)
    application.advance("ran")

    addresses = {"redis://old-redis:6379": old.url(), "redis://node1:6379": cluster.url(0)}
    _, *arguments = documentation.command("dynamis-server migrate", addresses | {"redis://node2:6379": cluster.url(1)})
    migration = Subcommand(stage, *arguments, stdin=subprocess.PIPE, bufsize=0)
    migration.run_until("the migration is ready for the cut-over", lambda: READY in migration.messages())
    application.advance("ran")
    application.stop()
    migration.assert_running()
    migration.process.stdin.write(b"\n")
    expect(migration.summary(), repaired=0)
    assert_equal(old, cluster)
    old.kill()

    waiting = set(application.journals().lost())
    application.start_worker(cluster.nodes[2].port)
    wait_until("the migrated jobs have run", lambda: waiting.isdisjoint(application.journals().lost()), 180)
    application.start_producer(cluster.nodes[0].port)
    application.advance("ran")
    application.stop()

    dump = stage.path("dump.rdb")
    export = documentation.command("redis-cli", {"node1": "127.0.0.1", "/var/lib/redis/dump.rdb": str(dump)})
    stage.run([*export, "-p", cluster.nodes[0].port])
    _, connection = real_servers.start(stage, real_servers.REDIS_7, dump, "--appendonly", "no")
    port = connection.socket.getpeername()[1]
    addresses["redis://old-redis:6379"] = f"redis://127.0.0.1:{port}"
    _, *arguments = documentation.command("dynamis-server compare", addresses)
    expect(Subcommand(stage, *arguments).summary(), keys=connection("DBSIZE"), missing=0, extra=0, different=0)
    cluster.close()

    application.start_worker(port)
    wait_until("every job has run", lambda: not application.journals().lost(), 180)
    end(application.worker)
    assert_results(connection, application.journals())
    return f"{application.journals().count('added')} jobs, of which {len(waiting)} were waiting at the cut-over"


def assert_results(connection: Connection, journals: Journals) -> None:
    """Every job must have run once, and its result must have survived both moves."""
    jobs = range(journals.count("added"))
    assert journals.count("ran") == len(jobs), f"jobs ran twice: {dict(journals.repeats())}"
    results = connection("MGET", *(f"celery-task-meta-job-{job}" for job in jobs))
    wrong = [job for job in jobs if not results[job] or json.loads(results[job])["result"] != 2 * job]
    assert not wrong, f"these jobs have no result, or a wrong one: {wrong}"


SCENARIOS = [celery]
