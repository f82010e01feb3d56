"""Tests the console in headless Chromium.

The long run also requires the console to show a node failure within 2 seconds, uses it through
nginx during an upgrade, browses a million keys, and saves screenshots. To update the images of the
manual, reduce the screenshots of the same names with pngquant."""

import contextlib
import http.server
import itertools
import json
import os
import random
import threading
import time
import urllib.request

from support import browser, harness, proxies, releases
from support.browser import ARROW_RIGHT, ENTER, ESCAPE, TAB
from support.cluster import Cluster
from support.console import ConsoleTest, encode, post, start_nginx, start_strict_proxy
from support.keys import Keys, bearer, settings

MARKUP = "<img src=x onerror=document.title='xss'>"


def setUpModule():
    browser.start()


class ThreeNodes(ConsoleTest):
    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster(cls, *settings(backup__target=harness.make_directory("backups")))
        cls.node, *cls.others = cls.cluster.bootstrap()
        cls.cluster.write_every_shard()

    def setUp(self):
        super().setUp()
        self.cluster.start()
        self.open()
        self.wait_for_text("#state", r"\Ahealthy")

    def cell_classes(self):
        return self.run_script("return [...map.children].map(cell => cell.className)")

    def test_a_healthy_cluster_does_not_read_like_an_incident(self):
        for selector, pattern in (("#node-tile", "3 of 3"), ("#tolerance-tile", "1 node"),
                                  ("#key-tile", r"\A[1-9]"), ("#size-tile", r"\d [KM]?i?B"),
                                  ("#disk-tile", r"\d [MGT]iB\nlowest, on n\d"),
                                  ("#backup-tile", "None"), ("#placement", "replication factor 3")):
            self.wait_for_text(selector, pattern)
        self.assertNotRegex(self.text("body"), r"(?i)lost|needs|attention|unavailable|degraded")
        self.assertEqual(self.browser.find_elements("css selector", "#overview .stale"), [])
        self.cluster.back_up()
        self.wait_for_text("#backup-tile", r"\d s ago")
        self.assertEqual(self.browser.get_log("browser"), [])

    def test_shows_the_load_of_other_gateways_and_hot_keys(self):
        large, hot = self.cluster.new_key(2), self.cluster.new_key(5)
        self.put({large: os.urandom(100000), hot: "popular"})
        self.click("#coloring [value=size]")
        harness.wait_for(lambda: self.cell_classes() == ["level-1"] * 2 + ["level-5"]
                         + ["level-1"] * 5, "the largest shard to stand out")
        self.assertRegex(self.text("#scale"), r"empty[\s\S]*≤ \d+ KiB")

        self.click("#coloring [value=load]")
        with harness.repeating(lambda: self.batch([{"get": {"key": hot}}] * 100, self.others[0])):
            self.wait_for_text("#read-rate", r"[\d,]{3,}/s")
            self.wait_for_text("#hot-keys", rf"\A{hot}\t5\t")
            harness.wait_for(lambda: [name == "level-5" for name in self.cell_classes()]
                             == [shard == 5 for shard in range(8)], "the busiest shard")
            self.find("#map").send_keys(ARROW_RIGHT * 6)
            self.assertRegex(self.text("#shard"),
                             r"Shard 5: healthy · led by n\d.* [1-9][\d,]+ reads/s")
        with harness.repeating(lambda: self.get(hot)):
            self.wait_for_text("#p99", r"\d ms")
        for chart, unit in (("#rate-chart", "/s"), ("#latency-chart", " ms")):
            self.assertRegex(self.property_of(chart, "textContent"), rf"\A0{unit}.*\d\d:\d\d:\d\d")
        self.expect_narrow_and_dark("overview")
        self.click("#hot-keys a")
        self.wait_for_text("#key-value", "popular")

    def test_shows_a_node_failure_and_then_a_lost_quorum(self):
        killed = time.monotonic()
        self.others[1].kill()
        self.wait_for_text("#state", "degraded")
        self.wait_for_text("#problems", "n2")
        print(f"the node was named after {time.monotonic() - killed:.1f} s")
        if harness.LONG:
            self.assertLess(time.monotonic() - killed, 2)
        self.wait_for_text("#problems", "n2 is not reporting. Start it.*norikvctl remove n2")
        options = (f"--cluster {self.cluster.json('status', code=1)['cluster']} "
                   f"--addr {self.node.endpoint}")
        self.wait_for_text("#problems", f"norikvctl remove n2 {options}")
        self.wait_for_text("#node-tile", "2 of 3")
        self.cluster.put("quorum", "before")
        harness.wait_for(lambda: self.rows("#nodes")[2][1] == "down", "n2 to be down")
        self.assertEqual(self.rows("#nodes")[2][5], "–")
        harness.wait_for(lambda: self.rows("#nodes")[2][2] == self.others[1].rpc_address,
                         "the address of n2")
        self.expect_narrow_and_dark("node-down")

        self.open_key("quorum")
        self.edit("after")
        self.others[0].kill()
        self.fail_to_save("The outcome is unknown")
        self.assertEqual(self.property_of("#editor-value", "value"), "after")
        self.screenshot("unknown-outcome")

        # The editor stays open while the view behind it changes.
        self.run_script("location.hash = '#/'")
        self.wait_for_text("#state", "unhealthy")
        self.wait_for_text("#tolerance-tile", "shards unavailable")
        self.wait_for_text("#load-warning", "n1, n2")
        self.assertEqual(self.text("#key-tile b"), "–")
        self.click("#coloring [value=load]")
        harness.wait_for(lambda: set(self.cell_classes()) == {"unknown"}, "unknown loads")

        self.cluster.start()
        self.wait_for_text("#state", r"\Ahealthy")
        if self.stored("quorum") == b"before":
            self.save()
        else:
            self.fail_to_save("already has this value.*may have been applied")
        self.assertEqual(self.stored("quorum"), b"after")

    def test_marks_the_data_as_stale_while_the_gateway_hangs(self):
        with self.node.paused("gateway"):
            self.wait_for_text("#state", "unreachable")
            self.assertRegex(self.text("#connection"), r"is unknown.* responded at \d\d:\d\d:\d\d")
            self.assertIn("grayscale", self.find("#overview").value_of_css_property("filter"))
            self.assertIn("unreachable", self.browser.title)
            self.screenshot("unreachable")
        self.wait_for_text("#state", r"\Ahealthy")
        self.assertEqual(self.text("#connection"), "")


