"""Tests deploy/prometheus and deploy/grafana against a real Prometheus server. Prometheus must
discover the whole cluster through one node, every alert must have a unit test, and every dashboard
query must return data.

In the long run, a full load on 1,024 shards must not cause any alert or election."""

import itertools
import json
import math
import re
import subprocess
import time
import unittest
import urllib.error
import urllib.parse
import urllib.request

import yaml

from support import harness, keyspace_usage
from support.cluster import Cluster
from support.keys import Keys, bearer, settings

PROMETHEUS = harness.SOURCE / "deploy/prometheus"
KEYSPACE_DASHBOARD = harness.SOURCE / "deploy/grafana/dashboards/keyspaces.json"
DASHBOARDS = sorted(set(KEYSPACE_DASHBOARD.parent.glob("*.json")) - {KEYSPACE_DASHBOARD})
LOAD_SECONDS = 900

# Dashboards and alerts written for other NoriKV server implementations depend on these series.
PUBLIC_SERIES = (
    'up{job="norikv"}', 'kv_requests_total{operation="put"}', 'kv_requests_total{status="error"}',
    'kv_request_duration_ms_bucket{operation="get",result="found"}',
    'kv_request_duration_ms_bucket{operation="put",le="64.0"}',
    'kv_request_duration_ms_bucket{le="128.0"}', "kv_request_duration_ms_sum",
    "kv_request_duration_ms_count", 'lsm_compaction_duration_ms_bucket{level="L0"}',
    "lsm_compaction_duration_ms_sum", "lsm_compaction_duration_ms_count", "lsm_memtable_size_bytes",
    'lsm_sstable_count{level="L0"}', "raft_leader_changes_total", 'raft_commit_index{shard_id="0"}',
    "raft_term", "swim_cluster_size", "swim_failed_members_total", "swim_gossip_latency_ms_bucket",
    "process_cpu_seconds_total", "process_resident_memory_bytes")


class Rules(unittest.TestCase):
    def test_every_alert_has_a_passing_rule_test(self):
        tests = sorted(PROMETHEUS.glob("alerts*_test.yml"))
        run = subprocess.run(["promtool", "test", "rules", *tests],
                             capture_output=True, text=True, check=False)
        self.assertEqual(run.returncode, 0, run.stdout + run.stderr)
        alerts = re.findall(r"- alert: (\w+)", (PROMETHEUS / "alerts.yml").read_text("utf-8"))
        tested = re.findall(r"alertname: (\w+)",
                            "".join(test.read_text("utf-8") for test in tests))
        self.assertEqual(set(alerts), set(tested))

    def test_the_rates_of_the_keyspace_dashboard_span_several_scrapes(self) -> None:
        """Grafana derives $__rate_interval from the data source unless a query has an interval."""
        _, job = yaml.safe_load((PROMETHEUS / "prometheus.yml").read_bytes())["scrape_configs"]
        panels = json.loads(KEYSPACE_DASHBOARD.read_bytes())["panels"]
        self.assertEqual({target.get("interval") for panel in panels for target in panel["targets"]
                          if "$__rate_interval" in target["expr"]}, {job["scrape_interval"]})

    def test_both_jobs_for_the_keyspaces_send_the_same_request(self) -> None:
        discovered, single = (yaml.safe_load((PROMETHEUS / name).read_bytes())["scrape_configs"][-1]
                              for name in ("prometheus.yml", "keyspaces.yml"))
        for field in ("job_name", "metrics_path", "scrape_interval", "scheme", "tls_config",
                      "authorization"):
            self.assertEqual(discovered[field], single[field])


