#!/usr/bin/env python3
"""Applies each kind of damage to each kind of file in a data directory.

Each trial starts from an image of a stopped cluster, and damages the files of n2, which is either stopped, or
running and then scrubbed and killed. n2 and n3 then start without n1, so if n3 lags, n2 has the only available
copy of the latest writes. The damage must be harmless, be repaired, or be refused with a remedy that works.
Only the loss of the promise record makes n2 wait for a leader."""
import collections
import ctypes
import itertools
import os
import pathlib
import re
import shutil
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import TIMEOUT, wait_until  # noqa: E402
from command import failure, main  # noqa: E402
from joined_cluster import JoinedCluster, find_token  # noqa: E402
from scheduling import slow, suite  # noqa: E402

HARMLESS, REPAIRED, REFUSED = "harmless", "repaired", "refused"
DELAYED = "delayed"  # The node does not vote until a leader makes contact.
COPY = ".mk-new-copy-"

# `patterns` are globs, and `part` selects among the matches of each. `stopped` and `running` are the expected
# outcomes; None means that a running node has no such file. `if_deleted` overrides `stopped` for a deletion.
Kind = collections.namedtuple(
    "Kind", "patterns stopped running if_deleted part", defaults=(None, slice(None))
)
KINDS = {
    "identity and key": Kind("identity key.pem", REPAIRED, REPAIRED),
    "copies of identity and key": Kind("identity.copy key.pem.copy", HARMLESS, REPAIRED),
    "oldest segment": Kind("wal/*.log", REFUSED, REPAIRED, part=slice(1)),
    "newest segment": Kind("wal/*.log", REFUSED, REPAIRED, part=slice(-1, None)),
    "snapshot": Kind("snapshot/*.snap", REFUSED, REPAIRED),
    "manager's files": Kind(
        "files/.mk-hook-positions files/.mk-hook-starts files/.mk-revocations files/.mk-apps/local",
        REPAIRED,
        REPAIRED,
    ),
    "manager's copies": Kind(
        f"files/{COPY}.mk-* files/.mk-apps/{COPY}*", REPAIRED, REPAIRED, HARMLESS
    ),
    "scripts' files": Kind(
        "files/queues/[!.]*.results files/service-*.unmanaged", HARMLESS, HARMLESS
    ),
    "scripts' copies": Kind(f"files/queues/{COPY}* files/{COPY}service-*", HARMLESS, HARMLESS),
    "promise": Kind("promise", DELAYED, HARMLESS),
    "conveniences": Kind(
        """lock watermark addresses names crashes removed wal/*.spare snapshot/changes
        files/.mk-history files/.mk-running files/.mk-exits files/.mk-failure-output
        files/.mk-witness files/.mk-app-crashes files/.mk-trace/* files/.mk-output/*.app files/.mk-output/*/*""",
        HARMLESS,
        HARMLESS,
    ),
    # The image does not contain the remaining files; see create_file(). The existence of a marker is its
    # meaning, so its deletion from a stopped node cannot be detected.
    "conflict": Kind("conflict", REFUSED, REFUSED, HARMLESS),
    "diverged": Kind("diverged", REFUSED, REFUSED, HARMLESS),
    "join": Kind("join", REFUSED, None),
}
# The files of the apps below, and files that a node does not need after a restart.
EXEMPT = "files/own/* **/*.new **/*.corrupt snapshot/incoming files/**/.mk-new-????????????????"

