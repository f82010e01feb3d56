"""Tests the status page in headless Chromium while one of three nodes is killed and restarted.

The long run also requires the page to show the failure within 2 seconds, and saves screenshots in
tests/system/screenshots in the build directory."""

import json
import os
import re
import shutil
import time
import unittest

from support import harness, members
from support.harness import WildcardNode
from support.keys import Keys as Secrets

try:
    from selenium import webdriver
    from selenium.webdriver.chrome.service import Service
    from selenium.webdriver.common.keys import Keys
except ImportError:
    webdriver = None

SCREENSHOTS = harness.BUILD / "tests/system/screenshots"
OFFLINE = ("--disable-background-networking", "--disable-component-update", "--disable-quic",
           "--disable-sync", "--no-first-run",
           "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")


def setUpModule():
    if webdriver is None or not shutil.which("chromium") or not shutil.which("chromedriver"):
        raise unittest.SkipTest("requires Chromium and Selenium; run deploy/install-deps browser")


class Page(members.Test):
    def setUp(self):
        self.FLAGS = ("--set", f"backup.target={harness.make_directory('page-backups')}")
        super().setUp()
        options = webdriver.ChromeOptions()
        options.binary_location = shutil.which("chromium")
        for flag in ("--headless", "--disable-gpu", "--window-size=1100,1000", *OFFLINE):
            options.add_argument(flag)
        if os.geteuid() == 0:
            options.add_argument("--no-sandbox")
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        self.browser = webdriver.Chrome(service=Service(shutil.which("chromedriver")),
                                        options=options)
        self.addCleanup(self.browser.quit)
        self.browser.get(f"http://{self.nodes[0].http_address()}/")

    def text(self, name):
        return self.browser.find_element("id", name).text

    def wait_for_text(self, name, words):
        harness.wait_for(lambda: words in self.text(name), f"#{name} to contain {words}")

    def screenshot(self, name):
        if harness.LONG:
            SCREENSHOTS.mkdir(exist_ok=True)
            self.browser.save_screenshot(f"{SCREENSHOTS}/{name}.png")

    def counts_requests(self):
        self.cluster.put("key0", "again")
        return self.text("rate") not in ("–", "0.0")

    def expect_narrow_and_dark(self):
        color_script = "return getComputedStyle(document.body).backgroundColor"
        light = self.browser.execute_script(color_script)
        self.browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {
            "features": [{"name": "prefers-color-scheme", "value": "dark"}]})
        self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", {
            "width": 360, "height": 1100, "deviceScaleFactor": 1, "mobile": True})
        self.assertNotEqual(self.browser.execute_script(color_script), light)
        self.assertEqual(self.browser.execute_script("return document.body.scrollWidth"), 360)

    def test_shows_node_failure_and_recovery(self):
        self.assertLess(len(self.nodes[0].http("gateway", "GET", "/").body), 100 << 10)
        harness.wait_for(lambda: self.text("state") == "healthy", "a healthy cluster")
        harness.wait_for(self.counts_requests, "a request rate")
        self.browser.find_element("id", "map").send_keys(Keys.ARROW_RIGHT, Keys.ARROW_RIGHT)
        self.wait_for_text("shard", "Shard 1: healthy, led by n")
        self.screenshot("before")

        killed = time.monotonic()
        self.nodes[2].kill()
        harness.wait_for(lambda: self.text("state") != "healthy", "the state to change")
        noticed = time.monotonic()
        self.wait_for_text("problems", "n2")
        print(f"the state changed after {noticed - killed:.1f} s, "
              f"the node was named after {time.monotonic() - killed:.1f} s")
        if harness.LONG:
            self.assertLess(time.monotonic() - killed, 2)
        self.wait_for_text("problems", "n2 is down")
        self.screenshot("after")
        self.expect_narrow_and_dark()
        self.screenshot("narrow")

        self.nodes[2].start()
        harness.wait_for(lambda: self.text("state") == "healthy", "a healthy cluster again")
        self.assertEqual(self.browser.get_log("browser"), [])

    def test_shows_the_data_size_disk_space_lag_and_last_backup(self):
        for name, pattern in (("keys", r"\n[1-9]\d*\n"), ("bytes", r"\d [KM]?i?B\n"),
                              ("disk", r"\d [MGT]iB\nlowest, on n\d"), ("lag", r"\n0\nentries"),
                              ("backup", r"\nnever\n"), ("spare", r"\nnone\n")):
            harness.wait_for(lambda n=name, p=pattern: re.search(p, self.text(n)),
                             f"#{name} to match {pattern}")
        status, output = self.run_ctl("backup", "create")
        self.assertEqual(status, 0, output)
        self.wait_for_text("backup", " UTC")
        self.nodes[2].kill()
        self.cluster.put("key0", "again")
        self.wait_for_text("lag", " on n2")
        self.assertRegex(self.browser.execute_script("""
            showPlacement({nodes: [{node_id: "n1", above_watermark: true}], step_count: 0,
                           blocked_counts: [{reason: "no_space", count: 3}],
                           spare_capacity: "insufficient", capacity_shortfall_bytes: 2048});
            return $("spare").textContent + placementProblems"""),
                         "2.0 KiB short.*3 shards cannot be repaired.*n1 is above.*loss of a node")

    def test_shows_insecure_listeners_and_accepts_a_token_as_the_password(self):
        keys = Secrets()
        node = WildcardNode(harness.make_directory("open"), *keys.secret, keep_ports=True).start()
        self.addCleanup(node.kill)
        token = keys.user(node, "add", "watcher")
        self.browser.get(f"http://{node.http_address()}/")
        self.wait_for_text("security", "Clients without credentials have full access")
        self.screenshot("open")
        keys.user(node, "remove", "anonymous")
        self.browser.get(f"http://any:{token}@{node.http_address()}/")
        self.wait_for_text("state", "healthy")
        self.wait_for_text("security", "not encrypted")
        self.assertNotIn("credentials", self.text("security"))

    def list_keys(self, prefix, status):
        field = self.browser.find_element("id", "prefix")
        field.clear()
        field.send_keys(prefix, Keys.ENTER)
        self.wait_for_text("browse-status", status)
        return self.listed_keys()

    def listed_keys(self):
        return self.browser.execute_script(
            "return [...items.rows].map(row => [...row.cells].map(cell => cell.textContent))")

    def turn_page(self, button, status):
        self.browser.find_element("id", button).click()
        self.wait_for_text("browse-status", status)
        return [row[0] for row in self.listed_keys()]

    def test_browses_keys(self):
        markup = "<img src=x onerror=document.title='xss'>"
        keys = [f"page/{i:02}" for i in range(45)]
        puts = [{"key": "odd/" + markup, "value": markup, "ttl_ms": 3 * 3600000},
                {"key": "odd/a +&é\n\u202e\\", "value": "é" * 1000},
                {"key_base64": "b2RkL/8=", "value_base64": "AEFc/w=="},
                *({"key": key, "value": "v"} for key in keys)]
        body = json.dumps({"ops": [{"put": put} for put in puts]})
        response = self.nodes[0].http("gateway", "POST", "/batch", body)
        self.assertEqual(json.loads(response.body)["failed_count"], 0)

        self.assertEqual([row[0] for row in self.list_keys("page/", "Keys 1 to 20.")], keys[:20])
        self.assertFalse(self.browser.find_element("id", "previous").is_enabled())
        self.assertEqual(self.turn_page("next", "Keys 21 to 40."), keys[20:40])
        self.assertEqual(self.turn_page("next", "Keys 41 to 45 of 45."), keys[40:])
        self.assertFalse(self.browser.find_element("id", "next").is_enabled())
        self.assertEqual(self.turn_page("previous", "Keys 21 to 40."), keys[20:40])

        self.assertEqual(len(self.list_keys("odd/a +&é\\x0a", "of 1.")), 1)
        self.assertEqual(self.list_keys("odd/\\xfe", "No keys match."), [])
        rows = self.list_keys("odd/", "of 3.")
        self.assertRegex(rows[0][3], r"\A\d+\.\d+\Z")
        self.assertEqual([row[:3] + row[4:] for row in rows], [
            ["odd/" + markup, markup, "40 B", "3 hours"],
            [r"odd/a +&é\x0a\xe2\x80\xae\x5c", "é" * 120 + "…", "2.0 KiB", "–"],
            [r"odd/\xff", r"\x00A\x5c\xff", "4 B", "–"]])
        self.assertEqual(self.browser.find_elements("tag name", "img"), [])
        self.browser.execute_script("items.scrollIntoView()")
        self.screenshot("keys")
        self.expect_narrow_and_dark()
        self.browser.execute_script("items.scrollIntoView()")
        self.screenshot("keys-narrow")

    def test_browses_only_the_keys_that_the_user_may_read(self):
        keys = Secrets()
        node = harness.Node(harness.make_directory("reader"), *keys.secret).start()
        self.addCleanup(node.kill)
        for key in ("app/visible", "secret/hidden"):
            self.assertEqual(keys.ctl(node, "put", key, "v").returncode, 0)
        token = keys.user(node, "add", "reader", "--read", "app/")
        keys.user(node, "remove", "anonymous")
        harness.wait_for(lambda: node.http("gateway", "GET", "/").status == 401, "the new users")
        self.browser.get(f"http://any:{token}@{node.http_address()}/")
        self.assertEqual(self.list_keys("app/", "of 1.")[0][0], "app/visible")
        self.assertEqual(self.list_keys("", "Permission denied: reader may not"), [])
        self.screenshot("keys-denied")


if __name__ == "__main__":
    harness.main()
