#!/usr/bin/env python3
"""Checks for how long released_names.py protects stable and internal RPC methods."""
import pathlib
import sys
import unittest

sys.dont_write_bytecode = True
from released_names import ROOT, find_removed, list_items, select_internal  # noqa: E402


def methods(stable="", internal=""):
    """Returns the names in a reference that lists these methods."""
    items = [f"- `{name}` ( -> nil): Act.\n" for name in stable.split()]
    items += [f"- `{name}` ( -> nil):\n  Internal: act.\n" for name in internal.split()]
    return set(list_items(f"<!-- topic: methods -->\n{''.join(items)}<!-- end -->"))


RELEASES = {
    "0.7.0": methods("query", internal="scrub hooks"),
    "0.8.0": methods("query", internal="hooks"),
}


def removed(version, names):
    """Returns the releases from which the lint misses a name."""
    return [release for release, _ in find_removed(RELEASES, version, names)]


class InternalMethods(unittest.TestCase):
    def test_stable_method_is_protected_forever(self):
        self.assertEqual(removed("1.0.0", methods(internal="hooks")), list(RELEASES))

    def test_stable_method_cannot_become_internal(self):
        self.assertEqual(removed("0.9.0", methods(internal="query hooks")), list(RELEASES))

    def test_internal_method_is_protected_in_its_series_and_the_next(self):
        self.assertEqual(removed("0.8.1", methods("query", internal="scrub")), ["0.7.0", "0.8.0"])
        self.assertEqual(removed("1.0.0", methods("query")), ["0.8.0"])

    def test_internal_method_of_an_older_series_may_be_gone(self):
        self.assertEqual(removed("0.9.0", methods("query", internal="hooks")), [])

    def test_internal_method_may_become_stable(self):
        self.assertEqual(removed("0.9.0", methods("query hooks")), [])

    def test_marks_of_the_generated_reference_are_understood(self):
        names = set(list_items(pathlib.Path(ROOT, "conf/reference/REFERENCE.md").read_text()))
        self.assertIn("propose (methods)", names)
        self.assertIn("app_check (methods)", select_internal(names))


if __name__ == "__main__":
    unittest.main()
