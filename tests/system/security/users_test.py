"""Tests user management, permissions and the audit log, and checks that tokens are not leaked."""

import collections
import concurrent.futures
import contextlib
import hashlib
import http.client
import json
import os
import pathlib
import random
import re
import subprocess
import time
import urllib.parse
from base64 import b64encode

from support import clients, harness
from support.cluster import Cluster
from support.harness import WildcardNode
from support.keys import Keys, audit, bearer, rejections, settings, status_of
from support.users import UsersTest

# The number of random requests that are checked against the model.
REQUESTS = 1_000_000 if harness.LONG else 2000


class Permissions(UsersTest):
    PREFIXES = (b"", b"a", b"ab", b"a\0", b"a/", b"\xff", b"\xff\xff", b"b%2F", b"../")
    ADMIN = (("ListSchedules", {}), ("ListOperations", {}), ("TransferNode", {"node_id": "none"}),
             ("RemoveNode", {"node_id": "none"}), ("ListUsers", {}), ("RemoveUser", {"name": "x"}))

    @staticmethod
    def model(users, token, operation, key):
        """Returns the status with which the request should be rejected, or None if it is
        allowed."""
        if token not in users:
            return "UNAUTHENTICATED"
        user = users[token]
        if operation in ("Get", "Put", "Delete"):
            prefixes = user["read" if operation == "Get" else "write"]
            allowed = user["admin"] or any(key.startswith(prefix) for prefix in prefixes)
        elif operation == "view":
            allowed = token is not None or user["admin"] or user["read"] or user["write"]
        else:
            allowed = user["admin"] and not (token is None and "User" in operation)
        return None if allowed else "UNAUTHENTICATED" if token is None else "PERMISSION_DENIED"

    def generate_users(self, node, client, rng, number):
        """Replaces all users with randomly generated ones. Waits only for the last user, because a
        gateway that has received the last change has also received the earlier ones."""
        users = {}
        for i in range(12):
            token = None if i == 0 else f"{number:016}{i:016}"
            users[token] = {"admin": rng.random() < 0.15, **{
                right: rng.sample(self.PREFIXES, rng.choice((0, 1, 1, 2, 4)))
                for right in ("read", "write")}}
            if token is None:
                self.call(client, self.keys.root, "Admin", "SetUser", name="anonymous",
                          **users[token])
                continue
            if number > 0:
                self.call(client, self.keys.root, "Admin", "RemoveUser", name=f"user{i}")
            self.call(client, self.keys.root, "Admin", "AddUser", name=f"user{i}", **users[token],
                      token_sha256=hashlib.sha256(token.encode()).digest())
        self.wait_for_status(node, token, 200, "/meta/cluster")
        return users

    @staticmethod
    def over_http(connection, token, operation, key):
        path = "/meta/cluster" if operation == "view" else f"/kv/{urllib.parse.quote(key, '')}"
        connection.request("GET" if operation == "view" else operation.upper(), path,
                           b"v" if operation == "Put" else None, bearer(token))
        response = connection.getresponse()
        response.read()
        return {200: None, 404: None, 401: "UNAUTHENTICATED",
                403: "PERMISSION_DENIED"}[response.status]

    def test_authorization_of_random_requests_matches_the_model(self):
        node = self.start(*self.keys.secret, *settings(auth__admin_token_file=self.keys.root_file))
        client = self.client(node)
        connection = http.client.HTTPConnection(node.http_address())
        self.addCleanup(connection.close)
        rng = random.Random(REQUESTS)
        seen = collections.Counter()
        rounds = max(4, REQUESTS // 10000)
        for number in range(rounds):
            users = self.generate_users(node, client, rng, number)
            tokens = [*users, None, "short", f"{number - 1:016}{1:016}", self.keys.root[:-1] + "g"]
            for _ in range(REQUESTS // rounds // 100):
                calls = []
                for _ in range(100):
                    token = rng.choice(tokens)
                    key = rng.choice(self.PREFIXES)[:rng.randrange(5)]
                    key += rng.randbytes(rng.randrange(0 if key else 1, 3))
                    operation = rng.choice(("Get", "Put", "Delete"))
                    service, fields, roll = "Kv", {"key": key}, rng.random()
                    if roll < 0.02:
                        service, (operation, fields) = "Admin", rng.choice(self.ADMIN)
                    elif roll < 0.1:
                        operation = "view" if roll < 0.04 else operation
                        self.assertEqual(self.over_http(connection, token, operation, key),
                                         self.model(users, token, operation, key))
                        seen["over HTTP"] += 1
                        continue
                    calls.append((token, operation, key, client.method(service, operation).future(
                        client.request(service, operation, fields), timeout=60,
                        metadata=bearer(token).items())))
                for token, operation, key, call in calls:
                    status = call.code().name
                    authorized = status in ("OK", "NOT_FOUND", "FAILED_PRECONDITION")
                    self.assertEqual(None if authorized else status,
                                     self.model(users, token, operation, key),
                                     (token, users.get(token), operation, key))
                    seen["authorized" if authorized else status] += 1
        print(f"{seen.total()} requests: {dict(seen)}")
        self.assertEqual(len(seen), 4)

    def test_idempotency_keys_are_scoped_per_user(self):
        node = self.start(*self.keys.secret)
        client = self.client(node)
        self.keys.user(node, "set", "anonymous", "--admin")
        tokens = [None, *(self.keys.user(node, "add", name, "--admin") for name in ("a", "b"))]
        self.wait_for_status(node, tokens[-1], 404)
        idempotency_key = "k" * 128
        first, again = ([self.call(client, token, "Kv", "Put", key=b"a", value=b"%d" % i,
                                   idempotency_key=idempotency_key).version.index
                         for i, token in enumerate(tokens)] for _ in range(2))
        self.assertEqual(first, again)
        self.assertEqual(len(set(first)), 3)
        self.assertEqual([self.call(client, token, "Kv", "Delete", key=b"a",
                                    idempotency_key="d").tombstoned for token in tokens[1:] * 2],
                         [True, False] * 2)
        backups = [self.call(client, token, "Admin", "CreateBackup",
                             idempotency_key=idempotency_key).id
                   for token in tokens * 2]
        self.assertEqual(backups[:3], backups[3:])
        self.assertEqual(len(set(backups)), 3)

    def test_users_require_a_cluster_secret(self):
        node = self.start()
        self.assertEqual(self.get(node, "for a proxy in front"), 404)
        self.assertIn("no cluster.secret_file", self.keys.ctl(node, "user", "add", "a").stderr)


class Commands(UsersTest):
    def expect_error(self, result, code, text):
        self.assertEqual(result.returncode, code, result)
        self.assertIn(text, result.stderr)

    def test_securing_a_cluster_with_the_user_commands(self):
        node = self.start(*self.keys.secret)
        self.expect_error(self.keys.ctl(node, "user", "add", "first", "--admin", use_secret=False),
                          2, "anonymous may not administer users")
        self.expect_error(Keys().ctl(node, "user", "list"), 2, "the cluster secret does not match")
        token = self.keys.user(node, "add", "shop", "--read", "a", "--read", "", "--write", "a\tb",
                               "--write", "all")
        self.assertRegex(token, "^nk_[0-9a-f]{64}$")
        self.assertEqual([line.split() for line in self.keys.user(node, "list").splitlines()],
                         ["NAME CREDENTIAL ROLE READS WRITES EXPIRES OVERLAP ENDS".split(),
                          ["anonymous", "none", "-", "-", "-", "-", "-"],
                          ["shop", "token", "-", "all", r'"a\x09b"', '"all"', "-", "-"]])
        for words, code, text in (
                (("add", "shop"), 1, "already"), (("add", "anonymous"), 1, "already"),
                (("add", "root"), 2, "not be root"), (("add", "a b"), 2, "name must"),
                (("set", "none", "--admin"), 1, "no such user"), (("set", "shop"), 2, "--no-read"),
                (("set", "shop", "--read", "a", "--no-read"), 2, "cannot be combined"),
                (("rotate", "none"), 1, "no such user"),
                (("remove", "none"), 1, "no such user"), (("rotate", "anonymous"), 2, "has no"),
                (("rotate", "root"), 2, "auth.admin_token_file"),
                (("set", "root", "--admin"), 2, "auth.admin_token_file"),
                (("remove", "root"), 2, "auth.admin_token_file"),
                (("list", "--admin"), 2, "apply only"), (("grant", "shop"), 2, "expected"),
                (("set", "shop", "--admin", "--lifetime", "1d"), 2, "apply only"),
                (("add", "a", "--overlap", "1d"), 2, "applies only"),
                (("add", "a", "--lifetime", "1d", "--certificate"), 2, "mutually exclusive"),
                (("add", "a", "--lifetime", "36501d"), 2, "must not exceed")):
            self.expect_error(self.keys.ctl(node, "user", *words), code, text)

        self.keys.user(node, "remove", "anonymous")
        self.wait_for_status(node, None, 401)
        self.expect_error(self.keys.ctl(node, "status", use_secret=False), 2, "anonymous may not")
        self.assertEqual(self.get(node, token), 404)
        for path in ("/", "/meta/cluster", "/health", "/readyz", "/metrics"):
            response = node.http("gateway", "GET", path)
            self.assertEqual(response.status, 401 if path in ("/", "/meta/cluster") else 200, path)
        self.assertIn("Basic", node.http("gateway", "GET", "/").getheader("WWW-Authenticate"))
        basic = {"Authorization": "Basic " + b64encode(f"any:{token}".encode()).decode()}
        self.assertEqual(node.http("gateway", "GET", "/", headers=basic).status, 200)

        rotated = json.loads(self.keys.user(node, "rotate", "shop", "--json"))
        self.wait_for_status(node, token, 401)
        response = node.http("gateway", "GET", "/kv/a",
                             headers={"Authorization": f"Bearer {token}"})
        self.assertIn(b"unknown token", response.body)
        self.assertEqual(self.get(node, rotated["token"]), 404)
        self.keys.user(node, "set", "shop", "--read", "b", "--no-write")
        self.wait_for_status(node, rotated["token"], 403)
        self.assertEqual(json.loads(self.keys.user(node, "list", "--json"))["users"][1], {
            "name": "shop", "admin": False, "read": ["b"], "write": [], "certificate": False,
            "operator": False})

        before = rejections(node, "authorization")
        for _ in range(50):
            self.get(node, rotated["token"])
        self.assertEqual(rejections(node, "authorization"), before + 50)
        self.assertEqual(node.stop(), 0)
        trail = audit(node)
        self.assertIn(("allowed", "secret", "RemoveUser anonymous"),
                      [(line["message"], line["user"], line["action"]) for line in trail])
        denied = [line for line in trail if line["reason"] == "shop may not read this key"]
        self.assertLess(len(denied), 5)
        self.assertEqual(sum(line.get("repeated", 1) for line in denied), before + 50)
        self.assertRegex(denied[0]["address"], r"^127\.0\.0\.1:\d+$")

    def test_a_tenant_is_directed_to_the_etcd_api(self):
        node = self.start(*self.keys.secret)
        token = self.keys.tenant(node, "shop")
        self.wait_for_status(node, token, 403)
        self.assertIn(b"bound to a keyspace and must use an etcd client",
                      node.http("gateway", "GET", "/kv/a", headers=bearer(token)).body)

    def test_tokens_expire_and_are_rotated_with_an_overlap(self):
        node = self.start(*self.keys.secret)

        def change(*words):
            return json.loads(self.keys.user(node, *words, "--json"))

        def wait_for_expired_tokens(count):
            harness.wait_for(
                lambda: node.series("gateway_user_tokens", "gateway", state="expired") == [count],
                f"{count} expired tokens")
        expired = change("add", "app", "--read", "a", "--lifetime", "1ms")["token"]
        wait_for_expired_tokens(1)
        response = node.http("gateway", "GET", "/kv/a", headers=bearer(expired))
        self.assertIn(b"the token has expired", response.body)
        self.assertIn(("app", "the token has expired"),
                      [(line["user"], line["reason"]) for line in audit(node)])

        first = change("rotate", "app", "--lifetime", "90d", "--overlap", "1h")
        second = change("rotate", "app", "--overlap", "1h")
        self.assertEqual(second["token_expires_ms"] - second["overlap_ends_ms"],
                         (90 * 24 - 1) * 3_600_000)
        self.wait_for_status(node, second["token"], 404)
        self.assertEqual([self.get(node, token) for token in (expired, first["token"])], [401, 404])
        wait_for_expired_tokens(0)

        third = change("rotate", "app", "--no-expiry")
        self.assertNotIn("token_expires_ms", third)
        self.wait_for_status(node, third["token"], 404)
        self.assertEqual([self.get(node, each["token"]) for each in (first, second)], [401, 401])

    def test_an_operator_can_run_the_commands_of_its_role(self):
        node = self.start(*self.keys.secret, *settings(auth__required="true"))
        file = self.keys.directory / "operator.token"
        file.touch(0o600)
        file.write_text(self.keys.user(node, "add", "ops", "--operator"), "utf-8")
        self.wait_for_status(node, file.read_text("utf-8"), 403)
        for words in (("status",), ("backup", "create"), ("backup", "list"), ("operations",),
                      ("debug-bundle", "--output", self.keys.directory / "bundle.tar")):
            result = node.ctl(*words, "--token-file", file)
            self.assertEqual(result.returncode, 0, result)
        self.expect_error(node.ctl("user", "set", "ops", "--admin", "--token-file", file), 2,
                          "ops may not administer users")

    def test_audit_log_records_every_grant(self):
        node = self.start(*self.keys.secret, *settings(auth__admin_token_file=self.keys.root_file))
        client = self.client(node)
        self.call(client, self.keys.root, "Admin", "AddUser", name="b", certificate=True)
        expected = ["AddUser b certificate=1"]

        # The calls differ only after a long prefix, whose characters must be escaped in JSON.
        for prefix, escaped in ((b"a write=b", r"a\x20write=b"), (b"", "")):
            self.call(client, self.keys.root, "Admin", "SetUser", name="b", read=[b'"' * 1024] * 4,
                      write=[prefix])
            expected.append("SetUser b" + (" read=" + '"' * 1024) * 4 + f" write={escaped}")

        # The admin process decodes this string in the field `admin` as true.
        client.channel.unary_unary("/norikv.v1.Admin/SetUser")(
            b"\x0a\1b\x12\1\0", timeout=60, metadata=bearer(self.keys.root).items())
        expected.append("SetUser b admin=1")
        actions = collections.defaultdict(str)
        for line in audit(node):
            actions[line.get("event", line["action"])] += line["action"]
        self.assertEqual(list(actions.values()), expected)

    def test_audit_log_cannot_be_forged_or_flooded(self):
        node = self.start(*self.keys.secret, *settings(auth__admin_token_file=self.keys.root_file))
        client = self.client(node)
        self.call(client, self.keys.root, "Admin", "SetUser", name="anonymous", admin=True)
        user = client.request("Admin", "AddUser", {"name": "b", "admin": True, "certificate": True})
        add = client.channel.unary_unary("/norikv.v1.Admin/AddUser")
        for prefix, status in ((b"\x0a\1a\x80\0\0", "INVALID_ARGUMENT"), (b"\x0a\1a", "OK")):
            self.assertEqual(status_of(add, prefix + user.SerializeToString(), timeout=60,
                                       metadata=bearer(self.keys.root).items()), status)
        self.assertEqual([line["action"] for line in audit(node)],
                         ["SetUser anonymous admin=1", "AddUser b admin=1 certificate=1"])
        for number in range(300):
            status_of(self.call, client, None, "Admin", "RemoveUser", name=f"x{number}")
        self.assertEqual(status_of(self.call, client, None, "Admin", "Restore", backup_id="x"),
                         "UNAUTHENTICATED")
        self.assertEqual({line["action"] for line in audit(node)[2:]}, {"RemoveUser", "Restore"})

    def test_invalid_credential_files_prevent_startup(self):
        line = self.keys.secret_file.read_text("utf-8")
        file = self.keys.directory / "wrong"
        for flags, text, reason in (
                (settings(cluster__secret_file=file), line[1:], "line 1 is not 64"),
                (settings(cluster__secret_file=file), f"{line}{line[1:]}", "line 2 is not 64"),
                (settings(cluster__secret_file="/none"), "", "No such file"),
                (settings(auth__required="true"), "", "requires a cluster secret"),
                ((*self.keys.secret, *settings(auth__admin_token_file=file)), "weak", "32 to 128"),
                (self.keys.tls[:2], "", "TLS requires both"),
                ((*self.keys.tls[:2], *settings(tls__key_file=self.keys.directory / "ca.key")), "",
                 "must contain the certificate's key")):
            file.write_text(text, "utf-8")
            node = harness.Node(harness.make_directory("wrong"), *flags).start(wait=False)
            self.assertEqual(node.wait_for_exit(), 78)
            self.assertIn(reason, node.log_tail(100))
            self.assertNotIn(line[1:-1], node.log_tail(100))

    def test_insecure_listeners_are_reported(self):
        def insecure_listeners(node):
            page = node.http("gateway", "GET", "/metrics").body.decode()
            return re.findall(r'norikv_insecure_listener{.*reason="(\w+)".*} 1', page)
        self.assertEqual(insecure_listeners(self.start(name="local")), [])
        self.assertEqual(insecure_listeners(self.start(name="open", node_class=WildcardNode)),
                         ["bus", "plaintext", "anonymous"])
        node = self.start(*self.keys.secret, node_class=WildcardNode)
        self.assertEqual(insecure_listeners(node), ["plaintext", "anonymous"])
        self.keys.user(node, "set", "anonymous", "--read", "public/")
        harness.wait_for(lambda: insecure_listeners(node) == ["plaintext"],
                         "anonymous access to be restricted")
        self.assertEqual([line["insecure_listener"] for line in audit(node)
                          if "insecure_listener" in line],
                         ["plaintext", "anonymous"])


class Leaks(UsersTest):
    def test_secrets_do_not_leak_and_users_are_restored_from_a_backup(self):
        metrics = "m" * 16 + os.urandom(16).hex()
        (self.keys.directory / "metrics.token").write_text(metrics, "utf-8")
        target = harness.make_directory("target")
        node = self.start(*self.keys.secret, *self.keys.tls, *settings(
            auth__admin_token_file=self.keys.root_file, log__level="debug", backup__target=target,
            auth__metrics_token_file=self.keys.directory / "metrics.token"))
        earlier = self.keys.user(node, "add", "shop", "--read", "a")
        token = self.keys.user(node, "rotate", "shop", "--lifetime", "1d", "--overlap", "1h")
        self.wait_for_status(node, None, 401)
        wrong = "nk_" + os.urandom(32).hex()
        for each in (token, wrong, metrics, self.keys.root):
            self.get(node, each)
            with contextlib.closing(self.keys.channel(node.rpc_address, each)) as channel:
                status_of(clients.StubClient(channel).put, key=b"a", value=b"kept")
        for role in harness.ROLES:
            for each, status in ((None, 401), (wrong, 401), (metrics, 200),
                                 (token, 200 if role == "gateway" else 401)):
                self.assertEqual(node.http(role, "GET", "/metrics", headers=bearer(each)).status,
                                 status, (role, each))
        self.assertEqual(node.http("gossip", "GET", "/meta/cluster").status, 401)
        self.assertEqual(self.get(node, metrics), 401)
        backup = json.loads(self.keys.ctl(node, "backup", "create", "--json").stdout)["backup_id"]

        places = {path: node.http("gateway", "GET", path, headers=bearer(token)).body
                  for path in ("/metrics", "/health", "/meta/cluster", "/meta/targets", "/")}
        self.assertEqual(re.findall(rb"norikv_role_up{.*} (\d)", places["/metrics"]), [b"1"] * 4)
        places["settings"] = subprocess.check_output([*node.command(), "--print-config"])
        places["users"] = self.keys.user(node, "list", "--json").encode()
        for path in (*(pathlib.Path(f"/proc/{pid}", name) for pid in node.processes()
                       for name in ("cmdline", "environ")),
                     *node.directory.rglob("*"), *target.rglob("*")):
            if path.is_file():
                places[path] = path.read_bytes()
        secret = self.keys.secret_file.read_text("utf-8").strip()
        key = (self.keys.directory / "server.key").read_text("utf-8").splitlines()[2]
        for known in (secret, self.keys.root, token[3:], wrong[3:], metrics[16:]):
            for place, content in places.items():
                for form in (known.encode(), bytes.fromhex(known), key.encode()):
                    self.assertFalse(form in content, place)

        self.keys = Keys()
        new = self.start(*self.keys.secret, *settings(backup__target=target), name="new")
        self.assertEqual(
            self.keys.ctl(new, "restore", backup, "--restore-users", "--yes").returncode, 0)
        self.assertEqual([self.get(new, each) for each in (None, earlier, token)], [401, 401, 200])
        users = json.loads(places["users"])
        del users["users"][1]["overlap_ends_ms"]
        self.assertEqual(json.loads(self.keys.user(new, "list", "--json")), users)


class Gateways(UsersTest):
    def test_gateways_reject_removed_users_and_stale_user_lists(self):
        nodes = Cluster(self, *self.keys.secret, *settings(auth__users_max_age_ms=4000),
                        shards=4).start().nodes
        token, other = (self.keys.user(nodes[0], "add", name, "--admin") for name in "ab")
        streams = []
        for node in nodes:
            self.wait_for_status(node, other, 404)
            streams.append(self.call(self.client(node), token, "Meta", "WatchCluster"))
            next(streams[-1])
        with contextlib.ExitStack() as paused:
            for node in nodes:
                paused.enter_context(node.paused("gossip"))
            harness.wait_for(
                lambda: b"no-gossip" in nodes[0].http("gateway", "GET", "/health").body,
                "the gateway to report no-gossip")
            started = time.monotonic()
            self.call(self.client(nodes[0]), other, "Admin", "RemoveUser", name="a")
            for node, stream in zip(nodes, streams):
                self.assertEqual(status_of(list, stream), "UNAUTHENTICATED")
                self.assertEqual(self.get(node, token), 401)
            print(f"all gateways rejected the user after {time.monotonic() - started:.2f} s")
            if harness.LONG:
                self.assertLess(time.monotonic() - started, 2)

        for node in nodes[1:]:
            node.kill()
        harness.wait_for(lambda: b"no-users" in nodes[0].http("gateway", "GET", "/readyz").body,
                         "the user list to expire")
        self.assertEqual(self.get(nodes[0], other, "/meta/cluster"), 503)
        nodes[0].kill_role("gateway")
        harness.wait_for(lambda: self.is_live(nodes[0]), "a new gateway")
        self.assertEqual(self.get(nodes[0], None, "/meta/cluster"), 503)
        nodes[1].start()
        self.wait_for_status(nodes[0], other, 404)

    def test_requests_wait_while_the_gateway_loads_users(self):
        node = self.start(*self.keys.secret, *settings(limits__request_timeout_ms=60000))
        token = self.keys.user(node, "add", "app", "--admin")
        self.wait_for_status(node, token, 404)
        with concurrent.futures.ThreadPoolExecutor(6) as pool:
            with node.paused("shardhost"):
                node.kill_role("gateway")
                harness.wait_for(lambda: self.is_live(node), "a new gateway")
                client = self.client(node)
                results = [pool.submit(request) for request in (
                    lambda: self.get(node, token),
                    lambda: self.get(node, token, "/meta/cluster"),
                    lambda: self.get(node, "x" * 32),
                    lambda: node.http("gateway", "PUT", "/kv/b", b"v", bearer(token)).status,
                    lambda: self.call(client, token, "Kv", "Get", key=b"a").value,
                    lambda: next(self.call(client, token, "Meta", "WatchCluster")).epoch > 0)]
                waiting = f"gateway_requests_waiting_for_users {len(results)}\n".encode()
                harness.wait_for(lambda: waiting in node.http("gateway", "GET", "/metrics").body,
                                 "all requests to be queued")
            self.assertEqual([result.result() for result in results],
                             [404, 200, 401, 200, b"", True])

    def test_settings_and_monitoring_routes_wait_while_the_gateway_loads_users(self):
        metrics = "m" * 32
        (self.keys.directory / "metrics.token").write_text(metrics, "utf-8")
        node = self.start(*self.keys.secret, *settings(
            limits__request_timeout_ms=60000,
            auth__metrics_token_file=self.keys.directory / "metrics.token"))
        admin = self.keys.user(node, "add", "operator", "--admin")
        reader = self.keys.user(node, "add", "app", "--read", "a")
        self.wait_for_status(node, reader, 404)
        cases = ((admin, "/settings", 200), (reader, "/settings", 403),
                 (reader, "/metrics", 200), (reader, "/meta/targets", 200),
                 ("x" * 32, "/settings", 401), ("x" * 32, "/metrics", 401))
        waiting = f"gateway_requests_waiting_for_users {len(cases)}\n".encode()
        with concurrent.futures.ThreadPoolExecutor(len(cases)) as pool:
            with node.paused("shardhost"):
                node.kill_role("gateway")
                harness.wait_for(lambda: self.is_live(node), "a new gateway")
                results = [pool.submit(self.get, node, token, path) for token, path, _ in cases]
                harness.wait_for(
                    lambda: any(result.done() for result in results) or waiting in node.http(
                        "gateway", "GET", "/metrics", headers=bearer(metrics)).body,
                    "all requests to be queued")
                for path in ("/readyz", "/health", "/healthz", "/health/quick"):
                    self.assertIn(self.get(node, reader, path), (200, 503))
                self.assertEqual([result.result() for result in results if result.done()], [])
            self.assertEqual([result.result() for result in results],
                             [status for _, _, status in cases])


if __name__ == "__main__":
    harness.main()