class PrometheusTest(unittest.TestCase):
    def start(self, shards, interval):
        self.keys = Keys()
        target = harness.make_directory("backups")
        self.nodes = Cluster(self, *self.keys.tls, "--set", f"backup.target={target}",
                             shards=shards).start().nodes
        self.start_prometheus(interval)
        harness.wait_for(self.all_are_up, "Prometheus to find and scrape the three nodes")

    def start_prometheus(self, interval: str) -> None:
        """Starts Prometheus for self.nodes, with the configuration of the Compose files."""
        text = (PROMETHEUS / "prometheus.yml").read_text("utf-8")
        for name, node in zip(("norikv", "gateway0", "gateway1", "gateway2"),
                              itertools.cycle(self.nodes)):
            text = text.replace(f"//{name}:8080", f"//{node.http_address()}")
        text = re.sub(r"(scrape|evaluation)_interval: \w+", rf"\1_interval: {interval}", text)
        text = text.replace("[alerts.yml]", f"[{PROMETHEUS}/alerts.yml]")
        self.address = f"127.0.0.1:{harness.free_port()}"
        directory = harness.make_directory(f"prometheus-{type(self).__name__}")
        text = text.replace("/etc/norikv/secrets", str(self.keys.directory))
        (directory / "prometheus.yml").write_text(text, encoding="utf-8")
        with open(directory / "prometheus.txt", "wb") as log:
            process = subprocess.Popen(harness.with_parent_death_signal(
                "prometheus", f"--config.file={directory}/prometheus.yml",
                f"--storage.tsdb.path={directory}/data", f"--web.listen-address={self.address}"),
                stdout=log, stderr=log)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)

    def all_are_up(self):
        data = self.api("targets")
        return data and [target["health"] for target in data["activeTargets"]] == ["up"] * 6

    def api(self, path, **fields):
        """Calls the Prometheus HTTP API. Returns the data, or None if Prometheus is not ready
        yet."""
        try:
            with urllib.request.urlopen(f"http://{self.address}/api/v1/{path}?"
                                        f"{urllib.parse.urlencode(fields)}") as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            if error.code == 503:
                return None
            raise AssertionError(f"{fields}: {error.read().decode()}") from error
        except OSError:
            return None


class Scraping(PrometheusTest):
    def send_requests(self):
        """Sends puts, gets and deletes so that the request metrics have samples."""
        for number in range(20):
            node = self.nodes[number % len(self.nodes)]
            path = f"/kv/key{number}"
            node.http("gateway", "PUT", path, b"x")
            node.http("gateway", "GET", f"{path}?consistency=linearizable")
            node.http("gateway", "DELETE", path)

    def has_data(self, query):
        """Returns whether the query has a result. If not, sends requests for the next attempt."""
        data = self.api("query", query=query.replace("$__rate_interval", "30s"))
        if data and any(math.isfinite(float(row["value"][1])) for row in data["result"]):
            return True
        self.send_requests()
        return False

    @staticmethod
    def named_metrics():
        """Returns the metric names used in the alerts and in the monitoring guide."""
        alerts = "".join(re.findall(r"expr: (.*?)\n +\w+: ", (PROMETHEUS / "alerts.yml").read_text(
            "utf-8"), re.DOTALL))
        guide = (harness.SOURCE / "deploy/docs/how-to/monitor.md").read_text("utf-8")
        return (set(re.findall(r"\b(?:admin|backup|kv|norikv(?!_keyspace)|process|raft|shardhost"
                               r"|swim|tls)_\w+", alerts)) |
                set(re.findall(r"`([a-z]+_[a-z_]+)[`{]", guide)) - {"not_leader"})

    def test_dashboard_queries_and_documented_metrics_return_data(self):
        self.start(8, "1s")
        self.nodes[0].ctl("backup", "create", "--ca-file", self.keys.ca).check_returncode()
        queries = {target["expr"] for file in DASHBOARDS
                   for panel in json.loads(file.read_text("utf-8"))["panels"]
                   for target in panel["targets"]}
        self.assertGreater(len(queries), 30)
        for query in (*sorted(queries), *PUBLIC_SERIES):
            harness.wait_for(lambda query=query: self.has_data(query), f"data for {query}")
        known = {re.sub("_bucket$", "", name) for name in self.api("label/__name__/values")}
        self.assertLessEqual(self.named_metrics(), known)
        harness.wait_for(lambda: "unknown" not in self.rule_states(), "every rule to be evaluated")
        self.assertEqual(self.rule_states(), {"ok"})
        self.nodes[2].kill()
        harness.wait_for(self.has_down_alert, "an alert for the node that was killed")

    def rule_states(self):
        return {rule["health"] for group in self.api("rules")["groups"] for rule in group["rules"]}

    def has_down_alert(self):
        """Returns whether the alert for n2 is active. A pending alert counts, because the alert
        takes a minute to fire."""
        return any(alert["labels"]["alertname"] == "NorikvProcessDown" and
                   alert["annotations"]["summary"] == "n2 is not responding (all roles)"
                   for alert in self.api("alerts")["alerts"])


