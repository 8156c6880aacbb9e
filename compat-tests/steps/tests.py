"""Tests the scheduler, because a mistake in it could hide the failure of any other test."""

import io
import os
import subprocess
import tempfile
import unittest
from contextlib import chdir, redirect_stdout
from pathlib import Path
from unittest import mock

from steps import rehearsals, scheduler
from steps.step import NO_SHARED_FOLDER, Step, Tier, tool


def step(name: str, command: str, needs: tuple[str, ...] = (), **options) -> Step:
    return Step(name, Tier.QUICK, command, needs, **options)


class Scheduler(unittest.TestCase):
    def expect(self, steps: list[Step], status: int, totals: str, is_strict: bool = False, together: bool = False) -> str:
        """Runs each step as a stage, or all as one, and returns the output."""
        with (
            tempfile.TemporaryDirectory() as logs,
            mock.patch.dict(os.environ, LOGS=logs),
            redirect_stdout(io.StringIO()) as output,
        ):
            found = scheduler.run([steps] if together else [[each] for each in steps], Path(logs), is_strict)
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

    def test_a_skip_is_named_and_fails_only_in_a_strict_run(self):
        steps = [
            step("a", "echo 'SKIPPED, NOT TESTED: no disk' >&2"),
            step("b", "false", requires=lambda: "no root"),
            step("c", "true", ("a",)),
        ]
        output = self.expect(steps, 0, "1 passed, 0 failed, 2 skipped")
        self.assertIn("a: skipped: no disk\nb: skipped: no root", output)
        self.expect(steps, 1, "1 passed, 2 failed, 0 skipped", is_strict=True)

    def test_a_strict_run_may_skip_only_what_reads_the_shared_folder(self):
        notice = f"echo 'SKIPPED: scenario: {NO_SHARED_FOLDER}'"
        steps = [step("a", "false", requires=lambda: NO_SHARED_FOLDER), step("b", notice)]
        self.assertIn(f"a: skipped: {NO_SHARED_FOLDER}", self.expect(steps, 0, "0 passed, 0 failed, 2 skipped", is_strict=True))
        steps = [step("a", f"{notice}; false"), step("b", f"{notice}; echo 'SKIPPED: no disk'")]
        self.expect(steps, 1, "0 passed, 2 failed, 0 skipped", is_strict=True)

    def test_a_step_that_hangs_or_runs_no_tests_fails(self):
        steps = [step("a", "sleep 600", minutes=0.002), step("b", "echo 'test result: ok. 0 passed'")]
        self.expect(steps, 1, "0 passed, 2 failed, 0 skipped")

    def test_an_idle_step_runs_beside_later_stages(self):
        waiting = step("a", 'until test -e "$LOGS/b.log"; do sleep 0.1; done', in_idle_time=True, minutes=5)
        self.expect([waiting, step("b", "true")], 0, "2 passed, 0 failed, 0 skipped")

    def test_lanes_run_side_by_side_and_their_steps_in_order(self):
        steps = [
            step("a", 'until test -e "$LOGS/c.log"; do sleep 0.1; done; touch "$LOGS/ended"; false', lane="one", minutes=1),
            step("b", 'test -e "$LOGS/ended"', lane="one"),
            step("c", "true", lane="other"),
        ]
        self.assertIn("a: it exited with status 1", self.expect(steps, 1, "2 passed, 1 failed, 0 skipped", together=True))

    def test_the_cpu_time_includes_children_but_not_waiting(self):
        busy = "python3 -c 'import time\nwhile time.process_time() < 1: pass'; true"
        output = self.expect([step("a", busy), step("b", "sleep 1")], 0, "2 passed, 0 failed, 0 skipped")
        self.assertRegex(output, r"(?s)== a: passed in \S+ CPU 0:0[12]\n.*== b: passed in \S+ CPU 0:00\n")

    def test_a_missing_or_wrong_tool_skips_only_its_step(self):
        steps = [
            step("a", "false", requires=tool("no-such-program --version", "get a")),
            step("b", "false", requires=tool("echo 8.0", "get b", prints="7.0")),
            step("c", "true", requires=tool("echo 7.0", "get c", prints="7.0")),
        ]
        self.assertIn("a: skipped: get a\nb: skipped: get b", self.expect(steps, 0, "1 passed, 0 failed, 2 skipped"))

    def test_a_rehearsal_is_due_until_it_has_passed_with_its_current_files(self):
        with tempfile.TemporaryDirectory() as folder, chdir(folder), mock.patch.object(rehearsals, "RECORD", Path("record")):
            subprocess.run("git init -q && echo {} >record && touch own other && git add .", shell=True, check=True)
            rehearsal = step("a", "test -s own", files=("own",))
            self.expect([rehearsal], 1, "0 passed, 1 failed, 0 skipped")
            self.assertTrue(rehearsals.is_due(rehearsal))
            Path("own").write_text("fixed")
            self.expect([rehearsal], 0, "1 passed, 0 failed, 0 skipped")
            Path("other").write_text("changed")
            self.assertFalse(rehearsals.is_due(rehearsal))
            Path("own").write_text("changed")
            self.assertTrue(rehearsals.is_due(rehearsal))
