#!/usr/bin/env python3
"""Tests which entries of the changelog let released_names.py accept the removal of a name."""
import sys
import unittest

sys.dont_write_bytecode = True
from released_names import find_unannounced, list_items, list_new_entries  # noqa: E402

CHANGELOG = """# Changelog

## 0.12.0 (unreleased)

{}

## 0.11.0 (2027-01-05)

- `kv get`, `tasks --prefix`, `query`
"""
RELEASED_METHODS = """<!-- topic: methods -->

- `propose` (machine, command -> the command result): Execute a state machine command.
- `app_check` (name -> {}):
  Internal: check an app.

<!-- end -->"""


def find(entries, released, current=()):
    entries = list_new_entries(CHANGELOG.format(entries), "0.11.0")
    return list(find_unannounced(set(released), set(current), entries))


class Removals(unittest.TestCase):
    def test_each_kind_of_name_needs_an_entry(self):
        for name, entry in {
            "moonkeeper kv get": "| `kv get` | `kv read` |",
            "moonkeeper tasks list --prefix": "- `tasks\n  --prefix` is gone.",
            "moonkeeper --timeout": "`--timeout`",
            "MOONKEEPER_TOKEN": "`MOONKEEPER_TOKEN`",
            "query (methods)": "`query`",
            "apps list -o json: nodes.id": "`nodes.id` of `apps list`",
            "mk.kv.set": "`mk.kv.set()`",
            "mk.SubmitOptions.timeout_ms": "`timeout_ms`",
            '"skip" of mk.timer.every': '`"skip"`',
            "cron settings: jobs[].concurrency": "`concurrency` of `bundled:cron`",
        }.items():
            with self.subTest(name):
                self.assertEqual(find("", [name]), [name])
                self.assertEqual(find("", [name], [name]), [])
                self.assertEqual(find(entry, [name]), [])

    def test_other_mentions_do_not_count(self):
        name = "moonkeeper tasks list --prefix"
        for entries in (
            "tasks --prefix",
            "`cron --prefix`",
            "`tasks --prefixes`",
            "- `tasks`\n- `--prefix`",
            "| `tasks` |\n| `--prefix` |",
        ):
            with self.subTest(entries):
                self.assertEqual(find(entries, [name]), [name])

    def test_an_entry_covers_the_parts_of_a_removed_name(self):
        names = "moonkeeper kv get", "moonkeeper kv get --raw", "mk.kv.get", "stale of mk.kv.get"
        self.assertEqual(find("`kv get`, `mk.kv.get`", names), [])

    def test_a_method_that_becomes_internal_is_removed(self):
        method, internal = "query (methods)", "internal query (methods)"
        self.assertEqual(find("", [method], [internal]), [method])
        self.assertEqual(find("", [internal], [method]), [])
        self.assertEqual(find("", [internal]), [internal])

    def test_marks_of_the_generated_reference_are_understood(self):
        names = set(list_items(RELEASED_METHODS))
        self.assertIn("propose (methods)", names)
        self.assertIn("internal app_check (methods)", names)


if __name__ == "__main__":
    unittest.main()