class OneNode(ConsoleTest):
    @classmethod
    def setUpClass(cls):
        cls.node = cls.start_node()

    def test_navigates_through_folders_and_pages(self):
        names = [f"{i:02}" for i in range(45)]
        self.put({f"nav/page/{name}": "v" for name in names})
        for folder in ("nav/big/a/", "nav/big/b:"):
            self.put({f"{folder}{i}": "v" for i in range(1000)})
        self.put(dict.fromkeys(("nav/big", "nav/big/", "nav/big0", "nav/.."), "v"))
        scans = self.open_without_live_updates()
        self.assertEqual(self.list_keys("nav/", "of 5"), ["..", "big", "big/", "big0", "page/"])
        self.assertLessEqual(self.count_scans() - scans, 3)

        self.open_row(5)
        self.assertEqual(self.names("Entries 1 to 20"), names[:20])
        self.assertTrue(self.property_of("#previous", "disabled"))
        for button, status, page in (("#next", "Page 2: 20 entries", names[20:40]),
                                     ("#next", "Page 3: 5 entries", names[40:]),
                                     ("#previous", "Page 2", names[20:40])):
            self.click(button)
            self.assertEqual(self.names(status), page)
            self.assertEqual(self.property_of("#next", "disabled"), len(page) < 20)

        self.click("#path a:nth-child(2)")
        self.names("of 5")
        self.open_row(3)
        self.assertEqual(self.names("Entries 1 to 20")[:3], ["nav/big/", "a/", "b:0"])
        self.enter("#prefix", "nav/big/b")
        self.find("#separator [value=':']").click()
        self.assertEqual(self.names("of 1"), ["nav/big/b:"])

    def test_follows_the_history_and_works_with_the_keyboard(self):
        self.put({"url/a": "first", "url/b": "second"})
        self.open()
        self.find("#keys-tab").send_keys(ENTER)
        self.names("Entries")
        self.list_keys("url/", "of 2")
        self.find("#entries tr:nth-child(2) a").send_keys(ENTER)
        self.wait_for_text("#key-value", "second")
        self.assertTrue(self.browser.current_url.endswith("/#/keys?prefix=url/&key=url/b"))

        self.browser.refresh()
        self.wait_for_text("#key-value", "second")
        self.assertEqual(self.names("of 2"), ["a", "b"])
        self.browser.back()
        self.wait_for_text("#key-detail", r"\A\Z")
        self.browser.forward()
        self.wait_for_text("#key-value", "second")

        # The focus is on the key. Edit follows Close, Text, Hex and Download.
        self.press(TAB * 5, ENTER)
        self.enter("#editor-value", "third", ESCAPE)
        self.assertTrue(self.property_of("#editor", "open"))
        self.press(TAB * 3, ENTER)
        self.wait_for_text("#key-value", "third")
        self.find("#close-key").send_keys(ENTER)
        self.wait_for_text(":focus", r"\Ab\Z")

    def test_reads_edits_and_deletes_hostile_keys(self):
        shown = {b".": ".", b"..": "..", b"../kv/x": "../kv/x", b"%2F": "%2F",
                 b"?#&key=+": "?#&key=+", MARKUP.encode(): MARKUP, b" a b ": r"\x20a b\x20",
                 b"\\x41": r"\x41",
                 "\x00\n\x1bé\u202egpj.exe".encode(): r"\x00\x0a\x1bé\xe2\x80\xaegpj.exe",
                 b"\xff\xfe/\xc3": r"\xff\xfe/\xc3"}
        self.put(dict.fromkeys(shown, MARKUP))
        self.open("keys", separator="")
        for key, name in shown.items():
            with self.subTest(name):
                if self.property_of("#prefix-escapes", "checked") == (key == name.encode()):
                    self.click("#prefix-escapes")
                self.enter("#prefix", name, ENTER)
                self.assertEqual(self.names("Entries")[0], name)
                self.open_row(1)
                self.wait_for_text("#key-value", r"\A<img")
                self.browser.refresh()
                self.wait_for_text("#key-value", r"\A<img")
                self.assertEqual((self.text("#key-name"), self.text("#key-value")), (name, MARKUP))
                self.edit("new")
                self.save()
                self.assertEqual(self.stored(key), b"new")
                self.wait_for_text("#key-value", "new")
                self.delete()
                self.assertIsNone(self.stored(key))
                self.assertEqual(self.browser.find_elements("css selector", "img"), [])

    def test_shows_markup_and_binary_data_as_text(self):
        self.put({f"odd/{MARKUP}": MARKUP}, ttl_ms=3 * 3600000)
        self.put({f"odd/{MARKUP}/<u>": "v", "odd/long": "é" * 1000, b"odd/\xfe/\0": "",
                  b"odd/\xff": b"\0A\\\xff"})
        self.open("keys", prefix="odd/")
        self.names("of 5")
        self.assertEqual(self.rows("#entries"), [
            [MARKUP, MARKUP, "40 B", "3 hours"],
            [MARKUP + "/", "", "", ""],
            ["long", "é" * 60 + "…", "2.0 KiB", "–"],
            [r"\xfe/", "", "", ""],
            [r"\xff", r"\x00A\x5c\xff", "4 B", "–"]])
        self.expect_narrow_and_dark("hostile-keys")
        self.open_row(5)
        self.wait_for_text("#key-value", r"\A000000  00 41 5c ff +\.A\\\.\Z")
        self.open_row(2)
        self.assertEqual(self.names("of 1"), ["<u>"])
        self.assertIn(MARKUP, self.text("#path"))
        self.assertEqual(self.browser.find_elements("css selector", "img, u"), [])
        self.assertEqual(self.browser.get_log("browser"), [])
        self.assertEqual(self.run_script(
            "try { entries.innerHTML = '<img>' } catch (error) { return error.name }"), "TypeError")
        self.browser.get_log("browser")

    def test_formats_json_without_changing_it(self):
        value = '{"id":12345678901234567890,"id":1.0,"2":[ ],"1":[{"s":"\\u00e9,\\"{<b>\u202e"}]}'
        self.put({"json": value})
        self.open_key("json")
        self.assertEqual(self.text("#key-value").split("\n"), [
            '{', '  "id": 12345678901234567890,', '  "id": 1.0,', '  "2": [],', '  "1": [', '    {',
            r'      "s": "\u00e9,\"{<b>\xe2\x80\xae"', '    }', '  ]', '}'])
        self.expect_narrow_and_dark("json")
        self.click("#edit")
        self.save()
        self.assertEqual(self.stored("json"), value.encode())

    def test_an_edit_preserves_the_other_bytes_and_the_ttl(self):
        for value in (b"a\r\nb\nc\r", b"\n C:\\x41\\n\t\n", "\ufeffé\U0001f600\\x00".encode(),
                      bytes(range(256)), b""):
            with self.subTest(value):
                self.put({"bytes": value}, ttl_ms=3600000)
                ttl_ms = self.get("bytes")["ttl_ms"]
                self.open_key("bytes")
                self.click("#edit")
                self.run_script("document.activeElement.setSelectionRange(0, 0)")
                self.press("!")
                self.save()
                self.assertEqual(self.stored("bytes"), b"!" + value)
                self.assertLess(self.get("bytes")["ttl_ms"], ttl_ms)

    def test_creates_a_key_only_if_it_is_missing(self):
        self.put({"new/taken": "theirs"})
        self.open("keys", prefix="new/")
        self.click("#new-key")
        self.enter("#editor-key", "new/taken", TAB, r"\xff")
        self.click("#editor-escapes")
        self.assertEqual(self.property_of("#editor-value", "value"), r"\x5cxff")
        self.enter("#editor-value", r"\xff")
        self.enter("#editor-ttl", "600")
        self.fail_to_save("already exists")
        self.enter("#editor-key", "new/free")
        self.save()
        self.assertEqual((self.stored("new/taken"), self.stored("new/free")), (b"theirs", b"\xff"))
        self.wait_for_text("#key-facts", "10 min")

    def test_an_overwrite_applies_the_entered_ttl(self):
        self.put({"overwritten": "old"})
        self.open("keys", prefix="overwritten")
        self.click("#new-key")
        self.enter("#editor-ttl", "600")
        self.fail_to_save("already exists")
        self.save()
        self.assertIn("ttl_ms", self.get("overwritten"))

    def test_shows_a_ttl_that_a_touch_has_added(self):
        self.put({"touched/a": "value"})
        self.open("keys", prefix="touched/", key="touched/a")
        self.wait_for_text("#key-facts", "none")
        self.batch([{"touch": {"key": "touched/a", "ttl_ms": 3600000}}])
        self.wait_for_text("#key-facts", "60 min")
        self.wait_for_text("#entries", "60 min")

    def test_a_conflict_keeps_the_text_and_shows_the_current_value(self):
        self.put({"conflict": "original"}, ttl_ms=3600000)
        self.open_key("conflict")
        self.edit("mine")
        for theirs in ("theirs", "theirs again"):
            self.put({"conflict": theirs}, keep_ttl=True)
            self.wait_for_text("#key-value", theirs)
            self.fail_to_save("Not saved. The key has changed")
            self.assertEqual(self.text("#editor-current"), theirs)
            self.assertEqual(self.property_of("#editor-value", "value"), "mine")
            self.assertEqual(self.stored("conflict"), theirs.encode())
        self.assertEqual(self.property_of(":focus", "id"), "editor-message")
        self.expect_narrow_and_dark("conflict")
        self.save()
        self.assertEqual(self.stored("conflict"), b"mine")

        self.wait_for_text("#key-value", "mine")
        self.edit("revived")
        self.node.request("DELETE", "conflict")
        self.fail_to_save("has been deleted or has expired")
        self.assertIsNone(self.stored("conflict"))
        self.save()
        self.assertIn("ttl_ms", self.get("conflict"))

        self.wait_for_text("#key-value", "revived")
        self.click("#delete")
        self.press(ENTER)
        self.assertFalse(self.property_of("#deletion", "open"))
        self.click("#delete")
        self.put({"conflict": "important"})
        self.click("#confirm-deletion")
        self.wait_for_text("#deletion-message", "Not deleted. The key has changed")
        self.screenshot("deletion")
        self.assertEqual(self.stored("conflict"), b"important")

    def test_reports_a_lost_response_as_unknown(self):
        link = proxies.Link(self.node.http_address())
        self.addCleanup(link.close)
        self.put({"lost": "before"})
        self.open_key("lost", address=link.address)
        self.edit("after")
        link.pause_responses()
        self.click("#save")
        harness.wait_for(lambda: self.stored("lost") == b"after", "the write")
        link.refuse()
        self.wait_for_text("#editor-message", "The outcome is unknown")
        link.restore()
        self.fail_to_save("already has this value.*may have been applied")

    def test_large_values_can_be_downloaded_but_not_truncated(self):
        value = os.urandom(1 << 20)
        for i in range(6):
            self.put({f"large{i}": value})
        self.open("keys", prefix="large", key="large5")
        self.names("of 6")
        self.assertEqual([row[2] for row in self.rows("#entries")], ["1.0 MiB"] * 6)
        self.wait_for_text("#key-detail", r"Only the first[\s\S]*too large to edit")
        self.assertTrue(self.property_of("#edit", "disabled"))
        self.screenshot("large-value")
        file = harness.make_directory("downloads") / "large5.bin"
        self.browser.execute_cdp_cmd("Browser.setDownloadBehavior",
                                     {"behavior": "allow", "downloadPath": str(file.parent)})
        self.find("#download").click()
        harness.wait_for(lambda: file.exists() and file.read_bytes() == value, "the download")

    def test_updates_live(self):
        self.put({"live/a": "first"})
        self.open("keys", prefix="live/", key="live/a")
        self.wait_for_text("#live-status", "watching")
        self.put({"live/a": "second", "live/b/c": "v"})
        self.wait_for_text("#key-value", "second")
        self.assertEqual(self.names("of 2"), ["a", "b/"])
        self.node.request("DELETE", "live/b/c")
        self.assertEqual(self.names("of 1"), ["a"])
        self.put({"live/a": "third"}, ttl_ms=500)
        self.names("No keys match")
        self.wait_for_text("#key-note", "does not exist")

        self.click("#live")
        for status in ("#live-status", "#key-age"):
            self.wait_for_text(status, r"\Aas of \d\d:\d\d:\d\d")
        self.put({"live/a": "fourth"})
        self.click("#live")
        self.wait_for_text("#key-value", "fourth")
        self.assertEqual(self.names("of 1"), ["a"])

    def test_data_is_not_live_after_the_computer_has_slept(self):
        self.put({"slept": "value"})
        self.open_key("slept")
        self.wait_for_text("#live-status", "watching")

        # After a sleep, the wall clock has advanced, and the network is not available yet.
        self.run_script("const now = Date.now; Date.now = () => now() + 3600000;"
                        "window.fetch = () => new Promise(() => {})")
        for status in ("#live-status", "#key-age"):
            self.wait_for_text(status, "as of")
        self.wait_for_text("#state", "unreachable")

    def test_remains_readable_with_50_nodes(self):
        names = [f"norikv-{i}" for i in range(50)]
        up = {"role": "follower", "sync_us": 900, "disk_free_bytes": 1 << 39, "lag_entries": 7,
              "replicas_following": 61, "replicas_not_following": 0}
        nodes = [{"id": name, "addr": "192.0.2.1:7000", "links_down": 49 if i == 36 else 1,
                  **({"role": "failed"} if i % 3 == 1 else up)} for i, name in enumerate(names)]
        self.open_with_responses({
            "/health": {"status": "degraded", "reason": "node-down", "node_id": names[0],
                        "nodes": nodes, "total_shards": 8192, "active_shards": 1024,
                        "shards": [{"id": i, "status": "healthy"} for i in range(1024)]},
            "/meta/placement": {
                "replication_factor": 3, "spare_capacity": "insufficient",
                "capacity_shortfall_bytes": 2048,
                "nodes": [{"node_id": name, "zone": "abc"[i % 3], "down": i % 3 == 1,
                           "leader_count": 20, "replica_count": 61, "replica_bytes": 1 << 38}
                          for i, name in enumerate(names)]}})
        self.wait_for_text("#placement", "2.0 KiB short")
        self.wait_for_text("#shard-count", "the map shows the first 4,096")
        self.assertEqual([row[1] for row in self.rows("#zones")],
                         ["17 nodes", "17 nodes, 17 down", "16 nodes"])
        self.assertEqual([row[0] for row in self.rows("#nodes")][16:18], ["norikv-49", "norikv-36"])
        self.assertEqual(self.rows("#nodes")[17][5], "7")
        self.assertLess(self.property_of("#node-table", "offsetHeight"), 500)
        self.expect_narrow_and_dark("many-nodes")


