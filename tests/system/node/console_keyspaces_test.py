"""Tests how the console shows keyspaces, in headless Chromium.

The long run also saves screenshots, including an image of the manual."""

import hashlib
import os
import random
import re
import time

from support import browser, clients, harness
from support.browser import ENTER
from support.console import ConsoleTest, encode, post
from support.keys import Keys, audit, bearer, settings

KIB, MIB = 1 << 10, 1 << 20
CHARTS = [f"#keyspace-{name}-chart" for name in ("request", "error", "latency", "size", "time")]


def setUpModule() -> None:
    browser.start()


class KeyspacesTest(ConsoleTest):
    def listed(self) -> list[str]:
        return [row[0] for row in self.rows("#keyspace-rows")]

    def wait_for_first(self, *names: str) -> None:
        self.wait_for_text("#keyspace-rows", r"\A" + "".join(rf"{name}\t.*\n" for name in names))

    def sort_by(self, column: str) -> None:
        self.click(f"#keyspace-columns [value={column}]")

    def count_points(self, chart: str) -> int:
        """Returns the number of samples in the first line of a chart."""
        path = self.run_script("return document.querySelector(arguments[0])?.getAttribute('d')",
                               f"{chart} .line")
        return len(re.findall("[ML]", path or ""))


class TenantsTest(KeyspacesTest):
    """Runs a secured node. Each tenant has a keyspace and a user of the same name."""

    @classmethod
    def start_tenants(cls, quotas: dict[str, int]) -> None:
        cls.keys = Keys()
        cls.root = cls.keys.root
        cls.node = cls.start_node(*cls.keys.secret, *settings(
            auth__required="true", auth__admin_token_file=cls.keys.root_file))
        cls.client = clients.StubClient(clients.channel(cls.node.rpc_address))
        cls.addClassCleanup(cls.client.close)
        cls.tokens = {name: os.urandom(16).hex() for name in quotas}
        for name, token in cls.tokens.items():
            cls.admin("CreateKeyspace", name=name, quota_bytes=quotas[name])
            cls.admin("AddUser", name=name, token_sha256=hashlib.sha256(token.encode()).digest(),
                      keyspace={"name": name, "read": [b""], "write": [b""]})
        harness.wait_for(lambda: cls.node.page("gateway", "/meta/user", bearer(token)).get("name"),
                         "the gateway to know the last tenant")

    @classmethod
    def admin(cls, method: str, **fields: object) -> None:
        cls.client.method("Admin", method)(cls.client.request("Admin", method, fields), timeout=60,
                                           metadata=bearer(cls.root).items())

    @classmethod
    def fill(cls, name: str, count: int, size: int) -> None:
        for first in range(0, count, 100):
            post(cls.node, "/v3/kv/txn", {"success": [
                {"request_put": {"key": encode(f"k{i}"), "value": encode("v" * size)}}
                for i in range(first, min(count, first + 100))]}, cls.tokens[name])

    def read(self, name: str) -> None:
        post(self.node, "/v3/kv/range", {"key": encode("k0")}, self.tokens[name])

    def count_keys(self, name: str, times: int) -> None:
        """Sends one small request that reads all keys several times."""
        scan = {"key": encode("k"), "range_end": encode("l"), "count_only": True}
        post(self.node, "/v3/kv/txn", {"success": [{"request_range": scan}] * times},
             self.tokens[name])

    def fail_to_put(self, name: str) -> None:
        response = self.node.http("gateway", "POST", "/v3/kv/put", '{"key": "aw=="}',
                                  bearer(self.tokens[name]))
        self.assertIn(b"database space exceeded", response.body)


