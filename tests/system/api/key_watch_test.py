"""Tests the frontends of key watches on one node: Kv.Watch, Kv.MultiWatch, GET /watch and
`norikvctl watch`."""

import base64
import contextlib
import http.client
import json
import os
import queue
import signal
import subprocess
import unittest

import grpc

from support import clients, harness, keys, network

kv = clients.stub_module("norikv.v1.kv_pb2")

MIB = 1 << 20
FLAGS = ("--total-shards", "4")

# A client with a fixed flow control window accepts little data while it does not read.
SMALL_WINDOW = ("grpc.http2.bdp_probe", 0)


def code_number(name):
    return grpc.StatusCode[name].value[0]


def summarize(response):
    return [(kv.Event.Type.Name(event.type), event.kv.key, event.kv.value)
            for event in response.events]


def read_until_synced(stream):
    """Returns the events up to `synced`, and the token of that response."""
    events = []
    for response in stream:
        events += summarize(response)
        if response.synced:
            return events, response.resume_token
    raise AssertionError("the stream ended before it was synced")


def read_events(stream, count):
    events = []
    while len(events) < count:
        events += summarize(next(stream))
    return events


def final_status(stream):
    """Discards the remaining responses and returns the name of the stream's status."""
    return keys.status_of(list, stream)


def final_token(stream):
    """Reads a stream until it fails, and returns the token of its last response."""
    token = b""
    with contextlib.suppress(grpc.RpcError):
        for response in stream:
            token = response.resume_token
    return token


class MultiWatch:
    """A MultiWatch call whose responses are sorted by watch."""

    def __init__(self, client, token=None):
        self._requests = queue.SimpleQueue()
        self._received = {}
        self.call = client.method("Kv", "MultiWatch")(iter(self._requests.get, None),
                                                      timeout=harness.TIMEOUT_S,
                                                      metadata=tuple(keys.bearer(token).items()))

    def send(self, watch_id, **action):
        self._requests.put(kv.MultiWatchRequest(watch_id=watch_id, **action))

    def half_close(self):
        self._requests.put(None)

    def close(self):
        self.half_close()
        self.call.cancel()

    def _next_message(self, watch_id):
        while not self._received.get(watch_id):
            message = next(self.call)
            self._received.setdefault(message.watch_id, []).append(message)
        return self._received[watch_id].pop(0)

    def responses(self, watch_id):
        while True:
            message = self._next_message(watch_id)
            assert message.HasField("response"), message
            yield message.response

    def end(self, watch_id):
        """Discards the remaining responses of a watch and returns its WatchEnd."""
        while not (message := self._next_message(watch_id)).HasField("end"):
            pass
        return message.end


class EventStream:
    """A GET /watch request."""

    def __init__(self, node, query, headers=None):
        self._connection = http.client.HTTPConnection(node.http_address(),
                                                      timeout=harness.TIMEOUT_S)
        self._connection.request("GET", f"/watch?{query}", headers=headers or {})
        self.response = self._connection.getresponse()

    def close(self):
        self.response.close()
        self._connection.close()

    def next(self):
        """Returns the fields of the next server-sent event, with its data parsed."""
        fields = {}
        while (line := self.response.readline()) != b"\n":
            name, value = line.decode().rstrip("\n").split(": ", 1)
            fields[name] = json.loads(value) if name == "data" else value
        return fields

    def until_synced(self):
        """Returns the events up to `synced`, and the ID of that server-sent event."""
        events = []
        while True:
            fields = self.next()
            events += fields["data"]["events"]
            if fields["data"]["synced"]:
                return events, fields["id"]

    def events(self, count):
        events = []
        while len(events) < count:
            events += self.next()["data"]["events"]
        return events

    def error_code(self):
        """Returns the code of the error event, and checks that no event follows it."""
        while (fields := self.next()).get("event") != "error":
            pass
        assert self.response.read() == b""
        return fields["data"]["code"]


