"""Tests scans, batches, transactions and increments over HTTP."""

import base64
import json
import socket
import unittest
import urllib.parse

from support import harness
from support.keys import Keys

REQUEST_MAX = 2 << 20


def put(key, value, **fields):
    return {"put": {"key": key, "value": value, **fields}}


def get(key):
    return {"get": {"key": key}}


def bytes_of(item, field):
    return item[field].encode() if field in item else base64.b64decode(item[f"{field}_base64"])


class DataHttpTest(harness.NodeTest):
    flags = ("--total-shards", "8")

    def request(self, status, method, target, body=None, headers=None):
        """Sends a request, checks its status and returns its JSON body."""
        if isinstance(body, dict):
            body = json.dumps(body).encode()
        response = self.node.http("gateway", method, target, body, headers)
        self.assertEqual(response.status, status, response.body[:500])
        self.assertEqual(response.headers.get_content_type(), "application/json")
        return json.loads(response.body)

    def batch(self, *ops):
        return self.request(200, "POST", "/batch", {"ops": ops})

    def scan(self, **parameters):
        """Returns the items of all pages."""
        items, token = [], ""
        while True:
            query = urllib.parse.urlencode({**parameters, "page_token": token})
            page = self.request(200, "GET", f"/kv?{query}")
            items += page["items"]
            token = page["next_page_token"]
            self.assertRegex(token, r"\A[\w-]*\Z")
            if not token:
                return items

    def keys(self, **parameters):
        return [bytes_of(item, "key") for item in self.scan(**parameters)]


