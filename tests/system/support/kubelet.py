"""Emulates the Kubernetes features that `podman kube play` lacks, for kubernetes_test.py.

  - The kubelet injects pod fields into the environment, runs probes and stops pods.
  - Controllers create and replace pods from StatefulSet and Deployment templates.
  - Secret volumes are backed by host directories.
  - A headless Service is an alias for its pods in podman's DNS. The other Service is an address
    that iptables translates to a ready pod, as kube-proxy does.

Containers are never restarted. The test fails wherever a real kubelet would restart a container."""

import copy
import itertools
import json
import pathlib
import re
import shutil
import threading

from support import harness, manifests, podman
from support.keys import Keys

NAMESPACE = "test"
NETWORK = "pods"
SUBNET = "10.244.0"
SERVICE_ADDRESS = "10.96.0.10"
SECRET_KEYS = re.findall(r'--from-file "\$2/([\w.]+)"',
                         (podman.DEPLOY / "kubernetes/make-secret").read_text("utf-8"))


class Pod:
    def __init__(self, cluster, workload, name):
        self.cluster, self.name = cluster, name
        # Addresses are never reused.
        self.address = f"{SUBNET}.{next(cluster.addresses)}"
        template = copy.deepcopy(workload["spec"]["template"])
        self.labels, self.spec = template["metadata"]["labels"], template["spec"]
        self.container, = self.spec["containers"]
        self.role = self.container["name"]
        self.container_name = f"{name}-{self.role}"
        # Remove the ports from the spec, because podman would publish them on the host.
        self.declared_ports = self.container.pop("ports")
        self.ports = {port["name"]: port["containerPort"] for port in self.declared_ports}
        # Remove the probes, because podman would implement them by running curl in the container.
        self.readiness = self.container.pop("readinessProbe")
        self.liveness = self.container.pop("livenessProbe")
        self.ready = False
        self.terminating = threading.Event()
        self._fill_environment()
        self._map_volumes(workload["spec"].get("volumeClaimTemplates", ()))
        self._play()
        self.probers = [threading.Thread(target=probe, daemon=True)
                        for probe in (self._probe_readiness, self._probe_liveness)]
        cluster.pods[name] = self
        for thread in self.probers:
            thread.start()

    def _fill_environment(self):
        fields = {"metadata.name": self.name, "metadata.namespace": NAMESPACE,
                  "status.podIP": self.address}
        known = {}
        for entry in self.container["env"]:
            if "valueFrom" in entry:
                entry["value"] = fields[entry.pop("valueFrom")["fieldRef"]["fieldPath"]]
            entry["value"] = re.sub(r"\$\((\w+)\)", lambda match: known[match[1]], entry["value"])
            known[entry["name"]] = entry["value"]

    def _map_volumes(self, claim_templates):
        """Maps the pod's volumes to types that podman supports. Podman 4.3 shares an emptyDir
        between all pods, so each emptyDir is replaced with a new claim."""
        volumes = self.spec.setdefault("volumes", [])
        for volume in volumes:
            if volume.pop("emptyDir", None) is not None:
                volume["persistentVolumeClaim"] = {"claimName": f"{volume['name']}-{self.address}"}
            if secret := volume.pop("secret", None):
                volume["hostPath"] = {"path": self._project(secret)}
        for name in (claim["metadata"]["name"] for claim in claim_templates):
            volumes.append({"name": name,
                            "persistentVolumeClaim": {"claimName": f"{name}-{self.name}"}})

    def _project(self, secret):
        directory = podman.STATE / f"secret-{self.address}"
        directory.mkdir()
        for item in secret.get("items", [{"key": key, "path": key} for key in SECRET_KEYS]):
            file = shutil.copy(self.cluster.keys.directory / item["key"], directory / item["path"])
            shutil.chown(file, group=self.spec["securityContext"]["fsGroup"])
            file.chmod(secret["defaultMode"])
        return str(directory)

    def _play(self):
        options = [f"ip={self.address}"] + [
            f"alias={service['metadata']['name']}" for service in self.cluster.services
            if service["spec"].get("publishNotReadyAddresses")
            and manifests.selects(service["spec"]["selector"], self.labels)]
        pod = {"apiVersion": "v1", "kind": "Pod", "spec": {**self.spec, "restartPolicy": "Never"},
               "metadata": {"name": self.name, "labels": self.labels}}
        with self.cluster.podman_lock:
            podman.run("kube", "play", "--network", f"{NETWORK}:{','.join(options)}", "-",
                       input=f"{json.dumps(self.cluster.config_map)}\n---\n{json.dumps(pod)}")
        self.pid = podman.inspect(self.container_name)[0]["State"]["Pid"]

    def get(self, port, path, timeout=harness.TIMEOUT_S, scheme="HTTP"):
        return podman.http_get(self.address, self.ports[port], path, timeout, scheme == "HTTPS")

    def _failures(self, probe):
        """Runs the probe once per period and yields the number of consecutive failures."""
        count = 0
        while not self.terminating.wait(probe["periodSeconds"]):
            status, _ = self.get(**probe["httpGet"], timeout=probe["timeoutSeconds"])
            count = 0 if status == 200 else count + 1
            yield count

    def _probe_readiness(self):
        for count in self._failures(self.readiness):
            ready = count == 0 or (self.ready and count < self.readiness["failureThreshold"])
            if ready != self.ready:
                self.ready = ready
                self.cluster.update_endpoints()

    def _probe_liveness(self):
        for count in self._failures(self.liveness):
            self.cluster.liveness_results.append(count == 0)
            if count == self.liveness["failureThreshold"]:
                self.cluster.killed.append(self.name)

    def wait_ready(self):
        def ready():
            assert pathlib.Path(f"/proc/{self.pid}").exists(), f"{self.name} has exited"
            return self.ready
        harness.wait_for(ready, f"{self.name} to be ready", 3 * harness.TIMEOUT_S)
        self.cluster.update_endpoints()

    def stop_probes(self):
        self.terminating.set()
        for thread in self.probers:
            thread.join()

    def delete(self):
        """Deletes the pod. It must still be running, and must exit with status 0 within its grace
        period."""
        self.stop_probes()
        self.cluster.update_endpoints()
        assert pathlib.Path(f"/proc/{self.pid}").exists(), f"{self.name} has exited"
        podman.run("stop", "--time", str(self.spec["terminationGracePeriodSeconds"]),
                   self.container_name)
        stopped, = podman.inspect(self.container_name)
        assert stopped["State"]["ExitCode"] == 0, f"{self.name}: {stopped['State']}"
        podman.save_logs(stopped)
        with self.cluster.podman_lock:
            podman.run("pod", "rm", "--force", self.name)
        del self.cluster.pods[self.name]


