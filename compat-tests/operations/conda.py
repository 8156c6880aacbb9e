"""Installs programs from conda-forge into compat-tests/.conda, for versions that Debian does not have.

    python3 -m operations.conda garage     run it in compat-tests
"""

import fcntl
import shutil
import subprocess
import sys
from pathlib import Path

FOLDER = Path(__file__).resolve().parent.parent / ".conda"
# harness/reference.rs names the same versions of Redis and Valkey.
VERSIONS = {"garage": "2.2.0", "mdbook": "0.5.2", "redis-server": "8.8.0", "valkey-server": "9.1.0"}
VERSIONS |= {"etcd": "3.4.16", "kubernetes-client": "1.34.3", "kubernetes-helm": "4.2.0", "kubernetes-server": "1.34.3"}


class Unavailable(Exception):
    """A package is not installed, and this machine has no micromamba to install it with."""


def install(package: str) -> Path:
    """Installs a package unless it is already there, and returns the directory of its programs."""
    # Each package has its own prefix, because Valkey also installs a program called redis-server.
    prefix = FOLDER / f"{package}-{VERSIONS[package]}"
    finished = prefix / "installed"
    FOLDER.mkdir(exist_ok=True)
    with (FOLDER / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not finished.exists():
            if not shutil.which("micromamba"):
                raise Unavailable(f"{package} comes from conda-forge, and micromamba is not on PATH")
            shutil.rmtree(prefix, ignore_errors=True)
            options = ["--quiet", "--yes", "--prefix", str(prefix), "--override-channels", "--channel", "conda-forge"]
            subprocess.run(["micromamba", "create", *options, f"{package}={VERSIONS[package]}"], check=True)
            finished.touch()
    return prefix / "bin"


if __name__ == "__main__":
    for name in sys.argv[1:]:
        try:
            install(name)
        except Unavailable as error:
            print(f"SKIPPED: the tests that need {name}: {error}", file=sys.stderr)
