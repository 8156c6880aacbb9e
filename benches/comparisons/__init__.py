"""The comparisons with Redis that `benches/versus` runs."""

import sys
from pathlib import Path

# The comparisons share the tests' client in compat-tests/operations/.
sys.path.append(str(Path(__file__).resolve().parents[2] / "compat-tests"))
