"""Provides etcd's own programs, and clients for the etcd API."""

import contextlib
import fcntl
import http.client
import json
import queue
import shutil
import subprocess
import tempfile
import threading

import grpc

from support import clients, commands, golang, harness

rpc = clients.stub_module("etcd.v3.rpc_pb2")
MODULES = (rpc, *(clients.stub_module(f"etcd.v3.{name}_pb2") for name in ("lock", "election")))

# The Debian releases that contain etcd 3.4.23 and 3.5.16.
RELEASES = {"3.4": "bookworm", "3.5": "trixie"}
STREAMS = ("Watch", "LeaseKeepAlive", "Observe")

# The fields of a request that select all keys.
ALL_KEYS = {"key": b"\0", "range_end": b"\0"}


def prefix(key):
    """Returns the fields of a request that select the keys that start with `key` and a slash."""
    return {"key": key + b"/", "range_end": key + b"0"}


def merge_pages(pages):
    """Returns the RangeResponse that the messages of a RangeStream add up to."""
    merged = rpc.RangeResponse()
    for page in pages:
        merged.MergeFrom(page.range_response)
    return merged


def fetch(version, *packages):
    """Returns a directory with the files of Debian's packages for a version of etcd. They are
    downloaded once into the build directory, because a system can install only one version."""
    target = harness.BUILD / "tests/system/etcd" / "_".join((version, *packages))
    target.parent.mkdir(parents=True, exist_ok=True)
    with open(target.parent / "lock", "wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not target.exists():
            staging = target.parent / "staging"
            shutil.rmtree(staging, ignore_errors=True)
            subprocess.run([harness.SOURCE / "tests/system/support/fetch-etcd", staging,
                            RELEASES[version], *packages], check=True)
            staging.rename(target)
    return target


def program(version, name):
    return fetch(version, "etcd-client", "etcd-server") / "usr/bin" / name


def _go_root():
    return fetch("3.5", "golang-1.24-go", "golang-etcd-server-dev").resolve()


def integration_tests():
    """Returns the directory with the sources of the integration tests of etcd 3.5."""
    return _go_root() / "usr/share/gocode/src/go.etcd.io/etcd/tests/integration"


def run_go(command, files, *arguments):
    """Runs a go command in that directory, where Debian's packages resolve all of etcd's imports.
    `files` maps the names of files to add or replace there to their real paths."""
    root = _go_root()
    with tempfile.NamedTemporaryFile("w") as overlay:
        json.dump({"Replace": {str(integration_tests() / name): str(path)
                               for name, path in files.items()}}, overlay)
        overlay.flush()
        golang.run(root / "usr/lib/go-1.24/bin/go", command, "-overlay", overlay.name, *arguments,
                   cwd=integration_tests(), GO111MODULE="off", CGO_ENABLED="0",
                   GOPATH=str(root / "usr/share/gocode"), GOROOT=str(root / "usr/lib/go-1.24"))


def start_cluster(case, name, *flags, size=3):
    """Starts members of etcd 3.5 until the end of the test `case`. Returns their addresses and
    their process IDs."""
    directory = harness.make_directory(name)
    addresses, peers = ([f"127.0.0.1:{harness.free_port()}" for _ in range(size)] for _ in range(2))
    members = ",".join(f"e{number}=http://{peer}" for number, peer in enumerate(peers))
    pids = []
    for number, (address, peer) in enumerate(zip(addresses, peers)):
        command = (program("3.5", "etcd"), f"--name=e{number}", *flags,
                   f"--data-dir={directory}/e{number}", f"--initial-cluster={members}",
                   f"--listen-client-urls=http://{address}", f"--listen-peer-urls=http://{peer}",
                   f"--advertise-client-urls=http://{address}",
                   f"--initial-advertise-peer-urls=http://{peer}")
        with open(directory / f"e{number}.txt", "wb") as log:
            process = subprocess.Popen(harness.with_parent_death_signal(*command), stdout=log,
                                       stderr=log)
        case.addCleanup(process.wait)
        case.addCleanup(process.kill)
        pids.append(process.pid)
    client = Client(case, addresses[0])
    clients.retry(lambda: client.call("Range", key=b"ready"))
    return addresses, pids


class Member:
    """A single member that a test can stop and restart. `directory` contains its programs, and is
    by default that of etcd 3.5. `data_dir` is by default a new directory."""

    def __init__(self, case, name, *flags, directory=None, data_dir=None):
        self.case = case
        self.programs = directory or program("3.5", "etcd").parent
        self.directory = harness.make_directory(name)
        self.data_dir = data_dir or self.directory / "data"
        self.address, peer = (f"127.0.0.1:{harness.free_port()}" for _ in range(2))
        self._flags = (*flags, f"--listen-client-urls=http://{self.address}",
                       f"--advertise-client-urls=http://{self.address}",
                       f"--listen-peer-urls=http://{peer}")
        self.start()

    def start(self):
        with open(self.directory / "etcd.txt", "ab") as log:
            self.process = subprocess.Popen(
                harness.with_parent_death_signal(self.programs / "etcd", *self._flags,
                                                 f"--data-dir={self.data_dir}"),
                stdout=log, stderr=log)
        self.case.addCleanup(self.process.wait)
        self.case.addCleanup(self.process.kill)
        self.client = Client(self.case, self.address)
        clients.retry(lambda: self.client.call("Range", key=b"ready"))

    def stop(self):
        self.client.channel.close()
        self.process.terminate()
        self.process.wait(harness.TIMEOUT_S)

    def save_snapshot(self):
        path = self.directory / "snapshot.db"
        commands.command(self.programs / "etcdctl", "--endpoints", self.address, "snapshot", "save",
                         path)
        return path


def start_server(case, name):
    """Starts a single member that does not sync its disk, and returns its address."""
    # The election timeout makes the minimum TTL one second, as it is in NoriKV.
    addresses, _ = start_cluster(case, name, "--unsafe-no-fsync", "--election-timeout=500",
                                 "--heartbeat-interval=50", size=1)
    return addresses[0]


class Client:
    """Calls etcd's methods by name. It is closed at the end of the test `case`."""

    def __init__(self, case, address, metadata=(), connect=clients.channel):
        self.case = case
        self.metadata = metadata
        self.timeout_s = harness.TIMEOUT_S
        self.channel = connect(address)
        case.addCleanup(self.channel.close)
        self._methods = {}
        for module, service in ((module, service) for module in MODULES
                                for service in module.DESCRIPTOR.services_by_name.values()):
            for method in service.methods:
                request, response = (getattr(module, each.name)
                                     for each in (method.input_type, method.output_type))
                make = self.channel.stream_stream if method.name in STREAMS else \
                    self.channel.unary_stream if method.name in ("RangeStream", "Snapshot") else \
                    self.channel.unary_unary
                self._methods[method.name] = request, make(
                    f"/{service.full_name}/{method.name}", request.SerializeToString,
                    response.FromString)

    def call(self, method, **fields):
        """Sends one request, also to a streaming method, and returns the first response. The
        responses of RangeStream are merged instead."""
        if method == "RangeStream":
            return merge_pages(self.stream_range(**fields))
        request, function = self._methods[method]
        if method in STREAMS:
            return next(function(iter([request(**fields)]), self.timeout_s, self.metadata))
        return function(request(**fields), self.timeout_s, self.metadata)

    def stream_range(self, **fields):
        """Starts a RangeStream, and returns the iterator of its messages."""
        request, function = self._methods["RangeStream"]
        return function(request(**fields), self.timeout_s, self.metadata)

    def stream_snapshot(self):
        """Starts a Snapshot, and returns the iterator of its messages."""
        request, function = self._methods["Snapshot"]
        return function(request(), self.timeout_s, self.metadata)

    def start(self, method, **fields):
        """Starts a unary call, and returns its future."""
        request, function = self._methods[method]
        return function.future(request(**fields), self.timeout_s, self.metadata)

    def open(self, method):
        stream = Stream(*self._methods[method], self.metadata)
        self.case.addCleanup(stream.close)
        return stream


class Stream:
    """A bidirectional call. A thread reads the responses once the first one has been requested."""

    def __init__(self, request, function, metadata):
        self._request = request
        self._requests = queue.Queue()
        self._responses = None
        self._call = function(iter(self._requests.get, None), None, metadata)

    def send(self, **fields):
        self._requests.put(self._request(**fields))

    def half_close(self):
        self._requests.put(None)

    def close(self):
        self._call.cancel()
        self.half_close()

    def _read(self):
        try:
            for response in self._call:
                self._responses.put(response)
            self._responses.put(None)
        except grpc.RpcError as error:
            self._responses.put(error)

    def receive(self, timeout_s=harness.TIMEOUT_S):
        """Returns the next response, or None at the end. Raises the call's error or queue.Empty."""
        if self._responses is None:
            self._responses = queue.Queue()
            threading.Thread(target=self._read, daemon=True).start()
        response = self._responses.get(timeout=timeout_s)
        if isinstance(response, grpc.RpcError):
            raise response
        return response

    def receive_events(self, count):
        events = []
        while len(events) < count:
            events += self.receive().events
        return events


class JsonClient:
    """Calls the JSON interface. A request is either bytes or an object to encode."""

    def __init__(self, case, address, headers=()):
        self.case = case
        self.address = address
        self.headers = dict(headers)

    def open(self, path, *requests, method="POST"):
        """Returns the HTTP response, whose body has not been read yet."""
        connection = self.case.enterContext(contextlib.closing(
            http.client.HTTPConnection(self.address, timeout=harness.TIMEOUT_S)))
        body = b"".join(each if isinstance(each, bytes) else json.dumps(each).encode()
                        for each in requests)
        connection.request(method, path, body, self.headers)
        response = connection.getresponse()
        response.disconnect = connection.close
        return response

    def call(self, path, *requests, method="POST"):
        """Returns the HTTP status, followed by each object of the body."""
        response = self.open(path, *requests, method=method)
        return [response.status, *map(json.loads, response.read().splitlines())]
