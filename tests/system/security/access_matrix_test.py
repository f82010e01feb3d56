"""Checks every gRPC method and HTTP route of the gateway against every role and against expired
credentials, including streams that were opened before the credentials expired.

Each method and route has a row in GRPC or HTTP. The test fails if a row is missing. Every row is
also sent to the port of the other protocol, which serves only the etcd API."""

import base64
import contextlib
import copy
import hashlib
import http.client
import itertools
import json
import re
import ssl
import time

import grpc
import yaml

from support import clients, harness
from support.keys import bearer, settings
from support.users import UsersTest

# The short-lived credentials must remain valid until their streams have been opened.
LIFETIME_S = 10

# ---- Roles ----

# The permissions of the users that authenticate with a token.
USERS = {
    "admin": {"admin": True},
    "operator": {"operator": True},
    "reader": {"read": [b"k"]},
    "writer": {"write": [b"k"]},
    "reader-writer": {"read": [b"k"], "write": [b"k"]},
    "other-prefix": {"read": [b"x"], "write": [b"x"]},
    "no-permissions": {},
    "tenant": {"keyspace": {"name": "t", "read": [b""], "write": [b""]}},
    "tenant-reader": {"keyspace": {"name": "t", "read": [b"k"]}},
    "tenant-writer": {"keyspace": {"name": "t", "write": [b"k"]}},
}

# Each set contains the callers that a row admits. "default anonymous" is the anonymous user before
# the first user is added, and "granted anonymous" has been made an administrator beside a tenant.
# "overlapping token" is an earlier token of "reader".
USER_ADMINS = {"admin", "admin certificate", "root", "secret"}
KEYSPACE_ADMINS = USER_ADMINS | {"default anonymous"}
ADMINS = KEYSPACE_ADMINS | {"granted anonymous"}
OPERATORS = ADMINS | {"operator", "operator certificate"}
READER_WRITERS = ADMINS | {"reader-writer"}
READERS = READER_WRITERS | {"reader", "overlapping token"}
WRITERS = READER_WRITERS | {"writer"}
KEYSPACE_OWNERS = KEYSPACE_ADMINS | {"tenant", "tenant certificate"}
KEYSPACE_READERS = KEYSPACE_OWNERS | {"tenant-reader"}
KEYSPACE_WRITERS = KEYSPACE_OWNERS | {"tenant-writer"}
KEYSPACE_USERS = KEYSPACE_READERS | KEYSPACE_WRITERS
VIEWERS = OPERATORS | READERS | WRITERS | KEYSPACE_USERS | {"other-prefix", "no-permissions"}
MONITORS = VIEWERS | {"metrics token"}

# The expired credentials belong to administrators.
EXPIRED_TOKENS = {"expired token", "token after its overlap"}
EXPIRED_CERTIFICATES = {"expired certificate", "expired certificate with a valid token"}
EXPIRED = EXPIRED_TOKENS | EXPIRED_CERTIFICATES
EVERYONE = MONITORS | EXPIRED | {"anonymous", "unknown token", "unknown certificate"}
VALID_CONNECTIONS = EVERYONE - EXPIRED_CERTIFICATES

# ---- Methods and routes ----

# Each row has the admitted callers and the fields of the request. A method has several rows if its
# permission depends on the request. Most Admin requests name something that does not exist, so that
# they have no effect when they are admitted. The bytes of "suffix" are appended to the request.
KEY = {"key": b"k"}
PUT = {**KEY, "value": b"1"}
INCREMENT = {**KEY, "delta": 1}
NODE = {"node_id": "none"}
SHARD = {"id": 999}
BACKUP = {"backup_id": "none"}
USER = {"name": "no such user"}
OPERATIONS = ((READERS, {"get": KEY}), (WRITERS, {"put": PUT}), (WRITERS, {"delete": KEY}),
              (READER_WRITERS, {"increment": INCREMENT}),
              (WRITERS, {"touch": {**KEY, "ttl_ms": 0}}))

# The lease does not exist, so a candidate fails instead of waiting.
CANDIDATE = {"name": b"k", "lease": 7}
LEADER = {"leader": {**KEY, "rev": 1, "lease": 7}}

