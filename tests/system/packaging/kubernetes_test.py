"""Installs the Helm chart on a real Kubernetes cluster, and operates it while clients write through
the Service. The tests run only in `tests/run long`."""

import concurrent.futures
import contextlib
import functools
import http.client
import itertools
import json
import os
import re
import signal
import ssl
import sys
import threading
import time
import unittest

from support import harness, kubernetes, manifests
from support.kubernetes import report

sys.path.insert(0, str(harness.SOURCE / "proto/clients/python"))
# The package can be imported only after its directory has been added to the path.
import norikv_client  # noqa: E402

# The tests poll once per second, because each call of kubectl takes CPU time from the cluster.
wait_for = functools.partial(harness.wait_for, timeout_s=kubernetes.TIMEOUT_S, interval_s=1)


def is_ready(pod):
    return "deletionTimestamp" not in pod["metadata"] and any(
        each["type"] == "Ready" and each["status"] == "True"
        for each in pod["status"].get("conditions", ()))


def uids(pods):
    return {pod["metadata"]["uid"] for pod in pods.values()}


def send(connection, method, path, token, body=None):
    """Sends an HTTP request, and returns the status and the body of the response."""
    connection.request(method, path, body, {"Authorization": f"Bearer {token}"} if token else {})
    response = connection.getresponse()
    return response.status, response.read().decode()


class Load:
    """Writes new keys and increments counters through the Python client on several threads.

    Another thread sends HTTP puts on a persistent connection, with neither retries nor idempotency
    keys, because retries would conceal requests that fail during a graceful restart."""

    CALLERS = 3
    PAUSE_SECONDS = 0.05

    def __init__(self, test):
        self.test = test
        self.keys, self.failures = [], []
        self.increments = [0] * self.CALLERS
        self.slowest = 0
        self.stopping = threading.Event()
        self.stopping_http = threading.Event()
        self.pool = concurrent.futures.ThreadPoolExecutor(self.CALLERS + 1)
        self.threads = [self.pool.submit(self._call_client, i) for i in range(self.CALLERS)]
        self.threads.append(self.pool.submit(self._put_over_http))

    def _numbers(self, stopping):
        return itertools.takewhile(lambda _: not stopping.wait(self.PAUSE_SECONDS),
                                   itertools.count())

    def _record_failure(self, key, error):
        self.failures.append(f"{time.strftime('%T')} {key}: {error}")

    def _call_client(self, caller):
        for number in self._numbers(self.stopping):
            key, started = f"load/{caller}-{number}", time.monotonic()
            try:
                self.test.client.put(key, key)
                self.keys.append(key)
                self.test.client.increment(f"counter/{caller}")
                self.increments[caller] += 1
            except norikv_client.Error as error:
                self._record_failure(key, error)
            self.slowest = max(self.slowest, time.monotonic() - started)

    def _put_over_http(self):
        with contextlib.closing(self.test.http_connection()) as connection:
            for number in self._numbers(self.stopping_http):
                key = f"load/http-{number}"
                try:
                    status, body = send(connection, "PUT", f"/kv/{key}", self.test.token, key)
                except (OSError, http.client.HTTPException) as error:
                    status, body = None, repr(error)
                    connection.close()
                if status == 200:
                    self.keys.append(key)
                else:
                    self._record_failure(key, f"{status} {body}")

    def wait_for_progress(self):
        """Waits until each caller has completed 20 more rounds, or a call has failed."""
        before = list(self.increments)
        harness.wait_for(lambda: self.failures or all(
            now >= then + 20 for now, then in zip(self.increments, before)), "writes to succeed")

    @contextlib.contextmanager
    def during(self, description):
        """Checks that no call fails during the `with` block."""
        started, first, self.slowest = time.monotonic(), len(self.keys), 0
        yield
        self.wait_for_progress()
        report(f"{description}: {time.monotonic() - started:.0f} s, {len(self.keys) - first} puts, "
               f"{len(self.failures)} failed calls, slowest round {self.slowest:.1f} s")
        self.test.assertEqual(self.failures, [])

    def stop_http(self):
        """Stops the HTTP puts. Without an idempotency key, a put can fail if its leader crashes."""
        self.stopping_http.set()
        self.threads[-1].result()

    def stop(self):
        self.stopping.set()
        self.stop_http()
        for thread in self.threads:
            thread.result()

    def stop_and_verify(self):
        """Checks that every acknowledged write was applied, and each increment exactly once."""
        self.stop()
        client = self.test.client
        self.test.assertEqual(self.failures, [])
        stored = {entry.key.decode(): entry.value.decode() for entry in client.scan("load/")}
        self.test.assertEqual([key for key in self.keys if stored.get(key) != key], [])
        self.test.assertEqual([int(entry.value) for entry in client.scan("counter/")],
                              self.increments)
        report(f"verified {len(self.keys)} keys and {sum(self.increments)} increments")


class ReleaseTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        kubernetes.set_up()

    def setUp(self):
        self.release = kubernetes.Release(type(self).__name__.lower())
        self.addCleanup(self.release.describe)
        self.address = self.client = self.tls = self.token = None

    def connect(self, ca_file=None, token=None):
        self.address, self.token = self.release.service_address(), token
        client_tls = None
        if ca_file is not None:
            self.tls = ssl.create_default_context(cafile=ca_file)
            # The test dials IP addresses. The Python client verifies the name of the Service.
            self.tls.check_hostname = False
            client_tls = norikv_client.TLS(ca_file,
                                           server_name=f"norikv.{self.release.namespace}.svc")
        self.client = self.enterContext(
            norikv_client.Client(f"{self.address}:7447", tls=client_tls, token=token))

    def http_connection(self, pod=None):
        """Returns a connection to the Service or to a pod."""
        address = pod["status"]["podIP"] if pod else self.address
        if self.tls and (not pod or pod["spec"]["containers"][0]["name"] == "gateway"):
            return http.client.HTTPSConnection(address, 8080, timeout=30, context=self.tls)
        return http.client.HTTPConnection(address, 8080, timeout=30)

    def get(self, path, token=None, pod=None):
        with contextlib.closing(self.http_connection(pod)) as connection:
            return send(connection, "GET", path, token)

    def start_load(self):
        load = Load(self)
        self.addCleanup(load.stop)
        return load

    def wait_until_healthy(self):
        wait_for(lambda: all(map(is_ready, self.release.pods().values())), "all pods to be ready")
        wait_for(lambda: self.release.ctl("status", check=False).returncode == 0,
                 "a healthy cluster")

    def wait_until_replaced(self, name, old_pods):
        def is_replaced():
            pod = self.release.pods("shardhost").get(name)
            return pod and pod["metadata"]["uid"] not in uids(old_pods) and is_ready(pod)
        wait_for(is_replaced, f"a new pod {name} to be ready")

    def wait_until_balanced(self, node_count):
        """Waits until the replicas are spread over `node_count` nodes, and returns the nodes."""
        def balanced_nodes():
            plan = self.release.ctl("placement", "plan", "--wait", "--json").stdout
            nodes = json.loads(plan)["nodes"]
            return nodes if len(nodes) == node_count else None
        nodes = wait_for(balanced_nodes, f"{node_count} nodes")
        counts = [node["replica_count"] for node in nodes]
        self.assertGreater(min(counts), 0.9 * max(counts))
        return nodes

    def expect_rejected(self, message, verb, *assignments):
        result = self.release.deploy(verb, *assignments, check=False)
        self.assertNotEqual(result.returncode, 0, assignments)
        self.assertIn(message, result.stderr)

    def expect_eviction_to_wait(self, name, rounds):
        """Evicts a shardhost, and checks once per second that its shutdown hook is still running
        and that it is still ready. A shardhost reports "stopping" once it has received SIGTERM."""
        pod = self.release.pods("shardhost")[name]
        process = kubernetes.process_of(pod)
        wait_for(lambda: self.release.evict(name), "the eviction to be allowed")
        harness.wait_for(lambda: kubernetes.runs_hook(process), "the shutdown hook to start")
        for _ in range(rounds):
            time.sleep(1)
            self.assertTrue(kubernetes.runs_hook(process), "the shutdown hook has exited")
            self.assertEqual(self.get("/readyz", pod=pod)[0], 200)

    def uninstall(self):
        """Checks that the pods do not wait for shardhost.stopTimeoutSeconds, which is 900."""
        started = time.monotonic()
        self.release.helm("uninstall", "--wait")
        wait_for(lambda: not self.release.pods(), "the pods to be deleted", timeout_s=180)
        report(f"uninstalled after {time.monotonic() - started:.0f} s")

    def expect_no_restarts(self):
        """Checks that no container has crashed, exceeded its memory limit or failed its probe.
        Call it before replacing pods, because a new pod starts with a restart count of zero."""
        for name, pod in self.release.pods().items():
            self.assertEqual(pod["status"]["containerStatuses"][0]["restartCount"], 0, name)


