"""Runs kube-apiserver, and checks the objects and the watch events that it returns."""

import collections
import contextlib
import http.client
import itertools
import json
import re
import secrets
import socket
import subprocess
import threading
import time
import urllib.parse

from support import harness
from support.commands import command, report

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
EVENTS = "/api/v1/namespaces/default/events"
# The statuses with which the API server reports that its storage is unavailable.
UNAVAILABLE_STATUSES = (429, 500, 503, 504)
# The gRPC statuses that the failure of a member also causes with etcd.
TRANSIENT_CODES = {"Canceled", "DeadlineExceeded", "Unavailable"}


def config_map(name, text=""):
    return {"metadata": {"name": name}, "data": {"text": text}}


def event(name):
    return {"metadata": {"name": name}, "involvedObject": {"namespace": "default"}}


def version_of(item):
    """Returns the resource version of an object or a list, which is a revision of the storage."""
    return int(item["metadata"]["resourceVersion"])


def versions_of(items):
    return {item["metadata"]["name"]: version_of(item) for item in items}


def stored_versions(client, resource="configmaps"):
    """Returns the revisions of a resource's objects by name, as an etcd.Client reads them."""
    prefix = f"/registry/{resource}/default".encode()
    response = client.call("Range", key=prefix + b"/", range_end=prefix + b"0", keys_only=True)
    return {each.key.rpartition(b"/")[2].decode(): each.mod_revision for each in response.kvs}


def expect_same_versions(found, expected, description):
    """Compares two results of versions_of(), and reports only the objects that differ."""
    different = {name: (found.get(name), expected.get(name))
                 for name in sorted(found.keys() | expected.keys())
                 if found.get(name) != expected.get(name)}
    assert not different, f"{description}; (found, expected) versions: {different}"


