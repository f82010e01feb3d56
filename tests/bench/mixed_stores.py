"""The clients through which the mixed benchmark uses NoriKV and etcd.

Both classes have the same methods and use the same gRPC library. An instance has no connections
until `open` is called, so it can be passed to another process. Requests rotate over the endpoints.
A failed request raises one of REQUEST_ERRORS."""

import itertools
import pathlib
import sys

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from loading import ROOT

sys.path.insert(0, str(ROOT / "proto/clients/python"))

# The package can be imported only after its directory has been added to the path.
import norikv_client  # noqa: E402
from norikv_client import _threads, kv_pb2  # noqa: E402

REQUEST_ERRORS = (norikv_client.Error, grpc.RpcError)
TIMEOUT_SECONDS = 30
PAGE_KEYS = 1000

CHANNEL_OPTIONS = (
    # Without this option, all channels to an endpoint would share one connection.
    ("grpc.use_local_subchannel_pool", 1),
    # etcd does not limit the size of a page.
    ("grpc.max_receive_message_length", -1))


def status_name(error):
    """Returns the name of the gRPC status of a failed request."""
    return (error.code if isinstance(error, norikv_client.Error) else error.code()).name


class NoriKV:
    """Uses the Python client, which adds idempotency keys and retries transient failures. `tls` and
    `token` are passed to the client."""

    def __init__(self, endpoints, tls=None, token=None):
        self.endpoints, self.tls, self.token = list(endpoints), tls, token
        self.clients = None

    def open(self):
        self.clients = itertools.cycle([self.connect(self.endpoints[i:] + self.endpoints[:i])
                                        for i in range(len(self.endpoints))])

    def connect(self, endpoints):
        return norikv_client.Client(endpoints, tls=self.tls, token=self.token,
                                    timeout=TIMEOUT_SECONDS)

    def get(self, key):
        """Returns the value of a key, or None if the key does not exist."""
        entry = next(self.clients).get(key)
        return entry and entry.value

    def put(self, key, value):
        next(self.clients).put(key, value)

    def put_batch(self, pairs):
        next(self.clients).batch([norikv_client.Put(key, value) for key, value in pairs])

    def create_session(self, key, value, ttl):
        """Writes a key that expires. Returns the argument for renew_session."""
        next(self.clients).put(key, value, ttl=ttl)
        return key, value, ttl

    def renew_session(self, session):
        self.create_session(*session)

    def increment(self, key):
        """Adds 1 to a counter and returns the result."""
        return next(self.clients).increment(key).value

    def read_counter(self, key):
        return int(self.get(key) or 0)

    def pages(self, prefix, limit=PAGE_KEYS):
        """Yields the keys under a prefix, as sequences of messages with a `key` and a `value`.

        This method bypasses Client.scan, whose conversion of each item to a Python object would be
        a large part of the measured time.
        """
        client = next(self.clients)._inner
        request = kv_pb2.ScanRequest(range={"prefix": prefix}, limit=limit)
        while True:
            page = _threads.run(
                client._transport.read("Scan", request, kv_pb2.ScanResponse, client._retry()))
            yield page.items
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    def delete_unchanged(self, item):
        """Deletes a key that `pages` has returned. Fails if the key has changed since then."""
        version = norikv_client.Version(item.version.term, item.version.index)
        next(self.clients).delete(item.key, if_match=version)

    def delete_prefix(self, prefix):
        for page in self.pages(prefix):
            next(self.clients).batch([norikv_client.Delete(item.key) for item in page])

    def async_channel(self, number):
        """Opens a new connection. The number selects the endpoint."""
        endpoint = self.endpoints[number % len(self.endpoints)]
        if self.tls is None:
            return grpc.aio.insecure_channel(endpoint, CHANNEL_OPTIONS)
        files = [path and pathlib.Path(path).read_bytes()
                 for path in (self.tls.ca_file, self.tls.key_file, self.tls.cert_file)]
        name = [("grpc.default_authority", self.tls.server_name)] if self.tls.server_name else []
        return grpc.aio.secure_channel(endpoint, grpc.ssl_channel_credentials(*files),
                                       (*CHANNEL_OPTIONS, *name))

    async def watch(self, channel, prefix, copy):
        """Applies one stream of events to a Copy, and returns or raises when the stream ends. Loads
        the existing keys first, unless the copy has a position from which to resume."""
        request = kv_pb2.WatchRequest(range={"prefix": prefix}, resume_token=copy.position,
                                      send_initial_state=copy.position is None)
        start = channel.unary_stream("/norikv.v1.Kv/Watch",
                                     response_deserializer=kv_pb2.WatchResponse.FromString)
        metadata = [("authorization", f"Bearer {self.token.strip()}")] if self.token else []
        initial_state = {}
        async for response in start(request.SerializeToString(), metadata=metadata):
            for event in response.events:
                if copy.position is None:
                    initial_state[event.kv.key] = event.kv.value
                else:
                    copy.apply(event.kv.key, event.kv.value)
            if copy.position is not None:
                copy.position = response.resume_token or copy.position
            elif response.synced:
                copy.load(initial_state, response.resume_token)