@harness.long_only("kubernetes")
class DefaultValues(ReleaseTest):
    def test_no_call_fails_and_no_write_is_lost(self):
        self.install()
        self.expect_secured()
        self.expect_confined()
        for section in ("auth", "tls"):
            self.expect_rejected("which Helm would delete", "upgrade",
                                 f"{section}.existingSecret=norikv-{section}")
        load = self.start_load()
        with load.during("scale from three to five"):
            self.scale_up()
        with load.during("scale from five to three"):
            self.scale_down()
        with load.during("upgrade that changes a setting"):
            self.upgrade_all_pods("settings.limits.max_staleness_ms=2000")
            self.assertRegex(self.get("/settings", self.token)[1],
                             r"max_staleness_ms\W+2000")
        with load.during("image upgrade with a new certificate"):
            certificate = self.release.secret("norikv-tls", "tls.crt")
            self.release.kubectl("delete", "secret", "norikv-tls")
            self.assertEqual(self.running_tags(), {kubernetes.VERSION})
            self.upgrade_all_pods(f"image.tag={kubernetes.NEXT_TAG}")
            self.assertNotEqual(self.release.secret("norikv-tls", "tls.crt"), certificate)
            self.assertEqual(self.running_tags(), {kubernetes.NEXT_TAG})
        with load.during("evictions"):
            self.evict_each_role()
        load.stop_http()
        with load.during("loss of a volume"):
            self.lose_a_volume()
        load.stop_and_verify()
        self.expect_no_restarts()
        self.release.helm("test")

    def install(self):
        started = time.monotonic()
        self.release.deploy("install")
        self.release.helm("test")
        elapsed = time.monotonic() - started
        report(f"installed, and helm test found the cluster healthy, after {elapsed:.0f} s")
        self.assertLess(elapsed, 60)
        ca_file = harness.make_directory("secrets") / "ca.crt"
        ca_file.write_text(self.release.secret("norikv-tls", "ca.crt"))
        self.connect(ca_file, self.release.secret("norikv-auth", "admin.token"))

    def expect_secured(self):
        self.assertEqual(self.get("/kv/key")[0], 401)
        with contextlib.closing(
                http.client.HTTPConnection(self.address, 8080, timeout=30)) as connection:
            connection.request("GET", "/kv/key")
            response = connection.getresponse()
            self.assertEqual(response.status, 400)
            self.assertIn(b"this port requires TLS", response.read())
        token = self.release.secret("norikv-auth", "metrics.token")
        self.assertEqual(self.get("/kv/key", token)[0], 401)
        for name, pod in self.release.pods().items():
            self.assertEqual(self.get("/metrics", pod=pod)[0], 401, name)
            status, metrics = self.get("/metrics", token, pod=pod)
            self.assertEqual(status, 200, name)
            self.assertEqual(set(re.findall(r"(?m)^norikv_insecure_listener{.*} (\d)$", metrics)),
                             {"0"}, name)

    def expect_confined(self):
        for name, pod in self.release.pods().items():
            process = kubernetes.process_of(pod)
            status = (process / "status").read_text("utf-8")
            for line in (r"Uid:(\t10001){4}", r"CapBnd:\t0+", r"NoNewPrivs:\t1"):
                self.assertRegex(status, f"(?m)^{line}$", name)
            self.assertRegex((process / "mountinfo").read_text("utf-8"),
                             r"(?m)^\S+ \S+ \S+ \S+ / ro\b", name)
            for port in pod["spec"]["containers"][0]["ports"]:
                sockets = kubernetes.command(
                    "nsenter", "--net", f"--target={process.name}", "ss", "--listening",
                    "--no-header", f"--{port['protocol'].lower()}",
                    f"sport = {port['containerPort']}")
                self.assertNotEqual(sockets.stdout, "", f"{name}: {port}")

    def scale_up(self):
        before = self.release.pods()
        self.release.deploy("upgrade", "shardhost.replicas=5")
        self.wait_until_balanced(5)
        self.assertLess(uids(before), uids(self.release.pods()), "scaling must not restart a pod")

    def scale_down(self):
        """Follows "Remove shardhosts" in the manual, after checking that it cannot be skipped."""
        before = self.release.pods()
        surplus = ("norikv-shardhost-3", "norikv-shardhost-4")
        # The upgrade omits the earlier value, and revision 1 has three shardhosts.
        for words in (("upgrade", manifests.CHART, "--reset-values"), ("rollback", "1")):
            result = self.release.helm(*words, check=False)
            self.assertNotEqual(result.returncode, 0, words)
            for name in surplus:
                self.assertIn(f"norikvctl decommission {name}", result.stdout + result.stderr)
            stateful_set = self.release.get("statefulset", "norikv-shardhost")
            self.assertEqual(stateful_set["spec"]["replicas"], 5)
        # Helm leaves a rejected rollback pending until another rollback succeeds.
        self.release.helm("rollback", "2")
        self.assertEqual(uids(self.release.pods()), uids(before))
        self.release.ctl("decommission", "--no-wait", surplus[1])
        for name in surplus:
            self.release.ctl("decommission", name)
        self.release.deploy("upgrade", "shardhost.replicas=3")
        self.release.kubectl("delete", "pvc", *(f"data-{name}" for name in surplus))
        self.wait_until_healthy()
        self.wait_until_balanced(3)

    def upgrade_all_pods(self, assignment):
        self.expect_no_restarts()
        before = self.release.pods()
        self.release.deploy("upgrade", assignment)
        self.wait_until_healthy()
        self.assertEqual(uids(before) & uids(self.release.pods()), set())

    def running_tags(self):
        return {kubernetes.tag_of_program(pod) for pod in self.release.pods().values()}

    def evict_each_role(self):
        """Evicts one pod of each role at the same time, as the drain of a machine does."""
        self.expect_no_restarts()
        before = self.release.pods()
        self.assertTrue(self.release.evict("norikv-shardhost-0"))
        self.assertFalse(self.release.evict("norikv-shardhost-1"))
        for role in ("gossip", "gateway", "admin"):
            self.assertTrue(self.release.evict(next(name for name in before if role in name)))
        self.wait_until_replaced("norikv-shardhost-0", before)
        self.wait_until_healthy()
        self.assertEqual(len(uids(before) - uids(self.release.pods())), 4)

    def lose_a_volume(self):
        """Destroys the volume of one pod without a graceful shutdown, and evicts another pod as
        soon as the disruption budget allows it. Every quorum then depends on the replicas that the
        new volume has received."""
        self.expect_no_restarts()
        before = self.release.pods()
        claim = "data-norikv-shardhost-2"
        volume = self.release.get("pvc", claim)["spec"]["volumeName"]
        harness.pause(int(kubernetes.process_of(before["norikv-shardhost-2"]).name))
        path = self.release.get("pv", volume)["spec"]["local"]["path"]
        kubernetes.command("find", path, "-mindepth", "1", "-delete")
        self.release.kubectl("delete", "pvc", claim, "--wait=false")
        self.release.kubectl("delete", "pod", "norikv-shardhost-2", "--now")
        wait_for(lambda: self.release.evict("norikv-shardhost-1"), "the eviction to be allowed")
        self.assertNotEqual(self.release.get("pvc", claim)["spec"]["volumeName"], volume)
        self.wait_until_replaced("norikv-shardhost-1", before)
        self.wait_until_healthy()


