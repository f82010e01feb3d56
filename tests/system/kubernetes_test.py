"""Runs the pods in deploy/kubernetes with `podman kube play`, using their declared probes and
limits. kubelet.py emulates Kubernetes. Clients connect through the Service and retry with
idempotency keys."""

import contextlib
import json
import os
import pathlib
import re
import shutil
import time
import unittest

from leader_aware_test import LeaderAwareClient
from support import harness, kubelet, manifests, podman

SERVICE_NAME = f"norikv.{kubelet.NAMESPACE}.svc"


def setUpModule():
    if not manifests.has_kustomize():
        raise unittest.SkipTest("requires kubectl 1.27 or later")
    podman.set_up(["server"])


class ClientInCluster(LeaderAwareClient):
    """A client that resolves the Service name, as a client inside the cluster would."""

    def client_for(self, address):
        return super().client_for(address.replace(SERVICE_NAME, kubelet.SERVICE_ADDRESS))


def cgroup_value(pod, *files):
    """Returns the first number in whichever of `files` exists in the pod's cgroup. The file names
    differ between cgroup v1 and v2."""
    paths = [pathlib.Path(f"/proc/{pod.pid}/root/sys/fs/cgroup", file) for file in files]
    return int(next(path for path in paths if path.exists()).read_text("utf-8").split()[0])


def peak_mib(pod):
    status = pathlib.Path(f"/proc/{pod.pid}/status").read_text("utf-8")
    return int(re.search(r"VmHWM:\s+(\d+)", status)[1]) >> 10


