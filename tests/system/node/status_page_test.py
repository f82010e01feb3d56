"""Tests the status page and its key browser in headless Chromium.

The long run also requires the page to show a node failure within 2 seconds, browses a million keys,
and saves screenshots in tests/system/screenshots in the build directory."""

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


class Browser:
    """A mixin for test cases that control Chromium."""

    def open_page(self, node):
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
        self.browser.get(f"http://{node.http_address()}/")

    def text(self, name):
        return self.browser.find_element("id", name).text

    def wait_for_text(self, name, words):
        harness.wait_for(lambda: words in self.text(name), f"#{name} to contain {words}")

    def screenshot(self, name):
        if harness.LONG:
            SCREENSHOTS.mkdir(exist_ok=True)
            self.browser.save_screenshot(f"{SCREENSHOTS}/{name}.png")

    def click(self, selector):
        self.browser.execute_script("document.querySelector(arguments[0]).click()", selector)

    def batch(self, node, ops):
        response = node.http("gateway", "POST", "/batch", json.dumps({"ops": ops}))
        self.assertEqual(json.loads(response.body)["failed_count"], 0)

    def expect_narrow_and_dark(self):
        color_script = "return getComputedStyle(document.body).backgroundColor"
        light = self.browser.execute_script(color_script)
        self.browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {
            "features": [{"name": "prefers-color-scheme", "value": "dark"}]})
        self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", {
            "width": 360, "height": 1100, "deviceScaleFactor": 1, "mobile": True})
        self.assertNotEqual(self.browser.execute_script(color_script), light)
        self.assertEqual(self.browser.execute_script("return document.body.scrollWidth"), 360)


