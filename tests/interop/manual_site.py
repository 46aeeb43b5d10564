#!/usr/bin/env python3
"""Builds the site of `./do docs`, and tests it in headless Chromium."""
import contextlib
import functools
import http.server
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from browser import Browser  # noqa: E402
from cluster import wait_until  # noqa: E402
from command import BINARY, main  # noqa: E402

ROOT = pathlib.Path(__file__).resolve().parents[2]
TIMEOUT = 60
WIDTHS = 1280, 360
# Whether the element receives a click at its center, which requires that it is in the window and uncovered.
IS_VISIBLE = """(element => {
  const box = element.getBoundingClientRect();
  return document.elementFromPoint(box.x + box.width / 2, box.y + box.height / 2) === element;
})(document.querySelector("%s"))"""


class QuietHandler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


@unittest.skipUnless(
    shutil.which("chromium") and shutil.which("mkdocs"), "requires chromium and mkdocs"
)
class Site(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.site = pathlib.Path(
            cls.enterClassContext(tempfile.TemporaryDirectory(prefix="moonkeeper-"))
        )
        subprocess.run([ROOT / "tests/docs/manual.py", "--build", cls.site, BINARY], check=True)
        server = cls.enterClassContext(
            http.server.ThreadingHTTPServer(
                ("127.0.0.1", 0), functools.partial(QuietHandler, directory=cls.site)
            )
        )
        threading.Thread(target=server.serve_forever, daemon=True).start()
        cls.addClassCleanup(server.shutdown)
        cls.base = f"http://127.0.0.1:{server.server_port}/"
        cls.browser = cls.enterClassContext(Browser())

    def tearDown(self):
        self.assertEqual(self.browser.errors, [])
        self.assertEqual(
            [url for url in self.browser.urls if not url.startswith((self.base, "data:"))], []
        )

    def wait_for(self, expression):
        def is_true():
            with contextlib.suppress(
                AssertionError
            ):  # An evaluation fails while the page is being replaced.
                return self.browser.evaluate(expression)

        wait_until(is_true, TIMEOUT, expression)

    def show(self, page, width=WIDTHS[0]):
        self.browser.emulate(width, 600)
        self.browser.open(f"{self.base}{page}?{width}")
        self.wait_for(
            f"location.href === '{self.base}{page}?{width}' && document.readyState === 'complete'"
        )

    def style(self, selector, name):
        return self.browser.evaluate(
            f"getComputedStyle(document.querySelector('{selector}')).{name}"
        )

    def search(self, query):
        self.show("scripts/cron.html")
        self.browser.evaluate("document.querySelector('[name=q]').focus()")
        self.browser.call("Input.insertText", text=query)
        self.browser.press("Enter")
        self.wait_for("!!document.querySelector('article a')")

    def test_every_link_and_resource_exists(self):
        pages = {path: path.read_text() for path in self.site.rglob("*.html")}
        missing = []
        for path, text in pages.items():
            for link, anchor in set(
                re.findall(r'<\w+ [^>]*?(?:href|src)="(?!\w+:)([^"#]*)#?([^"]*)"', text)
            ):
                target = pathlib.Path(os.path.normpath(path.parent / link)) if link else path
                if not target.is_file() or anchor and f'id="{anchor}"' not in pages[target]:
                    missing.append(f"{path.relative_to(self.site)}: {link}#{anchor}")
        self.assertEqual(missing, [])

    def test_every_function_has_an_anchor(self):
        functions = [
            (page, name)
            for page in ROOT.glob("lua/reference/*.md")
            for name in re.findall(r"(?m)^- \*\*`([\w.:]+)\(", page.read_text())
        ]
        self.assertGreater(len(functions), 100)
        for page, name in functions:
            text = (self.site / page.relative_to(ROOT)).with_suffix(".html").read_text()
            self.assertEqual(text.count(f'id="{name}"'), 1, name)

    def test_tables_have_borders_and_code_has_colors(self):
        self.show("lua/guide/at-a-glance.html")
        self.assertEqual(self.style("td", "borderBottomStyle"), "solid")
        self.assertEqual(
            len(
                {
                    self.style(selector, "color")
                    for selector in ("pre", "pre .c1", "pre .s2", "pre .kr")
                }
            ),
            4,
        )

    def test_wide_tables_and_code_do_not_widen_the_page(self):
        for page in "index.html", "conf/reference/config.html", "lua/reference/kv.html":
            self.show(page, WIDTHS[1])
            self.assertEqual(
                self.browser.evaluate("document.documentElement.scrollWidth"), WIDTHS[1], page
            )

    def test_the_search_box_stays_visible_with_the_menu_expanded(self):
        for width in WIDTHS:
            self.show("lua/reference/kv.html", width)
            self.browser.evaluate(
                """document.querySelector("header button").click();
                document.querySelector("nav").scrollTop = 1e6;
                scrollTo(0, 1e6)"""
            )
            self.assertTrue(
                self.browser.evaluate(IS_VISIBLE % "nav > ul:last-child > li:last-child a"), width
            )
            self.assertTrue(self.browser.evaluate(IS_VISIBLE % "[name=q]"), width)

    def test_a_search_for_a_function_leads_to_its_entry(self):
        for name in "mk.kv.watch", "watch:next":
            self.search(name)
            self.browser.evaluate("document.querySelector('article a').click()")
            self.wait_for(f"document.querySelector(':target')?.id === '{name}'")
            self.wait_for(IS_VISIBLE % ":target code")

    def test_a_search_for_a_topic_finds_its_guide_first(self):
        for query, page in {
            "service discovery": "lua/guide/recipes.html",
            "job dependency": "lua/guide/recipes.html",
            "Slack": "scripts/notify.html",
            "CI": "conf/guide/apps.html",
            "staging": "conf/guide/apps.html",
        }.items():
            with self.subTest(query):
                self.search(query)
                first = self.browser.evaluate("document.querySelector('article a').pathname")
                self.assertEqual(first, "/" + page)


if __name__ == "__main__":
    main()
