"""A base class for the tests of the dashboard in headless Chromium."""
import json
import re
import shutil
import time
import unittest
import urllib.parse

from browser import Browser
from cluster import wait_until
from ui_command import serve_ui

TIMEOUT = 60


@unittest.skipUnless(shutil.which("chromium"), "chromium is not installed")
class DashboardCase(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.browser = cls.enterClassContext(Browser())

    def setUp(self):
        self.browser.errors.clear()
        self.browser.emulate(1280, 900)
        self.addCleanup(self.browser.open, "about:blank")

    def tearDown(self):
        self.assertEqual(self.browser.errors, [])
        self.assertEqual(
            [url for url in self.browser.urls if not url.startswith("http://127.0.0.1:")], []
        )

    def open_ui(self, env):
        """Opens the dashboard through `moonkeeper ui` with this environment."""
        url = self.enterContext(serve_ui(env))
        self.base = url.partition("#")[0]
        self.browser.open(url)
        self.wait_for(f"location.href === '{self.base}#overview'")  # The page removes the code.
        self.expect("#connection", "live")

    def open_node(self, node):
        """Opens the dashboard on the HTTP port of a node."""
        self.base = f"http://127.0.0.1:{node.http}/"
        self.browser.open(self.base)
        self.expect("#connection", f"via {node.name} live")

    def visit(self, view, **params):
        self.browser.open(f"{self.base}#{view}?{urllib.parse.urlencode(params)}")

    def wait_for(self, expression):
        """Waits until a JavaScript expression is true."""
        wait_until(lambda: self.browser.evaluate(expression), TIMEOUT, expression)

    def expect(self, where, pattern):
        """Waits for text in the panel with this title, or in the element that this selector matches."""
        selector = f'[aria-label="{where}"]' if where[0].isupper() else where
        deadline = time.monotonic() + TIMEOUT
        while not re.search(pattern, self.browser.text(selector)):
            self.assertLess(
                time.monotonic(), deadline, f"no {pattern!r} in {where}: {self.browser.text()}"
            )
            time.sleep(0.1)

    def activate(self, selector, text):
        """Activates the element with this text by keyboard."""
        self.wait_for(
            f"[...document.querySelectorAll({json.dumps(selector)})]"
            f".some((element) => element.textContent === {json.dumps(text)} && !element.focus())"
        )
        self.browser.press("Enter")
