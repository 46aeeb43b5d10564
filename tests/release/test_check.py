#!/usr/bin/env python3
"""Tests check.py with substitute steps in a temporary repository."""
import os
import pathlib
import re
import shutil
import signal
import subprocess
import tempfile
import unittest

HERE = pathlib.Path(__file__).resolve().parent
COMMIT = "git -c user.name=test -c user.email=test@example.com commit -q --allow-empty -m test"
# A test determines what step b does.
STEPS = """# A comment.

a  all         printf a >>build/ran
b  pages,unit  printf b >>build/ran && \\
                   eval "$STEP_B" # with $SEED
c  real        printf c >>build/ran
s  series      printf s >>build/ran
"""


class Runner(unittest.TestCase):
    def setUp(self):
        self.root = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        directory = self.root / "tests/release"
        directory.mkdir(parents=True)
        self.program = shutil.copy(HERE / "check.py", directory)
        (directory / "steps.txt").write_text(STEPS)
        (self.root / ".gitignore").write_text("/build/\n")
        self.env = {"PATH": os.environ["PATH"]}
        self.shell("mkdir build src tests/lib tests/real tests/unit && git init -q")
        self.set_version("1.2.0")
        self.edit("README.md", "tests/real/a.py", "tests/unit/a.c")

    def edit(self, *paths):
        self.shell(f"echo | tee -a {' '.join(paths)} >/dev/null && git add . && {COMMIT}")

    def set_version(self, version):
        (self.root / "CMakeLists.txt").write_text(f"project(test VERSION {version})")
        self.edit()

    def shell(self, command):
        subprocess.run(command, shell=True, cwd=self.root, env=self.env, check=True)

    def start(self, *arguments, b="true"):
        return subprocess.Popen(
            [self.program, *arguments],
            env={**self.env, "STEP_B": b},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def check(self, *arguments, b="true", runs, status):
        """Checks which steps run and the exit status. Returns the output."""
        ran = self.root / "build/ran"
        ran.write_text("")
        process = self.start(*arguments, b=b)
        output, _ = process.communicate()
        self.assertEqual((ran.read_text(), process.returncode), (runs, status), output)
        return output

    def test_edit_repeats_the_steps_that_may_read_the_file(self):
        self.check(runs="abc", status=0)
        for path, runs in (
            ("src/README.md", "ab"),
            ("tests/unit/a.c", "ab"),
            ("tests/real/new.py", "ac"),
            ("tests/release/steps.txt", "a"),
            ("tests/lib/a.py", "abc"),
            ("tests/run.py", "abc"),
            ("tests/unit/CMakeLists.txt", "abc"),
            ("src/a.c", "abc"),
        ):
            with self.subTest(path):
                self.edit(path)
                self.check(runs=runs, status=0)

    def test_changed_command_is_repeated(self):
        self.check(runs="abc", status=0)
        self.shell(f"sed -i 's/printf c/printf C/' tests/release/steps.txt && {COMMIT} -a")
        self.assertIn("1 passed, 0 failed, 2 not run", self.check("--status", runs="", status=1))
        self.check(runs="aC", status=0)

    def test_committed_results_need_no_build_directory(self):
        self.check("a", "b", b=f"git add . && {COMMIT}", runs="ab", status=1)
        self.shell(f"{COMMIT} -a && rm -r build/*")
        self.assertIn("3 passed, 0 failed, 0 not run", self.check(runs="c", status=0))

    def pin_release(self, version):
        """Commits the results, adds that commit to releases.txt, and returns it."""
        self.edit()
        commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=self.root, text=True)
        with (self.root / "tests/releases.txt").open("a") as releases:
            releases.write(f"{version} {commit}")
        self.edit("src/a.c")
        return commit[:12]

    def assert_last_release(self, text):
        output = self.check("--status", runs="", status=1)
        self.assertIn(f"last release that passed: {text}\n", output)

    def test_status_names_the_last_release_that_passed(self):
        self.assert_last_release("none")
        self.check("--series", runs="s", status=0)
        self.check(runs="abc", status=0)
        self.assertNotIn("1.2.0", self.check("--status", runs="", status=0))
        first = f"1.2.0, commit {self.pin_release('1.2.0')}"
        self.assert_last_release(first)

        # A release with a failed step, and one without the steps of its series.
        self.check(b="false", runs="abc", status=1)
        self.pin_release("1.2.1")
        self.set_version("1.3.0")
        self.check(runs="abc", status=0)
        self.pin_release("1.3.0")
        self.assert_last_release(first)

        self.check("--series", runs="s", status=0)
        self.check(runs="abc", status=0)
        self.assert_last_release(f"1.3.1, commit {self.pin_release('1.3.1')}")

    def test_status_reports_a_release_whose_commit_is_missing(self):
        (self.root / "tests/releases.txt").write_text(f"1.1.0 {'1' * 40}\n")
        self.edit()
        self.assert_last_release("unknown; this clone lacks the commit of 1.1.0")

    def test_steps_of_a_series_run_once(self):
        self.check("--series", runs="s", status=0)
        self.set_version("1.2.1")
        self.check(runs="abc", status=0)
        self.check("--series", runs="", status=0)
        self.set_version("1.3.0")
        self.check("--series", runs="s", status=0)

    def test_each_version_of_the_product_has_its_own_seeds(self):
        for path in "src/a.c", "README.md", "src/a.c":
            self.edit(path)
            self.check("b", b="echo $SEED >>build/seeds", runs="b", status=1)
        first, second, third = (self.root / "build/seeds").read_text().split()
        self.assertEqual(first, second)
        self.assertNotEqual(second, third)

    def test_failed_seed_is_repeated_until_it_passes(self):
        report = "run again: swarm --seed 7 --trace x\nfailed with 2 of 5 seeds: 8, 9; showing"
        output = self.check(b=f"echo '{report}'; false", runs="abc", status=1)
        self.assertIn("failed seeds: 7, 8, 9 ", output)
        self.edit("src/a.c")
        output = self.check(b="[ $SEED,$COUNT != 8,1 ]", runs="abbbbc", status=1)
        self.assertIn("failed seeds: 8 ", output)
        self.edit("src/a.c")
        self.check(runs="abbc", status=0)
        self.check("b", runs="b", status=0)

    def test_steps_inherit_no_settings_of_tests(self):
        self.env["MK_MAX_RUNS"] = "1"
        self.check(b='[ -z "$MK_MAX_RUNS" ]', runs="abc", status=0)

    def test_unknown_area_is_rejected(self):
        self.shell(f"git mv tests/real tests/other && {COMMIT}")
        self.assertIn('c reads "real"', self.check(runs="", status=1))

    def test_failed_step_runs_again_only_by_name_and_stays_visible(self):
        self.check(b="echo broken >&2; false", runs="abc", status=1)
        self.assertIn("2 passed, 1 failed, 0 not run", self.check(runs="", status=1))
        output = self.check("b", runs="b", status=0)
        log = re.search(r"b +passed .* failure in (.*)", output)[1]
        self.assertEqual((self.root / log).read_text(), "broken\n")

    def test_interruption_stops_the_step_and_the_next_run_resumes(self):
        self.shell("mkfifo build/pipe")
        process = self.start(b="exec >build/pipe; exec yes")
        with open(self.root / "build/pipe") as pipe:
            pipe.readline()
            self.assertIn("another release check", self.check(runs="", status=1))
            process.send_signal(signal.SIGTERM)
            self.assertIn("1 passed, 0 failed, 2 not run", process.communicate()[0])
            # The data ends only if the step has exited.
            self.assertLess(len(pipe.read(1 << 22)), 1 << 22)
        self.assertEqual(process.returncode, 130)
        self.check(runs="bc", status=0)

    def test_results_survive_a_crash(self):
        self.check(b="kill -KILL $PPID", runs="ab", status=-signal.SIGKILL)
        self.check(runs="bc", status=0)

    def test_nothing_is_recorded_for_uncommitted_changes(self):
        self.check(b="touch new.c", runs="ab", status=1)
        self.assertIn("new.c", self.check(runs="", status=1))
        self.shell("rm new.c")
        self.check(runs="bc", status=0)

    def test_step_is_not_recorded_if_the_files_change(self):
        output = self.check(b=f"echo >>README.md && {COMMIT} -a", runs="ab", status=1)
        self.assertIn("the files have changed", output)
        self.shell("git checkout -q HEAD^")
        self.check(runs="bc", status=0)

    def test_unknown_step_is_rejected(self):
        self.assertIn('unknown step "d"', self.check("a", "d", runs="", status=2))


class Steps(unittest.TestCase):
    def test_names_are_unique_and_cover_the_steps_of_ci(self):
        names = re.findall(r"(?m)^[\w-]+", (HERE / "steps.txt").read_text())
        self.assertCountEqual(names, set(names))
        in_ci = re.findall(r"(?m)^step_([\w-]+)", (HERE / "../../.ci/run").read_text())
        # The fresh installations run the demo, and the release has its own seeds for the swarms.
        self.assertEqual(set(in_ci) - set(names), {"demo", "swarms"})


if __name__ == "__main__":
    unittest.main()