# The hook fails while own/hold exists, so the image has entries that only its position can recover.
DEPLOYED_APP = """
local mk = require "moonkeeper"
local function record(...) assert(mk.fs.append("own/audit", table.concat({ ... }, " ") .. "\\n")) end
mk.on("commit", function(ev)
  assert(not mk.fs.stat "own/hold", "on hold")
  if ev.args.key:find "^order/" then record("entry", ev.index, ev.index) end
end, { name = "audit", machine = "kv", cmd = "set", on_gap = function(gap) record("gap", gap.from, gap.to) end })
"""
# Runs from its saved copy. It also stands in for the bundled scripts, which write these files only rarely.
LOCAL_APP = """
local mk = require "moonkeeper"
local checked_file, found = mk.unstable.checked_file, { "order/" }
for _, path in ipairs { "queues/00.results", "service-a.unmanaged" } do
  if not mk.fs.stat "own/ready" then assert(checked_file.write(path, "intact")) end
  found[#found + 1] = checked_file.read(path)
end
assert(mk.fs.write("own/found", table.concat(found, " ")))
"""
ORDERS = {f"order/{i:02}": f"{i:02}" * 3000 for i in range(16)}  # more than one segment
DAMAGES = "flip", "zero", "truncate", "delete"
BLOCK = 4096


def damage_file(path, damage):
    """Aims at the last order in the file, or else at its middle."""
    if damage == "delete":
        return path.unlink()
    with open(path, "r+b") as file:
        data = file.read()
        offset = data.rindex(b"order/") if b"order/" in data else len(data) // 2
        block = offset // BLOCK * BLOCK
        if damage == "truncate":
            file.truncate(block)
        elif damage == "zero":
            os.pwrite(file.fileno(), bytes(len(data[block : block + BLOCK])), block)
        elif data:
            os.pwrite(file.fileno(), bytes([data[offset] ^ 1]), offset)


def write_small_file(path, text):
    """Writes the format of src/store/small_file.h."""
    xxh3 = ctypes.CDLL("libxxhash.so.0").XXH3_64bits
    xxh3.restype = ctypes.c_uint64
    path.write_text(f"{text}check {xxh3(text.encode(), ctypes.c_size_t(len(text))):016x}\n")


def copy_directory(source, target):
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.sock"))