@harness.long_only("kubernetes-options")
class Options(ReleaseTest):
    def test_options_take_effect(self):
        self.release.deploy("install", "plaintext=true", "zones.enabled=true",
                            "shardhost.replicas=4", "settings.cluster.total_shards=64",
                            "backup.volume.enabled=true", "backup.schedule=@every 1m")
        self.connect()
        self.assertEqual({node["zone"] for node in self.wait_until_balanced(4)}, {"zone-a"})
        self.release.helm("test")
        load = self.start_load()
        with load.during("eviction from an under-replicated cluster"):
            self.evict_while_under_replicated()
        load.stop_and_verify()
        self.expect_no_restarts()
        self.expect_scheduled_backup()
        self.use_existing_secrets()
        self.fill_all_buffers()
        self.uninstall()
        self.assertEqual(len(self.release.get("pvc")["items"]), 5, "the volumes must be retained")

    def evict_while_under_replicated(self):
        """Bypasses Helm to delete a shardhost that has replicas. All remaining pods are ready, so
        only the shutdown hook prevents an eviction from making shards unavailable."""
        self.release.kubectl("scale", "statefulset/norikv-shardhost", "--replicas", "3")
        self.release.kubectl("wait", "--for", "delete", "pod/norikv-shardhost-3")
        before = self.release.pods("shardhost")
        self.assertTrue(all(map(is_ready, before.values())))
        self.expect_eviction_to_wait("norikv-shardhost-0", rounds=10)
        check = self.release.ctl("ok-to-stop", "norikv-shardhost-0", check=False)
        self.assertEqual(check.returncode, 1, check.stdout + check.stderr)
        self.release.kubectl("scale", "statefulset/norikv-shardhost", "--replicas", "4")
        self.wait_until_replaced("norikv-shardhost-0", before)
        self.wait_until_healthy()

    def expect_scheduled_backup(self):
        def backups():
            return json.loads(self.release.ctl("backup", "list", "--json").stdout).get("backups")
        backup = wait_for(backups, "a scheduled backup")[0]
        self.release.kubectl("delete", "pod", *self.release.pods("admin"))
        self.wait_until_healthy()
        self.release.ctl("backup", "verify", backup["id"])
        report("a scheduled backup survived the replacement of the admin pod")

    def use_existing_secrets(self):
        """Reinstalls the release on its retained volumes, with secrets from make-secrets."""
        self.client.put("kept", "value")
        self.uninstall()
        self.expect_rejected("data-norikv-shardhost-3 belongs to a cluster", "install")
        files = harness.make_directory("secrets")
        kubernetes.command(harness.SOURCE / "deploy/make-secrets", files,
                           f"norikv.{self.release.namespace}.svc", "127.0.0.1")
        self.release.kubectl(
            "create", "secret", "generic", "own-auth", f"--from-file={files}/cluster.secret",
            f"--from-file={files}/admin.token", f"--from-literal=metrics.token={'5' * 64}")
        self.release.kubectl(
            "create", "secret", "generic", "own-tls", f"--from-file=ca.crt={files}/ca.pem",
            f"--from-file=tls.crt={files}/server.pem", f"--from-file=tls.key={files}/server.key")
        self.release.deploy("install", "auth.existingSecret=own-auth", "tls.existingSecret=own-tls",
                            "shardhost.replicas=4", "settings.cluster.total_shards=64")
        self.wait_until_healthy()
        self.release.helm("test")
        self.connect(files / "ca.pem", (files / "admin.token").read_text("utf-8").strip())
        self.assertEqual(self.client.get("kept").value, b"value")
        report("reinstalled with existing secrets")

    def fill_all_buffers(self):
        """Checks that the processes stay within the default memory limits."""
        # Exit status 1 means that some requests were rejected, which is expected under overload.
        result = self.release.ctl(
            "bench", "--addr", f"norikv.{self.release.namespace}.svc:7447", "--keys", "4000",
            "--value-bytes", "65536", "--callers", "128", "--duration", "20s", "--json", "a",
            check=False)
        self.assertIn(result.returncode, (0, 1), result.stderr)
        served = {name: summary["requests"] * 65536 >> 20
                  for name, summary in json.loads(result.stdout)["operations"].items()}
        report(f"MiB served under full load: {served}")
        # The load must be large enough to grow the block cache and the write buffers.
        self.assertGreater(min(served["get"], served["put"]), 64)
        self.wait_until_healthy()
        peaks = {name: int(re.search(r"VmHWM:\s+(\d+)", status)[1]) >> 10
                 for name, pod in self.release.pods("shardhost", "gateway").items()
                 for status in [(kubernetes.process_of(pod) / "status").read_text("utf-8")]}
        report(f"peak memory in MiB under full load: {peaks}")
        for name in self.release.pods("shardhost"):
            self.assertGreater(peaks[name], 2 * 64, f"the buffers of {name} were not filled")
        self.expect_no_restarts()


