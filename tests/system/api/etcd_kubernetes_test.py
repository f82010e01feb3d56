"""Runs the one-machine Kubernetes cluster with three NoriKV nodes in place of etcd. The tests run
only in `tests/run long`."""

import base64
import os
import unittest

from support import apiserver, etcd, harness, keys, kubernetes, sharding
from support.apiserver import CONFIG_MAPS, EVENTS, version_of, versions_of
from support.cluster import Cluster
from support.kubernetes import command, report

# ConfigMaps and Secrets are limited to 1 MiB, but ControllerRevisions are not.
REVISIONS = "/apis/apps/v1/namespaces/default/controllerrevisions"


def random_text(size):
    return base64.b64encode(os.urandom(size)).decode()[:size]


@harness.long_only("etcd-kubernetes")
class ControlPlane(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        kubernetes.require()
        cls.cluster = Cluster(cls)
        endpoints = ",".join(f"http://{node.endpoint}" for node in cls.cluster.bootstrap())
        # With the default interval of five minutes, the tests would never cause a compaction.
        cls.storage_flags = ("--etcd-servers", endpoints, "--etcd-compaction-interval", "20s")
        cls.server = kubernetes.start(*cls.storage_flags)
        report("Kubernetes is ready")

    def tearDown(self):
        self.server.expect_only_transient_errors()

    def run_pods(self, count):
        """Scales the Deployment, and returns the process of each pod once all pods are ready."""
        command("kubectl", "scale", "deployment/pause", "--replicas", str(count))
        command("kubectl", "rollout", "status", "deployment/pause",
                "--timeout", f"{harness.TIMEOUT_S}s")
        pods = self.server.call("GET", "/api/v1/namespaces/default/pods")["items"]
        self.assertEqual(len(pods), count)
        return set(map(kubernetes.process_of, pods))

    def kill_each_node(self, workload):
        shard = sharding.shard_of(b"default", self.cluster.shards)
        for node in self.cluster.nodes:
            self.cluster.wait_ok_to_stop(node)
            self.cluster.wait_for_success("transfer", shard, node.node_id)
            node.kill()
            workload.wait_for_progress()
            self.cluster.start(node)
            workload.wait_for_progress()
            report(f"{node.node_id} was killed as the leader, and has restarted")

    def test_pods_objects_and_events_survive_the_loss_of_each_node(self):
        # The root certificate is the only ConfigMap that Kubernetes itself creates here.
        harness.wait_for(lambda: self.server.request(
            "GET", f"{CONFIG_MAPS}/kube-root-ca.crt")[0] == 200, "the root certificate")
        command("kubectl", "create", "deployment", "pause", "--image", kubernetes.PAUSE_IMAGE)
        processes = self.run_pods(3)
        report("three pods are running")

        initializations = self.server.cache_initializations()
        workload = apiserver.Workload(self, self.server)
        workload.wait_for_progress()
        self.kill_each_node(workload)
        client = etcd.Client(self, self.cluster.nodes[0].endpoint)
        harness.wait_for(lambda: keys.status_of(client.call, "Range", key=b"k", revision=2) ==
                         "OUT_OF_RANGE", "the API server to compact the history", interval_s=1)
        report("the API server has compacted the history")
        self.kill_each_node(workload)
        workload.finish(etcd.Client(self, self.cluster.nodes[0].endpoint))
        self.assertEqual(self.server.cache_initializations(), initializations)
        self.assertLess(processes, self.run_pods(5))
        report("the three pods are still running, and two more have started")

    def test_pages_of_1000_objects_form_one_snapshot(self):
        # The API server does not cache Events, so it reads every page from NoriKV.
        selector = {"labelSelector": "paged"}
        items = [apiserver.event(f"paged-{number:04}") for number in range(1000)]
        for item in items:
            item["metadata"]["labels"] = {"paged": ""}
        created = self.server.create_all(EVENTS, items)
        lists = self.server.storage_lists("events")

        pages = [self.server.call("GET", EVENTS, limit=100, **selector)]
        self.server.call("DELETE", f"{EVENTS}/paged-0500")
        self.server.call("PUT", f"{EVENTS}/paged-0600", {**created[600], "message": "changed"})
        while token := pages[-1]["metadata"].get("continue"):
            pages.append(self.server.call("GET", EVENTS, limit=100, **selector,
                                          **{"continue": token}))
        self.assertEqual([len(page["items"]) for page in pages if page["items"]], [100] * 10)
        self.assertEqual([pair for page in pages for pair in versions_of(page["items"]).items()],
                         list(versions_of(created).items()))
        self.assertEqual(len(set(map(version_of, pages))), 1)
        self.assertGreaterEqual(self.server.storage_lists("events"), lists + 10)
        report(f"listed 1,000 objects in {len(pages)} pages")

    def test_large_objects_and_resources_survive_a_restart(self):
        def create(name, size):
            return {"metadata": {"name": name}, "revision": 1, "data": {"text": random_text(size)}}

        def contents(items):
            return {item["metadata"]["name"]: (version_of(item), hash(item["data"]["text"]))
                    for item in items}

        item = create("large", 1_400_000)
        large = self.server.call("POST", REVISIONS, item)
        watch = apiserver.Watch(self.server, REVISIONS, version_of(large))
        self.addCleanup(watch.close)
        # NoriKV's event for this update contains both the old and the new value.
        large = self.server.call("PUT", f"{REVISIONS}/large", {**large, "revision": 2})
        watch.wait_for_version(version_of(large))
        for found in (watch.events[0]["object"], self.server.call("GET", f"{REVISIONS}/large")):
            self.assertTrue(found["data"] == item["data"], "the large object has changed")
        report("stored, updated and watched an object of 1.4 MB")

        created = [large, *self.server.create_all(
            REVISIONS, [create(f"small-{number}", 20_000) for number in range(1000)])]
        self.server.kill()
        self.server.start(*self.storage_flags)
        report("the API server has restarted with 21.4 MB in one resource")
        # The version 0 selects the watch cache, which the server has filled with a single read.
        for query in ({"resourceVersion": 0}, {}):
            self.assertEqual(contents(self.server.first_list(REVISIONS, **query)["items"]),
                             contents(created))
        self.assertEqual(self.server.storage_lists("controllerrevisions"), 1)

        # The cache can serve a consistent list only after NoriKV has answered a progress request.
        self.assertTrue(self.server.series(
            "apiserver_watch_cache_consistent_read_total", resource="controllerrevisions",
            success="true", fallback="false"))


if __name__ == "__main__":
    kubernetes.main()
