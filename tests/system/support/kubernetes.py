"""Runs a test program beside a one-machine Kubernetes cluster, in the namespaces that
prepare-kubernetes creates, and provides the images, the volumes and access to a Helm release."""

import atexit
import base64
import functools
import hashlib
import json
import os
import pathlib
import shutil
import subprocess
import sys
import threading
import time
import unittest

import yaml

from support import apiserver, commands, harness, manifests
from support.commands import report

# The image that the chart uses by default, and a second image for upgrades.
VERSION = yaml.safe_load((manifests.CHART / "Chart.yaml").read_text("utf-8"))["appVersion"]
NEXT_TAG = "next"
PAUSE_IMAGE = "localhost/pause:1"
NODE_ADDRESS = "10.244.0.1"
VOLUME_COUNT = 16
DEBIAN_PROGRAMS = ("catatonit", "containerd", "etcd", "iptables", "runc", "/usr/lib/cni/bridge")
KUBERNETES_PROGRAMS = ("coredns", "helm", "kube-apiserver", "kube-controller-manager", "kube-proxy",
                       "kube-scheduler", "kubectl", "kubelet")
# Moving the replicas of 1,024 shards can take several minutes.
TIMEOUT_S = 900

command = functools.partial(commands.command, timeout_s=TIMEOUT_S)

# Python warns if a Popen object is destroyed while its process is running.
_components = []


def _missing_requirement():
    """Returns why the cluster cannot run on this machine, or None if it can."""
    for programs, remedy in (
            (DEBIAN_PROGRAMS, "run deploy/install-deps kubernetes"),
            (KUBERNETES_PROGRAMS, 'see "Kubernetes" in tests/README.md')):
        if missing := [name for name in programs if shutil.which(name) is None]:
            return f"requires {', '.join(missing)}; {remedy}"
    if command("unshare", "--net", "--mount", "true", check=False).returncode != 0:
        return "requires root and permission to create namespaces"
    if " cgroup " not in pathlib.Path("/proc/mounts").read_text("utf-8"):
        return "requires cgroup v1; boot with systemd.unified_cgroup_hierarchy=0"
    return None


def _import_image(name, root, config):
    """Imports the files under `root` into containerd as an image with one layer."""
    directory = root.with_suffix(".image")
    directory.mkdir(exist_ok=True)
    layer = directory / "layer.tar"
    command("tar", "-C", root, "-cf", layer, ".")
    digest = hashlib.sha256(layer.read_bytes()).hexdigest()
    (directory / "config.json").write_text(json.dumps({
        "architecture": command("dpkg", "--print-architecture").stdout.strip(), "os": "linux",
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]}, "config": config}))
    (directory / "manifest.json").write_text(json.dumps(
        [{"Config": "config.json", "RepoTags": [name], "Layers": [layer.name]}]))
    archive = root.with_suffix(".tar")
    command("tar", "-C", directory, "-cf", archive, "config.json", "manifest.json", layer.name)
    command("ctr", "--namespace", "k8s.io", "images", "import", archive)


def _import_pause_image(work):
    (work / "pause").mkdir()
    shutil.copy(shutil.which("catatonit"), work / "pause/pause")
    _import_image(PAUSE_IMAGE, work / "pause", {"Entrypoint": ["/pause", "-P"], "User": "65535"})


def _import_server_images(work):
    command("cmake", "--install", harness.BUILD, "--prefix", "/usr", "--strip",
            env={**os.environ, "DESTDIR": str(work / "programs")})
    command(harness.SOURCE / "deploy/docker/collect", work / "programs", work / "files",
            work / "tools")
    for tag in (VERSION, NEXT_TAG):
        # The loader ignores data at the end of a program. tag_of_program() reads the last line.
        for program in (work / "files/usr/bin").iterdir():
            with program.open("ab") as file:
                file.write(f"\n{tag}".encode())
        _import_image(f"docker.io/library/norikv-server:{tag}", work / "files", {
            "Entrypoint": ["norikv-server"], "User": "10001:10001",
            "Env": ["PATH=/usr/bin", "NORIKV_DATA_DIR=/var/lib/norikv"]})