@harness.long_only("kubernetes-outages")
class Outages(ReleaseTest):
    def test_missing_information_permits_nothing(self):
        self.release.deploy("install", "plaintext=true", "settings.cluster.total_shards=64")
        self.connect()
        self.client.put("kept", "value")
        self.add_shardhosts_while_the_cluster_is_offline()
        self.assertEqual(self.client.get("kept").value, b"value")
        self.evict_while_no_gateway_runs()

    def evict_while_no_gateway_runs(self):
        """Observes the shutdown hook for longer than the 15-second timeout of a single check."""
        before = self.release.pods("shardhost")
        self.release.kubectl("scale", "deployment/norikv-gateway", "--replicas", "0")
        wait_for(lambda: not self.release.pods("gateway"), "the gateways to be deleted")
        self.expect_eviction_to_wait("norikv-shardhost-0", rounds=20)
        self.release.kubectl("scale", "deployment/norikv-gateway", "--replicas", "2")
        self.wait_until_replaced("norikv-shardhost-0", before)
        report("an evicted shardhost waited until a gateway had responded")

    def add_shardhosts_while_the_cluster_is_offline(self):
        """Starts three empty shardhosts when no running process has a record of the cluster."""
        paused = [int(kubernetes.process_of(pod).name)
                  for pod in self.release.pods("shardhost", "gateway", "admin").values()]
        for pid in paused:
            harness.pause(pid)
        self.release.kubectl("scale", "statefulset/norikv-gossip", "--replicas", "0")
        wait_for(lambda: not self.release.pods("gossip"), "the gossip pods to be deleted")
        self.release.kubectl("scale", "statefulset/norikv-gossip", "--replicas", "3")
        self.release.helm("upgrade", manifests.CHART, "--reuse-values",
                          "--set", "shardhost.replicas=6")
        added = [f"norikv-shardhost-{ordinal}" for ordinal in (3, 4, 5)]

        def have_found_each_other():
            pod = self.release.pods("shardhost").get(added[0])
            if not pod or "podIP" not in pod["status"]:
                return False
            try:
                status, body = self.get("/readyz", pod=pod)
            except ConnectionError:
                return False
            self.assertNotEqual(status, 200, "the empty shardhosts bootstrapped a second cluster")
            return all(name in body for name in added) and "missing: 3 of the stores" in body
        wait_for(have_found_each_other, "the empty shardhosts to wait for the other three",
                 timeout_s=harness.TIMEOUT_S)
        for pid in paused:
            os.kill(pid, signal.SIGCONT)
        self.wait_until_healthy()
        self.wait_until_balanced(6)
        report("three empty shardhosts waited for the offline cluster, and joined it")


if __name__ == "__main__":
    kubernetes.main()
