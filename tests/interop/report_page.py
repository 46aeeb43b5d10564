#!/usr/bin/env python3
"""Tests the page of `moonkeeper test --report` in headless Chromium."""
import os
import re
import shutil
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from browser import Browser  # noqa: E402
from cluster import wait_until  # noqa: E402
from command import main  # noqa: E402
from report_example import HOSTILE, ReportCase  # noqa: E402

CTRL = 2  # modifier bit of the DevTools protocol


@unittest.skipUnless(shutil.which("chromium"), "chromium is not installed")
class Page(ReportCase):
    @classmethod
    def setUpClass(cls):
        cls.browser = cls.enterClassContext(Browser())

    def show(self, *flags, code=0):
        self.report(*flags, code=code)
        self.browser.emulate(1400, 1200)
        self.browser.open("file://" + self.path)
        wait_until(
            lambda: self.browser.evaluate("location.pathname") == self.path
            and self.browser.text("#events-title"),
            30,
            "the page is drawn",
        )

    def tearDown(self):
        self.assertEqual(self.browser.errors, [])
        self.assertEqual([url for url in self.browser.urls if not url.startswith("file://")], [])

    def click(self, selector):
        self.browser.evaluate(f"document.querySelector('{selector}').click()")

    def mouse(self, kind, selector, x_fraction, y, **params):
        box = self.browser.evaluate(
            f"document.querySelector('{selector}').getBoundingClientRect().toJSON()"
        )
        self.browser.call(
            "Input.dispatchMouseEvent",
            type=kind,
            x=box["left"] + x_fraction * box["width"],
            y=box["top"] + y,
            **params,
        )

    def drag(self, selector, start, end):
        for kind, x in ("mousePressed", start), ("mouseMoved", end), ("mouseReleased", end):
            self.mouse(
                kind,
                selector,
                x,
                10,
                button="left",
                buttons=int(kind != "mouseReleased"),
                clickCount=1,
            )

    def event_count(self):
        return int(re.search(r"\d+", self.browser.text("#events-title"))[0])

    def first_time(self):
        return float(self.browser.text("#events td"))

    def test_a_failure_opens_at_its_cause(self):
        self.show(code=1)
        self.assertEqual(
            self.browser.text("#totals"), "Tests: 1 failed, 2 passed. Only failures are shown."
        )
        self.assertEqual(self.browser.text("#name"), "pays once " + HOSTILE)
        self.assertEqual(self.browser.evaluate("document.images.length"), 0)
        self.assertEqual(
            self.browser.evaluate("document.querySelectorAll('#events .blamed').length"), 2
        )
        self.assertRegex(
            self.browser.text("#events"),
            r"POST http://bank.example/pay .*pay.lua:6.* crash .* singleton payments .* POST ",
        )
        self.assertIn(HOSTILE, self.browser.text("#details"))
        self.click("#faults button")
        self.assertRegex(self.browser.text("#details"), "^crash Node n")
        self.click("#show-all")
        count = self.event_count()
        self.click("#background")
        self.assertGreater(self.event_count(), count)
        self.browser.evaluate("filter.value = 'receipt'; filter.dispatchEvent(new Event('input'))")
        self.assertRegex(self.browser.text("#events"), "receipt .* exit 0")
        self.assertNotIn("POST", self.browser.text("#events"))

    def test_the_keyboard_selects_each_event(self):
        self.show(code=1)
        labels = self.browser.evaluate(
            "[...document.querySelectorAll('#events td:nth-child(3)')].map((cell) => cell.textContent)"
        )
        self.assertGreater(len(labels), 5)
        self.browser.evaluate("document.querySelector('#chart').focus()")
        for position, label in enumerate(labels):
            self.browser.press("Tab")
            self.browser.press("Enter")
            self.assertEqual(
                self.browser.evaluate(
                    "[document.querySelector('.selected').sectionRowIndex, details.firstChild.textContent]"
                ),
                [position, label],
            )

    def test_events_are_readable_in_a_narrow_window(self):
        self.show(code=1)
        for width in 360, 700:
            self.browser.emulate(width, 740)
            wait_until(lambda: self.browser.evaluate("innerWidth") == width, 30, "the new width")
            clipped = self.browser.evaluate(
                """[...document.querySelectorAll("html, #inspector div, th, td, td *")]
                  .filter((box) => box.scrollWidth > box.clientWidth + 1).map((box) => box.textContent)"""
            )
            self.assertEqual(clipped, [])
            self.assertEqual(self.browser.text("thead"), "Time (s) Node Event Outcome Source")

    def test_faults_and_roles_appear_in_both_modes(self):
        for flags in [], ["--real"]:
            self.browser.open("about:blank")
            wait_until(lambda: not self.browser.text("#events-title"), 30, "the page is closed")
            self.show("--filter", "survives", *flags)
            self.assertRegex(
                self.browser.text("#events"),
                r"n4 down: not started .* leader .* test: kv set color .* crash .* down: .* paused .* isolated",
            )
            self.assertIn(
                "real processes" if flags else "first of 2 runs", self.browser.text("#notes")
            )

    def test_a_long_run_can_be_zoomed_to_single_events(self):
        self.show("--filter", "logs")
        self.assertIn("The first 7 log lines are omitted.", self.browser.text("#notes"))
        self.assertRegex(self.browser.text("#events"), r"^(?!.*line 7 ).* line 8 ")
        self.assertGreater(self.event_count(), 20000)
        self.drag("#overview", 0.5, 0.51)
        self.assertTrue(100 < self.event_count() < 400 and 25 < self.first_time() < 30)
        count = self.event_count()
        self.mouse("mouseWheel", "#chart", 0.5, 50, deltaX=0, deltaY=-100, modifiers=CTRL)
        wait_until(lambda: self.event_count() < count, 30, "the wheel zooms in")
        for _ in range(4):
            self.click("#zoom-in")
        before = self.first_time()
        self.drag("#chart", 0.8, 0.3)
        self.assertTrue(0 < self.first_time() - before < 0.03)
        self.click("#compress")
        self.assertLess(self.event_count(), 15)
        for step in range(10):  # There are gaps between the labels.
            self.mouse("mouseMoved", "#chart", 0.5 + step / 100, 76)
            if self.browser.evaluate("!tooltip.hidden"):
                break
        self.assertRegex(self.browser.text("#tooltip"), r"^line \d+ ")


if __name__ == "__main__":
    main()