# The fields of etcd's v3 API that the benchmark uses, as name: (number, type). A list marks a
# repeated field.
ETCD_MESSAGES = {
    "Header": {"revision": (3, "int64")},
    "KeyValue": {"key": (1, "bytes"), "mod_revision": (3, "int64"), "version": (4, "int64"),
                 "value": (5, "bytes")},
    "RangeRequest": {"key": (1, "bytes"), "range_end": (2, "bytes"), "limit": (3, "int64")},
    "RangeResponse": {"header": (1, "Header"), "kvs": (2, ["KeyValue"]), "more": (3, "bool")},
    "PutRequest": {"key": (1, "bytes"), "value": (2, "bytes"), "lease": (3, "int64"),
                   "prev_kv": (4, "bool")},
    "PutResponse": {"prev_kv": (2, "KeyValue")},
    "DeleteRangeRequest": {"key": (1, "bytes")},
    "Compare": {"target": (2, "int64"), "key": (3, "bytes"), "mod_revision": (6, "int64")},
    "RequestOp": {"put": (2, "PutRequest"), "delete": (3, "DeleteRangeRequest")},
    "TxnRequest": {"compare": (1, ["Compare"]), "success": (2, ["RequestOp"])},
    "TxnResponse": {"succeeded": (2, "bool")},
    "LeaseGrantRequest": {"ttl": (1, "int64")},
    "LeaseGrantResponse": {"id": (2, "int64")},
    "LeaseKeepAliveRequest": {"id": (1, "int64")},
    "LeaseKeepAliveResponse": {"ttl": (3, "int64")},
    "WatchCreate": {"key": (1, "bytes"), "range_end": (2, "bytes"), "start_revision": (3, "int64")},
    "WatchRequest": {"create": (1, "WatchCreate")},
    "Event": {"kv": (2, "KeyValue")},
    "WatchResponse": {"canceled": (4, "bool"), "events": (11, ["Event"])},
}

# The value of Compare.target that selects the revision of a key's last modification.
ETCD_COMPARE_MOD = 2


def build_message_classes(messages):
    """Returns a protobuf class for each entry of a table such as ETCD_MESSAGES."""
    constants = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="etcd.proto", package="etcd", syntax="proto3")
    for name, fields in messages.items():
        message = file.message_type.add(name=name)
        for field_name, (number, kind) in fields.items():
            field = message.field.add(name=field_name, number=number,
                                      label=constants.LABEL_OPTIONAL)
            if isinstance(kind, list):
                field.label, kind = constants.LABEL_REPEATED, kind[0]
            if kind in messages:
                field.type, field.type_name = constants.TYPE_MESSAGE, f".etcd.{kind}"
            else:
                field.type = constants.Type.Value(f"TYPE_{kind.upper()}")
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    factory = message_factory.MessageFactory(pool)
    return {name: factory.GetPrototype(pool.FindMessageTypeByName(f"etcd.{name}"))
            for name in messages}


