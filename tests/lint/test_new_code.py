#!/usr/bin/env python3
"""Tests the checks of new files in a clone of the project: test_new_code.py BUILD_DIRECTORY"""
import pathlib
import shutil
import subprocess
import sys
import tempfile
import unittest

from new_files import BASE, ROOT

BUILD = pathlib.Path(sys.argv.pop(1)).resolve()
CHECKS = "new-c", "new-lua", "new-js"
C_FUNCTION = "static inline int same(int a)\n{\n    return a == %s;\n}\n"
LUA_MODULE = """local backoff = require "moonkeeper.util.backoff"
local core = require "moonkeeper.core"
local mk = require "moonkeeper"
local plan = require "cron.plan"
mk.task.sleep(%s)
return { backoff, plan, core.now_ms() }
"""
C_PROGRAM = '#include "base/hex.h"\n' + C_FUNCTION + "int main(void) { return same(1); }\n"
# By path: the text of a file, what makes it correct, what makes it wrong, and the complaint.
FILES = {
    "src/base/added.c": (C_PROGRAM, "1", "a", "misc-redundant-expression"),
    "src/base/added.h": (C_FUNCTION, "1", "a", "misc-redundant-expression"),
    "tests/unit/base/test_added.c": (C_PROGRAM, "1", "a", "misc-redundant-expression"),
    "lua/moonkeeper/util/added.lua": (LUA_MODULE, "1", '"1"', "Cannot assign `string`"),
    "lua/moonkeeper/api/added.lua": (LUA_MODULE, "core.now_ms()", "core.COMMANDS_PREFIX", "string"),
    "scripts/cron/added.lua": ("return %s\n", "1", "missing", "Undefined global"),
    "src/daemon/dashboard/added.js": ("export const a = %s;\n", "document", "process", "no-undef"),
    "tests/lint/added.cjs": ("module.exports = %s;\n", "process", "document", "no-undef"),
}


class NewCode(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.root = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory())).resolve()
        self.git("clone", "--shared", "--no-checkout", ROOT, ".")
        self.git("checkout", BASE)
        for name in "tests/lint", "tests/lib":
            shutil.copytree(ROOT / name, self.root / name, dirs_exist_ok=True)
        shutil.copy(ROOT / ".clang-tidy", self.root)
        # The copies are not the subject of the tests.
        (self.root / ".git/info").mkdir(exist_ok=True)
        copies = self.git("ls-files", "--others").splitlines()
        self.write(".git/info/exclude", "".join(f"/{name}\n" for name in ["build", *copies]))
        (self.root / "build").symlink_to(ROOT / "build")

    def git(self, *arguments):
        identity = "-c", "user.name=test", "-c", "user.email=test@example.com"
        argv = "git", *identity, "-c", "commit.gpgsign=false", *arguments
        done = subprocess.run(argv, cwd=self.root, capture_output=True, text=True, check=True)
        return done.stdout

    def write(self, name, text):
        (self.root / name).write_text(text)

    def commit(self):
        self.git("add", "--all")
        self.git("commit", "--no-verify", "--message=test")

    def run_program(self, name, *arguments):
        argv = self.root / "tests/lint" / name, *arguments
        done = subprocess.run(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        return done.returncode, done.stdout

    def test_correct_files_pass_and_each_mistake_fails(self):
        self.write("tests/scenarios/added.lua", "return missing\n")
        self.write("lua/examples/steps/added_test.lua", "return missing\n")
        for name, (text, correct, _, _) in FILES.items():
            self.write(name, text % correct)
        passed = "".join(f"ok    {check}\n" for check in CHECKS)
        self.assertEqual(self.run_program("all.sh", BUILD, *CHECKS), (0, passed))

        for name, (text, _, mistake, _) in FILES.items():
            self.write(name, text % mistake)
        status, output = self.run_program("all.sh", BUILD, *CHECKS)
        self.assertEqual((status, output.splitlines()[-1]), (1, f"failed: {' '.join(CHECKS)}"))
        for name, (_, _, _, complaint) in FILES.items():
            self.assertRegex(output, rf"{name}(:|\n).*{complaint}")

    def test_a_moved_file_is_not_new(self):
        self.write("committed.c", "int committed;\n")
        self.git("mv", "src/base/hex.c", "rewritten.c")
        self.commit()
        self.write("rewritten.c", "int rewritten;\n")
        self.git("mv", "committed.c", "moved_new.c")
        self.commit()
        self.write("staged.c", "int staged;\n")
        self.git("add", "staged.c")
        self.write("untracked.c", "int untracked;\n")
        for old, new in ("src/base/wheel.c", "edited.c"), ("rewritten.c", "moved_twice.c"):
            self.write(new, (self.root / old).read_text() + "\n")
            (self.root / old).unlink()
        before = self.git("status", "--porcelain")
        self.assertEqual(
            self.run_program("new_files.py", "*.c"), (0, "moved_new.c\nstaged.c\nuntracked.c\n")
        )
        self.assertEqual(self.git("status", "--porcelain"), before)

    def test_missing_history_is_reported_once(self):
        self.write("committed.c", "int committed;\n")
        self.commit()
        self.write(".git/shallow", self.git("rev-parse", "HEAD"))
        results = [self.run_program("all.sh", BUILD, "--fast")]
        shutil.rmtree(self.root / ".git")
        results.append(self.run_program("all.sh", BUILD, *CHECKS))
        for status, output in results:
            self.assertEqual(status, 1)
            self.assertRegex(output, r"\Acannot find commit .* git fetch --unshallow\n\Z")


if __name__ == "__main__":
    unittest.main()