class TwoHundredTenants(TenantsTest):
    # The costliest tenant does not send the most requests, and the fullest is not the largest.
    COSTLIEST, BUSIEST = "team-137", "team-42"
    FULLEST, NEARLY_FULL, LARGEST = "team-88", "team-9", "team-160"

    @classmethod
    def setUpClass(cls) -> None:
        cls.start_tenants({**{f"team-{i}": 16 * MIB for i in range(200)},
                           cls.FULLEST: 100 * KIB, cls.NEARLY_FULL: 100 * KIB})
        harness.concurrently(lambda name: cls.fill(name, 1, 100), cls.tokens)
        cls.fill(cls.COSTLIEST, 1000, 1)
        cls.fill(cls.FULLEST, 1, 120 * KIB)
        cls.fill(cls.NEARLY_FULL, 1, 90 * KIB)
        cls.fill(cls.LARGEST, 1, 500 * KIB)

    def send_traffic(self) -> None:
        self.count_keys(self.COSTLIEST, 20)
        for _ in range(5):
            self.read(self.BUSIEST)

    def test_finds_the_costliest_and_the_fullest_tenant(self) -> None:
        with harness.repeating(self.send_traffic):
            self.open("keyspaces", token=self.root)
            self.wait_for_first(self.COSTLIEST)
            self.sort_by("requests")
            self.wait_for_first(self.BUSIEST)
            self.sort_by("size")
            self.wait_for_first(self.LARGEST)
            self.sort_by("quota")
            self.wait_for_first(self.FULLEST, self.NEARLY_FULL)
            self.expect_narrow_and_dark("tenants")
            self.sort_by("quota")
            self.assertNotIn(self.FULLEST, self.listed())

            self.click("#overview-tab")
            self.wait_for_text("#costliest", rf"\A{self.COSTLIEST}\t")
        self.assertEqual(self.text("#keyspace-problems ul").split("\n"), [
            f"{self.FULLEST} is above its quota of 100 KiB, so its puts fail.",
            f"{self.NEARLY_FULL} has used 90% of its quota of 100 KiB."])
        self.wait_for_text("#hot-key-note", "native API.* keyspaces are not sampled")
        self.expect_narrow_and_dark("tenants-overview")
        self.click("#keyspace-problems a")
        self.wait_for_text("#keyspace-problem", f"keyspace set {self.FULLEST} --quota SIZE")

    def test_polling_is_not_audited(self) -> None:
        self.open("keyspaces", token=self.root, sort="state")
        self.wait_for_text("#keyspace-rows", r"\tready\t")
        self.assertNotIn("ListKeyspaces", str(audit(self.node)))

    def test_the_history_and_a_reload_keep_the_page_the_order_and_the_filter(self) -> None:
        matches = [f"team-{i}" for i in reversed(range(200)) if str(i).startswith("1")]

        def expect_second_page() -> None:
            self.wait_for_text("#keyspace-range", "51 to 100 of 111")
            self.assertEqual(self.listed(), matches[50:100])
            self.assertEqual(self.property_of("#keyspace-filter", "value"), "M-1")
            self.assertEqual(self.text("[aria-sort=descending]"), "Name")

        self.open("keyspaces", token=self.root, sort="state")
        self.wait_for_text("#keyspace-rows", r"\tready\t")
        self.enter("#keyspace-filter", "M-1")
        self.sort_by("name")
        self.press(ENTER)
        self.click("#next-keyspaces")
        expect_second_page()
        self.browser.refresh()
        expect_second_page()

        self.find("#keyspace-rows a").send_keys(ENTER)
        self.wait_for_text("#keyspace-facts", r"Keys\s+1\s")
        self.browser.back()
        expect_second_page()
        self.browser.forward()
        self.browser.refresh()
        self.wait_for_text("#keyspace-facts", r"Keys\s+1\s")
        self.assertEqual(self.text("#keyspace-name"), f"Keyspace {matches[50]}")
        self.click("#all-keyspaces")
        expect_second_page()

        self.enter("#keyspace-filter", "<é>&")
        self.browser.refresh()
        self.wait_for_text("#keyspace-range", "No keyspaces match")
        self.assertEqual(self.property_of("#keyspace-filter", "value"), "<é>&")
        self.open("keyspaces", token=self.root, filter="m-1", sort="constructor", page="99")
        self.wait_for_text("#keyspace-range", "101 to 111 of 111")
        self.open("keyspaces", token=self.root, keyspace="missing")
        self.wait_for_text("#keyspace-error", "no such keyspace")

    def test_a_tenant_sees_only_its_own_page(self) -> None:
        def send_requests() -> None:
            self.read(self.FULLEST)
            self.fail_to_put(self.FULLEST)

        def expect_no_other_tenant() -> None:
            self.assertEqual(set(re.findall(r"team-\d+", self.property_of("body", "innerHTML"))),
                             {self.FULLEST})

        denials = self.count_denials()
        with harness.repeating(send_requests):
            self.load(f"http://any:{self.tokens[self.FULLEST]}@{self.node.http_address()}/")
            self.wait_for_text("#keyspace-name", self.FULLEST)
            for fact in ("#keyspace-request-rate", "#keyspace-error-rate", "#keyspace-p99"):
                self.wait_for_text(fact, "[1-9]")
        self.assertEqual(self.text("#keyspace-size"), "120 KiB (120%)")
        self.assertRegex(self.text("#kinds"), r"put\t(\d+)\t\1\sover\squota")
        self.assertRegex(self.text("#keyspace-problem"), r"above its quota.* the history\.\Z")
        self.assertIn("150 KiB", self.property_of("#keyspace-size-chart", "textContent"))
        self.assertNotIn(0, [self.count_points(chart) for chart in CHARTS])
        self.expect_narrow_and_dark("tenant")
        self.click("#browse-keyspace")
        self.assertEqual(self.names("of 1"), ["k0"])
        self.click("#overview-tab")
        self.wait_for_text("#keyspace-problems", f"{self.FULLEST} is above")
        self.click("#keyspaces-tab")
        self.wait_for_text("#keyspace-size", "120 KiB")
        expect_no_other_tenant()

        # Nothing that an administrator has seen in the same tab remains.
        self.switch_user(self.root)
        self.wait_for_text("#all-keyspaces", "All")
        self.click("#all-keyspaces")
        self.wait_for_text("#keyspace-range", "1 to 50")
        self.run_script(f"location.hash = '#/keyspaces?keyspace={self.LARGEST}'")
        self.wait_for_text("#keyspace-size", "500 KiB")
        self.switch_user("")
        self.wait_for_text("#keyspace-error", "Only operators and the users of this keyspace")
        self.assertEqual(self.text("#keyspace-usage"), "")
        self.click("#keyspaces-tab")
        self.wait_for_text("#keyspace-size", "120 KiB")
        self.assertNotIn("500 KiB", self.property_of("#keyspace-size-chart", "textContent"))
        expect_no_other_tenant()
        self.assertEqual(self.count_denials(), denials)