class Trials(unittest.TestCase):
    def create_image(self, is_lagging):
        self.is_lagging, self.cluster = is_lagging, JoinedCluster()
        n1, n2, n3 = self.n1, self.n2, self.n3 = self.cluster.nodes
        deployed, local = (
            pathlib.Path(self.cluster.directory, name) for name in ("audit.lua", "local.lua")
        )
        deployed.write_text(DEPLOYED_APP)
        local.write_text(LOCAL_APP)
        self.local_apps, self.own = f'{{ script = "{local}" }}', n2.path / "files/own"
        n2.configure(self.local_apps)
        self.own.mkdir(parents=True)
        (n2.path / "files/.mk-revocations").write_bytes(
            b"\x90"
        )  # an empty list, as release 0.5 leaves it
        self.cluster.__enter__()
        self.addCleanup(lambda: self.cluster.__exit__(*failure(self)))
        for name, source in ("audit", deployed), ("tasks", "bundled:tasks"):
            n1.cli_until_accepted("apps", "deploy", name, source, "--trial", "0")
        n1.cli_until_accepted("tasks", "submit", "--wait", "--nodes", "n2", "--", "seq", "5000")
        wait_until((n2.path / "files/.mk-apps/local").exists, TIMEOUT, "the saved copy")
        self.compact_log()
        if is_lagging:
            n3.stop(TIMEOUT)
        for name in "hold", "ready":
            (self.own / name).touch()
        self.indexes = {n2.put(key, value) for key, value in ORDERS.items()}
        self.cluster.wait_applied(n2)
        n2.stop(TIMEOUT)
        self.cluster.crash()

        local.write_text("a syntax error")
        n2.cli("members", "update", "n1", f"127.0.0.1:{n1.peer}", "--offline", "-c", n2.config)
        (n2.path / "files/.mk-witness").write_text("false")
        (n2.path / "files/.mk-exits").write_text("1700000000000")
        (n2.path / "files/.mk-running").write_text("an earlier boot")
        (n2.path / "files/.mk-failure-output").write_bytes(b"\x90")
        # If it had a valid checksum, this record would keep the node from applying an order.
        (n2.path / "crashes").write_text(
            f"{n2.cli('--version').split()[1]} {min(self.indexes)} 2 {0:032}\n"
        )
        write_small_file(n2.path / "removed", f"{1:016x}\n")
        for node in self.cluster.nodes:
            copy_directory(node.data, node.data + ".image")
        self.check_files_are_known()
        # The hook's entries must outlast the snapshot that a repair takes.
        self.cluster.extra = self.cluster.extra.replace("hold_bytes = 0", "hold_bytes = 1 << 20")

    def compact_log(self):
        """Makes n2 depend on its snapshot."""
        first = min(self.n2.path.glob("wal/*.log"))
        self.n2.put("padding", "x" * 65536)

        def take_snapshot():
            self.n2.put("padding")
            self.n2.cli("snapshot", "save")
            return not first.exists() and len(list(self.n2.path.glob("wal/*.log"))) == 1

        wait_until(take_snapshot, TIMEOUT, "a compaction")

    def check_files_are_known(self):
        patterns = " ".join([EXEMPT, *(kind.patterns for kind in KINDS.values())]).split()
        for node in self.cluster.nodes:
            known = {path for pattern in patterns for path in node.path.glob(pattern)}
            self.assertEqual(
                {x for x in node.path.rglob("*") if x.is_file()} - known,
                set(),
                "add these to KINDS",
            )

    def create_file(self, name):
        if name in ("conflict", "diverged"):
            member = re.search(r"\nnode (\w+)", (self.n2.path / "identity").read_text())[1]
            write_small_file(self.n2.path / name, f"{member} 1\n")
        elif name == "join":
            self.start(self.n1, self.n3)
            self.replace_member()

    def start(self, *nodes):
        for node in nodes:
            if not node.is_running():
                self.assertIsNone(node.try_start())

    def replace_member(self):
        if self.n2.is_running():
            self.n2.stop(TIMEOUT)
        self.n2.move_aside()
        self.n1.put("quorum")
        self.token = find_token(self.n1.cli_until_accepted("members", "replace", "n2"))
        self.n2.set_up("join", self.token)

    def apply_remedy(self, message):
        self.assertNotRegex(message, r"(?i)\b(empty|delete|wipe) (the|this|its?)\b")
        self.start(self.n1)
        if "moonkeeper snapshot resync" in message:
            self.n1.put("quorum")
            self.n2.cli_until_accepted("snapshot", "resync")
        elif "moonkeeper join again" in message or "join token" in message:
            self.n2.set_up("join", self.token)
        else:
            self.assertIn("moonkeeper members replace", message)
            self.replace_member()
        self.start(self.n2)

    def wait_for_local_app(self):
        found = self.own / "found"
        wait_until(found.exists, TIMEOUT, "the saved copy of the local app to run")
        self.assertEqual(found.read_text(), "order/ intact intact")

    def wait_for_hook(self, allows_gap):
        def has_all_entries():
            audit = self.own / "audit"
            lines = re.findall(r"(\w+) (\d+) (\d+)\n", audit.read_text() if audit.exists() else "")
            return self.indexes <= {
                index
                for kind, first, last in lines
                if kind == "entry" or allows_gap
                for index in range(int(first), int(last) + 1)
            }

        wait_until(has_all_entries, TIMEOUT, "the hook to receive every order")

    def find_quarantine(self):
        problems = self.n2.problems()
        return " ".join(
            f"{problems[code]['cause']} {problems[code]['remedy']}"
            for code in ("quarantined", "diverged")
            if code in problems
        )

    def is_voting_delayed(self):
        problem = self.n2.problems().get("vote_delayed")
        return problem is not None and "/promise is " in problem["cause"]

    def scrub(self, is_repaired):
        """Checks whether the node has repaired anything since it started."""
        self.n2.cli("scrub")
        wait_until(
            lambda: ("storage_repaired" in self.n2.problems()) == is_repaired,
            TIMEOUT,
            f"storage_repaired to be {is_repaired}",
        )

    def damage(self, kind, damage):
        for pattern in kind.patterns.split():
            paths = sorted(self.n2.path.glob(pattern))[kind.part]
            self.assertTrue(paths or pattern == "wal/*.spare", f"no file matches {pattern}")
            for path in paths:
                damage_file(path, damage)

    def damage_while_running(self, kind, damage):
        self.start(*self.cluster.nodes[: 2 if self.is_lagging else 3])
        if not self.find_quarantine():
            self.wait_for_local_app()
            self.assertEqual(self.n2.values("order/"), ORDERS)
            self.scrub(is_repaired=False)
        with self.n2.suspended():  # The node must not delete a file between its selection and its damage.
            self.damage(kind, damage)
        self.scrub(is_repaired=kind.running == REPAIRED)
        self.cluster.crash()

    def run_trial(self, name, damage, is_running):
        with self.subTest(name, damage=damage, is_running=is_running):
            self.check_outcome(name, damage, is_running)
        self.cluster.crash()
        self.check_files_are_known()

    def check_outcome(self, name, damage, is_running):
        kind = KINDS[name]
        for node in self.cluster.nodes:
            copy_directory(node.data + ".image", node.data)
        self.n2.configure(self.local_apps)
        (self.own / "found").unlink()
        self.create_file(name)
        if is_running:
            expected = kind.running
            self.damage_while_running(kind, damage)
        else:
            expected = kind.if_deleted if damage == "delete" and kind.if_deleted else kind.stopped
            self.damage(kind, damage)
        for own in "hold", "found":
            (self.own / own).unlink(missing_ok=True)

        self.start(self.n3)
        refusal = self.n2.try_start() or self.find_quarantine()
        self.assertEqual(bool(refusal), expected == REFUSED, refusal)
        if refusal:
            self.apply_remedy(refusal)
        else:
            self.assertEqual(self.is_voting_delayed(), expected == DELAYED)
            if expected == DELAYED:
                self.start(self.n1)
            self.n3.put("later")
            self.wait_for_local_app()
            self.wait_for_hook(allows_gap=is_running and "segment" in name)
            self.scrub(is_repaired=expected == REPAIRED and not is_running)
            self.start(self.n1)
        for node in self.cluster.nodes:
            self.assertEqual(node.values("order/"), ORDERS)


