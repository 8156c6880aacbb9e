"""Runs the producers and workers in clients/queues/."""

import os
import signal
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

from operations.journals import Journals

HERE = Path(__file__).resolve().parent.parent
PYTHON = [str(HERE / ".venv/bin/python"), "-B"]

# The commands that start each library's producer and worker.
LIBRARIES = {
    "Celery": ([*PYTHON, "celery_jobs.py"], [*PYTHON, "-m", "celery", "-A", "celery_jobs", "worker", "-n", "{name}"]),
    "RQ": ([*PYTHON, "rq_jobs.py"], [*PYTHON, "-m", "rq.cli", "worker", "--with-scheduler", "--url", "redis://{QUEUE_SERVER}"]),
    "BullMQ": (["node", "bullmq.mjs"], ["node", "bullmq.mjs"]),
    "Sidekiq": (["ruby", "sidekiq_jobs.rb"], ["sidekiq", "-r", "./sidekiq_jobs.rb"]),
}


class Library:
    """The producers and workers of one library."""

    def __init__(self, name: str, parent: Path, stack: ExitStack):
        self.name, self.folder, self.stack = name, parent / name, stack
        self.folder.mkdir()
        self.producers: list[subprocess.Popen] = []
        self.workers: list[subprocess.Popen] = []

    def spawn(self, name: str, command: list[str], environment: dict[str, str]) -> subprocess.Popen:
        command = [word.replace("{name}", name).replace("{QUEUE_SERVER}", environment.get("QUEUE_SERVER", "")) for word in command]
        environment = os.environ | environment | {"QUEUE_JOURNAL": str(self.folder / f"{name}.journal")}
        with (self.folder / f"{name}.log").open("wb") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            process = subprocess.Popen(command, cwd=HERE / "clients/queues", env=environment, process_group=0, **streams)
        self.stack.callback(kill_group, process)
        return process

    def start_worker(self, environment: dict[str, str], prefix: list[str]) -> None:
        self.workers.append(self.spawn(f"worker{len(self.workers)}", prefix + LIBRARIES[self.name][1], environment))

    def start_producer(self, environment: dict[str, str], prefix: list[str], jobs: range, rate: int) -> None:
        """The producer adds job n no earlier than n / rate seconds after its start."""
        command = [*prefix, *LIBRARIES[self.name][0], *map(str, [jobs.start, jobs.stop, jobs.step, rate])]
        self.producers.append(self.spawn(f"producer{len(self.producers)}", command, environment))

    def check_processes(self) -> None:
        if any(worker.poll() is not None for worker in self.workers) or any(producer.poll() for producer in self.producers):
            raise RuntimeError(f"{self.name}: a worker exited or a producer failed")

    def is_ready(self) -> bool:
        self.check_processes()
        if self.name == "RQ":
            return all("Listening on" in log.read_text() for log in self.folder.glob("worker*.log"))
        return self.journals().count("ready") == len(self.workers)

    def has_produced(self) -> bool:
        self.check_processes()
        return all(producer.poll() == 0 for producer in self.producers)

    def works_since(self, moment: float) -> bool:
        """Whether a job has been both added and run since then."""
        self.check_processes()
        journals = self.journals()
        return any(entry.time > moment for job in journals.events["ran"] for entry in journals.of(job, "adding"))

    def journals(self) -> Journals:
        return Journals(self.folder)


def kill_group(process: subprocess.Popen) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