# Each row of the etcd API has the gRPC method, the JSON routes, the callers and the fields.
ETCD = (
    ("KV/Range", "kv/range", KEYSPACE_READERS, KEY),
    ("KV/RangeStream", "", KEYSPACE_READERS, KEY),
    ("KV/Put", "kv/put", KEYSPACE_WRITERS, KEY),
    ("KV/Put", "kv/put", KEYSPACE_OWNERS, {**KEY, "prev_kv": True}),
    ("KV/DeleteRange", "kv/deleterange", KEYSPACE_WRITERS, KEY),
    ("KV/Txn", "kv/txn", KEYSPACE_READERS, {"compare": [KEY]}),
    ("KV/Txn", "kv/txn", KEYSPACE_WRITERS, {"failure": [{"request_put": KEY}]}),
    ("KV/Compact", "kv/compaction", KEYSPACE_OWNERS, {"revision": 1 << 62}),
    # A watch that is not permitted is canceled within its stream (see tenants_test.py).
    ("Watch/Watch", "watch", KEYSPACE_USERS, {"create_request": KEY}),
    ("Lease/LeaseGrant", "lease/grant", KEYSPACE_WRITERS, {}),
    ("Lease/LeaseRevoke", "lease/revoke kv/lease/revoke", KEYSPACE_WRITERS, {}),
    ("Lease/LeaseKeepAlive", "lease/keepalive", KEYSPACE_WRITERS, {}),
    ("Lease/LeaseTimeToLive", "lease/timetolive kv/lease/timetolive", KEYSPACE_USERS, {}),
    ("Lease/LeaseLeases", "lease/leases kv/lease/leases", KEYSPACE_USERS, {}),
    ("Cluster/MemberList", "", KEYSPACE_USERS, {}),
    ("Maintenance/Alarm", "maintenance/alarm", KEYSPACE_USERS, {}),
    ("Maintenance/Status", "maintenance/status", KEYSPACE_USERS, {}),
    ("Maintenance/Defragment", "maintenance/defragment", KEYSPACE_USERS, {}),
    ("Maintenance/Snapshot", "", KEYSPACE_OWNERS, {}),
    # The password is the caller's token. etcd_test.py covers callers without a token.
    ("Auth/Authenticate", "auth/authenticate", KEYSPACE_USERS, {}),
    ("v3lockpb.Lock/Lock", "lock/lock", KEYSPACE_OWNERS, CANDIDATE),
    ("v3lockpb.Lock/Unlock", "lock/unlock", KEYSPACE_WRITERS, KEY),
    ("v3electionpb.Election/Campaign", "election/campaign", KEYSPACE_OWNERS, CANDIDATE),
    ("v3electionpb.Election/Proclaim", "election/proclaim", KEYSPACE_OWNERS, LEADER),
    ("v3electionpb.Election/Resign", "election/resign", KEYSPACE_OWNERS, LEADER),
    # This put creates the leader that the next rows read.
    ("KV/Put", "kv/put", KEYSPACE_WRITERS, {"key": b"k/1"}),
    ("v3electionpb.Election/Leader", "election/leader", KEYSPACE_READERS, {"name": b"k"}),
    ("v3electionpb.Election/Observe", "election/observe", KEYSPACE_READERS, {"name": b"k"}),
)
GRPC = (
    ("Kv/Get", READERS, KEY),
    ("Kv/Put", WRITERS, PUT),
    ("Kv/Delete", WRITERS, KEY),
    ("Kv/Increment", READER_WRITERS, INCREMENT),
    ("Kv/Touch", WRITERS, KEY),
    *((method, admitted, {"ops": [operation]})
      for method in ("Kv/Batch", "Kv/Txn") for admitted, operation in OPERATIONS),
    ("Kv/Txn", READERS, {"ops": [{"check": {**KEY, "if_match": {"term": 1, "index": 1}}}]}),
    *(("Kv/Pipeline", admitted, {"calls": [operation]}) for admitted, operation in OPERATIONS),
    ("Kv/Pipeline", WRITERS, {"calls": [{"txn": {"ops": [{"put": PUT}]}}]}),
    ("Kv/Scan", READERS, {"range": {"prefix": b"k"}}),
    ("Kv/Scan", ADMINS, {}),
    ("Kv/Watch", READERS, KEY),
    ("Kv/MultiWatch", READER_WRITERS, {"wait_for_lock": KEY}),
    ("Kv/MultiWatch", READERS, {"create": KEY}),
    ("Kv/WaitForLock", READER_WRITERS, KEY),
    ("Kv/Heartbeat", VIEWERS, {"interval_ms": 60_000}),
    ("Kv/GetTime", VIEWERS, {}),
    ("Meta/WatchCluster", VIEWERS, {}),

    ("Admin/GetPlacement", VIEWERS, {}),
    ("Admin/GetBackupStatus", VIEWERS, {}),
    ("Admin/GetLoad", VIEWERS, {}),
    ("Admin/GetProblems", VIEWERS, {}),
    ("Admin/GetUsage", OPERATORS | KEYSPACE_USERS, {}),
    ("Admin/GetUsage", OPERATORS, {"keyspace": "other"}),

    ("Admin/TransferShard", OPERATORS, SHARD),
    ("Admin/TransferNode", OPERATORS, NODE),
    ("Admin/OkToStop", OPERATORS, {"node_ids": ["none"]}),
    ("Admin/DecommissionNode", OPERATORS, NODE),
    ("Admin/RemoveNode", OPERATORS, NODE),
    ("Admin/PausePlacement", OPERATORS, {}),
    ("Admin/CompactShards", OPERATORS, {}),
    ("Admin/HoldClusterVersion", OPERATORS, {}),
    ("Admin/SnapshotShard", OPERATORS, SHARD),
    ("Admin/CreateBackup", OPERATORS, {}),
    ("Admin/ListBackups", OPERATORS, {}),
    ("Admin/DescribeBackup", OPERATORS, BACKUP),
    ("Admin/VerifyBackup", OPERATORS, BACKUP),
    ("Admin/CompareShard", OPERATORS, {"shard": 999}),
    ("Admin/ListSchedules", OPERATORS, {}),
    ("Admin/GetOperation", OPERATORS, {"id": 999}),
    ("Admin/ListOperations", OPERATORS, {}),
    ("Admin/ListKeyspaces", OPERATORS, {}),

    ("Admin/SetReplicationFactor", ADMINS, {}),
    ("Admin/SetIdempotencyTtl", ADMINS, {}),
    ("Admin/ReleaseClusterVersion", ADMINS, {}),
    ("Admin/Restore", ADMINS, {**BACKUP, "range": {"prefix": b"x", "new_prefix": b"k"}}),
    ("Admin/GetHotKeys", ADMINS, {}),

    ("Admin/Recover", KEYSPACE_ADMINS, {"lost_nodes": ["none"]}),
    ("Admin/ReleaseData", KEYSPACE_ADMINS, {**NODE, "data": 1}),
    ("Admin/AcceptShard", KEYSPACE_ADMINS, {"shard": 999}),
    ("Admin/ListReplicaRecords", KEYSPACE_ADMINS, {"shard": 999}),
    ("Admin/DeleteBackup", KEYSPACE_ADMINS, BACKUP),
    ("Admin/ResumeBackupDeletion", KEYSPACE_ADMINS, {}),
    ("Admin/CreateKeyspace", KEYSPACE_ADMINS, {}),
    ("Admin/SetKeyspace", KEYSPACE_ADMINS, {"name": "none"}),
    ("Admin/ReadKeyspace", KEYSPACE_ADMINS, {"name": "none", "key": b"k"}),
    ("Admin/ExportKeyspace", KEYSPACE_ADMINS, {"name": "none"}),
    ("Admin/DeleteKeyspace", KEYSPACE_ADMINS, {"name": "none"}),
    ("Admin/ImportKeyspace", KEYSPACE_ADMINS, {}),
    ("Admin/CancelOperation", KEYSPACE_ADMINS, {"id": 999}),
    ("Admin/PutSchedule", KEYSPACE_ADMINS, {}),
    ("Admin/DeleteSchedule", KEYSPACE_ADMINS, {}),
    ("Admin/Restore", KEYSPACE_ADMINS, {**BACKUP, "shards": [0]}),

    ("Admin/Restore", USER_ADMINS, BACKUP),
    ("Admin/Restore", USER_ADMINS, {**BACKUP, "keyspace": "t"}),
    # A packed list of shards that is present but empty does not restrict the restore.
    ("Admin/Restore", USER_ADMINS, {**BACKUP, "suffix": b"\x3a\x00"}),
    ("Admin/AddUser", USER_ADMINS, USER),
    ("Admin/SetUser", USER_ADMINS, USER),
    ("Admin/RotateUser", USER_ADMINS, USER),
    ("Admin/ChangeIssuers", USER_ADMINS, {}),
    ("Admin/RemoveUser", USER_ADMINS, USER),
    ("Admin/ListUsers", USER_ADMINS, {}),

    *((method if "." in method else f"etcdserverpb.{method}", admitted, fields)
      for method, _, admitted, fields in ETCD),

    ("grpc.health.v1.Health/Check", EVERYONE, {}),
    ("grpc.health.v1.Health/Watch", EVERYONE, {}),
    ("grpc.reflection.v1.ServerReflection/ServerReflectionInfo", EVERYONE, {"list_services": "*"}),
    ("grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", EVERYONE,
     {"list_services": "*"}),
)