class BehindProxy(ConsoleTest):
    @classmethod
    def setUpClass(cls):
        cls.node = cls.start_node()
        cls.proxy = start_strict_proxy(cls.addClassCleanup, cls.node.http_address())

    def paste(self, selector, text):
        """Works like enter(), but supports all of Unicode."""
        self.run_script("const field = document.querySelector(arguments[0]);"
                        "field.focus(); field.select()", selector)
        self.browser.execute_cdp_cmd("Input.insertText", {"text": text})

    def editor_fields(self):
        return (self.property_of("#editor-key", "value"),
                self.property_of("#editor-value", "value"),
                self.property_of("#editor-escapes", "checked"))

    def test_stores_backslashes_as_typed_unless_escapes_are_on(self):
        key, value = r"build\x64\out", r"C:\x86\bin"
        self.open("keys")
        self.click("#new-key")
        self.enter("#editor-key", key, TAB, value)
        self.save()
        self.assertEqual((self.stored(key), self.stored(r"buildd\out")), (value.encode(), None))
        self.assertEqual(self.text("#key-name"), key)
        self.assertEqual(self.list_keys(r"build\x64", "of 1"), [key])

        # The new key starts with the prefix. Switching the notation does not change its bytes.
        self.click("#new-key")
        self.assertEqual(self.editor_fields(), (r"build\x64", "", False))
        self.click("#editor-escapes")
        self.assertEqual(self.editor_fields(), (r"build\x5cx64", "", True))
        self.find("#editor-key").send_keys(r"\xff")
        self.assertTrue(self.property_of("#editor-escapes", "disabled"))
        self.save()
        self.assertEqual(self.stored(b"build\\x64\xff"), b"")
        self.assertEqual(self.names("of 2"), [key, r"build\x64\xff"])
        self.assertEqual(self.text("#entries .escape"), r"\xff")
        self.screenshot("backslashes")

    def test_does_not_escape_ordinary_text(self):
        persian = "می\u200cخواهم PDF\u200cها\u200f!"
        emoji = ("👩🏽\u200d💻 👨\u200d👩\u200d👧 🏳\ufe0f\u200d🌈 "
                 "🏴\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f")
        key, value = f"text/{persian} {emoji}", f"{persian}\n{emoji}\nक्\u200dष"
        self.open("keys", prefix="text/")
        self.click("#new-key")
        self.paste("#editor-key", key)
        self.paste("#editor-value", value)
        self.save()
        self.assertEqual(self.stored(key), value.encode())
        self.wait_for_text("#key-facts", "Size")
        self.assertEqual((self.names("of 1"), self.text("#key-name"), self.text("#key-value")),
                         ([key.removeprefix("text/")], key, value))
        self.click("#edit")
        self.assertEqual(self.editor_fields(), (key, value, False))
        self.screenshot("ordinary-text")

        # Elsewhere, the same characters only make two names look alike.
        self.put({"text/ad\u200cmin\u200d\u200f": ""})
        self.assertEqual(self.names("of 2")[0], r"ad\xe2\x80\x8cmin\xe2\x80\x8d\xe2\x80\x8f")

    def test_pages_through_a_folder_with_a_long_name_and_keeps_the_page(self):
        folder = "long/" + "پ" * 507 + "/"
        names = [f"{i:03}" + "/k"[i % 2] for i in range(65)]
        self.put({folder + name: name for name in names})
        self.open("keys", prefix="long/")
        self.assertEqual(self.names("of 1"), ["پ" * 44 + "…" + "پ" * 21 + "/"])
        self.open_row(1)
        self.names("1 to 20")
        for page in (2, 3, 4):
            self.click("#next")
            self.assertEqual(self.names(f"Page {page}"), names[20 * page - 20:20 * page])

        # This key has the maximum length.
        self.open_row(2)
        self.wait_for_text("#key-value", "061k")
        self.browser.refresh()
        self.assertEqual(self.names("Page 4"), names[60:])
        self.wait_for_text("#key-value", "061k")
        self.edit("edited")
        self.save()
        self.wait_for_text("#key-value", "edited")
        self.put({folder + "061k": "changed"})
        self.wait_for_text("#key-value", "changed")
        for selector in ("#path", "#key-name", "#write-status"):
            self.assertLess(len(self.text(selector)), 100)
        self.assertEqual(self.property_of("#key-full-name", "textContent"), folder + "061k")
        self.expect_narrow_and_dark("long-names")

        self.click("#close-key")
        self.wait_for_text("#key-detail", r"\A\Z")
        self.assertEqual(self.names("Page 4"), names[60:])
        self.click("#previous")
        self.assertEqual(self.names("Page 3"), names[40:60])
        self.open_row(1)
        self.names("of 1")
        self.browser.back()
        self.assertEqual(self.names("Page 3"), names[40:60])
        for status, first in (("Page 2", 20), ("Entries 1 to 20", 0)):
            self.click("#previous")
            self.assertEqual(self.names(status), names[first:first + 20])

    def test_the_proxy_does_not_cache_the_state_of_the_cluster(self):
        self.open()
        self.wait_for_text("#state", r"\Ahealthy")
        with self.node.paused("gateway"):
            self.wait_for_text("#state", "unreachable")

    def test_shortened_names_remain_distinguishable(self):
        self.put({f"similar/{'a' * 200}-{name}-{'z' * 200}": "" for name in ("one", "two")})
        self.open("keys", prefix="similar/")
        for shown, name in zip(self.names("of 2"), ("one", "two")):
            self.assertRegex(shown, rf"\Aa{{22}}…a+-{name}-z+…z{{22}}\Z")
        self.screenshot("similar-names")
        self.open("keys", prefix="d/" * 400)
        self.names("No keys match")
        self.assertLess(len(self.text("#path")), 30)

    def test_follows_a_selected_key_outside_the_page(self):
        self.put({f"outside/{i:02}": "old" for i in range(21)})
        for prefix in ("outside/", "elsewhere/"):
            self.open("keys", prefix=prefix, key="outside/20")
            self.wait_for_text("#key-age", "watching")
            self.put({"outside/20": f"new for {prefix}"})
            self.wait_for_text("#key-value", f"new for {prefix}")


