"""Compares etcd's JSON interface with that of etcd 3.5, and tests the parts that differ or that a
comparison cannot reach: limits, credentials, flow control and shutdown."""

import base64
import json
import socket

from support import etcd, harness
from support.keys import settings
from support.users import UsersTest

MIB = 1 << 20

# The values of these fields differ between servers, so only their types are compared.
SERVER_FIELDS = ("cluster_id", "member_id", "raft_term")


def b64(data):
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


def key(name, **fields):
    return {"key": b64(name), **fields}


def prefix(name, **fields):
    return key(f"{name}/", range_end=b64(f"{name}0"), **fields)


def nested_txn(depth):
    return b'{"success":[{"request_txn":' * depth + b"{}" + b"}]}" * depth


def error(code, message):
    return {"error": message, "code": code, "message": message}


def stream_error(code, message, http_code, http_status):
    return {"error": {"grpc_code": code, "message": message, "http_code": http_code,
                      "http_status": http_status}}


def normalized(value):
    if isinstance(value, list):
        return [normalized(each) for each in value]
    if not isinstance(value, dict):
        return value
    # Debian builds etcd with a newer grpc-gateway, which does not repeat the message as "error".
    return {name: type(each) if name in SERVER_FIELDS else normalized(each)
            for name, each in value.items() if name != "error" or each != value.get("message")}


REQUESTS = (
    ("/v3/lease/grant", {"TTL": 600, "ID": "9223372036854775807"}),
    ("/v3/lease/grant", {"TTL": "600", "ID": -5}),
    ("/v3/lease/grant", {"TTL": 600, "ID": -5}),
    ("/v3/lease/grant", {"TTL": 1 << 62}),
    ("/v3/kv/put", key("a/1", value=b64(bytes(range(256))), lease="-5")),
    ("/v3/kv/put", key("a/2", value="", unknown={"x": [1]}, lease=None)),
    ("/v3beta/kv/put", key("a/2", value="-_8", prevKv=True)),
    ("/v3/kv/put", key("a/3", value=b64(bytes(range(251)) * 1000))),
    ("/v3/kv/put", key("a/4", lease=99)),
    ("/v3/kv/put", b""),
    ("/v3/kv/range", prefix("a")),
    ("/v3/kv/range", key("a/", rangeEnd="AA==", sortOrder="DESCEND", sort_target=3, limit="2",
                         keys_only=True, serializable=False)),
    ("/v3/kv/range", prefix("a", count_only=True, revision=3)),
    ("/v3/kv/range", key("missing")),
    ("/v3/kv/range", key("a/1", revision=1000)),
    ("/v3/kv/txn", b" {}\n"),
    ("/v3/kv/txn", {
        "compare": [key("a/1", target="LEASE", lease=-5), prefix("a", result="GREATER", version=0),
                    key("a/2", target=3, value="+/8=")],
        "success": [{"request_put": key("a/2", prev_kv=True)}, {"requestTxn": {
            "compare": [key("a/1", target="CREATE", create_revision=0)],
            "failure": [{"request_delete_range": key("a/3")}, {"request_txn": {}},
                        {"request_range": prefix("a")}]}}]}),
    ("/v3/kv/txn", {"success": [{"request_put": key("a/1")}] * 2}),
    ("/v3/kv/txn", nested_txn(128)),
    ("/v3/kv/txn", nested_txn(129)),
    ("/v3/lease/keepalive", {"ID": "-5"}),
    ("/v3/lease/keepalive", {"ID": 1}, b"\n", {"ID": -5}, {}),
    ("/v3/lease/keepalive", b""),
    ("/v3/lease/timetolive", {"ID": 1}),
    ("/v3/kv/lease/timetolive", {"ID": 1, "keys": True}),
    ("/v3/kv/lease/revoke", {"ID": "-5"}),
    ("/v3/lease/revoke", {"ID": -5}),
    ("/v3/lease/leases", {}),
    ("/v3/kv/lease/leases", b""),
    ("/v3/kv/deleterange", prefix("a", prev_kv=True)),
    ("/v3/kv/compaction", {"revision": 3, "physical": True}),
    ("/v3/kv/range", key("a/1", revision=2)),
    ("/v3/lease/grant", {"TTL": 600, "ID": 26}),
    ("/v3/lock/lock", {"name": b64("l"), "lease": 26}),
    ("/v3/lock/lock", {"name": b64("l"), "lease": 27}),
    ("/v3/lock/unlock", key("l/1a")),
    ("/v3/election/leader", {"name": b64("l")}),
    ("/v3/election/campaign", {"name": b64("l"), "lease": "26", "value": b64("v")}),
    ("/v3/election/leader", {"name": b64("l")}),
    ("/v3/election/proclaim", {"leader": key("l/1a", rev=1, lease=26)}),
    ("/v3/election/resign", {"leader": key("l/1a", rev=1, lease=26)}),
    ("/v3/election/resign", {}),
    ("/v3/maintenance/alarm", {"action": "GET"}),
    ("/v3/maintenance/defragment", {}),
    ("/v3/auth/authenticate", {"name": "n\u00e9", "password": "p"}),
)