def _create_volumes(work):
    """Creates empty volumes. A volume is not reused after its claim has been deleted."""
    # With immediate binding, the scheduler can miss the binding of a claim, and then leaves the pod
    # pending for five minutes.
    objects = [{
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
        "metadata": {"name": "local",
                     "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}]
    for number in range(VOLUME_COUNT):
        path = work / f"volume{number}"
        path.mkdir()
        objects.append({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": path.name},
            "spec": {"capacity": {"storage": "200Gi"}, "accessModes": ["ReadWriteOnce"],
                     "storageClassName": "local", "local": {"path": str(path)},
                     "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                         {"key": "kubernetes.io/hostname", "operator": "Exists"}]}]}}}})
    command("kubectl", "create", "--filename", "-", input=yaml.safe_dump_all(objects))


def _preserve_logs():
    """Copies the logs of all containers to the work directory as they grow, because the kubelet
    deletes them together with the pod."""
    sources = {}
    while True:
        try:
            for path in pathlib.Path("/var/log/pods").glob("*/*/*.log"):
                if path not in sources:
                    sources[path] = path.open("rb")
            for path, source in sources.items():
                if text := source.read():
                    name = "_".join(path.parts[-3:])
                    with open(harness.work_directory() / name, "ab") as copy:
                        copy.write(text)
        except FileNotFoundError:
            # The kubelet has just deleted a pod, or the test has removed its work directory.
            pass
        time.sleep(0.5)


def require():
    """Returns the directory of the cluster, or skips the tests if main() could not prepare it."""
    if "K8S_WORK" not in os.environ:
        raise unittest.SkipTest(_missing_requirement())
    return pathlib.Path(os.environ["K8S_WORK"])


def _start_component(name, *flags):
    """Starts a program that runs until the PID namespace is destroyed."""
    harness.work_directory().mkdir(parents=True, exist_ok=True)
    with open(harness.work_directory() / f"{name}.txt", "wb") as log:
        _components.append(subprocess.Popen((name, *flags), cwd=require(), stdout=log, stderr=log))


def _wait_for_success(*words):
    harness.wait_for(lambda: command(*words, check=False).returncode == 0, " ".join(words),
                     interval_s=1)


def start(*storage_flags):
    """Starts Kubernetes, and returns its ApiServer, which uses the storage that the flags select.
    A test program can call this function only once."""
    work = require()
    _start_component("containerd", "--config", "containerd.toml")
    # The feature gate is enabled by default from Kubernetes 1.35.
    server = apiserver.ApiServer("apiserver", "--advertise-address", NODE_ADDRESS,
                                 "--bind-address", "0.0.0.0",
                                 "--kubelet-preferred-address-types", "InternalIP",
                                 "--feature-gates", "PodTopologyLabelsAdmission=true")
    server.start(*storage_flags)
    _components.append(server.process)
    server.write_kubeconfig(work / "kubeconfig")
    _wait_for_success("ctr", "version")
    _import_pause_image(work)

    kubeconfig = ("--kubeconfig", "kubeconfig")
    _start_component("kube-controller-manager", *kubeconfig, "--leader-elect=false",
                     "--flex-volume-plugin-dir", "plugins",
                     "--service-account-private-key-file", server.accounts_key)
    _start_component("kube-scheduler", *kubeconfig, "--leader-elect=false")
    _start_component("kubelet", *kubeconfig, "--config", "kubelet.yaml",
                     "--root-dir", work / "kubelet", "--node-ip", NODE_ADDRESS,
                     "--node-labels", "topology.kubernetes.io/zone=zone-a")
    _wait_for_success("kubectl", "wait", "--for", "condition=Ready", "node/machine",
                      "--timeout", "1s")
    _start_component("kube-proxy", *kubeconfig, "--conntrack-max-per-core", "0",
                     "--oom-score-adj", "0")
    _start_component("coredns")
    return server


@functools.cache
def set_up():
    """Starts Kubernetes on etcd, with the images and the volumes that the Helm chart needs."""
    work = require()
    _start_component("etcd", "--data-dir", "/var/lib/etcd")
    # The watch cache requires a newer etcd than Debian provides.
    start("--etcd-servers", "http://127.0.0.1:2379", "--watch-cache=false")
    threading.Thread(target=_preserve_logs, daemon=True).start()
    _import_server_images(work)
    _create_volumes(work)
    report("Kubernetes is ready")


class Release:
    """A release named "norikv" in its own namespace."""

    def __init__(self, namespace):
        self.namespace = namespace
        command("kubectl", "create", "namespace", namespace)
        self.kubectl("label", "namespace", namespace,
                     "pod-security.kubernetes.io/enforce=restricted")

    def kubectl(self, *words, **options):
        return command("kubectl", "--namespace", self.namespace, *words, **options)

    def helm(self, verb, *words, **options):
        return command("helm", verb, "--namespace", self.namespace, "norikv", *words, **options)

    def deploy(self, verb, *assignments, **options):
        """Installs or upgrades the release with additional values, and waits for its pods."""
        flags = [word for assignment in assignments for word in ("--set", assignment)]
        # The Kubernetes cluster has only one machine.
        base = "--reuse-values" if verb == "upgrade" else \
            "--set=shardhost.requireSeparateMachines=false"
        return self.helm(verb, manifests.CHART, "--wait", base, *flags, **options)

    def ctl(self, *words, **options):
        """Runs norikvctl in a gateway pod that is not terminating."""
        gateway = next(name for name, pod in self.pods("gateway").items()
                       if "deletionTimestamp" not in pod["metadata"])
        return self.kubectl("exec", gateway, "--", "norikvctl", *words, **options)

    def get(self, *words):
        return json.loads(self.kubectl("get", *words, "--output", "json").stdout)

    def pods(self, *roles):
        """Returns the pods of the given roles, or of all roles, by name."""
        selector = f"app.kubernetes.io/component in ({','.join(roles or harness.ROLES)})"
        return {pod["metadata"]["name"]: pod
                for pod in self.get("pods", "--selector", selector)["items"]}

    def secret(self, name, key):
        return base64.b64decode(self.get("secret", name)["data"][key]).decode()

    def service_address(self):
        return self.get("service", "norikv")["spec"]["clusterIP"]

    def evict(self, pod):
        """Requests an eviction, as `kubectl drain` does. Returns False if a disruption budget
        rejects it."""
        result = self.kubectl(
            "create", "--raw", f"/api/v1/namespaces/{self.namespace}/pods/{pod}/eviction",
            "--filename", "-", check=False, input=json.dumps(
                {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}))
        assert result.returncode == 0 or "TooManyRequests" in result.stderr, result.stderr
        return result.returncode == 0

    def describe(self):
        """Saves the state of the pods and the events in the work directory."""
        (harness.work_directory() / f"{self.namespace}.txt").write_text(
            self.kubectl("get", "pods,pvc,jobs,events", "--output", "wide").stdout, "utf-8")


def process_of(pod):
    """Returns the /proc directory of the main process of the pod's container."""
    container = pod["status"]["containerStatuses"][0]["containerID"].split("/")[-1]
    tasks = command("ctr", "--namespace", "k8s.io", "tasks", "list").stdout
    pid, = (line.split()[1] for line in tasks.splitlines() if line.startswith(container))
    return pathlib.Path("/proc", pid)


def tag_of_program(pod):
    """Returns the tag of the image from which the pod's running executable was loaded."""
    return (process_of(pod) / "exe").read_bytes().rpartition(b"\n")[2].decode()


def runs_hook(process):
    """Returns whether the shutdown hook is running in the container of the given process."""
    return command("pgrep", "--ns", process.name, "--nslist", "mnt", "--exact", "norikvctl",
                   check=False).returncode == 0


def main():
    """Runs harness.main(). A long run first enters the namespaces if the machine supports it."""
    if "K8S_WORK" in os.environ:
        # Use the outer process ID, because the IDs inside the namespace repeat in every run.
        harness.WORK /= f"kubernetes-{os.environ['NK_OUTER_PID']}"
        atexit.register(command, "rmdir", harness.WORK, check=False)
    elif harness.LONG and _missing_requirement() is None:
        script = pathlib.Path(__file__).with_name("prepare-kubernetes")
        os.execve(script, [script, sys.executable, "-B", *sys.argv],
                  {**os.environ, "NK_OUTER_PID": str(os.getpid())})
    harness.main()