class Users(ConsoleTest):
    @classmethod
    def setUpClass(cls):
        cls.keys = Keys()
        cls.root = cls.keys.root
        cls.node = cls.start_node(*cls.keys.secret, node_class=harness.WildcardNode, *settings(
            auth__required="true", auth__admin_token_file=cls.keys.root_file))

    def test_a_restricted_user_gets_explanations_and_causes_no_denials(self):
        self.put({"app/own/a": "mine", "app/shared": "ours", "secret/hidden": "classified"})
        token = self.add_user(self.keys, "dev", "--read", "app/", "--write", "app/own/")
        denials = self.count_denials()
        self.open(token=token)
        self.wait_for_text("#hot-key-note", "Only administrators")
        self.wait_for_text("#security", "not encrypted")
        self.assertEqual((self.text("#state"), self.text("#user")), ("healthy", "dev"))
        self.click("#keyspaces-tab")
        self.wait_for_text("#keyspace-note", "Only operators and administrators")
        self.click("#keys-tab")
        self.wait_for_text("#key-list", r"only these prefixes[\s\S]*app/")
        self.screenshot("restricted-user")
        self.open_row(1)
        self.assertEqual(self.names("of 2"), ["own/", "shared"])
        self.open_row(2)
        self.wait_for_text("#key-note", "but not to change it")
        self.assertTrue(self.property_of("#edit", "disabled"))
        self.assertTrue(self.property_of("#delete", "disabled"))
        self.assertNotIn(token, self.run_script("return document.URL + [...document.links]"))
        self.open("keys", prefix="secret/", key="secret/hidden")
        self.wait_for_text("#key-note", "do not have permission")
        self.assertNotIn("classified", self.text("body"))
        self.open_key("app/own/a")
        self.edit("changed")
        self.save()
        self.assertEqual(self.stored("app/own/a"), b"changed")
        self.assertEqual(self.count_denials(), denials)

        self.click("#new-key")
        self.enter("#editor-key", "secret/planted")
        self.fail_to_save("Not saved.*dev may not write this key")
        self.assertIsNone(self.stored("secret/planted"))

    def test_switches_users_without_storing_the_token(self):
        self.put({"other/key": "confidential"})
        token = self.add_user(self.keys, "other", "--read", "other/")
        self.open_key("other/key", token=self.root)
        self.switch_user("wrong")
        self.wait_for_text("#authentication", "unknown token")
        self.assertNotIn("confidential", self.text("body"))
        self.switch_user(token)
        self.wait_for_text("#key-note", "but not to change it")
        self.assertEqual(self.run_script(
            "return [localStorage.length, sessionStorage.length, document.cookie, history.state]"),
            [0, 0, "", None])
        self.assertNotIn(token, self.browser.current_url)
        self.keys.user(self.node, "remove", "other")
        self.wait_for_text("#authentication", "unknown token")
        self.assertNotIn("confidential", self.text("body"))

    def test_lists_keyspaces_and_edits_the_keys_of_a_tenant(self):
        result = self.keys.ctl(self.node, "keyspace", "create", "shop", "--quota", "1MiB")
        self.assertEqual(result.returncode, 0, result)
        tenant = self.add_user(self.keys, "shop", "--keyspace", "shop")
        operator = self.add_user(self.keys, "oncall", "--operator")

        def etcd(route, key=None, value=None, **fields):
            texts = {name: encode(text) for name, text in (("key", key), ("value", value)) if text}
            return post(self.node, f"/v3/{route}", {**texts, **fields}, tenant)
        lease = etcd("lease/grant", TTL=3600)["ID"]
        etcd("kv/put", "config/mode", "slow", lease=lease)
        for i in range(45):
            etcd("kv/put", f"pods/{i:02}", "x" * 10000)

        self.open("keyspaces", token=operator)
        self.wait_for_text("#keyspace-rows",
                           r"shop\t.*\t\d\t47\t46\t1\t0\t.*KiB\t\s*4\d% of 1.0 MiB")
        self.expect_narrow_and_dark("keyspaces")
        self.open("keys", token=self.root, keyspace="shop", key="config/mode")
        self.wait_for_text("#list-note", "do not select the keyspace shop")

        self.switch_user(tenant)
        self.assertEqual(self.names("of 2"), ["config/", "pods/"])
        self.wait_for_text("#key-facts", f"{int(lease):x}")
        self.wait_for_text("#live-status", "watching")
        self.edit("fast")
        etcd("kv/put", "config/mode", "medium", lease=lease)
        self.wait_for_text("#key-value", "medium")
        self.fail_to_save("has changed")
        self.save()
        (saved,) = etcd("kv/range", "config/mode")["kvs"]
        self.assertEqual((saved["value"], saved["lease"]), (encode("fast"), lease))
        self.wait_for_text("#key-value", "fast")
        self.screenshot("keyspace-keys")
        self.delete()
        self.assertEqual(self.names("of 1"), ["pods/"])

        self.list_keys("pods/", "1 to 20")
        self.click("#new-key")
        self.enter("#editor-key", "pods/00")
        self.fail_to_save("already exists")
        self.click("#editor-escapes")
        self.enter("#editor-key", r"pods/20\xff")
        self.save()
        self.names("1 to 20")
        self.click("#next")
        self.assertEqual(self.names("Page 2")[:3], ["20", r"20\xff", "21"])
        self.click("#next")
        self.names("Page 3")
        self.click("#previous")
        self.assertEqual(self.names("Page 2")[:3], ["20", r"20\xff", "21"])
        self.click("#keys-tab")
        self.assertEqual(self.names("of 1"), ["pods/"])
        self.open("keys", token=self.root)
        self.switch_user("")
        self.wait_for_text("#sources", "Native keys")
        self.switch_user(tenant)
        self.assertEqual(self.names("of 1"), ["pods/"])
        self.assertEqual(self.text("#sources"), "Keyspace: shop")