class Operations(DataHttpTest):
    def test_scan_parameters(self):
        keys = [f"scan me+/{i:02}".encode() for i in range(30)]
        self.batch(put("scan me+0", "outside"), *(put(key.decode(), "v") for key in keys))
        prefix = "scan me+/"
        self.assertEqual(self.keys(prefix=prefix, limit=7), keys)
        self.assertEqual(self.keys(prefix=prefix, limit=7, reverse="true"), keys[::-1])
        self.assertEqual(self.keys(start=keys[3], end=keys[9], consistency="strong"), keys[3:9])
        segments = [self.keys(prefix=prefix, segment=i, total_segments=2) for i in range(2)]
        self.assertTrue(all(segments))
        self.assertEqual(sorted(segments[0] + segments[1]), keys)
        self.assertEqual(self.scan(prefix=keys[0], keys_only=1)[0].keys(), {"key", "version"})
        self.assertEqual(self.request(200, "GET", "/kv?prefix=nothing"),
                         {"items": [], "next_page_token": ""})

    def test_a_post_scans_a_range_that_does_not_fit_in_a_url(self):
        prefix = "é" * 511
        self.batch(*(put(prefix + name, "v") for name in "abc"))
        form = urllib.parse.urlencode({"prefix": prefix, "start": prefix + "b", "limit": 1})
        self.request(414, "GET", f"/kv?{form}")
        first = self.request(200, "POST", "/kv", form.encode())
        last = self.request(200, "POST", "/kv",
                            f"{form}&page_token={first['next_page_token']}".encode())
        self.assertEqual([item["key"] for item in first["items"] + last["items"]],
                         [prefix + "b", prefix + "c"])

    def test_scan_from_a_snapshot(self):
        self.batch(put("{list}a", "old"), put("{list}b", "old"))
        target = "/kv?prefix=%7Blist%7D&limit=1&prefer_snapshot=true&page_token="
        first = self.request(200, "GET", target)
        self.batch(put("{list}b", "new"))
        last = self.request(200, "GET", target + first["next_page_token"])
        self.assertEqual([(page["items"][0]["value"], page["is_snapshot"])
                          for page in (first, last)], [("old", True)] * 2)
        self.node.kill()
        self.node.start()
        self.assertIn("SNAPSHOT_LOST",
                      json.dumps(self.request(410, "GET", target + first["next_page_token"])))

    def test_keys_and_values_are_binary_safe(self):
        pairs = {b"bin/\x00": b"", b"bin/\"\\\n": "é\x00😀".encode(), b"bin/\xff": bytes(range(256)),
                 b"bin/\xff\xff": b"\xed\xa0\x80"}
        response = self.batch(*({"put": {"key_base64": base64.b64encode(key).decode(),
                                         "value_base64": base64.b64encode(value).decode()}}
                                for key, value in pairs.items()))
        self.assertEqual(response["failed_count"], 0)
        items = self.scan(prefix="bin/")
        self.assertEqual({bytes_of(item, "key"): bytes_of(item, "value") for item in items}, pairs)
        self.assertEqual([("key" in item, "value" in item) for item in items],
                         [(True, True), (True, True), (False, False), (False, False)])
        self.assertEqual(self.keys(prefix=b"bin/\xff\xff"), [b"bin/\xff\xff"])
        self.assertEqual(self.node.http("gateway", "GET", "/kv/bin/%FF").body, bytes(range(256)))

    def test_batch_reports_each_operation(self):
        version = self.batch(put("batch/a", "1", ttl_ms=3600000),
                             put("batch/b", "text"))["results"][0]["put"]["version"]
        response = self.batch(get("batch/a"), get("batch/missing"),
                              {"increment": {"key": "batch/b", "delta": 1}},
                              {"delete": {"key": "batch/c"}})
        found, missing, increment, delete = response["results"]
        self.assertTrue(0 < found["get"].pop("ttl_ms") <= 3600000)
        self.assertEqual(found, {"code": 0, "get": {"value": "1", "version": version}})
        self.assertEqual(missing, {"code": 0, "get": {}})
        self.assertEqual((increment["code"], increment.keys()), (9, {"code", "message"}))
        self.assertFalse(delete["delete"]["tombstoned"])
        self.assertEqual(response["failed_count"], 1)

    def test_the_largest_batch_is_accepted(self):
        response = self.batch(*(put(f"full/{i}", "v" * 1900, ttl_ms=3600000,
                                    idempotency_key=f"f{i}", if_match={"term": 0, "index": 0})
                                for i in range(1000)))
        self.assertEqual((len(response["results"]), response["failed_count"]), (1000, 0))

    def test_txn_returns_412_with_the_current_versions(self):
        create = {"ops": [put("{t}/a", "1", if_match="0.0"), put("{t}/b", "2")]}
        header = {"Idempotency-Key": "create"}
        first = self.request(200, "POST", "/txn", create, header)
        self.assertTrue(first["succeeded"])
        self.assertEqual(self.request(200, "POST", "/txn", {**create, "idempotency_key": "create"}),
                         first)
        failed = self.request(412, "POST", "/txn", create)
        self.assertFalse(failed["succeeded"])
        self.assertEqual([result["current_version"] for result in failed["results"]],
                         [first["version"]] * 2)
        self.request(200, "POST", "/txn", {"ops": [
            {"check": {"key": "{t}/a", "if_match": first["version"]}}, put("{t}/b", "3")]})
        read = self.request(200, "POST", "/txn", {"ops": [get("{t}/a"), get("{t}/b")]})
        self.assertEqual([result["get"]["value"] for result in read["results"]], ["1", "3"])

    def test_increment_is_exact_and_idempotent(self):
        largest = 2**63 - 1
        target = f"/kv/counter?increment={largest}&ttl_ms=3600000"
        first = self.request(200, "POST", target, headers={"Idempotency-Key": "once"})
        self.assertEqual((first["value"], first["ttl_ms"]), (largest, 3600000))
        self.assertEqual(self.request(200, "POST", target, headers={"Idempotency-Key": "once"}),
                         first)
        self.assertEqual(self.request(412, "POST", "/kv/counter?increment=1")["code"],
                         "FAILED_PRECONDITION")
        response = self.node.http("gateway", "POST", f"/kv/counter?increment={-2**63}")
        self.assertEqual(json.loads(response.body)["value"], -1)
        self.assertEqual(response.headers["ETag"],
                         self.node.http("gateway", "GET", "/kv/counter").headers["ETag"])

    def test_invalid_requests_are_explained_and_write_nothing(self):
        valid = put("bad/key", "v")
        for status, method, target, body, headers, message in (
                (400, "GET", "/kv?prefx=a", None, None, "valid parameters: prefix, start"),
                (400, "GET", "/kv?limit=-1", None, None, 'limit "-1" is not'),
                (400, "GET", "/kv?page_token=AAAAAAAAAAAAAAAA", None, None, "token"),
                (400, "POST", "/kv/bad/key", None, None, "increment=N"),
                (413, "POST", "/kv/bad/key?increment=1", b"5", None, "must not have a body"),
                (400, "POST", "/kv/bad/key?increment=1", None, {"If-Match": '"1.1"'}, "If-Match"),
                (400, "POST", "/batch", b"", None, "empty"),
                (400, "POST", "/batch", b'{"ops":\n[', None, "line 2"),
                (400, "POST", "/batch", {"ops": [valid, put("k", "v", ifmatch="1.1")]}, None,
                 'ops[1].put: unknown field "ifmatch"; the valid fields are key, key_base64, '),
                (400, "POST", "/batch", {"ops": [valid]}, {"Idempotency-Key": "k"},
                 "each operation"),
                (400, "POST", "/batch", {"ops": [valid, valid]}, None, "key"),
                (400, "POST", "/batch", b'{"ops":[' + b"{}," * 690000 + b"{}]}", None, "elements"),
                (400, "POST", "/batch", b"[" * 30000, None, "depth"),
                (413, "POST", "/batch", None, {"Content-Length": str(REQUEST_MAX + 1)}, "limit"),
                (400, "POST", "/txn", {"ops": [valid, put("other", "v")]}, None, "hash tag"),
                (405, "GET", "/txn", None, None, "method"),
                (400, "POST", "/kv?prefix=a", b"limit=1", None, "not both"),
                (400, "POST", "/kv", {"prefix": "a"}, None, "valid parameters: prefix, start"),
                (405, "POST", "/time", None, None, "method"),
                (405, "PUT", "/kv", None, None, "method")):
            with self.subTest(target=target, message=message):
                error = self.request(status, method, target, body, headers)["error"]
                self.assertIn(message, error)
        self.assertEqual(self.scan(prefix="bad/"), [])

    def test_web_pages_from_other_origins_cannot_write(self):
        body = {"ops": [put("origin/key", "1")]}
        for headers in ({"Origin": "https://evil.example"}, {"Origin": "null"},
                        {"Sec-Fetch-Site": "cross-site"}, {"Sec-Fetch-Site": "same-site"}):
            self.request(403, "POST", "/batch", body, headers)
            self.request(403, "POST", "/txn", body, headers)
            self.request(403, "POST", "/kv/origin/key?increment=1", None, headers)
        self.assertEqual(self.scan(prefix="origin/"), [])
        self.request(200, "POST", "/batch", body, {"Origin": f"http://{self.node.http_address()}"})

    def test_clients_may_disconnect_before_a_large_response(self):
        for i in range(3):
            self.request(200, "PUT", f"/kv/zeros/{i}", bytes(300000))
        host, port = self.node.http_address().rsplit(":", 1)
        for _ in range(20):
            with socket.create_connection((host, int(port))) as connection:
                connection.sendall(b"GET /kv?prefix=zeros/ HTTP/1.1\r\nHost: [::1]\r\n\r\n")
        self.assertEqual([item["value"] for item in self.scan(prefix="zeros/")],
                         ["\0" * 300000] * 3)