class ProductionOverlay(podman.Test):
    OVERLAY = "production"

    def setUp(self):
        self.cluster = kubelet.Cluster(self.OVERLAY)
        self.addCleanup(self.cluster.close)
        self.cluster.config_map["data"].update(podman.SETTINGS)
        if not harness.LONG:
            self.cluster.config_map["data"]["NORIKV_SERVER_STOP_DELAY_MS"] = "1000"
        self.cluster.workloads["gateway"]["spec"]["replicas"] = 3
        podman.run("tag", "norikv-server", self.template("gateway")["image"])
        self.cluster.start()
        self.acknowledged = []
        self.client = ClientInCluster([f"{SERVICE_NAME}:7447"], podman.TOTAL_SHARDS,
                                      self.cluster.keys.root_channel)

    def template(self, role):
        return self.cluster.pod_spec(role)["containers"][0]

    def test_no_request_fails_and_nothing_is_killed(self):
        self.expect_as_declared()
        self.expect_secured(kubelet.SERVICE_ADDRESS)
        with podman.Load(self, "rolling update of all pods"):
            podman.concurrently(self.cluster.roll, harness.ROLES)
        self.assertEqual(set(self.client.leaders.values()), {f"{SERVICE_NAME}:7447"})
        self.lose_a_volume()
        self.hang_a_disk()
        with self.nothing_killed("full load"):
            self.full_load(podman.FAULT_SECONDS, value_bytes=256)
            # Large values fill all buffers and caches.
            if harness.LONG:
                self.full_load(podman.FAULT_SECONDS, value_bytes=65536)
        self.limit_cpu()
        self.expect_acknowledged_keys()

    def expect_as_declared(self):
        pods = self.cluster.pods_of()
        self.expect_confined(*(pod.container_name for pod in pods))
        for pod in pods:
            limit = cgroup_value(pod, "memory.max", "memory/memory.limit_in_bytes")
            self.assertEqual({"memory": f"{limit >> 20}Mi"}, pod.container["resources"]["limits"])
            for port in pod.declared_ports:
                sockets = podman.command(
                    "nsenter", "--net", f"--target={pod.pid}", "ss", "--listening", "--no-header",
                    f"--{port.get('protocol', 'TCP').lower()}", f"sport = {port['containerPort']}")
                self.assertNotEqual(sockets.stdout, "", f"{pod.name}: {port}")
            self.assertEqual(pod.get(**pod.liveness["httpGet"])[0], 200, pod.name)
        for monitor in manifests.build(self.OVERLAY, "ServiceMonitor"):
            endpoint, = monitor["spec"]["endpoints"]
            for pod in pods:
                scheme = next((rule["replacement"].upper() for rule in endpoint["relabelings"]
                               if rule.get("regex") == pod.role), "HTTP")
                self.assertIn("# TYPE ", pod.get(endpoint["port"], endpoint["path"],
                                                 scheme=scheme)[1], pod.name)

    def wait_healthy(self):
        gateway = self.cluster.pods_of("gateway")[0].container_name
        harness.wait_for(lambda: podman.run("exec", gateway, "norikvctl", "status",
                                            check=False).returncode == 0, "a healthy cluster")

    def lose_a_volume(self):
        """Wipes one pod's volume and stops another pod as soon as the first is ready. Every quorum
        then depends on the replicas that the wiped pod has received."""
        _, next_pod, wiped = self.cluster.pods_of("shardhost")
        with podman.Load(self, "one volume wiped, then another pod stopped") as load:
            wiped.delete()
            podman.run("volume", "rm", f"data-{wiped.name}")
            self.cluster.create("shardhost", 2).wait_ready()
            next_pod.delete()
            load.wait_for_service()
            with self.template_with_slow_disk():
                self.cluster.create("shardhost", 1).wait_ready()
            self.wait_healthy()

    @contextlib.contextmanager
    def template_with_slow_disk(self):
        """Preloads slow_disk.c into shardhosts that are created inside the `with` block. The file
        self.delay controls the delay."""
        directory = podman.STATE / "slow-disk"
        directory.mkdir()
        shutil.copy(harness.BUILD / "tests/system/libslow_disk.so", directory)
        self.delay = directory / "delay"
        self.delay.write_bytes(bytes(4))
        podman.command("chmod", "-R", "a+rX", directory)
        spec, container = self.cluster.pod_spec("shardhost"), self.template("shardhost")
        spec["volumes"].append({"name": "test", "hostPath": {"path": str(directory)}})
        container["volumeMounts"].append({"name": "test", "mountPath": "/test"})
        container["env"] += [{"name": "LD_PRELOAD", "value": "/test/libslow_disk.so"},
                             {"name": "NK_SLOW_DISK", "value": "/test/delay"}]
        yield
        del spec["volumes"][-1], container["volumeMounts"][-1], container["env"][-2:]

    def hang_a_disk(self):
        """Checks that the cluster stays available while a disk hangs. A write that waits for the
        disk may fail with OVERLOADED, which the client does not retry. degraded_node_test.py checks
        the impact on clients."""
        degraded = self.cluster.pods_of("shardhost")[1]
        self.assertIn("/test/delay", pathlib.Path(f"/proc/{degraded.pid}/maps").read_text("utf-8"))
        description = f"a disk hangs for {podman.FAULT_SECONDS} s"
        with self.nothing_killed(description), podman.Load(self, description,
                                                           may_fail=True) as load, \
                open(self.delay, "r+b") as delay:
            os.pwrite(delay.fileno(), b"\xff" * 4, 0)
            time.sleep(podman.FAULT_SECONDS)
            load.wait_for_service()
            self.assertEqual(degraded.get(**degraded.liveness["httpGet"])[0], 200)
            os.pwrite(delay.fileno(), bytes(4), 0)

    def limit_cpu(self):
        """Restarts all pods with a CPU limit, so that log replay also runs under the limit."""
        podman.concurrently(kubelet.Pod.delete, self.cluster.pods_of())
        for role in harness.ROLES:
            for resources in self.template(role)["resources"].values():
                resources["cpu"] = "250m"
        with self.nothing_killed("start and full load with a CPU limit of 250m"):
            self.cluster.start()
            for pod in self.cluster.pods_of():
                self.assertEqual(cgroup_value(pod, "cpu.max", "cpu/cpu.cfs_quota_us"), 25000)
            self.full_load(podman.FAULT_SECONDS, value_bytes=256)

    def full_load(self, seconds, value_bytes):
        """Generates load without pauses or retries. Some calls may be rejected due to overload."""
        targets = [word for pod in self.cluster.pods_of("gateway")
                   for word in ("--target", f"{pod.address}:{pod.ports['grpc']}")]
        result = json.loads(podman.command(
            harness.BUILD / "tests/bench/bench_load", *targets, "--connections", "6",
            "--callers", "256" if harness.LONG else "32", "--put-percent", "70", "--keys", "20000",
            "--value-bytes", str(value_bytes), "--warmup", "0", "--seconds", str(seconds),
            "--ca-file", self.cluster.keys.ca, "--token-file", self.cluster.keys.root_file,
            check=False).stdout)
        podman.report(f"{result['per_second']} requests/s of {value_bytes} bytes for {seconds} s, "
                      f"p99 {result['p99_ms']:.0f} ms, errors by gRPC code: {result['errors']}")
        self.assertGreater(result["requests"], 0)

    @contextlib.contextmanager
    def nothing_killed(self, description):
        """Checks that no pod is killed by a liveness probe or the OOM killer during the `with`
        block, and that the cluster is healthy afterward."""
        first = len(self.cluster.liveness_results)
        yield
        self.assertEqual(self.cluster.killed, [])
        for each in podman.inspect(*(pod.container_name for pod in self.cluster.pods_of())):
            self.assertTrue(each["State"]["Running"], f"{each['Name']}: {each['State']}")
        self.wait_healthy()
        probes = self.cluster.liveness_results[first:]
        peaks = ", ".join(f"{role} {max(map(peak_mib, self.cluster.pods_of(role)))}"
                          for role in harness.ROLES)
        podman.report(f"{description}: nothing killed, {probes.count(False)} of {len(probes)} "
                      f"liveness probes failed; peak MiB: {peaks}")


@harness.long_only("kubernetes-small")
class SmallOverlay(ProductionOverlay):
    OVERLAY = "small"


if __name__ == "__main__":
    podman.main()