class EmptyPage(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(b"<body>Another site")

    def log_message(self, *_):
        pass


class OtherSites(ConsoleTest):
    """Attacks a gateway from other origins. Browsers send Sec-Fetch-Site to 127.0.0.1, but only
    Origin to a name such as norikv.test."""

    # Each attempt changes its own key. The script returns when all attempts have completed.
    ATTACK = """
        const [base, done] = arguments;
        const send = (path, method, body, mode = "no-cors") =>
          fetch(base + path, {method, body: JSON.stringify(body), mode, credentials: "include"});
        Promise.allSettled([
          send("/kv/put", "PUT", 2, "cors"),
          send("/kv/delete", "DELETE", undefined, "cors"),
          send("/kv/increment?increment=1", "POST"),
          send("/batch", "POST", {ops: [{put: {key: "batch", value: "2"}}]}),
          send("/txn", "POST", {ops: [{delete: {key: "txn"}}]}),
          send("/v3/kv/put", "POST", {key: btoa("etcd")}),
          send("/kv/secret", "GET", undefined, "cors").then(response => response.text()),
        ]).then(results => done(results.at(-1).value ?? null));"""
    TARGETS = ("put", "delete", "increment", "batch", "txn")

    # A gateway on the loopback interface accepts only the host names that it advertises.
    FLAGS = settings(advertise_rpc_addr="norikv.test:7447")

    def setUp(self):
        super().setUp()
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), EmptyPage)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        self.attacker_port = server.server_port

    def attack(self, base):
        """Runs the attack in the current page. Returns the keys that it has changed or read."""
        self.put(dict.fromkeys((*self.TARGETS, "secret"), "1"))
        was_read = self.browser.execute_async_script(self.ATTACK, base) is not None
        deletion = post(self.node, "/v3/kv/deleterange", {"key": encode("etcd")}, self.root)
        return [*(key for key in self.TARGETS if self.stored(key) != b"1"),
                *["etcd"] * ("deleted" in deletion), *["secret"] * was_read]

    def expect_attacks_to_fail(self):
        for target, attacker in (("127.0.0.1", "127.0.0.1"), ("127.0.0.1", "evil.test"),
                                 ("norikv.test", "evil.test")):
            # The user is logged in, and the same attack succeeds from the gateway's own origin.
            address = f"{target}:{self.node.http_port}"
            self.open(token=self.root, address=address)
            self.assertEqual(self.attack(f"http://{address}"), [*self.TARGETS, "etcd", "secret"])
            self.expect_no_script_errors()

            self.load(f"http://{attacker}:{self.attacker_port}/")
            self.assertEqual(self.attack(f"http://{address}"), [])
            for path, is_shown in (("/healthz", True), ("/", False)):
                self.browser.switch_to.frame(self.browser.execute_async_script("""
                    const frame = Object.assign(document.createElement("iframe"),
                      {src: arguments[0], onload: () => arguments[1](frame)});
                    document.body.append(frame);""", f"http://{address}{path}"))
                is_loaded = self.run_script("return location.host") == address
                self.assertEqual(is_loaded and "UNAUTHENTICATED" not in self.text("body"), is_shown)
                self.browser.switch_to.default_content()

            # A form carries the user's credentials even if the browser partitions them by site.
            self.run_script("""
                const form = Object.assign(document.createElement("form"),
                  {method: "POST", action: arguments[0]});
                document.body.appendChild(form).submit();""",
                            f"http://{address}/kv/increment?increment=1")
            self.wait_for_text("body", "cross-origin requests from web pages are not allowed")
            self.assertEqual(self.stored("increment"), b"1")
            self.browser.get_log("browser")

    def test_cannot_use_a_cluster_without_authentication(self):
        self.node = self.start_node(*self.FLAGS, node_class=harness.WildcardNode)
        self.open("keyspaces")
        self.wait_for_text("#keyspace-note",
                           r"no tenants yet.* create NAME --cluster \w{16} --addr norikv.test:7447")
        self.click("#overview-tab")
        self.wait_for_text("#security", r"Clients without credentials have full access.* "
                                        r"--cluster \w{16} --addr norikv.test:7447")
        self.screenshot("new-node")
        self.expect_attacks_to_fail()

    def test_cannot_use_the_credentials_of_the_browser(self):
        keys = Keys()
        self.root = keys.root
        self.node = self.start_node(*self.FLAGS, *keys.secret, *settings(
            auth__required="true", auth__admin_token_file=keys.root_file))
        self.expect_attacks_to_fail()