ETCD = build_message_classes(ETCD_MESSAGES)


def call_etcd(channel, path, **fields):
    """Calls a method such as "KV/Put". The result must be awaited if the channel is
    asynchronous."""
    method = path.split("/")[1]
    send = channel.unary_unary(f"/etcdserverpb.{path}",
                               response_deserializer=ETCD[f"{method}Response"].FromString)
    return send(ETCD[f"{method}Request"](**fields).SerializeToString(), timeout=TIMEOUT_SECONDS)


def prefix_end(prefix):
    return prefix[:-1] + bytes([prefix[-1] + 1])


class Etcd:
    """Sends each request once, because etcd has no idempotency keys. See NoriKV for the methods."""

    def __init__(self, endpoints):
        self.endpoints = list(endpoints)
        self.channels = None

    def open(self):
        self.channels = itertools.cycle([grpc.insecure_channel(endpoint, CHANNEL_OPTIONS)
                                         for endpoint in self.endpoints])

    def call(self, path, **fields):
        return call_etcd(next(self.channels), path, **fields)

    def get(self, key):
        return next((item.value for item in self.call("KV/Range", key=key).kvs), None)

    def put(self, key, value):
        self.call("KV/Put", key=key, value=value)

    def put_batch(self, pairs):
        self.call("KV/Txn", success=[{"put": {"key": key, "value": value}} for key, value in pairs])

    def create_session(self, key, value, ttl):
        lease = self.call("Lease/LeaseGrant", ttl=ttl).id
        self.call("KV/Put", key=key, value=value, lease=lease)
        return lease

    def renew_session(self, session):
        # A stream with one request and one response is identical to a unary call.
        if self.call("Lease/LeaseKeepAlive", id=session).ttl <= 0:
            raise norikv_client.Error(grpc.StatusCode.NOT_FOUND, "the lease has expired")

    def increment(self, key):
        """Uses the key's version as the counter. etcd has no increment, and a compare-and-swap loop
        on a hot key would need more requests."""
        return self.call("KV/Put", key=key, prev_kv=True).prev_kv.version + 1

    def read_counter(self, key):
        return next((item.version for item in self.call("KV/Range", key=key).kvs), 0)

    def pages(self, prefix, limit=PAGE_KEYS):
        channel, start = next(self.channels), prefix
        while True:
            page = call_etcd(channel, "KV/Range", key=start, range_end=prefix_end(prefix),
                             limit=limit)
            yield page.kvs
            if not page.more:
                return
            start = page.kvs[-1].key + b"\0"

    def delete_unchanged(self, item):
        compare = {"target": ETCD_COMPARE_MOD, "key": item.key, "mod_revision": item.mod_revision}
        response = self.call("KV/Txn", compare=[compare], success=[{"delete": {"key": item.key}}])
        if not response.succeeded:
            raise norikv_client.Error(grpc.StatusCode.FAILED_PRECONDITION, "the key has changed")

    def async_channel(self, number):
        return grpc.aio.insecure_channel(self.endpoints[number % len(self.endpoints)],
                                         CHANNEL_OPTIONS)

    async def watch(self, channel, prefix, copy):
        keys = {"key": prefix, "range_end": prefix_end(prefix)}
        if copy.position is None:
            listing = await call_etcd(channel, "KV/Range", **keys)
            copy.load({item.key: item.value for item in listing.kvs}, listing.header.revision)
        stream = channel.stream_stream("/etcdserverpb.Watch/Watch",
                                       response_deserializer=ETCD["WatchResponse"].FromString)()
        request = ETCD["WatchRequest"](create={**keys, "start_revision": copy.position + 1})
        await stream.write(request.SerializeToString())
        async for response in stream:
            if response.canceled:
                raise norikv_client.Error(grpc.StatusCode.OUT_OF_RANGE, "the watch was canceled")
            for event in response.events:
                copy.apply(event.kv.key, event.kv.value)
                copy.position = event.kv.mod_revision