# The messages for these bodies of a transaction differ from those of etcd.
MALFORMED_BODIES = (
    b"{", b"[]", b"7", b'{"compare":{}}', b'{"success":[null]}', b'{"compare":[{"key":"!"}]}',
    b'{"compare":[{"key":1}]}', b'{"compare":[{"key":"aw==","version":"x"}]}',
    b'{"compare":[{"key":"aw==","version":1.5}]}', b'{"compare":[{"key":"aw==","target":true}]}',
    b'{"compare":[{"key":"aw==","version":"9223372036854775808"}]}',
    b'{"compare":[{"key":"aw==","version":1,"lease":1}]}',
    b'{"compare":[{"key":"aw==","range_end":"","rangeEnd":""}]}',
    b'{"success":[{"request_put":{"key":"aw==","prev_kv":1}}]}', nested_txn(10_000),
)


class Comparison(harness.NodeTest):
    flags = ("--total-shards", "1")
    maxDiff = None

    def compare_watches(self, servers, requests, count):
        """Opens a stream on each server, and compares its first responses. Returns the streams."""
        streams = [server.open("/v3/watch", *requests) for server in servers]
        self.compare_lines(streams, count)
        return streams

    def compare_lines(self, streams, count):
        self.assertEqual(*([stream.status, stream.getheader("Content-Type"),
                            *(normalized(json.loads(stream.readline())) for _ in range(count))]
                           for stream in streams))

    def address(self):
        return self.node.http_address()

    def test_responses_errors_and_streams_equal_those_of_etcd(self):
        reference = etcd.start_server(self, f"{type(self).__name__}-etcd")
        servers = [etcd.JsonClient(self, address) for address in (self.address(), reference)]
        self.assertEqual(servers[0].call("/version", {}, method="GET"),
                         [200, {"etcdserver": "3.7.5", "etcdcluster": "3.7.0", "storage": "3.7.0"}])
        self.assertEqual(*(server.call("/health", method="GET")[1]["health"] for server in servers))
        for request in REQUESTS:
            with self.subTest(str(request)[:200]):
                self.assertEqual(*(normalized(server.call(*request)) for server in servers))
        for body in MALFORMED_BODIES:
            with self.subTest(body[:100]):
                results = [server.call("/v3/kv/txn", body) for server in servers]
                self.assertEqual([(status, each["code"]) for status, each in results],
                                 [(400, 3)] * 2)

        self.compare_watches(servers, [{"create_request": key("a/1", start_revision=1)}], 2)
        streams = self.compare_watches(servers, [
            {"create_request": prefix("w", prev_kv=True, watch_id="7")},
            {"createRequest": key("other", filters=["NOPUT", 1])},
            {"create_request": key("w/1", watch_id=7)}], 3)
        for request in (("/v3/kv/put", key("w/1", value=b64(bytes(100_000)))),
                        ("/v3/kv/deleterange", prefix("w"))):
            self.assertEqual(*(normalized(server.call(*request)) for server in servers))
            self.compare_lines(streams, 1)
        self.compare_watches(servers, [{"create_request": key("w/1", watch_id=1)},
                                       {"cancel_request": {"watch_id": 1}}], 2)


class ComparisonOnTheGrpcPort(Comparison):
    def address(self):
        return self.node.rpc_address