@harness.long_only("console")
class MillionKeys(ConsoleTest):
    def test_skips_the_contents_of_folders(self):
        self.node = self.start_node(shards=64)
        folders = [f"f{i:02}/" for i in range(25)]
        lines = harness.make_directory("million") / "keys.jsonl"
        lines.write_text("".join(f'{{"key":"{folder}{i:05}","value":"v"}}\n'
                                 for folder in folders for i in range(40000)), "utf-8")
        result = self.node.ctl("import", lines)
        self.assertEqual(result.returncode, 0, result)
        scans = self.open_without_live_updates()
        self.click("#path a")
        self.assertEqual(self.names("Entries 1 to 20"), folders[:20])
        self.click("#next")
        self.assertEqual(self.names("Page 2: 5 entries"), folders[20:])
        self.open_row(5)
        self.assertEqual(self.names("Entries 1 to 20"), [f"{i:05}" for i in range(20)])
        self.assertEqual(self.list_keys("f24/3999", "of 10")[-1], "39999")
        self.assertLessEqual(self.count_scans() - scans, 30)


@harness.long_only("console")
class Upgrade(ConsoleTest):
    def start_load_balancer(self, keys, nodes):
        """Starts a load balancer like that of the manual, and returns its address. The console
        itself always comes from the first node."""
        address = f"127.0.0.1:{harness.free_port()}"
        servers = "".join(f"server {node.http_address()};" for node in nodes)
        start_nginx(self.addCleanup, f"""
            upstream gateways {{ {servers} keepalive 64; }}
            server {{
                listen {address} ssl;
                ssl_certificate {keys.directory}/server.pem;
                ssl_certificate_key {keys.directory}/server.key;
                proxy_http_version 1.1;
                proxy_set_header Connection "";
                proxy_set_header Host $http_host;
                proxy_request_buffering off;
                proxy_buffering off;
                location / {{ proxy_pass https://gateways; }}
                location = / {{ proxy_pass https://{nodes[0].http_address()}; }}
            }}""")
        return address

    def test_works_through_nginx_while_most_gateways_run_the_last_release(self):
        keys, release = Keys(), releases.last()
        cluster = Cluster(self, credentials=keys)
        self.root = keys.root
        self.node, *_ = cluster.bootstrap(
            lambda node: setattr(node, "command_path", release.server))
        cluster.stop(self.node)
        self.node.command_path = None
        cluster.start().wait_healthy()
        self.put({"app/mode": "old"}, ttl_ms=3600000)
        address = self.start_load_balancer(keys, cluster.nodes)
        self.load(f"https://any:{self.root}@{address}/")

        # Without other clients, each of the console's polls would always reach the same gateway.
        request = urllib.request.Request(f"https://{address}/kv/app/mode", None, bearer(self.root))
        with harness.repeating(
                lambda: urllib.request.urlopen(request, context=harness.UNVERIFIED_TLS).read()):
            self.wait_for_text("#state", r"\Ahealthy")
            self.wait_for_text("#hot-keys", "app/mode")
            self.wait_for_text("#latency-scope", r"at \d gateways")
            self.wait_for_text("#costliest-warning", "require cluster version 0.13.0")
            self.assertEqual(self.text("#problems") + self.text("#authentication"), "")
            self.screenshot("upgrade")
        self.click("#hot-keys a")
        self.wait_for_text("#live-status", "watching")

        # Consecutive writes reach different gateways.
        for before, after in itertools.pairwise(("old", "one", "two", "three", "four")):
            self.wait_for_text("#key-value", before)
            self.edit(after)
            self.save()
        self.assertEqual(self.stored("app/mode"), b"four")
        self.assertIn("ttl_ms", self.get("app/mode"))


