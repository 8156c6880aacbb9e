"""A container that boots systemd in a network namespace of a lab, so that packages and units work as on a real machine.

It has copy-on-write views of this machine's programs and configuration, but none of its services or data.
"""

import os
import shutil
import subprocess
from pathlib import Path

from operations.lab import run, wait_until
from operations.stage import Stage

SHARED = ("usr", "etc", "var/lib/dpkg", "var/cache/debconf")
EMPTY = ("root", "var/tmp", "var/log/apt", "var/lib/apt/lists/partial", "var/cache/apt/archives/partial")
# Slim images use the last two to leave out documentation, and to keep packages from starting services.
REMOVED = ("etc/systemd/system", "etc/fstab", "etc/machine-id", "etc/dpkg/dpkg.cfg.d", "usr/sbin/policy-rc.d")
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin", "HOME": "/root", "DEBIAN_FRONTEND": "noninteractive"}


def own_cgroups() -> list[Path]:
    """Returns this process's control groups in the hierarchies that systemd manages."""
    paths = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    mounts = {"": "/unified", "name=systemd": "/systemd"} if Path("/sys/fs/cgroup/systemd").exists() else {"": ""}
    groups = [Path(f"/sys/fs/cgroup{mount}{paths[name]}") for name, mount in mounts.items() if name in paths]
    return [group for group in groups if group.exists()]


def remove_cgroup(group: Path) -> None:
    for folder, _, _ in os.walk(group, topdown=False):
        os.rmdir(folder)


class Machine:
    """The constructor returns when the machine has booted. It is switched off when the stage closes."""

    def __init__(self, stage: Stage, namespace: str):
        self.stage, self.folder = stage, stage.folder / namespace
        self.root = self.folder / "root"
        self.home = self.root / "root"
        self.create_root()
        self.boot(namespace)

    def create_root(self) -> None:
        run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", str(self.folder))
        self.stage.callback(run, "umount", "--lazy", str(self.folder))
        for name in SHARED:
            upper, work, target = (self.folder / layer / name for layer in ("upper", "work", "root"))
            for path in (upper, work, target):
                path.mkdir(parents=True)
            run("mount", "-t", "overlay", "-o", f"lowerdir=/{name},upperdir={upper},workdir={work}", "overlay", str(target))
        for name in EMPTY:
            (self.root / name).mkdir(parents=True)
        for path in (self.root / name for name in REMOVED):
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)
        # An empty file gives the machine a new ID. A missing one would make systemd enable every unit.
        (self.root / "etc/machine-id").touch()

    def boot(self, namespace: str) -> None:
        # Each systemd needs its own control group, and this machine may have no systemd that would create one.
        groups = [parent / namespace for parent in own_cgroups()]
        for group in groups:
            group.mkdir()
            self.stage.callback(remove_cgroup, group)
        enter = "".join(f"echo $$ >'{group}/cgroup.procs'; " for group in groups) + 'exec "$@"'
        options = ["--register=no", "--keep-unit", "--link-journal=no", "--resolv-conf=off", "--console=read-only"]
        place = [f"--directory={self.root}", f"--machine={namespace}", f"--network-namespace-path=/run/netns/{namespace}"]
        # With this signal, the container ends at once when systemd-nspawn is terminated.
        command = ["systemd-nspawn", *options, *place, "--kill-signal=SIGKILL", "--boot", "--", "--unit=basic.target"]
        console = self.folder.with_suffix(".console.log")
        with console.open("w") as log:
            process = self.stage.spawn(["sh", "-ec", enter, "sh", *command], ENVIRONMENT, stdout=log, stderr=log)
        self.stage.callback(process.wait, 60)
        self.stage.callback(process.terminate)

        def has_booted() -> bool:
            assert process.poll() is None, f"the container did not boot: {console.read_text()}"
            return "Basic System" in console.read_text()

        wait_until("the container has booted", has_booted, 120)
        self.pid = run("pgrep", "--parent", str(process.pid), "--exact", "systemd").strip()
        self.stage.callback(self.save_journal)

    def command(self, *words: str) -> list[str]:
        return ["nsenter", "--all", f"--target={self.pid}", "env", "--chdir=/root", *words]

    def shell(self, script: str) -> str:
        """Runs commands in root's home directory, and returns their output. All of them must succeed."""
        return self.stage.run(self.command("bash", "-euo", "pipefail", "-c", script), ENVIRONMENT)

    def save_journal(self) -> None:
        with self.folder.with_suffix(".journal.log").open("w") as log:
            subprocess.run(self.command("journalctl", "--no-pager"), stdout=log, timeout=60, check=False)