class ApiServer:
    """A kube-apiserver, and a client that has all permissions. By default, the server listens only
    on the loopback interface."""

    def __init__(self, name, *flags):
        self.directory = harness.make_directory(name)
        self.log_path = self.directory / "kube-apiserver.txt"
        self.accounts_key = self.directory / "accounts.key"
        self.port = harness.free_port()
        self.token = secrets.token_hex(16)
        self.process = None
        command("openssl", "genrsa", "-out", self.accounts_key, "2048")
        (self.directory / "tokens.csv").write_text(f"{self.token},admin,admin,system:masters\n")
        self._flags = ("--bind-address", "127.0.0.1", "--secure-port", str(self.port),
                       "--cert-dir", "certs", "--token-auth-file", "tokens.csv",
                       "--service-cluster-ip-range", "10.96.0.0/24",
                       "--service-account-issuer", "local",
                       "--service-account-key-file", self.accounts_key,
                       "--service-account-signing-key-file", self.accounts_key, *flags)

    def start(self, *storage_flags):
        with open(self.log_path, "ab") as log:
            self.process = subprocess.Popen(
                harness.with_parent_death_signal("kube-apiserver", *self._flags, *storage_flags),
                cwd=self.directory, stdout=log, stderr=log)
        self.wait_ready()

    def wait_ready(self):
        def is_ready():
            assert self.process.poll() is None, f"kube-apiserver exited; see {self.log_path}"
            with contextlib.suppress(OSError):
                return all(self.request("GET", path)[0] == 200
                           for path in ("/readyz", "/api/v1/namespaces/default"))
            return False
        harness.wait_for(is_ready, f"kube-apiserver to be ready; {self.log_path}", interval_s=0.5)

    def stop(self):
        self.process.terminate()
        self.process.wait(harness.TIMEOUT_S)

    def kill(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def write_kubeconfig(self, path):
        path.write_text(json.dumps({
            "kind": "Config", "apiVersion": "v1", "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": {"server": f"https://127.0.0.1:{self.port}",
                                                   "insecure-skip-tls-verify": True}}],
            "users": [{"name": "u", "user": {"token": self.token}}]}))

    def send(self, method, path, body=None, **query):
        """Sends a request on a new connection, and returns the connection."""
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=harness.TIMEOUT_S,
                                                 context=harness.UNVERIFIED_TLS)
        try:
            connection.request(method, f"{path}?{urllib.parse.urlencode(query)}",
                               body and json.dumps(body), {"Authorization": f"Bearer {self.token}",
                                                           "Content-Type": "application/json"})
        except OSError:
            connection.close()
            raise
        return connection

    def request(self, method, path, body=None, **query):
        """Returns the status and the text of the response."""
        with contextlib.closing(self.send(method, path, body, **query)) as connection:
            response = connection.getresponse()
            return response.status, response.read().decode()

    def attempt(self, method, path, body=None, **query):
        """Returns the parsed response, or None if the storage is unavailable."""
        status, text = self.request(method, path, body, **query)
        assert status < 300 or status in UNAVAILABLE_STATUSES, f"{method} {path}: {text[:1000]}"
        return json.loads(text) if status < 300 else None

    def call(self, method, path, body=None, **query):
        """Returns the parsed response of a request that must succeed."""
        status, text = self.request(method, path, body, **query)
        assert status < 300, f"{method} {path}: {text[:1000]}"
        return json.loads(text)

    def first_list(self, path, **query):
        """Returns the first list that succeeds. Lists fail while the watch cache is filled."""
        return harness.wait_for(lambda: self.attempt("GET", path, **query), f"a list of {path}")

    def create_all(self, path, items):
        return harness.concurrently(lambda item: self.call("POST", path, item), items, 4)

    def series(self, name, **labels):
        """Returns the values of the metric's series that have the given labels, by label set. This
        can take 20 seconds while a node is down, because the server asks a random endpoint for the
        size of the storage."""
        lines = re.findall(rf"(?m)^{name}{{(.*)}} (.*)", self.request("GET", "/metrics")[1])
        return {found: float(value) for found, value in lines
                if all(f'{label}="{wanted}"' in found for label, wanted in labels.items())}

    def storage_lists(self, resource):
        """Returns how many pages and streams of the resource the server has read from storage."""
        counts = self.series("etcd_requests_total", resource=resource)
        return sum(count for labels, count in counts.items()
                   if re.search(r'operation="list(Stream)?"', labels))

    def cache_initializations(self):
        """Returns for each resource how often the server has filled its watch cache."""
        counts = self.series("apiserver_watch_cache_initializations_total")
        assert counts, "kube-apiserver has no watch cache"
        return counts

    def expect_only_transient_errors(self):
        """Checks the gRPC errors in the server's log."""
        lines = self.log_path.read_text("utf-8", "replace").splitlines()
        unexpected = [line for line in lines
                      if set(re.findall(r"rpc error: code = (\w+)", line)) - TRANSIENT_CODES]
        assert not unexpected, "\n".join((f"errors in {self.log_path}:", *unexpected[:10]))


class Watch:
    """Collects the events of one watch request, which is never repeated."""

    def __init__(self, server, path, version):
        self.events = []
        self._connection = server.send("GET", path, watch=1, resourceVersion=version,
                                       timeoutSeconds=3600)
        self._socket = self._connection.sock
        self._response = self._connection.getresponse()
        assert self._response.status == 200, self._response.read()
        self._socket.settimeout(None)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        with contextlib.suppress(OSError, http.client.HTTPException):
            for line in self._response:
                self.events.append(json.loads(line))

    def is_open(self):
        return self._reader.is_alive()

    def wait_for_version(self, version):
        def has_arrived():
            assert self.is_open(), f"the watch has ended; last event: {self.events[-1:]}"
            return any(each["type"] != "ERROR" and version_of(each["object"]) >= version
                       for each in self.events[-1:])
        harness.wait_for(has_arrived, f"the watch to receive version {version}")

    def close(self):
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._reader.join()
        self._connection.close()


