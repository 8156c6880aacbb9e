"""Runs the subcommands of dynamis-server, and reads their summaries."""

import json
from pathlib import Path

from operations.cluster import Cluster
from operations.lab import wait_until
from operations.stage import Stage


class Subcommand:
    """The constructor starts the process and does not wait for it."""

    def __init__(self, stage: Stage, *arguments, environment: dict[str, str] | None = None, **options):
        self.name = " ".join(map(str, arguments))
        self.stdout, self.stderr = stage.path("summary.json"), stage.path(f"{arguments[0]}.log")
        with self.stdout.open("wb") as stdout, self.stderr.open("wb") as stderr:
            self.process = stage.spawn([stage.binary, *arguments, "--json"], environment, stdout=stdout, stderr=stderr, **options)

    def messages(self) -> str:
        return self.stderr.read_text(errors="replace")

    def wait(self, *statuses: int) -> None:
        status = self.process.wait(300)
        assert status in statuses, f"`{self.name}` exited with {status} instead of {statuses}: {self.messages()[-1500:]}"

    def summary(self, *statuses: int) -> dict:
        """Waits for success, or for one of the given exit statuses."""
        self.wait(*statuses or (0,))
        return json.loads(self.stdout.read_text())

    def error(self) -> str:
        """Waits for a failure, and returns its message."""
        self.wait(1)
        _, prefix, message = self.messages().partition("dynamis-server: ")
        assert prefix, f"`{self.name}` failed without an error message: {self.messages()}"
        return message

    def assert_running(self) -> None:
        assert self.process.poll() is None, f"`{self.name}` ended too early, with {self.process.returncode}: {self.messages()[-1500:]}"

    def run_until(self, what: str, condition) -> None:
        """Waits for a condition that must arise while the subcommand is running."""
        wait_until(what, lambda: self.process.poll() is not None or condition(), 180)
        self.assert_running()

    def kill(self) -> None:
        self.assert_running()
        self.process.kill()
        self.process.wait()


def backup(cluster: Cluster, *options) -> Subcommand:
    return Subcommand(cluster.stage, "backup", "create", cluster.stage.repository, *cluster.urls("--from"), *options)


def restore(cluster: Cluster, *options) -> Subcommand:
    return Subcommand(cluster.stage, "restore", cluster.stage.repository, *cluster.urls("--to"), *options)


def import_files(cluster: Cluster, files: list[Path], *options) -> Subcommand:
    return Subcommand(cluster.stage, "import", *files, *cluster.urls("--to"), *options)


def manage(stage: Stage, action: str, *options) -> Subcommand:
    """Starts `backup list`, `backup verify` or `backup prune`."""
    return Subcommand(stage, "backup", action, stage.repository, *options)


def export(cluster: Cluster, *options, status: int = 0, is_for_redis_7: bool = True) -> Path:
    """Runs `redis-cli --rdb`, and the `redis-check-rdb` of Redis 7.0 on the file if the export should succeed."""
    file = cluster.stage.path("export.rdb")
    cluster.stage.run(["redis-cli", "-h", "127.0.0.1", "-p", cluster.nodes[0].port, *options, "--rdb", file], status=status)
    if status == 0 and is_for_redis_7:
        assert "RDB looks OK" in cluster.stage.run(["redis-check-rdb", file])
    return file


def expect(summary: dict, **fields) -> None:
    assert {name: summary.get(name) for name in fields} == fields, f"expected {fields} in {summary}"
