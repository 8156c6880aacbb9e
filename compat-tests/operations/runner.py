"""The command line of a program that runs scenarios side by side."""

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import ModuleType

from operations import conda
from operations.stage import Skipped, Stage

# A scenario may return a remark, which is printed with its result.
Scenario = Callable[[Stage], str | None]


def play(scenario: Scenario, stage: Stage) -> str:
    """Runs one scenario, prints its result, and returns "passed", "skipped" or "failed"."""
    name, start = scenario.__name__, time.monotonic()
    try:
        with stage:
            remark = scenario(stage)
    except (Skipped, conda.Unavailable) as reason:
        print(f"SKIPPED: {name}: {reason}", file=sys.stderr)
        return "skipped"
    except Exception:  # noqa: BLE001 - a failed scenario must not stop the others.
        print(f"FAILED: {name}; its logs are in {stage.folder}\n{traceback.format_exc()}", file=sys.stderr)
        return "failed"
    print(f"{name}: passed in {time.monotonic() - start:.0f} s" + (f" ({remark})" if remark else ""), flush=True)
    shutil.rmtree(stage.folder)
    return "passed"


def arguments(description: str, scenarios: dict[str, Scenario]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", metavar="PATH", type=os.path.abspath, required=True, help="the dynamis-server to test")
    parser.add_argument("--short", action="store_true", help="the form that compat-tests/run uses")
    parser.add_argument("--jobs", type=int, default=4, help="the number of scenarios that run side by side (4)")
    parser.add_argument("scenarios", metavar="SCENARIO", nargs="*", help=", ".join(scenarios))
    options = parser.parse_args()
    if not (os.path.isfile(options.binary) and os.access(options.binary, os.X_OK)):
        parser.error(f"{options.binary} is not an executable file")
    if unknown := [name for name in options.scenarios if name not in scenarios]:
        parser.error(f"unknown scenarios: {', '.join(unknown)}; --help lists them")
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    if not __debug__:
        parser.error("the scenarios use assert, so Python must run without -O")
    return options


def main(program: str, description: str, modules: list[ModuleType], short: list[str], only_by_name: Collection[str] = ()) -> None:
    """Each module lists its scenarios in SCENARIOS. The full form runs all except those in `only_by_name`."""
    scenarios = {scenario.__name__: scenario for module in modules for scenario in module.SCENARIOS}
    options = arguments(description, scenarios)
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    full = [name for name in scenarios if name not in only_by_name]
    names = list(dict.fromkeys(options.scenarios or (short if options.short else full)))
    folder, start = Path(tempfile.mkdtemp(prefix=f"dynamis-{program}-")), time.monotonic()
    stages = [Stage(options.binary, folder / name, options.short) for name in names]
    with ThreadPoolExecutor(options.jobs) as pool:
        try:
            results = list(pool.map(play, map(scenarios.get, names), stages))
        except (KeyboardInterrupt, SystemExit):
            # The running scenarios fail once their processes are gone.
            pool.shutdown(wait=False, cancel_futures=True)
            for stage in stages:
                stage.close()
            raise
    if failed := [name for name, result in zip(names, results, strict=True) if result == "failed"]:
        sys.exit(f"{program}: FAILED: {' '.join(failed)}")
    shutil.rmtree(folder)
    print(f"{program}: {results.count('passed')} passed and {results.count('skipped')} skipped in {time.monotonic() - start:.0f} s")