class Workload:
    """Creates, updates and deletes ConfigMaps on several threads, and watches them.

    A failed request is not retried, and its object is never changed again. The events of an object
    must therefore be its acknowledged changes, followed at most by the one change that failed."""

    WRITERS = 4
    PAUSE_S = 0.02

    def __init__(self, case, server):
        self.server = server
        # The event type and the resource version of each acknowledged change, by object name. The
        # response to a deletion has no version.
        self._acknowledged = collections.defaultdict(list)
        # The event type of each failed request, by object name.
        self._failed = {}
        self._durations_s = [[] for _ in range(self.WRITERS)]
        self._errors = []
        self._stopping = threading.Event()

        self._initial = server.call("GET", CONFIG_MAPS)
        self._watch = Watch(server, CONFIG_MAPS, version_of(self._initial))
        case.addCleanup(self._watch.close)
        case.addCleanup(self._stopping.set)
        self._threads = [threading.Thread(target=self._write, args=(writer,), daemon=True)
                         for writer in range(self.WRITERS)]
        for thread in self._threads:
            thread.start()

    def _change(self, writer, name, kind, *request):
        """Sends one request, and returns its response, or None if it has failed."""
        time.sleep(self.PAUSE_S)
        started = time.monotonic()
        response = self.server.attempt(*request)
        if response is None:
            self._failed[name] = kind
        else:
            version = None if kind == "DELETED" else version_of(response)
            self._acknowledged[name].append((kind, version))
            self._durations_s[writer].append(time.monotonic() - started)
        return response

    def _write(self, writer):
        try:
            for number in itertools.takewhile(lambda _: not self._stopping.is_set(),
                                              itertools.count()):
                name = f"load-{writer}-{number}"
                path = f"{CONFIG_MAPS}/{name}"
                item = self._change(writer, name, "ADDED", "POST", CONFIG_MAPS, config_map(name))
                item = item and self._change(writer, name, "MODIFIED", "PUT", path,
                                             {**item, "data": {"text": "changed"}})
                if item and number % 2:
                    self._change(writer, name, "DELETED", "DELETE", path)
        except Exception as error:
            self._errors.append(error)

    def wait_for_progress(self):
        """Waits until 20 further requests of every writer have been acknowledged."""
        targets = [len(each) + 20 for each in self._durations_s]

        def has_progressed():
            assert not self._errors, self._errors
            assert self._watch.is_open(), f"the watch has ended: {self._watch.events[-1:]}"
            return all(len(each) >= target for each, target in zip(self._durations_s, targets))
        harness.wait_for(has_progressed, "the writes to continue")

    def _check_events(self, events):
        versions = [version_of(each["object"]) for each in events]
        for earlier, later in itertools.pairwise(versions):
            assert earlier < later, f"the watch received version {later} after {earlier}"
        received = collections.defaultdict(list)
        for each, version in zip(events, versions):
            received[each["object"]["metadata"]["name"]].append(
                (each["type"], None if each["type"] == "DELETED" else version))
        for name in received.keys() | self._acknowledged.keys():
            found, acknowledged = received[name], self._acknowledged[name]
            failed = self._failed.get(name)
            further = [kind for kind, _ in found[len(acknowledged):]]
            assert found[:len(acknowledged)] == acknowledged and further in ([], [failed]), \
                f"{name}: received {found}, acknowledged {acknowledged}, failed {failed}"

    def finish(self, client):
        """Stops the writers, and checks that the watch has received every acknowledged change once
        and in order. The events must add up to the server's list, and to the keys that the
        etcd.Client reads."""
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        assert not self._errors, self._errors
        last = version_of(self.server.call("POST", CONFIG_MAPS, config_map("last")))
        self._acknowledged["last"].append(("ADDED", last))
        self._watch.wait_for_version(last)
        events = list(self._watch.events)
        self._check_events(events)

        expected = versions_of(self._initial["items"])
        for each in events:
            expected.update(versions_of([each["object"]]))
            if each["type"] == "DELETED":
                del expected[each["object"]["metadata"]["name"]]
        expect_same_versions(versions_of(self.server.call("GET", CONFIG_MAPS)["items"]), expected,
                             "the list differs from the events")
        expect_same_versions(stored_versions(client), expected, "the keys differ from the events")
        report(f"{sum(map(len, self._acknowledged.values()))} changes were acknowledged and "
               f"{len(self._failed)} failed; the watch received {len(events)} events; the slowest "
               f"acknowledgment took {max(map(max, self._durations_s)):.1f} s")