class Memory(DataHttpTest):
    @unittest.skipIf(harness.SANITIZED, "a sanitizer multiplies the memory usage")
    def test_a_response_needs_less_memory_than_its_escapes(self):
        value = bytes(1_000_000)
        self.request(200, "PUT", "/kv/zeros", value)
        peak_bytes = harness.peak_resident_bytes(self.node.pid("gateway"))
        response = self.batch(*[get("zeros")] * 3)
        self.assertEqual([result["get"]["value"] for result in response["results"]],
                         [value.decode()] * 3)
        self.assertLess(harness.peak_resident_bytes(self.node.pid("gateway")) - peak_bytes,
                        len(json.dumps(response)))


class Permissions(DataHttpTest):
    @classmethod
    def setUpClass(cls):
        cls.secrets = Keys()
        cls.flags = (*DataHttpTest.flags, *cls.secrets.secure_flags)
        super().setUpClass()

    def test_routes_enforce_the_permissions_of_the_user(self):
        token = self.secrets.user(self.node, "add", "app", "--read", "app/", "--write", "app/")
        user = {"Authorization": f"Bearer {token}"}
        harness.wait_for(lambda: self.node.http("gateway", "GET", "/kv?prefix=app/",
                                                headers=user).status == 200, "the user to exist")
        ops = {"ops": [put("app/{a}", "1"), put("other/{a}", "1")]}
        self.request(401, "GET", "/kv?prefix=app/")
        self.request(401, "POST", "/batch", b"not parsed")
        self.request(403, "GET", "/kv?prefix=app", headers=user)
        self.request(403, "POST", "/txn", ops, user)
        self.request(403, "POST", "/kv/other?increment=1", headers=user)
        results = self.request(200, "POST", "/batch", ops, user)["results"]
        self.assertEqual([result["code"] for result in results], [0, 7])


if __name__ == "__main__":
    harness.main()