class Sample(Trials):
    def test_with_lagging_node(self):
        self.create_image(is_lagging=True)
        self.run_trial("manager's files", "truncate", is_running=False)
        self.run_trial("conveniences", "flip", is_running=False)
        self.run_trial("promise", "flip", is_running=False)
        self.run_trial("promise", "delete", is_running=True)
        self.run_trial("snapshot", "zero", is_running=True)
        self.run_trial("diverged", "flip", is_running=False)

    def test_marker_of_an_interrupted_restore(self):
        """This file exists only before a cluster does, so it is not in the table."""
        (node,) = self.enterContext(JoinedCluster(1)).nodes
        node.put("order/1")
        node.cli("backup", node.data + ".backup")
        for damage in "flip", "zero", "truncate":
            node.cluster.crash()
            node.move_aside()
            node.set_up("init")
            write_small_file(node.path / "restoring", "")
            damage_file(node.path / "restoring", damage)
            self.assertIn("run moonkeeper restore again", node.try_start())
            node.cli("restore", node.data + ".backup", "-c", node.config)
            self.start(node)
            self.assertEqual(node.values("order/"), {"order/1": "x"})


@suite("long")
@slow
class Table(Trials):
    """Has a test for each damage, with and without a lagging node."""


def add_table_test(damage, is_lagging):
    def test(self):
        self.create_image(is_lagging)
        for name, kind in KINDS.items():
            self.run_trial(name, damage, is_running=False)
            if kind.running:
                self.run_trial(name, damage, is_running=True)

    setattr(Table, f"test_{damage}{'_with_lagging_node' if is_lagging else ''}", test)


for parameters in itertools.product(DAMAGES, (False, True)):
    add_table_test(*parameters)

if __name__ == "__main__":
    main()