class Cluster:
    def __init__(self, overlay):
        self.config_map, = manifests.build(overlay, "ConfigMap")
        self.services = manifests.build(overlay, "Service")
        self.service, = (each for each in self.services if "clusterIP" not in each["spec"])
        self.workloads = {each["spec"]["template"]["spec"]["containers"][0]["name"]: each
                          for each in manifests.build(overlay, "StatefulSet", "Deployment")}
        self.keys = Keys(names=("127.0.0.1", SERVICE_ADDRESS,
                                *(f"{SUBNET}.{i}" for i in range(2, 99))))
        self.pods = {}
        # The names of the pods that a real kubelet would have killed.
        self.killed = []
        self.liveness_results = []
        self.addresses, self.suffixes = itertools.count(2), itertools.count()
        # Serializes changes to the podman network.
        self.podman_lock = threading.Lock()
        self.endpoints_lock = threading.Lock()
        podman.run("network", "create", "--subnet", f"{SUBNET}.0/24", NETWORK)
        podman.command("ip", "address", "add", SERVICE_ADDRESS, "dev", "lo")
        podman.command("iptables", "-t", "nat", "-N", "SERVICE")
        podman.command("iptables", "-t", "nat", "-A", "OUTPUT", "-d", SERVICE_ADDRESS,
                       "-j", "SERVICE")

    def close(self):
        podman.concurrently(Pod.stop_probes, self.pods_of())
        podman.remove_all()

    def pods_of(self, role=None):
        return [pod for _, pod in sorted(self.pods.copy().items()) if role in (None, pod.role)]

    def pod_spec(self, role):
        """Returns the role's pod template. Changes apply to pods that are created later."""
        return self.workloads[role]["spec"]["template"]["spec"]

    def update_endpoints(self):
        """Routes new connections to a random ready pod. Existing connections are unaffected."""
        with self.endpoints_lock:
            spec = self.service["spec"]
            ready = [pod for pod in self.pods_of() if pod.ready and not pod.terminating.is_set()
                     and manifests.selects(spec["selector"], pod.labels)]
            rules = [f"-A SERVICE -p tcp --dport {port['port']} "
                     f"-m statistic --mode random --probability {1 / (len(ready) - number)} "
                     f"-j DNAT --to-destination {pod.address}:{pod.ports[port['targetPort']]}"
                     for port in spec["ports"] for number, pod in enumerate(ready)]
            podman.command("iptables-restore", "--wait", "--noflush",
                           input="\n".join(["*nat", ":SERVICE - [0:0]", *rules, "COMMIT", ""]))

    def create(self, role, ordinal=None):
        workload = self.workloads[role]
        suffix = ordinal if workload["kind"] == "StatefulSet" else \
            f"5d8f7c9b64-{next(self.suffixes):05}"
        return Pod(self, workload, f"{workload['metadata']['name']}-{suffix}")

    def start(self):
        """Starts all pods. Gossip starts last, so that the seed name does not yet resolve when the
        other roles start."""
        for role in sorted(self.workloads, key=lambda role: role == "gossip"):
            workload = self.workloads[role]
            for ordinal in range(workload["spec"]["replicas"]):
                pod = self.create(role, ordinal)
                if workload["kind"] == "StatefulSet" and \
                        workload["spec"].get("podManagementPolicy") != "Parallel":
                    pod.wait_ready()
        for pod in self.pods_of():
            pod.wait_ready()

    def roll(self, role):
        """Performs a rolling update of the role's pods.

        A StatefulSet replaces one pod at a time and waits for it to become ready. A Deployment with
        up to three replicas starts the new pod first and does not wait for the old pod to exit."""
        if self.workloads[role]["kind"] == "StatefulSet":
            for ordinal, old in reversed(list(enumerate(self.pods_of(role)))):
                old.delete()
                self.create(role, ordinal).wait_ready()
            return

        def replaced():
            for old in self.pods_of(role):
                self.create(role).wait_ready()
                yield old
        podman.concurrently(Pod.delete, replaced())