class OneNode(harness.NodeTest):
    flags = ("--total-shards", "1")

    def setUp(self):
        self.client = etcd.JsonClient(self, self.node.http_address())

    def metric(self, name, **labels):
        return self.node.metric(name, "gateway", **labels)

    def used_bytes(self):
        return self.metric("gateway_budget_bytes")

    def test_errors_have_the_format_of_etcds_releases(self):
        self.assertEqual(self.client.call("/v3alpha/kv/range", {}),
                         [400, error(3, "etcdserver: key is not provided")])
        self.assertEqual(self.client.call("/v3/watch", {}, b"[]"),
                         [400, stream_error(3, "expected an object", 400, "Bad Request")])
        for route, command in (("cluster/member/add", "norikvctl nodes"),
                               ("auth/user/add", "norikvctl user"),
                               ("maintenance/snapshot", "etcdctl snapshot save"),
                               ("unknown", "version 3.7")):
            status, body = self.client.call(f"/v3/{route}", {})
            self.assertEqual((status, body["code"]), (501, 12))
            self.assertIn(command, body["error"])

    def test_rejected_requests_change_nothing(self):
        put = key("rejected")
        too_large = [400, error(3, "etcdserver: request is too large")]
        uploader = etcd.JsonClient(self, self.client.address, {"Content-Length": 2 * MIB + 1})
        self.assertEqual(uploader.call("/v3/kv/put"), too_large)
        self.assertEqual(self.client.call("/v3/auth/authenticate", b" " * 2000), too_large)
        for requests in ((put, put), ({**put, "unknown": [0] * 40_000},)):
            self.assertEqual(self.client.call("/v3/kv/put", *requests)[0], 400)
        self.assertEqual(self.client.call("/v3/kv/put", put, method="GET")[0], 405)
        for header in ({"Origin": "http://example.com"}, {"Sec-Fetch-Site": "cross-site"}):
            page = etcd.JsonClient(self, self.client.address, header)
            for path in ("/v3/kv/put", "/v3beta/kv/put", "/v3/auth/authenticate"):
                status, body = page.call(path, put)
                self.assertEqual((status, body["code"]), (403, 7))
        self.assertNotIn("kvs", self.client.call("/v3/kv/range", put)[1])

    def test_a_large_response_is_charged_until_it_has_been_read(self):
        values = [b64(bytes([number]) * 1_500_000) for number in range(20)]
        for number, value in enumerate(values):
            self.client.call("/v3/kv/put", key(f"large/{number:02}", value=value))
        response = self.client.open("/v3/kv/range", prefix("large"))
        self.assertGreater(self.used_bytes(), 30_000_000)
        self.assertEqual([each["value"] for each in json.load(response)["kvs"]], values)
        harness.wait_for(lambda: self.used_bytes() < 5 * MIB, "the charge to be released")

    def test_a_client_may_close_its_sending_direction(self):
        host, port = self.client.address.split(":")
        with socket.create_connection((host, port), harness.TIMEOUT_S) as connection:
            connection.sendall(b"POST /v3/lease/keepalive HTTP/1.0\r\nContent-Length: 6\r\n\r\n"
                               b"{}{}{}")
            connection.shutdown(socket.SHUT_WR)
            with connection.makefile("rb") as response:
                self.assertEqual(response.read().count(b'{"result":'), 3)

    def test_a_watch_survives_a_stall_and_ends_with_its_connection(self):
        stream = self.client.open("/v3/watch", {"create_request": key("slow")})
        self.assertTrue(json.loads(stream.readline())["result"]["created"])
        revisions = []

        def put_until_paused():
            _, response = self.client.call("/v3/kv/put", key("slow", value=b64(bytes(MIB))))
            revisions.append(response["header"]["revision"])
            return self.metric("gateway_etcd_watches_paused_total") and self.used_bytes() > 2 * MIB
        harness.wait_for(put_until_paused, "the unsent events to be charged")
        events = []
        while len(events) < len(revisions):
            events += json.loads(stream.readline())["result"]["events"]
        self.assertEqual([event["kv"]["mod_revision"] for event in events], revisions)
        stream.disconnect()
        harness.wait_for(lambda: self.metric("gateway_etcd_watches") == 0, "the watch to end")

    def test_each_chunk_of_a_watch_is_a_response_with_whole_revisions(self):
        puts = [{"request_put": key(f"chunks/{number}")} for number in range(70)]
        sizes = {}
        for size in (1, 1, 70, 2, 1, 70, 70, *[10] * 50, 1):
            _, body = self.client.call("/v3/kv/txn", {"success": puts[:size]})
            sizes[body["header"]["revision"]] = size
        stream = self.client.open(
            "/v3/watch", {"create_request": prefix("chunks", start_revision=next(iter(sizes)))})
        while sizes:
            result = json.loads(stream.fp.read(int(stream.fp.readline(), 16) + 2))["result"]
            revisions = [event["kv"]["mod_revision"] for event in result.get("events", ())]
            for revision in set(revisions):
                self.assertEqual(revisions.count(revision), sizes.pop(revision))
            self.assertTrue(result.get("created") or result["header"]["revision"] == revisions[-1])
        stream.disconnect()

    def test_the_status_has_the_fields_of_etcd_3_6(self):
        _, body = self.client.call("/v3/maintenance/status")
        self.assertEqual((body["storageVersion"], body["downgradeInfo"]), ("3.7.0", {}))

    def test_a_lease_lists_its_keys(self):
        lease = self.client.call("/v3/lease/grant", {"TTL": 600})[1]["ID"]
        for name in ("k1", "k2"):
            self.client.call("/v3/kv/put", key(name, lease=lease))
        _, body = self.client.call("/v3/lease/timetolive", {"ID": lease, "keys": True})
        self.assertEqual((body["grantedTTL"], body["keys"]), ("600", [b64("k1"), b64("k2")]))