def make_keyspace(name: str, buckets: tuple[int, ...] = (0, 0, 0), **fields: object) -> dict:
    numbers = ("shard revision keys leases bytes quota_bytes watches time_us_per_s requests_per_s "
               "errors_per_s epoch id").split()
    counters = {"requests": [], "read_bytes": 0, "written_bytes": 0, "latency_buckets": buckets}
    return {"name": name, "unavailable": False, **dict.fromkeys(numbers, 0), "counters": counters,
            "state": "READY", **fields}


def make_usage(*keyspaces: dict, **fields: object) -> dict:
    return {"keyspaces": keyspaces, "latency_bounds_us": [1000, 4000], "unavailable_shards": [],
            "missing_nodes": [], **fields}


class PreparedResponses(KeyspacesTest):
    """Replaces the gateway's responses, for conditions that take long to produce."""

    @classmethod
    def setUpClass(cls) -> None:
        cls.node = cls.start_node()

    def test_sorts_2000_keyspaces_by_each_column_and_reports_the_worst(self) -> None:
        fields = {"time": "time_us_per_s", "requests": "requests_per_s", "errors": "errors_per_s",
                  "revision": "revision", "keys": "keys", "leases": "leases", "watches": "watches",
                  "size": "bytes", "shard": "shard"}
        values = {name: random.Random(name).sample(range(2000), 2000) for name in fields.values()}
        keyspaces = [make_keyspace(f"k{i}", quota_bytes=2000,
                                   **{field: values[field][i] for field in values})
                     for i in range(2000)]
        keyspaces[7]["state"], keyspaces[1999]["state"] = "NO_RECORD", "OTHER_DATA"
        self.open_with_responses({"/meta/usage": make_usage(*keyspaces)})
        self.wait_for_text("#keyspace-problems", "k7 serves no clients.*\nk1999 serves no clients")
        self.assertRegex(self.text("#keyspace-problems"), r"(.* has used 99% .*\n){5}394 more")
        self.click("#keyspace-problems li:last-child a")
        self.wait_for_text("#keyspace-range", "1 to 50 of 2,000")
        for column, field in fields.items():
            ascending = [each["name"] for each in sorted(keyspaces, key=lambda each: each[field])]
            for order in (ascending, ascending[::-1])[::1 if column == "shard" else -1]:
                self.sort_by(column)
                self.assertEqual(self.listed(), order[:50], column)
        self.assertEqual(self.text("#keyspace-warning"), "2 keyspaces serve no clients.")
        self.click("#keyspace-warning a")
        self.wait_for_first("k7", "k1999")
        self.assertEqual([row[1] for row in self.rows("#keyspace-rows")[:2]],
                         ["no-record", "other-data"])
        self.expect_narrow_and_dark("keyspace-states")

    def test_does_not_show_unknown_sizes_as_zero(self) -> None:
        usage = make_usage(make_keyspace("a", unavailable=True, quota_bytes=MIB, errors_per_s=5),
                           make_keyspace("b", bytes=KIB), unavailable_shards=[0],
                           missing_nodes=[{"node_id": "n3"}])
        self.open_with_responses({"/meta/usage": usage}, "keyspaces", sort="size", order="asc")
        self.wait_for_first("b")
        self.assertEqual(self.rows("#keyspace-rows")[1], [
            "a", "unavailable", "0.0%", "0", "5.0", "0", "–", "–", "–", "0", "–", "–"])
        self.assertRegex(self.text("#keyspace-warning"), "1 unavailable shard.* respond: n3")
        self.click("#overview-tab")
        self.wait_for_text("#costliest-warning", "1 unavailable shard.* respond: n3")
        self.assertNotIn("idle", self.text("#costliest-card"))

    def test_shows_sizes_and_quotas_during_an_upgrade(self) -> None:
        old = make_keyspace("old", shard=1, revision=2, keys=3, leases=4, bytes=90, quota_bytes=100)
        self.open_with_responses({"/meta/usage": make_usage(old, sizes_only=True)}, "keyspaces")
        self.wait_for_text("#keyspace-warning", "require cluster version 0.13.0")
        self.assertEqual(self.rows("#keyspace-rows"), [
            ["old", "–", "–", "–", "1", "2", "3", "4", "–", "90 B", "90% of 100 B"]])

    def test_names_the_state_of_a_keyspace_without_a_size(self) -> None:
        usage = make_usage(make_keyspace("a", unavailable=True, state="NO_DATA"))
        self.open_with_responses({"/meta/usage": usage}, "keyspaces")
        self.wait_for_text("#keyspace-rows", r"a\tno-data\t")

    def test_the_charts_of_a_successor_start_empty(self) -> None:
        def respond(**fields: int) -> dict:
            return {"/meta/usage?keyspace=a": make_usage(make_keyspace("a", **fields))}

        self.open_with_responses(respond(id=2, bytes=900 * MIB), "keyspaces", keyspace="a")
        self.wait_for_text("#keyspace-size", "900 MiB")
        self.change_responses(respond(id=3, bytes=KIB))
        self.wait_for_text("#keyspace-size", "KiB")
        self.assertNotRegex(self.property_of("#keyspace-size-chart", "textContent"), "[MG]iB")

    def test_subtracts_only_the_counters_of_one_epoch(self) -> None:
        def respond(epoch: int, *buckets: int) -> dict:
            return {"/meta/usage?keyspace=a":
                    make_usage(make_keyspace("a", buckets, epoch=epoch, keys=sum(buckets)))}

        self.open_with_responses(respond(1, 0, 0, 1), "keyspaces", keyspace="a")
        self.wait_for_text("#keyspace-facts", r"Keys\s+1\s")
        for epoch, buckets, quantiles in ((2, (0, 0, 500), ["–", "–"]),
                                          (2, (0, 100, 500), ["2.5 ms", "4.0 ms"])):
            self.change_responses(respond(epoch, *buckets))
            self.wait_for_text("#keyspace-facts", rf"Keys\s+{sum(buckets)}\s")
            self.assertEqual([self.text("#keyspace-p50"), self.text("#keyspace-p99")], quantiles)

    def test_old_usage_turns_gray_while_the_gateway_is_healthy(self) -> None:
        usage = make_usage(make_keyspace("a", bytes=2, quota_bytes=1, time_us_per_s=1))
        routes = ("/meta/usage", "/meta/usage?keyspace=a")
        for view, parameters, contents in (("", {}, ("#costliest", "#keyspace-problems")),
                                           ("keyspaces", {}, ("#keyspace-rows",)),
                                           ("keyspaces", {"keyspace": "a"}, CHARTS)):
            self.open_with_responses(dict.fromkeys(routes, usage), view, **parameters)
            self.wait_for_text("main", r"\b2 B\b")
            self.assertNotIn(True, map(self.is_gray, contents))

            # The next responses never arrive, and a minute passes.
            self.change_responses(dict.fromkeys(routes))
            self.run_script("const now = Date.now; Date.now = () => now() + 60000")
            harness.wait_for(lambda contents=contents: self.run_script(
                "return !document.body.matches('.unreachable') && arguments[0].every("
                "selector => document.querySelector(selector).closest('.stale'))", contents),
                "the usage to become stale")
            self.assertNotIn(False, map(self.is_gray, contents))
            self.wait_for_text("main", r"Not updated since \d\d:\d\d:\d\d")
        self.screenshot("tenant-stale")


@harness.long_only("console-keyspaces")
class Screenshots(TenantsTest):
    """Saves the image of the manual. Reduce it with pngquant."""

    TENANT = "kube-staging"

    def send_traffic(self) -> None:
        for _ in range(random.randint(0, 4)):
            self.read(self.TENANT)
        self.fill(self.TENANT, 1, 1)

    def test_saves_the_image_of_the_manual(self) -> None:
        self.start_tenants({self.TENANT: 4 * MIB})
        self.fill(self.TENANT, 3300, 950)
        self.emulate(scale=1.5)
        with harness.repeating(self.send_traffic):
            # Let the rates forget the initial writes, and then fill the charts.
            time.sleep(10)
            self.open("keyspaces", token=self.root, keyspace=self.TENANT)
            time.sleep(62)
            self.wait_for_text("#keyspace-problem", "has used")
            self.screenshot("console-tenant")


if __name__ == "__main__":
    harness.main()