# A row for GET also applies to HEAD, except on /watch.
HTTP = (
    ("GET", "/kv/k", READERS, None),
    ("PUT", "/kv/k", WRITERS, "1"),
    ("DELETE", "/kv/k", WRITERS, None),
    ("POST", "/kv/k?increment=1", READER_WRITERS, None),
    ("PATCH", "/kv/k?ttl_ms=0", WRITERS, None),
    *(("POST", path, admitted, json.dumps({"ops": [operation]}, default=bytes.decode))
      for path in ("/batch", "/txn") for admitted, operation in OPERATIONS),
    ("GET", "/kv?prefix=k", READERS, None),
    ("GET", "/kv", ADMINS, None),
    ("POST", "/kv", READERS, "prefix=k"),
    ("POST", "/kv", ADMINS, "limit=1"),
    ("GET", "/watch?key=k", READERS, None),
    ("GET", "/time", VIEWERS, None),
    ("GET", "/", VIEWERS, None),
    ("GET", "/meta/cluster", VIEWERS, None),
    ("GET", "/meta/backup", VIEWERS, None),
    ("GET", "/meta/placement", VIEWERS, None),
    ("GET", "/meta/problems", VIEWERS, None),
    ("GET", "/meta/load", VIEWERS, None),
    ("GET", "/meta/hotkeys", ADMINS, None),
    ("GET", "/meta/keyspaces", OPERATORS, None),
    ("GET", "/meta/usage", OPERATORS | KEYSPACE_USERS, None),
    ("GET", "/metrics/keyspaces", OPERATORS | KEYSPACE_USERS | {"metrics token"}, None),
    ("GET", "/meta/user", VIEWERS, None),
    ("GET", "/meta/targets", MONITORS, None),
    ("GET", "/metrics", MONITORS, None),
    ("GET", "/settings", OPERATORS, None),
    ("GET", "/health", EVERYONE, None),
    ("GET", "/health/quick", EVERYONE, None),
    ("GET", "/healthz", EVERYONE, None),
    ("GET", "/livez", EVERYONE, None),
    ("GET", "/readyz", EVERYONE, None),

    *(("POST", f"/v3/{route}", admitted,
       json.dumps(fields, default=lambda key: base64.b64encode(key).decode()))
      for _, routes, admitted, fields in ETCD for route in routes.split()),
    ("POST", "/v3/cluster/member/list", VALID_CONNECTIONS, None),
    ("GET", "/version", VALID_CONNECTIONS, None),
)
HTTP += tuple(("HEAD", *row[1:]) for row in HTTP if row[0] == "GET" and "/watch" not in row[1])