class Watches:
    """Opens watches on self.node and closes them when the test case ends."""

    def connect(self, *options):
        return clients.connect(self, self.node.rpc_address, *options)

    def watch(self, client=None, token=None, **fields):
        stream = (client or self.client).method("Kv", "Watch")(
            kv.WatchRequest(**fields), timeout=harness.TIMEOUT_S,
            metadata=tuple(keys.bearer(token).items()))
        self.addCleanup(stream.cancel)
        return stream

    def multi_watch(self, client=None, token=None):
        multi = MultiWatch(client or self.client, token)
        self.addCleanup(multi.close)
        return multi

    def event_stream(self, query, headers=None):
        stream = EventStream(self.node, query, headers)
        self.addCleanup(stream.close)
        return stream

    def ctl_watch(self, *words):
        process = subprocess.Popen(
            harness.with_parent_death_signal("timeout", str(harness.TIMEOUT_S), harness.CTL,
                                             "watch", "--addr", self.node.rpc_address, "--timeout",
                                             "100s", *words),
            stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self.addCleanup(process.__exit__, None, None, None)
        self.addCleanup(process.terminate)
        return process

    def wait_for_open_watches(self, count):
        harness.wait_for(lambda: self.node.metric("gateway_key_watches", "gateway") == count,
                         f"{count} open watches")


class Frontends(Watches, harness.NodeTest):
    @classmethod
    def setUpClass(cls):
        cls.secrets = keys.Keys()
        cls.flags = (*FLAGS, *cls.secrets.secret)
        super().setUpClass()
        cls.secrets.user(cls.node, "set", "anonymous", "--admin")

    def setUp(self):
        self.client = self.connect()

    def test_a_key_is_written_deleted_and_expires(self):
        stream = self.watch(key=b"single")
        self.assertEqual(read_until_synced(stream)[0], [])
        self.client.put(key=b"single-other", value=b"ignored")
        version = self.client.put(key=b"single", value=b"1").version
        response = next(response for response in stream if response.events)
        self.assertEqual([(event.kv.value, event.kv.version) for event in response.events],
                         [(b"1", version)])
        self.client.delete(key=b"single")
        self.client.put(key=b"single", value=b"2", ttl_ms=100)
        self.assertEqual(read_events(stream, 3), [("DELETE", b"single", b""),
                                                  ("PUT", b"single", b"2"),
                                                  ("EXPIRE", b"single", b"")])

    def test_the_initial_state_and_a_resumed_watch(self):
        target = {"range": {"prefix": b"state/"}, "keys_only": True}
        for number in range(10):
            self.client.put(key=b"state/%d" % number, value=b"omitted")
        events, token = read_until_synced(self.watch(send_initial_state=True, **target))
        self.assertEqual(set(events), {("PUT", b"state/%d" % number, b"") for number in range(10)})
        self.client.delete(key=b"state/3")
        self.assertEqual(read_events(self.watch(resume_token=token, **target), 1),
                         [("DELETE", b"state/3", b"")])

    def test_a_transaction_arrives_in_one_response(self):
        stream = self.watch(range={"prefix": b"{txn}/"})
        read_until_synced(stream)
        ops = [{"put": {"key": b"{txn}/%d" % number, "value": bytes(10000)}}
               for number in range(128)]
        self.client.method("Kv", "Txn")(kv.TxnRequest(ops=ops), timeout=harness.TIMEOUT_S)
        self.assertEqual(len(next(response for response in stream if response.events).events), 128)

    def test_invalid_requests_and_forged_tokens_are_rejected(self):
        token = read_until_synced(self.watch(key=b"forged"))[1]
        forgeries = [b"x", token[:-1], token + b"\0", bytes(len(token))]
        forgeries += [token[:i] + bytes([token[i] ^ 1]) + token[i + 1:] for i in range(len(token))]
        requests = [{"key": b""}, {"key": bytes(1025)},
                    {"key": b"forged", "resume_token": token, "send_initial_state": True},
                    *({"key": b"forged", "resume_token": forgery} for forgery in forgeries)]
        for fields in requests:
            self.assertEqual(final_status(self.watch(**fields)), "INVALID_ARGUMENT", fields)
        for method in ("Watch", "MultiWatch"):
            call = self.client.channel.unary_stream(f"/norikv.v1.Kv/{method}")
            self.assertEqual(final_status(call(b"\xff", timeout=harness.TIMEOUT_S)),
                             "INVALID_ARGUMENT")

    def test_the_watches_of_a_stream_are_independent(self):
        multi = self.multi_watch()
        largest_id = (1 << 64) - 1
        multi.send(0, create={"key": b"multi/a"})
        multi.send(largest_id, create={"range": {"prefix": b"multi/"}, "keys_only": True})
        multi.send(2, create={"key": b"multi/a", "resume_token": b"forged"})
        multi.send(99, cancel={})
        self.assertEqual(multi.end(2).code, code_number("INVALID_ARGUMENT"))
        token = read_until_synced(multi.responses(0))[1]
        read_until_synced(multi.responses(largest_id))
        self.client.put(key=b"multi/a", value=b"1")
        self.assertEqual(read_events(multi.responses(0), 1), [("PUT", b"multi/a", b"1")])
        self.assertEqual(read_events(multi.responses(largest_id), 1), [("PUT", b"multi/a", b"")])

        multi.send(0, cancel={})
        self.assertEqual(multi.end(0).code, code_number("CANCELLED"))
        multi.send(0, create={"key": b"multi/a", "resume_token": token})
        self.assertEqual(read_events(multi.responses(0), 1), [("PUT", b"multi/a", b"1")])
        multi.half_close()
        self.client.put(key=b"multi/b")
        self.assertEqual(read_events(multi.responses(largest_id), 1), [("PUT", b"multi/b", b"")])

    def test_how_a_multiplexed_stream_ends(self):
        create, cancel = {"create": {"key": b"k"}}, {"cancel": {}}
        for actions, status in (([], "OK"), ([create, cancel], "OK"), ([{}], "INVALID_ARGUMENT"),
                                ([create, create], "INVALID_ARGUMENT")):
            multi = self.multi_watch()
            for action in actions:
                multi.send(1, **action)
            multi.half_close()
            self.assertEqual(final_status(multi.call), status, actions)
        self.wait_for_open_watches(0)

    def test_server_sent_events(self):
        self.client.put(key=b"sse/a b", value=b"line 1\n\nline 2")
        query = "prefix=sse%2F&send_initial_state=true"
        stream = self.event_stream(query)
        self.assertEqual((stream.response.status, stream.response.getheader("Content-Type")),
                         (200, "text/event-stream"))
        events, last_id = stream.until_synced()
        self.assertEqual({(event["type"], event["kv"]["key"], event["kv"]["value"])
                          for event in events}, {("PUT", "sse/a b", "line 1\n\nline 2")})
        put = self.client.put(key=b"sse/\xff", value=b"\xfe").version
        delete = self.client.delete(key=b"sse/\xff").version
        expected = [{"type": "PUT", "kv": {"key_base64": "c3NlL/8=", "value_base64": "/g==",
                                           "version": {"term": put.term, "index": put.index}}},
                    {"type": "DELETE", "kv": {"key_base64": "c3NlL/8=", "version": {
                        "term": delete.term, "index": delete.index}}}]
        self.assertEqual(stream.events(2), expected)

        # A browser resumes with the same URL, and must not receive the initial state again.
        self.assertEqual(self.event_stream(query, {"Last-Event-ID": last_id}).events(2), expected)
        token = base64.urlsafe_b64decode(last_id + "==")
        resumed = self.watch(range={"prefix": b"sse/"}, resume_token=token)
        self.assertEqual(read_events(resumed, 1)[0], ("PUT", b"sse/\xff", b"\xfe"))
        for query in ("key=sse/a+b", "start=sse/a&end=sse/b"):
            stream = self.event_stream(f"{query}&keys_only=1&send_initial_state=1")
            events, _ = stream.until_synced()
            self.assertEqual(set(events[0]["kv"]), {"key", "version"})

    def test_an_early_http_error_is_an_ordinary_response(self):
        for method, query, headers, status in (
                ("GET", "", {}, 400), ("GET", "key=a&prefix=b", {}, 400), ("GET", "key=", {}, 400),
                ("GET", "prefix=&limit=1", {}, 400), ("POST", "prefix=", {}, 405),
                ("GET", "prefix=", {"Last-Event-ID": "not base64"}, 400),
                ("GET", "prefix=", {"Last-Event-ID": "Zm9yZ2Vk"}, 400),
                ("GET", "prefix=", keys.bearer("wrong"), 401)):
            response = self.node.http("gateway", method, f"/watch?{query}", headers=headers)
            self.assertEqual(response.status, status, (query, headers))
            self.assertEqual(set(json.loads(response.body)), {"error", "code"})

    def test_a_disconnected_http_client_is_detected(self):
        stream = self.event_stream("key=disconnected")
        stream.until_synced()
        self.wait_for_open_watches(1)
        stream.close()
        self.wait_for_open_watches(0)

    def add_user(self, name, *grants):
        token = self.secrets.user(self.node, "add", name, *grants)
        harness.wait_for(lambda: self.node.http("gateway", "GET", "/meta/cluster",
                                                headers=keys.bearer(token)).status == 200,
                         "the gateway to load the user")
        return token

    def test_stalled_watches_share_one_copy_of_an_event(self):
        client = self.connect(SMALL_WINDOW)
        streams = [self.watch(client, key=b"shared") for _ in range(150)]
        for stream in streams:
            read_until_synced(stream)
        value = b"v" * MIB
        self.client.put(key=b"shared", value=value)
        harness.wait_for(lambda: MIB < self.node.metric("gateway_key_watch_buffered_bytes",
                                                        "gateway") < 2 * MIB, "one copy")
        for stream in streams:
            self.assertEqual(read_events(stream, 1), [("PUT", b"shared", value)])

    def test_ended_watches_that_share_an_unread_response_keep_their_status(self):
        client = self.connect(SMALL_WINDOW)
        token = self.add_user("stalled", "--read", "ended")
        streams = [self.watch(client, token, key=b"ended") for _ in range(150)]
        for stream in streams:
            read_until_synced(stream)
        event_count = self.node.metric("gateway_key_watch_events_total", "gateway")
        self.client.put(key=b"ended", value=bytes(MIB))
        harness.wait_for(lambda: self.node.metric("gateway_key_watch_events_total", "gateway") ==
                         event_count + len(streams), "the event to be sent")
        self.secrets.user(self.node, "set", "stalled", "--read", "other")
        self.wait_for_open_watches(0)
        self.assertEqual(set(map(final_status, streams)), {"PERMISSION_DENIED"})

    def test_watches_need_and_can_lose_permission(self):
        token = self.add_user("alice", "--read", "a/", "--read", "b/")
        self.assertEqual(final_status(self.watch(token=token, range={"prefix": b"a"})),
                         "PERMISSION_DENIED")
        denied = self.watch(token=token, key=b"c")
        self.assertEqual((final_status(denied), denied.details()),
                         ("PERMISSION_DENIED", 'alice may not read this key: "c"'))
        self.assertEqual(final_status(self.multi_watch(token="wrong").call), "UNAUTHENTICATED")
        stream = self.watch(token=token, key=b"a/1")
        events = self.event_stream("prefix=a/", keys.bearer(token))
        multi = self.multi_watch(token=token)
        multi.send(1, create={"key": b"a/1"})
        multi.send(2, create={"key": b"b/1"})
        for responses in (stream, multi.responses(1), multi.responses(2)):
            read_until_synced(responses)

        self.secrets.user(self.node, "set", "alice", "--read", "b/")
        self.assertEqual(final_status(stream), "PERMISSION_DENIED")
        self.assertEqual(events.error_code(), "PERMISSION_DENIED")
        self.assertEqual(multi.end(1).code, code_number("PERMISSION_DENIED"))
        self.client.put(key=b"b/1", value=b"v")
        self.assertEqual(read_events(multi.responses(2), 1), [("PUT", b"b/1", b"v")])

    def test_norikvctl_reads_its_credentials_again_before_it_gives_up(self):
        token_file = self.node.directory / "rotated.token"
        token_file.write_text(self.add_user("old", "--read", "rotated"), "utf-8")
        command = self.ctl_watch("rotated", "--token-file", token_file)
        self.assertEqual(command.stdout.readline(), "SYNCED\n")
        token_file.write_text(self.add_user("new", "--read", "rotated"), "utf-8")
        self.secrets.user(self.node, "remove", "old")
        self.add_user("marker", "--read", "marker")
        self.client.put(key=b"rotated", value=b"v")
        self.assertEqual(command.stdout.readline(), "PUT rotated v\n")
        self.secrets.user(self.node, "remove", "new")
        self.assertEqual(command.wait(), 2)

    def test_norikvctl_prints_text_and_json(self):
        self.client.put(key=b"cli/old key", value=b"1 2")
        text = self.ctl_watch("--prefix", "cli/", "--initial-state")
        lines = self.ctl_watch("cli/new", "--json")
        self.assertEqual(set(iter(text.stdout.readline, "SYNCED\n")),
                         {"PUT cli/old\\x20key 1 2\n"})
        self.assertEqual(json.loads(lines.stdout.readline()), {"type": "SYNCED"})
        put = self.client.put(key=b"cli/new", value=b"a\nb").version
        delete = self.client.delete(key=b"cli/new").version
        self.assertEqual([text.stdout.readline() for _ in range(2)],
                         ["PUT cli/new a\\x0ab\n", "DELETE cli/new\n"])
        self.assertEqual(
            [json.loads(lines.stdout.readline()) for _ in range(2)],
            [{"type": "PUT", "key": "cli/new", "value": "a\nb",
              "version": f"{put.term}.{put.index}"},
             {"type": "DELETE", "key": "cli/new", "version": f"{delete.term}.{delete.index}"}])
        for words in ([], ["a", "--prefix", "b"], ["a", "b"], [""]):
            self.assertEqual(self.ctl_watch(*words).wait(), 2, words)


class RemoteClient(Watches, unittest.TestCase):
    """The client is on another machine."""

    def setUp(self):
        self.node = network.Network(self).add_node(0, *FLAGS).start()
        self.client = self.connect()

    def test_many_watches_are_admitted_and_released(self):
        count = 10000 if harness.LONG else 1000
        multi = self.multi_watch()
        for number in range(count):
            multi.send(number, create={"key": b"many/%d" % number})

        connections = [self.connect() for _ in range(count // 1000)]
        streams = [self.watch(connections[number // 1000], key=b"many/%d" % number)
                   for number in range(count)]
        for number, stream in enumerate(streams):
            read_until_synced(stream)
            read_until_synced(multi.responses(number))
        self.wait_for_open_watches(2 * count)
        self.client.put(key=b"many/7", value=b"v")
        for stream in (streams[7], multi.responses(7)):
            self.assertEqual(read_events(stream, 1), [("PUT", b"many/7", b"v")])
        multi.close()
        for connection in connections:
            connection.close()
        self.wait_for_open_watches(0)


class SmallGateway(Watches, unittest.TestCase):
    """The history leaves the gateway only its smallest budget, which is about 50 MiB."""

    def setUp(self):
        self.node = harness.Node(harness.make_directory(self.id().rpartition(".")[2]), *FLAGS,
                                 *keys.settings(memory__limit_bytes=512 * MIB,
                                                watch__history_bytes=256 * MIB)).start()
        self.addCleanup(self.node.kill)
        self.client = self.connect()

    def test_consumed_requests_do_not_count_toward_the_budget(self):
        # Field 15 is unknown, and pads the request to 1 MiB.
        padded = kv.MultiWatchRequest(cancel={}).SerializeToString() + b"\x7a\x80\x80\x40" + \
            bytes(MIB)
        call = self.client.channel.stream_stream("/norikv.v1.Kv/MultiWatch")
        self.assertEqual(final_status(call(iter([padded] * 100), timeout=harness.TIMEOUT_S)), "OK")

    def test_stalled_watches_lose_their_memory_and_can_resume(self):
        # A value of zeros has 6 MiB in JSON, which is more than the socket buffers hold.
        events = self.event_stream("key=http")
        events.until_synced()
        self.client.put(key=b"http", value=bytes(MIB))

        # The gateway ends the oldest stalled work first, and concurrent calls arrive in any order.
        client = self.connect(SMALL_WINDOW)
        names = [b"unread/%d" % number for number in range(100)]
        stalled = []
        for name in names:
            stream = self.watch(client, key=name)
            stalled.append((stream, read_until_synced(stream)[1]))
        active = self.watch(range={"prefix": b"unread/"})
        read_until_synced(active)

        # The writer is the same user, so it is rejected until the watches count as stalled.
        for name in names:
            clients.retry(lambda name=name: self.client.put(key=name, value=bytes(MIB)),
                          [grpc.StatusCode.RESOURCE_EXHAUSTED])
            self.assertEqual(read_events(active, 1)[0][1], name)
        stream, token = stalled[0]
        self.assertEqual(final_status(stream), "RESOURCE_EXHAUSTED")
        self.assertRegex(stream.details(), "^OVERLOADED")
        client.close()
        self.wait_for_open_watches(1)
        with self.assertRaises((http.client.IncompleteRead, ConnectionError)):
            events.response.read()
        self.assertEqual(read_events(self.watch(key=names[0], resume_token=token), 1)[0][1],
                         names[0])


class Interruptions(Watches, unittest.TestCase):
    """The history holds only a few of the large values that these tests write."""

    def setUp(self):
        self.node = harness.Node(harness.make_directory(self.id().rpartition(".")[2]), *FLAGS,
                                 *keys.settings(watch__history_bytes=8 * MIB), keep_ports=True)
        self.node.start()
        self.addCleanup(self.node.kill)
        self.client = self.connect()

    def open_stalled_watches(self):
        """Returns a watch of each kind on the key "big", whose clients have stopped reading."""
        stream = self.watch(self.connect(SMALL_WINDOW), key=b"big")
        multi = self.multi_watch(self.connect(SMALL_WINDOW))
        multi.send(1, create={"key": b"big"})
        events = self.event_stream("key=big")
        read_until_synced(stream)
        read_until_synced(multi.responses(1))
        events.until_synced()
        return stream, multi, events

    def write_large_values(self, count):
        """Writes to the key "big", and checks that a watcher that keeps up receives every value."""
        stream = self.watch(key=b"big")
        read_until_synced(stream)
        for number in range(count):
            value = b"%08d" % number + b"x" * (MIB // 2)
            self.client.put(key=b"big", value=value)
            self.assertEqual(read_events(stream, 1), [("PUT", b"big", value)])
        stream.cancel()

    def test_a_client_that_stops_reading_loses_only_its_own_watch(self):
        stream, multi, events = self.open_stalled_watches()
        command = self.ctl_watch("big")
        self.assertEqual(command.stdout.readline(), "SYNCED\n")
        with self.paused(command):
            self.write_large_values(80)
        numbers = []
        with self.assertRaises(grpc.RpcError) as failure:
            for response in stream:
                numbers += [int(event.kv.value[:8]) for event in response.events]
        self.assertEqual(failure.exception.code().name, "OUT_OF_RANGE")
        self.assertEqual(numbers, list(range(len(numbers))))
        self.assertEqual(multi.end(1).code, code_number("OUT_OF_RANGE"))
        self.assertEqual(events.error_code(), "OUT_OF_RANGE")
        self.assertIn("use --initial-state", command.communicate()[1])
        self.assertEqual(command.returncode, 2)

    def test_a_stalled_watch_outlasts_writes_to_other_keys(self):
        stream, multi, events = self.open_stalled_watches()
        self.write_large_values(14)
        for _ in range(20):
            self.client.put(key=b"other", value=bytes(MIB // 2))
        for values in ([value for _, _, value in read_events(stream, 14)],
                       [value for _, _, value in read_events(multi.responses(1), 14)],
                       [event["kv"]["value"] for event in events.events(14)]):
            self.assertEqual([int(value[:8]) for value in values], list(range(14)))

    def test_a_stopping_gateway_sends_final_tokens(self):
        stream, multi = self.watch(key=b"final"), self.multi_watch()
        for watch_id in (1, 2):
            multi.send(watch_id, create={"key": b"final"})
        responses = [stream, multi.responses(1), multi.responses(2)]
        for each in responses:
            read_until_synced(each)
        events = self.event_stream("key=final")
        events.until_synced()
        command = self.ctl_watch("final")
        self.assertEqual(command.stdout.readline(), "SYNCED\n")
        self.client.put(key=b"final", value=b"1")
        self.assertEqual(command.stdout.readline(), "PUT final 1\n")

        gateway = self.node.pid("gateway")
        os.kill(gateway, signal.SIGTERM)
        tokens = [final_token(each) for each in responses]
        while (fields := events.next()).get("event") != "error":
            last_id = fields.get("id", "")
        tokens.append(base64.urlsafe_b64decode(last_id + "=="))
        harness.wait_for(lambda: self.node.pid("gateway") not in (None, gateway),
                         "the gateway to restart")
        self.node.wait_ready()
        self.client = self.connect()
        for token in tokens:
            self.assertTrue(token)
            self.assertEqual(read_until_synced(self.watch(key=b"final", resume_token=token))[0], [])
        self.client.put(key=b"final", value=b"2")
        self.assertEqual(command.stdout.readline(), "PUT final 2\n")

    def test_shutdown_ends_all_streams_even_if_clients_do_not_read(self):
        self.open_stalled_watches()
        self.write_large_values(14)
        stream, multi = self.watch(key=b"idle"), self.multi_watch()
        events = self.event_stream("key=idle")
        multi.send(1, create={"key": b"idle"})
        read_until_synced(stream)
        read_until_synced(multi.responses(1))
        self.assertEqual(self.node.stop(), 0, self.node.log_tail())
        self.assertEqual((final_status(stream), final_status(multi.call), events.error_code()),
                         ("UNAVAILABLE",) * 3)

    @staticmethod
    @contextlib.contextmanager
    def paused(command):
        """Pauses the norikvctl process below `command` for the duration of the `with` block."""
        with open(f"/proc/{command.pid}/task/{command.pid}/children", encoding="utf-8") as children:
            pid = int(children.read())
        harness.pause(pid)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)

    def test_norikvctl_resumes_or_starts_again(self):
        command = self.ctl_watch("--prefix", "r/", "--initial-state")
        self.assertEqual(command.stdout.readline(), "SYNCED\n")

        def write_while_disconnected(write):
            with self.paused(command):
                gateway = self.node.pid("gateway")
                self.node.kill_role("gateway")
                harness.wait_for(lambda: self.node.pid("gateway") not in (None, gateway),
                                 "the gateway to restart")
                self.node.wait_ready()
                self.client = self.connect()
                write()

        write_while_disconnected(lambda: self.client.put(key=b"r/missed", value=b"1"))
        self.assertEqual(command.stdout.readline(), "PUT r/missed 1\n")

        def overflow_history():
            self.client.put(key=b"r/missed", value=b"2")
            self.write_large_values(20)
        write_while_disconnected(overflow_history)
        self.assertEqual(command.stdout.readline(), "RESET\n")
        self.assertEqual(set(iter(command.stdout.readline, "SYNCED\n")), {"PUT r/missed 2\n"})


if __name__ == "__main__":
    network.main()
