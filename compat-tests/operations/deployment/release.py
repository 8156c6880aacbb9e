"""Builds the archive and the Debian package, and installs each in a temporary overlay of this machine.

The installations run in their own mount, network and process namespaces, so they leave nothing behind. systemd does not
run there: the test starts the unit's command itself, and records the package's calls of systemctl.
"""

import os
import re
import shutil
import signal
import string
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

from operations.deployment import CONFIG, ROOT
from operations.lab import run, wait_until
from operations.launcher import Process


def ask(port, *words):
    return run("redis-cli", "-p", str(port), *words, is_sure=False).strip()


@contextmanager
def serving(command, ports):
    with tempfile.TemporaryDirectory() as folder:
        process = Process(command, Path(folder, "log"), cwd=folder)
        ready = {f"members_up:{len(ports)}", "loading:0", "ring_phase:stable"}
        try:
            wait_until("the nodes serve", lambda: all(ready <= set(ask(port, "INFO", "everything").split()) for port in ports))
            yield
        finally:
            assert process.end(signal.SIGTERM, 60) == 0, process.messages()


def quick_start(readme):
    section = readme.read_text().split("## Quick start")[1].split("\n## ")[0]
    _build, *examples = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    with serving(["dynamis-server", "--dev-cluster", "3"], [7001, 7002, 7003]):
        [pid] = re.findall(r"process_id:(\d+)", ask(7003, "INFO", "server"))
        replies = run("bash", "-ec", "".join(examples).replace("PID", pid)).split()
        assert ask(7003, "PING") != "PONG", "the quick start has not killed a node"
    assert {"hello", "milk", "bread", "milk,bread"} <= set(replies), replies


def check_archive(archive):
    run("tar", "-xf", archive.name)
    tree = Path(archive.name.removesuffix(".tar.gz"))
    licences = (tree / "THIRD-PARTY-LICENSES").read_text()
    assert all(text in licences for text in ("\ntokio ", "PUC-Rio", "Daan Leijen")) and "\ncriterion " not in licences
    assert (tree / "config/helm/Chart.yaml").exists()
    installed = shutil.copy(tree / "dynamis-server", "/usr/local/bin")
    quick_start(tree / "README.md")
    os.remove(installed)


def check_package(package):
    calls, systemctl = Path("/run/calls"), Path("/usr/local/bin/systemctl")
    Path("/run/systemd/system").mkdir(parents=True, exist_ok=True)
    systemctl.write_text(f'#!/bin/sh\n[ "$1" = daemon-reload ] || echo "$@" >>{calls}\n')
    systemctl.chmod(0o755)
    # Slim images tell dpkg to leave out documentation.
    install = ["dpkg", "--path-include=*", "--install"]
    run(*install, str(package))
    quick_start(Path("/usr/share/doc/dynamis-server/README.md"))

    settings, unit = Path("/etc/dynamis.toml"), Path("/lib/systemd/system/dynamis.service")
    assert settings.stat().st_mode & 0o777 == 0o600
    settings.write_text(settings.read_text() + "port = 6400\n")
    fields = dict(re.findall(r"^(\w+)=(.*)", unit.read_text(), re.MULTILINE))
    run("getent", "passwd", fields["User"])
    service = ["env", fields["Environment"], *string.Template(fields["ExecStart"]).substitute(CREDENTIALS_DIRECTORY="/etc").split()]

    run("dpkg-deb", "--raw-extract", str(package), "next")
    run("sed", "-i", "s/^Version: .*/&+next/", "next/DEBIAN/control")
    run("dpkg-deb", "-Znone", "--build", "next", "next.deb")
    with serving(service, [6400]):
        assert ask(6400, "SET", "key", "kept") == "OK"
        run(*install, "next.deb")
    assert not calls.exists(), f"installing or upgrading ran systemctl {calls.read_text()}"
    with serving(service, [6400]):
        assert ask(6400, "GET", "key") == "kept", "the upgrade lost the data"
    # Only a purge resets the configuration, and with it the port.
    for removal, port in (("--remove", 6400), ("--purge", 6379)):
        run("dpkg", removal, "dynamis-server")
        assert not shutil.which("dynamis-server") and not unit.exists()
        assert re.match(r"stop .*dynamis\.service", calls.read_text())
        calls.unlink()
        run(*install, "next.deb")
        with serving(service, [port]):
            assert ask(port, "GET", "key") == "kept", f"dpkg {removal} lost the data"
    check_other_directory(service, settings, Path("/var/lib", fields["StateDirectory"]))