# The methods and routes that both ports serve.
ON_BOTH_PORTS = re.compile(r"(etcdserverpb|v3\w+pb)\.|/v3/|/(version|health|livez|readyz)$")

# ---- Callers ----

PROTO = harness.SOURCE / "proto"
PROTO_FILES = (*PROTO.glob("norikv/v1/*.proto"), *PROTO.glob("grpc/**/*.proto"),
               *PROTO.glob("etcd/v3/*.proto"))
ADMITTED = "admitted"
CODES = {code.value[0]: code.name for code in grpc.StatusCode}


def outcome_of(code):
    """Maps the statuses of requests that have passed authorization to ADMITTED."""
    passed = ("OK", "NOT_FOUND", "INVALID_ARGUMENT", "FAILED_PRECONDITION", "OUT_OF_RANGE")
    return ADMITTED if code in passed else code


def status_of(code, message):
    """Returns the status of a call. etcd reports missing credentials as invalid arguments."""
    rejections = ("etcdserver: user name is empty", "etcdserver: authentication failed")
    if message in ("etcdserver: requested lease not found", "election: not leader"):
        return "NOT_FOUND"
    return "UNAUTHENTICATED" if message.startswith(rejections) else code


def code_of(error):
    return status_of(error.code().name, error.details())


def grpc_methods():
    """Returns the descriptors of all methods in the public .proto files, by their name in GRPC."""
    methods = {}
    for file in PROTO_FILES:
        name = ".".join(file.relative_to(PROTO).with_suffix("").parts)
        module = clients.stub_module(f"{name}_pb2")
        for service in module.DESCRIPTOR.services_by_name.values():
            for method in service.methods:
                methods[f"{service.full_name.removeprefix('norikv.v1.')}/{method.name}"] = method
    return methods