class WildcardHttpNode(harness.Node):
    def address_flags(self):
        return ("--rpc-addr", self.endpoint, "--http-addr", "0.0.0.0:0")


class OwnNode(UsersTest):
    def test_a_token_is_valid_until_its_user_is_removed(self):
        node = self.start(*self.keys.secret, *settings(auth__required="true"))
        password = self.keys.user(node, "add", "admin", "--admin")
        self.wait_for_status(node, password, 200, "/time")
        anonymous = etcd.JsonClient(self, node.http_address())
        self.assertEqual(anonymous.call("/v3/kv/range", key("k")),
                         [400, error(3, "etcdserver: user name is empty")])
        _, body = anonymous.call("/v3/auth/authenticate", {"name": "admin", "password": password})
        client = etcd.JsonClient(self, node.http_address(), {"Authorization": body["token"]})
        self.assertEqual(client.call("/time", method="GET")[0], 401)
        stream = client.open("/v3/watch", {"create_request": key("k")})
        self.assertTrue(json.loads(stream.readline())["result"]["created"])

        self.keys.user(node, "remove", "admin")
        rejection = stream_error(16, "etcdserver: invalid auth token", 401, "Unauthorized")
        self.assertEqual(json.load(stream), rejection)
        self.assertEqual(client.call("/v3/lease/keepalive", {}), [401, rejection])

    def test_uploads_that_exceed_the_budget_are_rejected(self):
        node = self.start(*settings(memory__limit_bytes=256 * MIB))
        host, port = node.http_address().split(":")

        def start_upload():
            """Returns the response if the body is rejected, and otherwise leaves it unsent."""
            connection = self.enterContext(socket.create_connection((host, port)))
            connection.sendall(b"POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\n"
                               b"Expect: 100-continue\r\nContent-Length: 2000000\r\n\r\n")
            with connection.makefile("rb") as response:
                return b" 429 " in response.readline() and response.read()
        response = harness.wait_for(start_upload, "a rejection")
        self.assertEqual(json.loads(response.partition(b"\r\n\r\n")[2]),
                         error(8, "etcdserver: too many requests"))

    def test_members_have_the_advertised_host_and_a_shutdown_ends_streams(self):
        node = self.start(*settings(advertise_rpc_addr="gateway.example:7447"),
                          node_class=WildcardHttpNode)
        port = node.http_address().rpartition(":")[2]
        client = etcd.JsonClient(self, f"127.0.0.1:{port}")
        (member,) = client.call("/v3/cluster/member/list")[1]["members"]
        self.assertEqual(member["clientURLs"], [f"http://gateway.example:{port}"])
        stream = client.open("/v3/watch", {"create_request": key("k")})
        self.assertTrue(json.loads(stream.readline())["result"]["created"])
        self.assertEqual(node.stop(), 0)
        self.assertEqual(json.load(stream), stream_error(14, "etcdserver: server stopped", 503,
                                                         "Service Unavailable"))


if __name__ == "__main__":
    harness.main()
