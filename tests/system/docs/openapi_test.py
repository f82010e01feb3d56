"""Validates the responses of a real gateway against deploy/docs/reference/openapi.yaml."""

import json
import re
import urllib.request

import jsonschema
import yaml

from support import harness

REFERENCE = harness.SOURCE / "deploy/docs/reference"
SPEC = yaml.safe_load((REFERENCE / "openapi.yaml").read_text("utf-8"))
METHODS = ("get", "head", "put", "post", "patch", "delete")


def expand(item):
    """Resolves references and forbids undocumented properties. The published schemas allow such
    properties, because later releases may add fields."""
    if isinstance(item, list):
        return [expand(element) for element in item]
    if not isinstance(item, dict):
        return item
    if "$ref" in item:
        _, _, kind, name = item["$ref"].split("/")
        return expand(SPEC["components"][kind][name])
    strict = {"additionalProperties": False} if item.get("type") == "object" else {}
    return {**strict, **{key: expand(value) for key, value in item.items()}}


PATHS = expand(SPEC["paths"])


class Responses(harness.NodeTest):
    flags = ("--total-shards", "4")

    def check(self, status, method, target, body=None, headers=None, node=None):
        """Sends a request, and validates the status, headers and body of the response."""
        path, _, query = target.partition("?")
        operation = PATHS[re.sub("^/kv/.*", "/kv/{key}", path)][method.lower()]
        parameters = {parameter["name"] for parameter in operation.get("parameters", ())}
        self.assertLessEqual({*re.findall(r"(\w+)=", query), *(headers or ())} - {"Accept"},
                             parameters)
        if isinstance(body, dict):
            jsonschema.validate(
                body, operation["requestBody"]["content"]["application/json"]["schema"])
            body = json.dumps(body).encode()
        response = (node or self.node).http("gateway", method, target, body, headers)
        self.assertEqual(response.status, status, response.body)
        described = operation["responses"].get(str(status)) or operation["responses"]["default"]
        for name, header in described.get("headers", {}).items():
            if header.get("required") or name in response.headers:
                jsonschema.validate(response.headers[name], header["schema"])
        if "content" not in described:
            self.assertEqual(response.body, b"")
            return response
        media_type = response.headers.get_content_type()
        schema = described["content"][media_type].get("schema")
        if schema is not None:
            text = response.body.decode()
            jsonschema.validate(json.loads(text) if media_type == "application/json" else text,
                                schema)
        return response

    def test_spec_lists_the_routes_of_the_http_reference(self):
        page = (REFERENCE / "http.md").read_text("utf-8")
        documented = {("get", path) for path in re.findall(r"(?m)^\| `(/[\w/]*)` \|", page)}
        documented |= {(method.lower(), path)
                       for method, path in re.findall(r"(?m)^### ([A-Z]+) (/\S+)$", page)}
        self.assertEqual({(method, path) for path in PATHS for method in METHODS
                          if method in PATHS[path]}, documented | {("head", "/kv/{key}")})

    def test_key_operations(self):
        etag = self.check(200, "PUT", "/kv/a%2Fb?ttl_ms=3600000", b"1",
                          {"If-None-Match": "*", "Idempotency-Key": "first"}).headers["ETag"]
        for method in ("GET", "HEAD"):
            response = self.check(200, method, "/kv/a%2Fb?consistency=linearizable")
            self.assertIn("Norikv-Ttl-Ms", response.headers)
            self.check(304, method, "/kv/a%2Fb", headers={"If-None-Match": etag})
            self.check(404, method, "/kv/missing")
        self.check(412, "PUT", "/kv/a%2Fb", b"2", {"If-None-Match": "*"})
        self.check(200, "PUT", "/kv/a%2Fb", b"2", {"If-Match": etag})
        self.check(200, "PATCH", "/kv/a%2Fb?ttl_ms=3600000")
        self.check(404, "PATCH", "/kv/missing?ttl_ms=0", headers={"Idempotency-Key": "touch"})
        self.check(412, "PATCH", "/kv/a%2Fb?ttl_ms=0", headers={"If-Match": etag})
        self.check(412, "DELETE", "/kv/a%2Fb", headers={"If-Match": etag})
        self.check(200, "DELETE", "/kv/a%2Fb", headers={"Idempotency-Key": "second"})
        self.check(200, "DELETE", "/kv/missing")

    def test_scans_batches_transactions_and_increments(self):
        self.check(200, "POST", "/kv/%7Bt%7Dn?increment=-2&ttl_ms=3600000", None,
                   {"Idempotency-Key": "third"})
        writes = [{"put": {"key": "{t}a", "value_base64": "/w==", "ttl_ms": 3600000,
                           "if_match": "0.0"}},
                  {"delete": {"key_base64": "e3R9/w=="}},
                  {"increment": {"key": "{t}n", "delta": 1}}]
        gets = [{"get": {"key": "{t}a"}}, {"get": {"key": "{t}missing", "consistency": "lease"}}]
        self.check(200, "POST", "/txn", {"ops": [*writes, {"check": {"key": "{t}n"}}]})
        self.check(412, "POST", "/txn", {"ops": writes}, {"Idempotency-Key": "fourth"})
        self.check(200, "POST", "/txn", {"ops": gets})
        self.check(200, "POST", "/batch", {"ops": writes})
        self.check(200, "POST", "/batch", {"ops": gets})
        self.check(200, "POST", "/batch", {"ops": [{"touch": {"key": "{t}a", "ttl_ms": 3600000}},
                                                   {"touch": {"key": "{t}missing", "ttl_ms": 0}}]})
        self.check(400, "POST", "/batch", b"{")
        self.check(412, "POST", "/kv/%7Bt%7Da?increment=1")
        self.check(200, "GET", "/kv?prefix=%7Bt%7D&limit=1&page_token=&consistency=lease")
        self.check(200, "GET", "/kv?start=a&end=~&reverse=true&keys_only=true")
        self.check(200, "GET", "/kv?prefix=%7Bt%7D&limit=1&prefer_snapshot=true")
        self.check(200, "GET", "/kv?segment=0&total_segments=2")

    def test_retry_windows(self):
        until_ms = json.loads(self.check(200, "GET", "/time").body)["time_ms"] + 3600000
        for method, query in (("PUT", ""), ("DELETE", ""), ("POST", "&increment=1"),
                              ("PATCH", "&ttl_ms=0")):
            self.check(200, method, f"/kv/retried?retry_until_ms={until_ms}{query}", None,
                       {"Idempotency-Key": method})

    def test_watches(self):
        self.check(200, "PUT", "/kv/watched?ttl_ms=3600000", b"1")
        self.check(400, "GET",
                   "/watch?key=a&prefix=a&start=a&end=b&keys_only=1&send_initial_state=1",
                   headers={"Last-Event-ID": "x"})
        url = f"http://{self.node.http_address()}/watch?key=watched&send_initial_state=true"
        with urllib.request.urlopen(url, timeout=harness.TIMEOUT_S) as stream:
            self.assertIn(stream.headers.get_content_type(),
                          PATHS["/watch"]["get"]["responses"]["200"]["content"])
            response = json.loads(next(line[5:] for line in stream if line.startswith(b"data:")))
        self.assertEqual(len(response["events"]), 1)
        jsonschema.validate(response, expand(SPEC["components"]["schemas"]["WatchResponse"]))

    def test_every_documented_read_level_is_accepted(self):
        self.check(200, "PUT", "/kv/level", b"")
        for level in SPEC["components"]["parameters"]["Consistency"]["schema"]["enum"]:
            self.check(200, "GET", f"/kv/level?consistency={level}")

    def test_invalid_requests(self):
        self.check(400, "GET", "/kv/a?consistency=unknown")
        self.check(400, "DELETE", "/kv/a", headers={"If-Match": "invalid"})
        self.check(413, "PUT", "/kv/a", bytes(2**20 + 1))
        self.check(414, "GET", "/kv/" + "k" * 1025)

    def test_monitoring_routes(self):
        for _ in range(20):
            self.check(200, "PUT", "/kv/monitored", b"1")
        self.assertEqual(self.node.http("gateway", "POST", "/v3/kv/put", '{"key":"YQ=="}').status,
                         200)
        for path in PATHS.keys() - {"/kv/{key}", "/batch", "/txn", "/watch"}:
            with self.subTest(path):
                harness.wait_for(lambda p=path: self.node.http("gateway", "GET", p).status == 200,
                                 f"{path} to succeed")
                self.check(200, "GET", path)
        self.check(200, "GET", "/metrics", headers={"Accept": "application/openmetrics-text"})

    def test_gateway_without_a_cluster(self):
        gateway = harness.Role(harness.make_directory("isolated"), "gateway",
                               "--seed-nodes", f"127.0.0.1:{harness.free_port()}")
        self.addCleanup(gateway.kill)
        gateway.start(wait=False)
        harness.wait_for(gateway.has_run_file, "the gateway to listen")
        for path in ("/health", "/health/quick", "/readyz"):
            self.check(503, "GET", path, node=gateway)


if __name__ == "__main__":
    harness.main()