def streaming_methods():
    """Returns the names of the methods with a stream of responses."""
    sources = "".join(file.read_text("utf-8") for file in PROTO_FILES)
    return set(re.findall(r"rpc (\w+)\([^)]*\)\s+returns \(stream ", sources))


METHODS = grpc_methods()
STREAMING = streaming_methods()


class Caller:
    """A client with one gRPC connection, a client certificate and an optional token."""

    def __init__(self, test, certificate, token=None):
        self.test = test
        self.token = token
        self.headers = bearer(token)
        self.context = test.keys.context(certificate)
        self.certificate = certificate
        self.use_ports(test.node.rpc_address, test.node.http_address())

    def use_ports(self, grpc_address, http_address):
        self.channel = self.test.keys.channel(grpc_address, None, self.certificate)
        self.test.addCleanup(self.channel.close)
        self.http_address = http_address

    def with_swapped_ports(self):
        caller = copy.copy(self)
        caller.use_ports(self.test.node.http_address(), self.test.node.rpc_address)
        return caller

    def start_grpc(self, name, fields, timeout=harness.TIMEOUT_S):
        """Starts a call and returns the stream of its responses. On the wire, a unary call is a
        stream with one message."""
        method = METHODS[name]
        request, response = (clients.message_class(each)
                             for each in (method.input_type, method.output_type))
        call = self.channel.unary_stream(f"/{method.containing_service.full_name}/{method.name}",
                                         response_deserializer=response.FromString)
        fields = dict(fields)
        suffix = fields.pop("suffix", b"")
        if method.name == "Authenticate":
            fields["password"] = self.token
        return call(request(**fields).SerializeToString() + suffix, timeout=timeout,
                    metadata=self.headers.items())

    def grpc(self, name, fields):
        stream = self.start_grpc(name, fields)
        try:
            response = next(stream)
            if name == "Kv/Pipeline":
                return outcome_of(CODES[next(stream).results[0].error.code])
        except grpc.RpcError as error:
            return outcome_of(code_of(error))
        finally:
            stream.cancel()
        if name == "Kv/Batch":
            return outcome_of(CODES[response.results[0].code])
        return outcome_of(CODES[response.end.code]) if name == "Kv/MultiWatch" else ADMITTED

    def connect_http(self):
        return http.client.HTTPSConnection(self.http_address, context=self.context,
                                           timeout=harness.TIMEOUT_S)

    def http(self, method, target, body):
        if target.endswith("authenticate"):
            body = json.dumps({"password": self.token})
        with contextlib.closing(self.connect_http()) as connection:
            try:
                connection.request(method, target, body, self.headers)
                response = connection.getresponse()
            except (ConnectionError, ssl.SSLError):
                return "UNAVAILABLE"
            if response.status == 404 and not ON_BOTH_PORTS.match(target) and \
                    self.http_address == self.test.node.rpc_address:
                return "UNIMPLEMENTED"
            if target == "/batch" and response.status == 200:
                return outcome_of(CODES[json.load(response)["results"][0].get("code", 0)])
            if target.endswith("observe") and response.status == 200:
                line = json.loads(response.readline())
                return CODES[line["error"]["grpc_code"]] if "error" in line else ADMITTED
            if target.startswith("/v3/") and response.status in (400, 404, 500):
                error = json.load(response)
                error = error if "code" in error else error["error"]
                return outcome_of(status_of(CODES[error.get("code") or error["grpc_code"]],
                                            error["message"]))
        path = target.partition("?")[0]
        if response.status in (200, 204) or (response.status, path) == (404, "/kv/k"):
            return ADMITTED
        return {401: "UNAUTHENTICATED", 403: "PERMISSION_DENIED"}.get(response.status,
                                                                      response.status)


