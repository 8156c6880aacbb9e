"""Tests the scheduler, because a mistake in it could hide the failure of any other test."""

import io
import os
import tempfile
import unittest
from contextlib import redirect_stdout
from pathlib import Path
from unittest import mock

from steps import scheduler
from steps.step import NO_SHARED_FOLDER, Step, Tier


def step(name: str, command: str, needs: tuple[str, ...] = (), **options) -> Step:
    return Step(name, Tier.QUICK, command, needs, **options)


class Scheduler(unittest.TestCase):
    def expect(self, steps: list[Step], status: int, totals: str, ci: str = "") -> str:
        """Runs each step as a stage, and returns the output."""
        with (
            tempfile.TemporaryDirectory() as logs,
            mock.patch.dict(os.environ, CI=ci, LOGS=logs),
            redirect_stdout(io.StringIO()) as output,
        ):
            found = scheduler.run([[each] for each in steps], Path(logs))
        self.assertEqual((found, output.getvalue().splitlines()[-1]), (status, totals))
        return output.getvalue()

    def test_a_failure_stops_only_the_steps_that_need_it(self):
        steps = [step("a", "echo $((6 * 7)); false"), step("b", "true", ("a",)), step("c", "kill $$"), step("d", "true")]
        self.assertIn("\n42\n", self.expect(steps, 1, "1 passed, 2 failed, 1 skipped"))

    def test_a_failure_shows_its_case_and_leaves_the_rest_in_the_log(self) -> None:
        noise = "yes noise | head -n 500"
        case = f"echo '---- a::b stdout ----'; {noise}; echo 'thread panicked at a.rs'; echo $((6 * 7))"
        output = self.expect([step("a", f"{noise}; {case}; seq 1000 2000; false")], 1, "0 passed, 1 failed, 0 skipped")
        self.assertIn("\n---- a::b stdout ----\nthread panicked at a.rs\n42\n", output)
        self.assertNotIn("\nnoise\n", output)
        self.assertLess(output.count("\n"), 100)

    def test_a_skip_is_named_and_fails_only_in_ci(self):
        steps = [
            step("a", "echo 'SKIPPED, NOT TESTED: no disk' >&2"),
            step("b", "false", requires=lambda: "no root"),
            step("c", "true", ("a",)),
        ]
        output = self.expect(steps, 0, "1 passed, 0 failed, 2 skipped")
        self.assertIn("a: skipped: no disk\nb: skipped: no root", output)
        self.expect(steps, 1, "1 passed, 2 failed, 0 skipped", ci="true")

    def test_ci_may_skip_only_what_reads_the_shared_folder(self):
        notice = f"echo 'SKIPPED: scenario: {NO_SHARED_FOLDER}'"
        steps = [step("a", "false", requires=lambda: NO_SHARED_FOLDER), step("b", notice)]
        self.assertIn(f"a: skipped: {NO_SHARED_FOLDER}", self.expect(steps, 0, "0 passed, 0 failed, 2 skipped", ci="true"))
        steps = [step("a", f"{notice}; false"), step("b", f"{notice}; echo 'SKIPPED: no disk'")]
        self.expect(steps, 1, "0 passed, 2 failed, 0 skipped", ci="true")

    def test_a_step_that_hangs_or_runs_no_tests_fails(self):
        steps = [step("a", "sleep 600", minutes=0.002), step("b", "echo 'test result: ok. 0 passed'")]
        self.expect(steps, 1, "0 passed, 2 failed, 0 skipped")

    def test_an_idle_step_runs_beside_later_stages(self):
        waiting = step("a", 'until test -e "$LOGS/b.log"; do sleep 0.1; done', in_idle_time=True, minutes=5)
        self.expect([waiting, step("b", "true")], 0, "2 passed, 0 failed, 0 skipped")
