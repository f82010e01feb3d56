"""Controls headless Chromium. All test cases of a program share one browser.

In a long run, screenshots are saved in tests/system/screenshots in the build directory."""

import atexit
import base64
import functools
import os
import re
import shutil
import unittest

from support import harness

try:
    from selenium import webdriver
    from selenium.webdriver.chrome.service import Service
except ImportError:
    webdriver = None

SCREENSHOTS = harness.BUILD / "tests/system/screenshots"
WIDTH, HEIGHT = 1200, 800

# WebDriver's codes for special keys.
TAB, ENTER, ESCAPE, ARROW_RIGHT = "\ue004", "\ue007", "\ue00c", "\ue014"

# Every name in the domain "test" resolves to 127.0.0.1, and no other name resolves.
FLAGS = ("--headless", "--disable-gpu", "--disable-background-networking",
         "--disable-component-update", "--disable-quic", "--disable-sync", "--no-first-run",
         "--no-proxy-server", "--hide-scrollbars", "--ignore-certificate-errors",
         "--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")


@functools.cache
def start():
    """Returns the WebDriver of the browser. Raises SkipTest if Chromium is not installed."""
    if webdriver is None or not shutil.which("chromium") or not shutil.which("chromedriver"):
        raise unittest.SkipTest("requires Chromium and Selenium; run deploy/install-deps browser")
    options = webdriver.ChromeOptions()
    options.binary_location = shutil.which("chromium")
    for flag in (*FLAGS, *(["--no-sandbox"] if os.geteuid() == 0 else [])):
        options.add_argument(flag)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    driver = webdriver.Chrome(service=Service(shutil.which("chromedriver")), options=options)
    atexit.register(driver.quit)
    return driver


class Test(unittest.TestCase):
    """A test case that fails if a page throws an exception or violates its security policy.
    Elements are identified by CSS selectors."""

    def setUp(self):
        self.browser = start()
        self.emulate()
        self.addCleanup(self.expect_no_script_errors)
        self.addCleanup(self.browser.get, "about:blank")

    def expect_no_script_errors(self):
        self.assertEqual([entry for entry in self.browser.get_log("browser")
                          if entry["source"] in ("javascript", "security")], [])

    def emulate(self, width=WIDTH, scheme="light", scale=1):
        self.browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {
            "features": [{"name": "prefers-color-scheme", "value": scheme}]})
        self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", {
            "width": width, "height": HEIGHT, "deviceScaleFactor": scale, "mobile": False})

    def load(self, url):
        """Loads a new document, even if the URL differs only in its fragment."""
        self.browser.get("about:blank")
        self.browser.get(url)

    def run_script(self, script, *arguments):
        return self.browser.execute_script(script, *arguments)

    def find(self, selector):
        return self.browser.find_element("css selector", selector)

    def property_of(self, selector, name):
        return self.run_script("return document.querySelector(arguments[0])[arguments[1]]",
                               selector, name)

    def text(self, selector):
        """Returns the text of an element, or "" if the element is missing or hidden."""
        return self.run_script("const element = document.querySelector(arguments[0]);"
                               "return element?.checkVisibility() ? element.innerText : ''",
                               selector)

    def wait_for_text(self, selector, pattern):
        """Waits until the text of an element contains a match of the regular expression."""
        try:
            harness.wait_for(lambda: re.search(pattern, self.text(selector)),
                             f"{selector} to match {pattern!r}")
        except harness.WaitTimeout as timeout:
            raise harness.WaitTimeout(f"{timeout} in:\n{self.text('body')[:3000]}") from None

    def rows(self, selector):
        """Returns the text of each cell of a table body."""
        return self.run_script("return [...document.querySelector(arguments[0]).rows]"
                               ".map(row => [...row.cells].map(cell => cell.textContent))",
                               selector)

    def click(self, selector):
        self.run_script("const element = document.querySelector(arguments[0]);"
                        "if (element.disabled || !element.checkVisibility()) throw 'unusable';"
                        "element.focus(); element.click()", selector)

    def press(self, *keys):
        """Sends keys to the element that has the focus."""
        self.browser.switch_to.active_element.send_keys(*keys)

    def enter(self, selector, *keys):
        """Replaces the text of an input field."""
        self.run_script("const field = document.querySelector(arguments[0]);"
                        "field.focus(); field.select()", selector)
        self.press(*keys)

    def screenshot(self, name):
        """In a long run, saves the whole page, or the window if a dialog is open."""
        if harness.LONG:
            width, height = self.run_script(
                "return [innerWidth, document.querySelector('dialog[open]') ? innerHeight"
                " : document.body.offsetHeight]")
            image = self.browser.execute_cdp_cmd("Page.captureScreenshot", {
                "captureBeyondViewport": True,
                "clip": {"x": 0, "y": 0, "width": width, "height": height, "scale": 1}})
            SCREENSHOTS.mkdir(exist_ok=True)
            (SCREENSHOTS / f"{name}.png").write_bytes(base64.b64decode(image["data"]))

    def expect_narrow_and_dark(self, name):
        """Checks that the page has a dark theme and fits into 360 pixels, and saves screenshots."""
        color_script = "return getComputedStyle(document.body).backgroundColor"
        light = self.run_script(color_script)
        self.screenshot(name)
        self.emulate(360, "dark")
        self.assertNotEqual(self.run_script(color_script), light)
        self.assertEqual(self.property_of("html", "scrollWidth"), 360)
        self.screenshot(f"{name}-narrow")
        self.emulate()