class Page(Browser, members.Test):
    def setUp(self):
        self.FLAGS = ("--set", f"backup.target={harness.make_directory('page-backups')}")
        super().setUp()
        self.open_page(self.nodes[0])

    def counts_requests(self):
        self.cluster.put("key0", "again")
        return self.text("rate") not in ("–", "0.0")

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
        self.wait_for_text("problems", "n2 is not reporting. Start it")
        self.wait_for_text("problems", "norikvctl remove n2")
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
            showPlacement({nodes: [], step_count: 0, spare_capacity: "insufficient",
                           capacity_shortfall_bytes: 2048});
            return $("spare").textContent"""), "2.0 KiB short")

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

    def cell_classes(self):
        return self.browser.execute_script("return [...map.children].map(cell => cell.className)")

    def test_colors_the_map_by_load_and_size(self):
        large, hot = self.cluster.new_key(2), self.cluster.new_key(5)
        self.cluster.put(large, os.urandom(100000).hex())
        self.click("#coloring [value=size]")
        harness.wait_for(lambda: self.cell_classes() == ["level-1"] * 2 + ["level-5"]
                         + ["level-1"] * 5, "the largest shard to stand out")
        self.assertRegex(self.text("scale"), r"empty[\s\S]*≤ \d+ KiB")

        def hot_shard_stands_out():
            self.batch(self.nodes[1], [{"get": {"key": hot}}] * 500)
            return self.cell_classes()[5] == "level-5" and self.cell_classes().count("level-5") == 1
        self.click("#coloring [value=load]")
        harness.wait_for(hot_shard_stands_out, "the busiest shard to stand out")
        self.browser.find_element("id", "map").send_keys(*[Keys.ARROW_RIGHT] * 6)
        self.assertRegex(self.text("shard"), r"Shard 5: [1-9][\d,]+ reads/s.*led by n\d")

        self.nodes[1].kill()
        self.nodes[2].kill()
        self.wait_for_text("load-status", "n1, n2")
        harness.wait_for(lambda: set(self.cell_classes()) == {"unknown"}, "unknown loads")
        self.click("#coloring [value=health]")
        self.assertIn("unavailable", self.text("scale"))
        self.assertEqual(self.text("load-status"), "")


class ManyNodes(Browser, unittest.TestCase):
    """Shows a cluster of 50 nodes in three zones, on the page of a single node."""

    NAMES = [f"norikv-{i}" for i in range(50)]

    def setUp(self):
        node = harness.Node(harness.make_directory("many-nodes"), "--total-shards", "1").start()
        self.addCleanup(node.kill)
        self.open_page(node)

    def show(self, reason, describe, shards=1024):
        """Returns a summary of the page. `describe` returns the fields in which the node with
        the given number differs from a healthy node, and None for a field to omit."""
        healthy = {"addr": "192.0.2.1:7000", "role": "follower", "sync_us": 900, "reporting": True,
                   "disk_free_bytes": 1 << 39, "replicas_following": 61, "lag_entries": 0,
                   "replicas_not_following": 0, "links_down": 0}
        nodes = [{field: value for field, value in {"id": name, **healthy, **describe(i)}.items()
                  if value is not None} for i, name in enumerate(self.NAMES)]
        used = range(min(shards, 1024))
        health = {"status": "degraded" if reason else "healthy", "reason": reason, "nodes": nodes,
                  "node_id": self.NAMES[0], "total_shards": shards, "active_shards": len(used),
                  "shards": [{"id": i, "status": "healthy"} for i in used]}
        view = {"nodes": nodes, "shards": [{"id": i, "replicas": [
            {"node_id": self.NAMES[(i + k) % 50], "leader": k == 0} for k in range(3)]}
            for i in used]}
        placement = {"replication_factor": 3, "step_count": 0, "nodes": [
            {"node_id": name, "zone": "abc"[i % 3], "leader_count": 20, "replica_count": 61,
             "replica_bytes": 1 << 38}
            for i, name in enumerate(self.NAMES)]}

        # The same script reads the result, because a poll in progress may overwrite it later.
        page = self.browser.execute_script("""
            const [health, view, placement] = JSON.parse(arguments[0]);
            request = () => new Promise(() => {});
            showCluster(health, view);
            showPlacement(placement);
            showCluster(health, view);
            const zoneBox = $("zones").closest(".scroll");
            return {
              first_node: $("nodes").rows[0].cells[0].textContent,
              nodes_height: $("nodes").closest("section").offsetHeight,
              zones: [...$("zones").rows].map(row => row.cells[1].textContent),
              zones_overflow: zoneBox.scrollWidth - zoneBox.clientWidth,
              shard_count: $("shard-count").textContent,
            }""", json.dumps([health, view, placement]))
        self.screenshot(f"many-nodes-{reason or 'healthy'}")
        return page

    def test_remains_readable(self):
        page = self.show("", lambda i: {})
        self.assertEqual(page["zones_overflow"], 0)
        self.assertLess(page["nodes_height"], 600)

        page = self.show("link-down", lambda i: {"links_down": 49 if i == 37 else 1})
        self.assertEqual(page["first_node"], "norikv-37")

        down = {"role": "failed", "reporting": False, "sync_us": None, "disk_free_bytes": None}
        page = self.show("node-down", lambda i: down if i % 3 == 1 else {})
        self.assertEqual(page["zones"], ["17 nodes", "17 nodes, 17 down", "16 nodes"])

        page = self.show("under-replicated", lambda i: {}, 8192)
        self.assertIn("the map shows the first 4,096", page["shard_count"])


class KeyBrowser(Browser, unittest.TestCase):
    def start_node(self, *flags, shards=8):
        self.node = harness.Node(harness.make_directory(self.id().rsplit(".", 1)[-1]),
                                 "--total-shards", str(shards), *flags).start()
        self.addCleanup(self.node.kill)
        self.node.value_of("ready")
        self.open_page(self.node)

    def put(self, *puts):
        self.batch(self.node, [{"put": put} for put in puts])

    def enter(self, name, *text):
        field = self.browser.find_element("id", name)
        field.clear()
        field.send_keys(*text)

    def rows(self, status=""):
        """Waits until the status contains the given text, and returns the cells of each row."""
        self.wait_for_text("browse-status", status)
        return self.browser.execute_script(
            "return [...items.rows].map(row => [...row.cells].map(cell => cell.textContent))")

    def names(self, status=""):
        return [row[0] for row in self.rows(status)]

    def list_keys(self, prefix, status):
        self.enter("prefix", prefix, Keys.ENTER)
        return self.names(status)

    def open_row(self, number):
        self.click(f"#items tr:nth-child({number}) button")

    def turn_page(self, button, status):
        self.click(f"#{button}")
        return self.names(status)

    def count_scans(self):
        return self.node.metric("kv_requests_total", "gateway", operation="scan")

    def test_navigates_through_folders_and_pages(self):
        self.start_node()
        names = [f"{i:02}" for i in range(45)]
        self.put(*({"key": f"page/{name}", "value": "v"} for name in names))
        for folder in ("big/a/", "big/b:"):
            self.put(*({"key": f"{folder}{i}", "value": "v"} for i in range(1000)))
        self.put(*({"key": key, "value": "v"} for key in ("big", "big/", "big0", "..")))
        self.click("#live")
        self.assertEqual(self.list_keys("", "of 5."), ["..", "big", "big/", "big0", "page/"])
        self.assertLessEqual(self.count_scans(), 3)

        self.open_row(5)
        self.assertEqual(self.names("Entries 1 to 20."), names[:20])
        self.assertFalse(self.browser.find_element("id", "previous").is_enabled())
        self.assertEqual(self.turn_page("next", "Entries 21 to 40."), names[20:40])
        self.assertEqual(self.turn_page("next", "Entries 41 to 45 of 45."), names[40:])
        self.assertFalse(self.browser.find_element("id", "next").is_enabled())
        self.assertEqual(self.turn_page("previous", "Entries 21 to 40."), names[20:40])

        self.click("#path button")
        self.names("of 5.")
        self.open_row(3)
        self.assertEqual(self.names("Entries 1 to 20.")[:3], ["big/", "a/", "b:0"])
        self.enter("prefix", "big/b")
        self.browser.find_element("css selector", "#separator [value=':']").click()
        self.assertEqual(self.names("of 1."), ["big/b:"])

    def test_shows_markup_and_binary_data_as_text(self):
        self.start_node()
        markup = "<img src=x onerror=document.title='xss'>"
        self.put({"key": "odd/" + markup, "value": markup, "ttl_ms": 3 * 3600000},
                 {"key": f"odd/{markup}/<b>", "value": "v"},
                 {"key": "odd/a +&é\n\u202e\\", "value": "é" * 1000},
                 {"key_base64": "b2RkL/4vAA==", "value": ""},
                 {"key_base64": "b2RkL/8=", "value_base64": "AEFc/w=="})
        self.assertEqual(len(self.list_keys("odd/a +&é\\x0a", "of 1.")), 1)
        self.assertEqual(self.list_keys("odd/\\xfd", "No keys match."), [])
        self.list_keys("odd/", "of 5.")
        rows = self.rows()
        self.assertRegex(rows[0][3], r"\A\d+\.\d+\Z")
        self.assertEqual([row[:3] + row[4:] for row in rows], [
            [markup, markup, "40 B", "3 hours"],
            [markup + "/", "folder", "", ""],
            [r"a +&é\x0a\xe2\x80\xae\x5c", "é" * 60 + "…", "2.0 KiB", "–"],
            [r"\xfe/", "folder", "", ""],
            [r"\xff", r"\x00A\x5c\xff", "4 B", "–"]])
        self.browser.execute_script("items.scrollIntoView()")
        self.screenshot("keys")

        self.open_row(5)
        self.assertRegex(self.text("detail-value"), r"\A000000  00 41 5c ff +\.A\\\.\Z")
        self.click("#close")
        self.open_row(1)
        self.assertEqual(self.text("detail-key"), "odd/" + markup)
        self.assertEqual(self.text("detail-value"), markup)
        self.click("#close")
        self.open_row(2)
        self.assertEqual(self.names("of 1."), ["<b>"])
        self.assertIn(markup, self.text("path"))
        self.assertEqual(self.browser.find_elements("css selector", "img, #key-browser b"), [])
        self.list_keys("odd/", "of 5.")
        self.open_row(4)
        self.assertEqual(self.names("of 1."), [r"\x00"])
        self.assertEqual(self.browser.get_log("browser"), [])

        self.list_keys("odd/", "of 5.")
        self.expect_narrow_and_dark()
        self.browser.execute_script("items.scrollIntoView()")
        self.screenshot("keys-narrow")
        self.assertEqual(self.browser.execute_script(
            "try { items.innerHTML = '<img>' } catch (error) { return error.name }"), "TypeError")

        self.put({"key": "dir/ a b ", "value": "v"})
        self.assertEqual(self.list_keys("dir/", "of 1."), [r"\x20a b\x20"])
        self.assertEqual(self.browser.execute_script(
            "openPrefix(''); return getComputedStyle(items).visibility"), "hidden")
        self.wait_for_text("items", "dir/")

        self.list_keys("dir/", "of 1.")
        self.open_row(1)
        self.browser.execute_script(
            "showDetail({entry: {...detail.entry, expires: Date.now() - 1}, isGone: true});"
            "window.summary = $('detail-summary').textContent")
        self.assertRegex(self.browser.execute_script("return window.summary"), r" expired\Z")

    def test_shows_and_downloads_large_values(self):
        self.start_node()
        value = os.urandom(1 << 20)
        for i in range(6):
            self.assertEqual(self.node.request("PUT", f"large{i}", value)[0], 200)
        self.list_keys("large", "of 6.")
        self.assertEqual([row[2] for row in self.rows()], ["1.0 MiB"] * 6)
        self.open_row(6)
        self.assertIn("Only the first", self.text("detail-note"))
        self.screenshot("value")
        file = harness.make_directory("downloads") / "large5.bin"
        self.browser.execute_cdp_cmd("Browser.setDownloadBehavior",
                                     {"behavior": "allow", "downloadPath": str(file.parent)})
        self.browser.find_element("id", "download").click()
        harness.wait_for(lambda: file.exists() and file.read_bytes() == value, "the download")

    def test_updates_live(self):
        self.start_node()
        self.put({"key": "live/a", "value": "first"})
        self.list_keys("live/", "of 1.")
        self.wait_for_text("live-status", "watching")
        self.open_row(1)
        self.put({"key": "live/a", "value": "second"}, {"key": "live/b/c", "value": "v"})
        self.wait_for_text("detail-value", "second")
        self.assertEqual(self.names("of 2."), ["a", "b/"])
        self.click("#close")
        self.node.request("DELETE", "live/b/c")
        self.assertEqual(self.names("of 1."), ["a"])
        self.put({"key": "live/a", "value": "third", "ttl_ms": 1000})
        self.names("No keys match.")

        self.browser.execute_cdp_cmd("Network.enable", {})
        self.browser.execute_cdp_cmd("Network.setBlockedURLs", {"urls": ["*/watch*"]})

        def is_retrying():
            self.put({"key": "live/after", "value": "v"})
            return self.text("live-status") == "retrying"
        harness.wait_for(is_retrying, "the watch to fail")
        self.put({"key": "live/last", "value": "v"})
        self.browser.execute_cdp_cmd("Network.setBlockedURLs", {"urls": []})
        self.assertEqual(self.names("of 2."), ["after", "last"])

    def test_lists_only_the_keys_that_the_user_may_read(self):
        keys = Secrets()
        self.start_node(*keys.secret)
        self.put({"key": "app/visible", "value": "v"}, {"key": "secret/hidden", "value": "v"})
        token = keys.user(self.node, "add", "reader", "--read", "app/")
        other = keys.user(self.node, "add", "other", "--read", "secret/")
        keys.user(self.node, "remove", "anonymous")
        harness.wait_for(lambda: self.node.http("gateway", "GET", "/").status == 401, "the users")
        self.browser.get(f"http://any:{token}@{self.node.http_address()}/")
        self.assertEqual(self.list_keys("app/", "of 1."), ["visible"])
        self.wait_for_text("live-status", "watching")
        self.assertEqual(self.list_keys("", "Permission denied: reader may not"), [])
        self.screenshot("keys-denied")

        self.enter("token", "wrong")
        self.assertEqual(self.list_keys("app/", "Permission denied"), [])
        self.enter("token", other)
        self.assertEqual(self.list_keys("app/", "Permission denied: other may not"), [])
        self.assertEqual(self.list_keys("secret/", "of 1."), ["hidden"])
        self.assertEqual(self.browser.execute_script(
            "return [localStorage.length, sessionStorage.length, document.cookie]"), [0, 0, ""])
        self.assertNotIn(other, self.browser.current_url)
        self.wait_for_text("live-status", "watching")
        keys.user(self.node, "remove", "other")
        self.assertEqual(self.rows("Permission denied"), [])

    @harness.long_only("status-page")
    def test_skips_the_folders_of_a_million_keys(self):
        self.start_node(shards=64)
        folders = [f"f{i:02}/" for i in range(25)]
        lines = harness.make_directory("million") / "keys.jsonl"
        lines.write_text("".join(f'{{"key":"{folder}{i:05}","value":"v"}}\n'
                                 for folder in folders for i in range(40000)), "utf-8")
        result = self.node.ctl("import", lines)
        self.assertEqual(result.returncode, 0, result)
        self.click("#live")
        started = time.monotonic()
        self.assertEqual(self.list_keys("", "Entries 1 to 20."), folders[:20])
        print(f"listed 20 folders in {time.monotonic() - started:.2f} s")
        self.assertEqual(self.turn_page("next", "Entries 21 to 25 of 25."), folders[20:])
        self.open_row(5)
        self.assertEqual(self.names("Entries 1 to 20."), [f"{i:05}" for i in range(20)])
        self.assertEqual(self.list_keys("f24/3999", "of 10.")[-1], "39999")
        self.assertLessEqual(self.count_scans(), 30)


if __name__ == "__main__":
    harness.main()
