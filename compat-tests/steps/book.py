"""Builds and checks the manual with the mdBook of conda-forge."""

import subprocess
import sys
from pathlib import Path

from operations import conda

try:
    programs = conda.install("mdbook")
except conda.Unavailable as error:
    print(f"SKIPPED: the manual: {error}")
else:
    sys.exit(subprocess.call([Path(__file__).resolve().parents[2] / "docs/build-book", "--mdbook", programs / "mdbook"]))