def check_other_directory(service: list[str], settings: Path, default: Path) -> None:
    """The setting dir takes effect only once the data has moved there."""
    settings.write_text('dir = "/srv/dynamis"\n')
    with serving(service, [6379]):
        assert ask(6379, "GET", "key") == "kept", "the node has started empty beside its data"
    shutil.copytree(default, "/srv/dynamis")
    refused = subprocess.run(service, capture_output=True, text=True, timeout=60, check=False)
    assert refused.returncode and "hold a node's data" in refused.stderr, refused
    shutil.rmtree(default)
    with serving(service, [6379]):
        assert ask(6379, "GET", "key") == "kept", "the node ignores dir"


def enter_overlay(folder):
    """Moves this process to a copy-on-write root that has the release, but not the checkout."""
    assert os.getpid() == 1, "run compat-tests/deployment, which creates the namespaces"
    layers = folder / "layers"
    layers.mkdir()
    run("mount", "-t", "tmpfs", "tmpfs", str(layers))
    root, upper, work = (layers / name for name in ("root", "upper", "work"))
    for path in (root, upper, work):
        path.mkdir()
    run("mount", "-t", "overlay", "-o", f"lowerdir=/,upperdir={upper},workdir={work}", "overlay", str(root))
    run("mount", "-t", "proc", "proc", f"{root}/proc")
    run("mount", "--bind", "/dev", f"{root}/dev")
    for hidden in (ROOT, "/run"):
        run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", f"{root}{hidden}")
    run("ip", "link", "set", "lo", "up")
    shutil.copytree(folder / "dist", root / "dist")
    os.chroot(root)
    os.chdir("/dist")
    os.environ.update(PATH="/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", TMPDIR="/run")


def check(binary):
    with tempfile.TemporaryDirectory() as folder:
        run(str(CONFIG / "package/build"), "--binary", str(binary), "--output", f"{folder}/dist")
        namespaces = ["unshare", "--mount", "--net", "--pid", "--kill-child"]
        subprocess.run([*namespaces, sys.executable, "-B", "-m", __name__, folder], cwd=ROOT / "compat-tests", check=True)
    print("== the archive and the package run the quick start; upgrading, removing and purging keep the data", flush=True)


def check_crate() -> None:
    """Installs the output of `cargo package` outside the checkout, and runs the quick start in its own network."""
    with tempfile.TemporaryDirectory() as folder:
        package = ["cargo", "package", "--quiet", "--locked", "--no-verify", "--allow-dirty", "--target-dir", folder]
        subprocess.run(package, cwd=ROOT, check=True)
        [crate] = Path(folder, "package").glob("*.crate")
        run("tar", "-xf", str(crate), "-C", folder)
        tree = Path(folder, crate.stem)
        subprocess.run(["cargo", "install", "--debug", "--locked", "--path", ".", "--root", folder], cwd=tree, check=True)
        command = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child", sys.executable, "-B", "-m", __name__, "--quick-start", tree / "README.md"]
        environment = os.environ | {"PATH": f"{folder}/bin:{os.environ['PATH']}"}
        subprocess.run(command, cwd=ROOT / "compat-tests", env=environment, check=True)
    print("== the crate installs and runs the quick start", flush=True)


def main() -> None:
    """Runs inside the namespaces that `check` or `check_crate` has created."""
    if sys.argv[1] == "--quick-start":
        run("ip", "link", "set", "lo", "up")
        quick_start(Path(sys.argv[2]))
        return
    enter_overlay(Path(sys.argv[1]))
    assert run("sha256sum", "--check", "SHA256SUMS").count("\n") == 2
    check_archive(*Path().glob("*.tar.gz"))
    check_package(*Path().glob("*.deb"))


if __name__ == "__main__":
    main()