def expected_outcome(caller, admitted, protocol, target, is_swapped):
    # Only HTTP/1 on the HTTP port completes a handshake with an expired certificate.
    if caller in EXPIRED_CERTIFICATES and (protocol == "gRPC" or is_swapped):
        return "UNAVAILABLE"
    if is_swapped and not ON_BOTH_PORTS.match(target):
        return "UNIMPLEMENTED"
    if caller in admitted:
        return ADMITTED
    is_user = caller in VIEWERS and not caller.endswith("anonymous")
    return "PERMISSION_DENIED" if is_user else "UNAUTHENTICATED"


def status_at_end(name, stream):
    """Reads a gRPC stream until its watch ends, and returns the status."""
    try:
        for response in stream:
            if name == "Kv/MultiWatch" and response.HasField("end"):
                return CODES[response.end.code]
    except grpc.RpcError as error:
        return code_of(error)
    return "OK"


class Matrix(UsersTest):
    maxDiff = None

    def setUp(self):
        super().setUp()
        keys = self.keys
        self.node = self.start(*keys.secret, *keys.tls, *settings(
            tls__client_ca_file=keys.ca, auth__admin_token_file=keys.root_file,
            auth__metrics_token_file=keys.metrics_token_file))

        # Every client needs a certificate. This certificate does not belong to a user.
        self.certificate = keys.issue("client", "nobody")
        self.root = Caller(self, self.certificate, keys.root)

    def administer(self, method, **fields):
        (response,) = self.root.start_grpc(f"Admin/{method}", fields)
        return response

    def issue_token(self, method, name, **fields):
        """Calls AddUser or RotateUser with a new token, and returns a caller with that token."""
        token = hashlib.sha256(f"{method} {name}".encode()).hexdigest()
        self.administer(method, name=name, token_sha256=hashlib.sha256(token.encode()).digest(),
                        **fields)
        return Caller(self, self.certificate, token)

    def wait_for_outcome(self, caller, outcome):
        harness.wait_for(lambda: caller.http("GET", "/time", None) == outcome, outcome)

    def check_callers(self, callers):
        differences = []
        for (name, caller), is_swapped in itertools.product(callers.items(), (False, True)):
            caller = caller.with_swapped_ports() if is_swapped else caller
            outcomes = [("gRPC", (method, fields), admitted, caller.grpc(method, fields))
                        for method, admitted, fields in GRPC
                        if caller.token or not method.endswith("Authenticate")]
            outcomes += [("HTTP", (path, method, body), admitted, caller.http(method, path, body))
                         for method, path, admitted, body in HTTP
                         if caller.token or not path.endswith("authenticate")]
            differences += [
                (name, is_swapped, row, outcome) for protocol, row, admitted, outcome in outcomes
                if outcome != expected_outcome(name, admitted, protocol, row[0], is_swapped)]
        self.assertEqual(differences, [])

    def create_valid_callers(self):
        keys = self.keys
        callers = {name: self.issue_token("AddUser", name, **permissions)
                   for name, permissions in USERS.items()}
        callers["overlapping token"] = callers["reader"]
        callers["reader"] = self.issue_token("RotateUser", "reader", overlap_ms=3_600_000,
                                             token_lifetime_ms=3_600_000)
        for role in ("admin", "operator", "tenant"):
            self.administer("AddUser", name=f"{role}-cn", certificate=True, **USERS[role])
            callers[f"{role} certificate"] = Caller(self, keys.issue("client", f"{role}-cn"))
        tokens = {"root": keys.root, "secret": keys.proof(), "unknown certificate": None,
                  "metrics token": keys.metrics_token_file.read_text("utf-8").strip(),
                  "unknown token": "x" * 32}
        return callers | {name: Caller(self, self.certificate, token)
                          for name, token in tokens.items()}

    def create_expiring_callers(self):
        certificate = self.keys.reissue("admin-cn", "brief", int(time.time()) + LIFETIME_S)
        callers = {"expired certificate": Caller(self, certificate),
                   "expired certificate with a valid token": Caller(self, certificate,
                                                                    self.keys.root),
                   "expired token": self.issue_token("AddUser", "brief", admin=True,
                                                     token_lifetime_ms=LIFETIME_S * 1000),
                   "token after its overlap": self.issue_token("AddUser", "rotated", admin=True)}
        self.wait_for_outcome(
            self.issue_token("RotateUser", "rotated", overlap_ms=LIFETIME_S * 1000), ADMITTED)
        return callers

    def open_streams(self, caller, role):
        """Opens every kind of stream that requires a permission and admits the role. Returns the
        gRPC streams by method name, and the HTTP response. A half-closed stream of calls, a
        RangeStream and a Snapshot do not stay open, so budget_test.py, etcd_test.py,
        etcd_range_stream_test.py and etcd_snapshot_test.py test their revocation."""
        lasting = STREAMING - {"Pipeline", "LeaseKeepAlive", "RangeStream", "Snapshot"}

        # The streams have no deadline, because they stay open while the whole matrix is checked.
        streams = {name: caller.start_grpc(name, fields, timeout=None)
                   for name, admitted, fields in GRPC
                   if METHODS[name].name in lasting and admitted != EVERYONE and role in admitted}
        for name, stream in streams.items():
            response = next(stream)
            self.assertFalse(name == "Kv/MultiWatch" and response.HasField("end"), response)
        connection = self.enterContext(contextlib.closing(caller.connect_http()))
        connection.request("GET", "/watch?key=k", headers=caller.headers)
        events = connection.getresponse()
        self.assertEqual(events.status, 200)
        return streams, events

    def expect_streams_to_end(self, caller, streams, events):
        # Keepalive comments would prevent the socket from timing out.
        deadline = time.monotonic() + harness.TIMEOUT_S
        text = b""
        for line in events:
            text += line
            self.assertLess(time.monotonic(), deadline, f"the watch of {caller} did not end")

        # An expired certificate closes the connection instead of failing its watches.
        is_closed = caller in EXPIRED_CERTIFICATES
        self.assertEqual(b"has expired" in text, not is_closed, caller)
        for name, stream in streams.items():
            self.assertEqual(status_at_end(name, stream),
                             "UNAVAILABLE" if is_closed else "UNAUTHENTICATED", (caller, name))

    def test_every_caller_against_every_row(self):
        default = Caller(self, self.certificate)
        self.wait_for_outcome(default, ADMITTED)
        self.check_callers({"default anonymous": default})
        self.administer("CreateKeyspace", name="t")
        self.wait_for_outcome(self.issue_token("AddUser", "first", **USERS["tenant"]), ADMITTED)
        self.check_callers({"anonymous": default})
        self.administer("SetUser", name="anonymous", admin=True)
        self.wait_for_outcome(default, ADMITTED)
        self.check_callers({"granted anonymous": default})

        # The grant remains, but no longer applies to a certificate without a user.
        valid = self.create_valid_callers()
        expiring = self.create_expiring_callers()
        self.assertEqual({"default anonymous", "anonymous", "granted anonymous", *valid, *expiring},
                         EVERYONE)
        streams = {name: self.open_streams(caller, "admin") for name, caller in expiring.items()}
        lasting, _ = self.open_streams(valid["overlapping token"], "reader")
        self.check_callers(valid)
        for name in expiring:
            self.expect_streams_to_end(name, *streams[name])
        self.check_callers(expiring)

        # The expiration of other credentials has not ended this watch.
        (written,) = self.root.start_grpc("Kv/Put", {**KEY, "value": b"last"})
        self.assertTrue(any(event.kv.value == b"last" for response in lasting["Kv/Watch"]
                            for event in response.events), written)

    def test_every_method_and_route_has_a_row(self):
        self.assertEqual({row[0] for row in GRPC}, set(METHODS))
        listed = next(self.root.start_grpc(*GRPC[-1][::2])).list_services_response.service
        self.assertLessEqual({service.name for service in listed},
                             {method.containing_service.full_name for method in METHODS.values()})

        # The gateway cannot list its HTTP routes, so they are collected from its source and manual.
        routes = {(method, re.sub(r"(?<=^/kv/)k|\?.*", "", target)) for method, target, *_ in HTTP}
        paths = {path for directory in ("services/gateway/http", "services/gateway/node_metrics",
                                        "common/http")
                 for file in (harness.SOURCE / directory).glob("*.[ch]")
                 for path in re.findall(r'"(/[\w./-]*)"', file.read_text("utf-8"))}
        manual = (harness.SOURCE / "deploy/docs/reference/openapi.yaml").read_text("utf-8")
        paths |= {path.replace("{key}", "") for path in yaml.safe_load(manual)["paths"]}
        self.assertEqual({path for _, path in routes}, paths)
        for path in paths:
            for method in ("GET", "HEAD", "PUT", "POST", "DELETE", "PATCH", "OPTIONS"):
                if (method, path) not in routes:
                    self.assertEqual(self.root.http(method, path, None), 405, (method, path))


if __name__ == "__main__":
    harness.main()