@harness.long_only("console")
class Screenshots(ConsoleTest):
    """Saves the images of the manual, which show the cluster of a web shop."""

    CONFIGURATION = {
        "config/checkout": json.dumps({
            "enabled": True, "currencies": ["EUR", "USD"], "max_items": 50,
            "payment": {"provider": "acme-pay", "timeout_ms": 2500, "retries": 2}}),
        "config/feature-flags": '{"new_search":true,"dark_mode":false}',
        "config/maintenance": "off", "config/rate-limits": '{"api":1000,"login":10}',
        "config/regions/eu-west": "{}", "config/search": '{"page_size":24,"fuzzy":true}',
        "config/shipping": '{"free_above":49.90}', "config/tenants/acme": "{}"}
    POPULAR = {"config/feature-flags": 12, "products/1042": 7, "config/checkout": 5,
               "products/2210": 3, "config/rate-limits": 2}

    def send_traffic(self, nodes):
        for _ in range(random.randint(3, 5)):
            (popular,) = random.choices(list(self.POPULAR), self.POPULAR.values())
            session = f"sessions/{random.randrange(8000):04x}"
            method, path = random.choices(
                [("GET", popular), ("GET", f"users/{random.randrange(20000)}"),
                 ("PUT", f"{session}?ttl_ms=1800000"), ("POST", "counters/orders?increment=1")],
                [30, 45, 21, 4])[0]
            random.choice(nodes).request(method, path, "x" * 200 if method == "PUT" else None)

    def test_saves_the_images_of_the_manual(self):
        cluster = Cluster(self, *settings(backup__target=harness.make_directory("shop-backups")),
                          shards=128)
        self.node, *_ = nodes = cluster.bootstrap()
        self.put(self.CONFIGURATION)
        for first in range(0, 20000, 1000):
            self.put({f"users/{i}": os.urandom(200).hex() for i in range(first, first + 1000)})
        cluster.back_up()
        cluster.wait_leaders_balanced()
        with contextlib.ExitStack() as stack:
            for _ in range(2):
                stack.enter_context(harness.repeating(lambda: self.send_traffic(nodes)))

            # Let the load report forget the initial writes, and then fill the charts.
            time.sleep(10)
            self.open()
            self.find("#coloring [value=load]").click()
            time.sleep(62)
            for name, scheme in (("console", "light"), ("console-dark", "dark")):
                self.emulate(scheme=scheme, scale=1.5)
                self.screenshot(name)
        self.emulate(scale=1.5)
        self.open("keys", prefix="config/", key="config/checkout")
        self.wait_for_text("#live-status", "watching")
        self.screenshot("console-keys")


if __name__ == "__main__":
    harness.main()
