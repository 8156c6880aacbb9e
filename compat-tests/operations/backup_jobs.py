"""Runs the commands of the backup unit and the backup CronJob in config/ on a machine of a lab, without systemd or Kubernetes."""

import json
import os
import shlex
import signal
import string
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import yaml

from operations.deployment import chart
from operations.lab import Lab, run, wait_until

CONFIG = Path(__file__).resolve().parents[2] / "config"
TIMEOUT_S = 120


@dataclass
class Job:
    """Commands that run in order until one exits with a status that does not count as success."""

    name: str
    commands: list[str]
    environment: dict[str, str]
    successes: set[int]
    repository: Path

    def failure(self, lab: Lab, edits: dict[str, str]) -> str | None:
        """Runs the job on the first machine, with some text replaced. Returns the error output if it fails."""
        for command in self.commands:
            for old, new in edits.items():
                command = command.replace(old, new)
            assert lab.nodes[0].password not in command, f"{self.name} has the password on a command line"
            environment = {"PATH": f"{lab.folder}:{os.environ['PATH']}", **self.environment}
            arguments = lab.command(0, shlex.split(command))
            done = subprocess.run(arguments, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
            if done.returncode not in self.successes:
                return f"status {done.returncode}: {done.stderr}"
        return None


def private_directory(lab: Lab, name: str) -> Path:
    path = lab.folder / name
    path.mkdir(0o700)
    os.chown(path, lab.user, lab.user)
    return path


def systemd_job(lab: Lab) -> Job:
    lines = (CONFIG / "dynamis-backup.service").read_text().splitlines()

    def values(setting: str) -> list[str]:
        return [line.removeprefix(f"{setting}=") for line in lines if line.startswith(f"{setting}=")]

    repository, credentials = private_directory(lab, "unit-state"), private_directory(lab, "unit-credentials")
    [credential] = values("LoadCredential")
    (credentials / credential.split(":")[0]).write_text(lab.nodes[0].password + "\n")
    assert values("StateDirectory"), "the unit has no directory that it can write to"
    variables = {"STATE_DIRECTORY": repository, "CREDENTIALS_DIRECTORY": credentials}
    variables |= dict(shlex.split(line)[0].split("=", 1) for line in values("Environment"))
    commands = [string.Template(command).substitute(variables).replace("/usr/local/bin", str(lab.folder)) for command in values("ExecStart")]
    return Job("dynamis-backup.service", commands, {}, {0, *map(int, " ".join(values("SuccessExitStatus")).split())}, repository)


def kubernetes_job(lab: Lab, node_labels: dict[str, str]) -> Job:
    """The CronJob, with a directory in place of its bucket."""
    cron = yaml.safe_load((CONFIG / "kubernetes-backup.yml").read_text())["spec"]
    assert cron["concurrencyPolicy"] == "Forbid", "two backups can overlap"
    pod = cron["jobTemplate"]["spec"]["template"]
    assert not node_labels.items() <= pod["metadata"]["labels"].items(), "the services would send clients to the backup's pod"
    [container] = pod["spec"]["containers"]
    mounted = chart.mount_secret(pod["spec"], {"password": lab.nodes[0].password}, lab.folder / "job-secret")
    environment = {variable["name"]: variable["value"] for variable in container["env"]}
    assert environment["REPOSITORY"].startswith("s3://"), "the repository would be deleted with the pod"
    repository = private_directory(lab, "bucket")
    environment["REPOSITORY"] = str(repository)
    return Job("kubernetes-backup.yml", [shlex.join(chart.relocate(container["command"], mounted))], environment, {0}, repository)


def check_recovery(lab: Lab, job: Job) -> None:
    """The job must report a damaged file once, and must keep taking backups on a disk that holds fewer than it keeps."""
    # compat-tests/harness/disk.rs unmounts disks with this name whose process is gone.
    run("mount", "-t", "tmpfs", "-o", f"uid={lab.user},mode=700", f"dydisk-{os.getpid()}", str(job.repository))
    try:
        assert not (failure := job.failure(lab, {})), failure
        disk = os.statvfs(job.repository)
        run("mount", "-o", f"remount,size={(disk.f_blocks - disk.f_bfree) * disk.f_frsize * 7 // 2}", str(job.repository))
        segment = min(job.repository.glob("data/*/*.rdb.lz4"))
        segment.write_bytes(segment.read_bytes()[::-1])
        assert segment.name in (job.failure(lab, {}) or ""), f"{job.name} has not noticed a damaged file"
        for edits in [{}, *[{"backup create": "backup create --full"}] * 3]:
            assert not (failure := job.failure(lab, edits)), f"{job.name} has not recovered: {failure}"
        assert not segment.exists(), "the disk has never been full"
    finally:
        run("umount", "--lazy", str(job.repository))


def check(lab: Lab, node_labels: dict[str, str]) -> None:
    """Runs both jobs on a healthy cluster, with an unknown user, with a damaged or full repository, and after stopping the last node.

    The lab's folder must contain dynamis-server, and the name of the clients' service must resolve.
    """
    jobs = [systemd_job(lab), kubernetes_job(lab, node_labels)]
    keys = lab.nodes[0].client()("DBSIZE")

    def backups(job: Job) -> list[tuple[int, bool]]:
        listing = json.loads(run(str(lab.folder / "dynamis-server"), "backup", "list", str(job.repository), "--json"))
        return [(backup["keys"], backup["degraded"]) for backup in listing["backups"]]

    def succeed(edits: dict[str, str], degraded: bool) -> None:
        with ThreadPoolExecutor() as pool:
            failures = list(pool.map(lambda job: job.failure(lab, edits), jobs))
        for job, failure in zip(jobs, failures, strict=True):
            assert not failure, f"{job.name} failed with {failure}"
            assert backups(job) == [(keys, degraded)], f"{job.name} left these backups, as (keys, degraded): {backups(job)}"

    succeed({}, degraded=False)
    for node in lab.nodes:
        wait_until(f"{node.name} reports the backup", lambda node=node: float(node.metrics()["dynamis_last_backup_age_seconds"]) >= 0)
    for job in jobs:
        failure = job.failure(lab, {"redis://": "redis://nobody@"})
        assert "WRONGPASS" in (failure or ""), f"{job.name} should fail when its login is refused, but the result was: {failure}"
        check_recovery(lab, job)
    lab.nodes[-1].kill(signal.SIGTERM)
    # These edits shorten the wait for the stopped node, and give prune something to delete.
    succeed({"backup create": "backup create --timeout 3", "--keep 30": "--keep 1"}, degraded=True)
