"""The parts of compat-tests/deployment and compat-tests/kubernetes, which test the files in config/."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
CONFIG = ROOT / "config"
