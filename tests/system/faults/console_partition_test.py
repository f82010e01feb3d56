"""Checks that the console does not present old data as live during a network partition. The browser
connects through a reverse proxy."""

import json

from support import browser, harness, network
from support.cluster import Cluster
from support.console import ConsoleTest, encode, start_strict_proxy


def setUpModule():
    browser.start()


class Partition(ConsoleTest):
    def open_window(self, view, **parameters):
        """Opens a view in a new window, which remains visible, and returns its handle."""
        first = self.browser.window_handles[0]
        self.browser.switch_to.new_window("window")
        self.emulate()
        window = self.browser.current_window_handle
        self.addCleanup(self.browser.switch_to.window, first)
        self.addCleanup(self.browser.close)
        self.addCleanup(self.browser.switch_to.window, window)
        self.open(view, **parameters)
        return window

    def write(self, via, value):
        """Writes the same keys through both APIs."""
        for key in ("app/listed", "other/selected"):
            self.cluster.put(key, value, [via])
            body = json.dumps({"key": encode(key), "value": encode(value)})
            harness.wait_for(lambda body=body: via.http("gateway", "POST", "/v3/kv/put",
                                                        body).status == 200, f"a put of {key}")

    def expect_live(self, value):
        for status, data in (("#live-status", "#entries"), ("#key-age", "#key-value")):
            harness.wait_for(lambda data=data: value in self.property_of(data, "textContent"),
                             f"{data} to contain {value}")
            self.wait_for_text(status, "watching")
            harness.wait_for(lambda data=data: not self.is_gray(data), f"{data} to be current")

    def expect_outdated(self):
        for error, data in (("#list-error", "#entries"), ("#key-error", "#key-value")):
            self.wait_for_text(error, r"Not updated since \d\d:\d\d:\d\d")
            self.assertTrue(self.is_gray(data))
        self.assertNotIn("watching", self.text("body"))

    def test_keys_are_live_only_while_a_quorum_confirms_them(self):
        self.cluster = Cluster(self, network=network.Network(self), shards=2)
        self.node, *majority = self.cluster.bootstrap()
        self.proxy = start_strict_proxy(self.addCleanup, self.node.http_address())
        self.write(self.node, "before")
        overview, keyspaces = self.open_window(""), self.open_window("keyspaces")
        self.wait_for_text("#keyspace-rows", "default")
        key_windows = {}
        for keyspace in ("", "default"):
            key_windows[keyspace or "native"] = self.open_window(
                "keys", keyspace=keyspace, prefix="app/", key="other/selected")
            self.expect_live("before")

        # The console's gateway remains reachable, while the other nodes overwrite the keys.
        network.cut(self.node, *majority)
        self.write(majority[0], "after")
        for name, window in key_windows.items():
            self.browser.switch_to.window(window)
            self.expect_outdated()
            self.screenshot(f"partition-{name}")
        self.browser.switch_to.window(overview)
        self.wait_for_text("#state", "unhealthy")
        harness.wait_for(lambda: self.is_gray("#backup-tile") and self.is_gray("#placement"),
                         "the data of the isolated admin process to turn gray")
        self.screenshot("partition-overview")
        self.browser.switch_to.window(keyspaces)
        self.wait_for_text("#keyspaces", "Not updated since|unavailable shard")
        self.screenshot("partition-keyspaces")

        network.heal(self.node, *majority)
        for window in key_windows.values():
            self.browser.switch_to.window(window)
            self.expect_live("after")

        # The proxy's requests now hang, because their packets disappear.
        self.node.machine.set_connected(False)
        self.expect_outdated()
        self.wait_for_text("#state", "unreachable")
        self.screenshot("partition-unreachable")


if __name__ == "__main__":
    network.main()