class Keyspaces(PrometheusTest):
    def test_dashboard_queries_return_data_and_alerts_name_the_keyspace(self) -> None:
        self.keys = Keys()
        cluster = Cluster(self, *settings(auth__metrics_token_file=self.keys.metrics_token_file),
                          size=1, shards=4, credentials=self.keys).start()
        node, = self.nodes = cluster.nodes
        token = keyspace_usage.add_tenant(cluster, "shop", quota="1KiB")
        self.start_prometheus("1s")

        def has_data(query: str) -> bool:
            node.http("gateway", "POST", "/v3/kv/put", '{"key": "aw=="}', bearer(token))
            data = self.api("query", query=query.replace("$__rate_interval", "30s").replace(
                "$keyspace", "shop"))
            return data and any(math.isfinite(float(row["value"][1])) for row in data["result"])
        for panel in json.loads(KEYSPACE_DASHBOARD.read_text("utf-8"))["panels"]:
            harness.wait_for(lambda panel=panel: has_data(panel["targets"][0]["expr"]),
                             f"data for {panel['title']}")
        for alert in ("NorikvKeyspaceOverQuota", "NorikvKeyspaceErrors"):
            harness.wait_for(lambda alert=alert: has_data(
                f'ALERTS{{alertname="{alert}",keyspace="shop"}}'), alert)
        known = {re.sub("_(bucket|sum|count)$", "", name)
                 for name in self.api("label/__name__/values")
                 if name.startswith("norikv_keyspace_")}
        manual = (harness.SOURCE / "deploy/docs/reference/usage.md").read_text("utf-8")
        self.assertEqual(set(re.findall(r"(?m)^\| `(norikv_\w+)`", manual)), known)


@harness.long_only("monitoring")
class FullLoad(PrometheusTest):
    def load(self, *words):
        targets = [word for node in self.nodes for word in ("--target", node.rpc_address)]
        return json.loads(subprocess.run(
            harness.with_parent_death_signal(harness.BUILD / "tests/bench/bench_load", *targets,
                                             *words,
                                             "--ca-file", self.keys.ca),
            capture_output=True, check=False).stdout)

    def leaders_are_stable(self):
        before = harness.elections(self.nodes)
        # Leader balancing runs once per second.
        time.sleep(3)
        return harness.elections(self.nodes) == before

    def test_full_load_causes_no_alerts_or_elections(self):
        self.start(1024, "5s")
        self.load("--fill")
        harness.wait_for(self.leaders_are_stable, "leader balancing to finish")
        before = harness.elections(self.nodes)
        result = self.load("--put-percent", "50", "--seconds", str(LOAD_SECONDS))
        elections = harness.elections(self.nodes) - before
        fired = self.api("query", query='max_over_time(ALERTS{alertstate="firing"}[1d])')["result"]
        print(f"{result}; {elections} elections, {len(fired)} alerts")
        self.assertFalse(result["errors"])
        self.assertEqual(elections, 0)
        self.assertEqual(fired, [])


if __name__ == "__main__":
    harness.main()
