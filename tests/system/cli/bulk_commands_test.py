"""Tests the norikvctl commands that work on many keys, and txn and incr."""

import base64
import concurrent.futures
import json
import os
import pty
import re
import signal
import subprocess
import termios
import threading

import grpc

from support import clients, harness
from support.keys import Keys
from support.norikvctl import (CliTest, DataCtlTest, Terminal, ctl, ctl_json, jsonl, parse_jsonl,
                               start)

# This many lines are more than an import has in flight.
MANY = 12000

# These files are the output of etcdctl and consul.
SAMPLES = harness.SOURCE / "tests/fuzz/corpus/import"


def numbered(prefix, count, value="v"):
    return [{"key": f"{prefix}{i:07}", "value": f"{value}{i}"} for i in range(count)]


def reported_lines(error, label, line_count):
    """Returns the line numbers that an import listed after `label`."""
    match = re.search(f"{label}: (.*)", error)
    ranges = match[1].replace(" to the end", f"-{line_count}").split(", ") if match else []
    bounds = [[int(number) for number in text.split("-")] for text in ranges]
    return {line for bound in bounds for line in range(bound[0], bound[-1] + 1)}


class Commands(DataCtlTest):
    def test_export_returns_what_was_imported(self):
        items = [{"key": "copy/\0\n\"é", "value": ""},
                 {"key": "copy/large", "value": "\1" * (1 << 20)},
                 *numbered("copy/n", MANY),
                 {"key_base64": base64.b64encode(b"copy/\xff").decode(),
                  "value_base64": base64.b64encode(bytes(range(256))).decode()}]
        path = harness.make_directory("import") / "keys.jsonl"
        path.write_bytes(b"\n" + jsonl(items).replace(b"\n", b"\r\n").rstrip())
        self.assertEqual(self.output("import", "--dry-run", path),
                         f"would import {len(items)} keys\n")
        self.assertEqual(self.output("count", "copy/"), "0\n")
        self.assertEqual(self.output("import", path), f"imported {len(items)} keys\n")
        self.assertTrue(self.export("copy/") == items)
        self.assertEqual(ctl_json(self.node.rpc_address, "count", "--prefix", "copy/"),
                         {"count": len(items)})
        self.assertEqual(self.output("scan", "--limit", "11000", "copy/n").count("\n"), 11000)
        self.assertEqual(self.output("delete", "--yes", "--prefix", "copy/"), f"{len(items)}\n")
        self.assertEqual(self.export("copy/"), [])

    def test_export_and_import_preserve_the_ttl(self):
        self.load([{"key": "ttl/a", "value": "1", "ttl_ms": 3600000}])
        self.assertTrue(3000000 < self.export("ttl/")[0]["ttl_ms"] <= 3600000)

    def test_a_key_with_the_largest_ttl_can_be_imported_again(self):
        self.load([{"key": "forever/a", "value": "1", "ttl_ms": str(2**64 - 1)}])
        for words in (("export",), ("scan", "--json")):
            lines = self.output(*words, "forever/").encode()
            self.assertEqual(self.output("import", "--dry-run", stdin=lines),
                             "would import 1 key\n")

    def test_import_keeps_the_last_value_of_a_key(self):
        # The duplicates are adjacent, in the same batch, in flight and already written.
        for period in (1, 7, 1500, 8500):
            items = [{"key": f"dup/{period}/{i % period}", "value": str(i)} for i in range(9000)]
            self.assertEqual(self.output("import", stdin=jsonl(items)), "imported 9000 keys\n")
            self.assertTrue({item["key"]: item["value"] for item in self.export(f"dup/{period}/")}
                            == {item["key"]: item["value"] for item in items}, period)

    def test_import_stops_at_an_invalid_line(self):
        for i, (line, message) in enumerate((
                (b'{"key":"a",', "invalid JSON at column 11"),
                (b'{"key":"a"}', "missing field value"),
                (b'{"key":"","value":""}', "the key has 0 bytes"),
                (b'{"key":"a","value":1}', "value: expected a string"),
                (b'{"key":"a","value":"","ttl":5}', 'unknown field "ttl"'),
                (b'{"key":"a","value":"' + b"v" * ((1 << 20) + 1) + b'"}', "the value has 1048577"),
                (b"x" * (9 << 20), "the line is longer than 8 MiB"))):
            with self.subTest(message):
                items = numbered(f"invalid/{i}/", 3)
                code, output, error = self.ctl(
                    "import", stdin=jsonl(items[:2]) + line + b"\n" + jsonl(items[2:]))
                self.assertEqual((code, output), (2, "imported 2 keys\n"))
                self.assertIn(f"norikvctl import: line 3: {message}", error)
                self.assertIn("lines not imported: 3 to the end\n", error)
                self.assertEqual(self.export(f"invalid/{i}/"), items[:2])
        code, _, error = self.ctl("import", "--dry-run", stdin=b"x\n" + jsonl(items) + b"[]\n")
        self.assertEqual((code, re.findall(r"line (\d+):", error)), (2, ["1", "5"]))

    def test_an_interrupted_import_reports_where_it_stopped(self):
        process = start(self, self.node.rpc_address, "import", stdin=subprocess.PIPE,
                        stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        process.stdin.write(jsonl(numbered("interrupt/", 9500)))
        process.stdin.flush()
        harness.wait_for(lambda: self.output("count", "interrupt/") != "0\n", "the first batch")
        process.send_signal(signal.SIGINT)
        output, error = process.communicate(b"\n", timeout=harness.TIMEOUT_S)
        count = int(self.output("count", "interrupt/"))
        self.assertEqual((process.returncode, output.decode()), (2, f"imported {count} keys\n"))
        self.assertRegex(error.decode(), f"lines not imported: ({count + 1}|9502) to the end")

    def test_a_hash_tag_is_listed_from_one_snapshot(self):
        # Each value fills a page. While its output is blocked, a command is at most one page ahead.
        self.load([{"key": f"{{pages}}{i}", "value": "v" * (1 << 20)} for i in range(4)])
        for words, expected in ((("export",), b"old"), (("scan",), b"old"),
                                (("scan", "--no-snapshot"), b"new")):
            self.output("put", "{pages}last", "old")
            process = start(self, self.node.rpc_address, *words, "{pages}", stdout=subprocess.PIPE)
            process.stdout.read(1)
            self.output("put", "{pages}last", "new")
            self.assertIn(expected, process.stdout.read().splitlines()[-1], words)
            self.assertEqual(process.wait(), 0)
        self.assertEqual(self.output("count", "{pages}"), "5\n")

    def test_scan_formats_and_ranges(self):
        self.load([{"key": "scan/a", "value": "é\t\\\x1b\x9b"}, {"key": "scan/b\n", "value": ""},
                   {"key": "scan/c", "value_base64": "w6n/"}])
        self.assertEqual(self.output("scan", "scan/"), "scan/a\té\\x09\\x5c\\x1b\\xc2\\x9b\n"
                         "scan/b\\x0a\t\nscan/c\t\\xc3\\xa9\\xff\n")
        self.assertEqual(self.output("scan", "scan/", "--keys-only", "--reverse", "--limit=2"),
                         "scan/c\nscan/b\\x0a\n")
        self.assertEqual(self.output("count", "--start", "scan/b", "--end", "scan/c"), "1\n")
        item = ctl_json(self.node.rpc_address, "scan", "--key-base64", "--keys-only", "c2Nhbi9j")
        self.assertEqual(item, {"key": "scan/c", "version": item["version"]})
        self.assertEqual(self.output("delete", "--if-version", item["version"], "scan/c"), "1\n")

    def test_output_errors_are_reported(self):
        self.load(numbered("output/", 3))
        with open("/dev/full", "wb") as full:
            for words in (("export", "output/"), ("scan", "output/"), ("count", "output/"),
                          ("get", "output/0000000", "output/0000001")):
                process = start(self, self.node.rpc_address, *words, stdout=full,
                                stderr=subprocess.PIPE)
                self.assertIn(b"failed to write to standard output", process.communicate()[1])
                self.assertEqual(process.returncode, 2)
        reader, writer = os.pipe()
        os.close(reader)
        process = start(self, self.node.rpc_address, "export", "output/", stdout=writer,
                        stderr=subprocess.PIPE, restore_signals=False)
        os.close(writer)
        self.assertIn(b"Broken pipe", process.communicate()[1])
        self.assertEqual(process.returncode, 2)

    def test_get_prints_several_keys_in_order(self):
        # The large values do not fit into one response.
        items = [*numbered("get/large", 6, "x" * 1000000), *numbered("get/small", 250)][::-1]
        self.load(items)
        keys = [item["key"] for item in items]
        code, output, error = self.ctl("get", "--json", keys[0], "get/missing", *keys)
        self.assertEqual((code, error), (1, "norikvctl get: get/missing: no such key\n"))
        self.assertTrue([(item["key"], item["value"]) for item in parse_jsonl(output)] ==
                        [(item["key"], item["value"]) for item in [items[0], *items]])
        self.assertEqual(self.output("get", *keys[:2]),
                         "get/small0000249\tv249\nget/small0000248\tv248\n")

    def test_delete_accepts_several_keys(self):
        self.load([{"key": f"several/{name}", "value": ""} for name in "abcde"])
        self.assertEqual(self.output("delete", "several/a", "several/c", "several/a"), "2\n")
        self.assertEqual(self.ctl("delete", "--key-base64", "c2V2ZXJhbC9i", "?")[0], 2)
        self.assertEqual(self.output("count", "several/"), "3\n")
        code, output, error = self.ctl("delete", "--json", "several/d", "several/x", "k" * 2000)
        self.assertEqual((code, json.loads(output), error.count("\n")),
                         (2, {"deleted": 1, "missing": 1, "failed": 1}, 1))

    def test_touch_and_keep_ttl(self):
        self.assertEqual(self.ctl("touch", "--ttl", "1h", "touch/a")[0], 1)
        self.assertEqual(self.ctl("put", "--keep-ttl", "touch/a", "1")[0], 1)
        written = self.output("put", "--json", "--keep-ttl", "--ttl", "1h", "touch/a", "1")
        version = json.loads(written)["version"]
        self.assertEqual(self.output("touch", "--json", "--ttl", "2h", "--if-version", version,
                                     "touch/a"), written)
        self.assertEqual(self.ctl("touch", "--no-ttl", "--if-version", "99.1", "touch/a")[0], 1)
        self.assertEqual(self.ctl("touch", "--no-ttl", "--if-version", "none", "touch/a")[0], 2)
        self.assertEqual(self.ctl("touch", "touch/a")[0], 2)
        self.assertIn("--ttl TIME", self.ctl("touch", "touch/a", "30s")[2])
        self.assertEqual(self.ctl("touch", "--no-ttl", "touch/a", "30s")[0], 2)
        self.assertEqual(self.output("touch", "--ttl", "3h", "touch/a"), "OK\n")
        self.output("put", "--keep-ttl", "touch/a", "2")
        self.assertGreater(self.export("touch/")[0]["ttl_ms"], 2 * 3600000)
        self.output("touch", "--no-ttl", "touch/a")
        self.assertEqual(self.export("touch/"), [{"key": "touch/a", "value": "2"}])

    def test_delete_prefix_has_safeguards(self):
        self.load(numbered("safe/", 2))
        for words in (("--prefix", ""), ("--prefix", "safe/", "--all"), ("--all", "safe/0000000"),
                      ("--prefix", "--dry-run"),
                      ("--dry-run", "safe/0000000"), ("--prefix", "safe/", "--if-version", "1.1")):
            self.assertEqual(self.ctl("delete", "--yes", *words)[:2], (2, ""), words)
        self.assertEqual(self.ctl("delete", "--prefix", "safe/", "--dry-run"),
                         (0, "safe/0000000\nsafe/0000001\n", "would delete 2 keys\n"))
        self.assertEqual(self.output("count", "safe/"), "2\n")
        total = int(self.output("count"))
        self.assertEqual(ctl_json(self.node.rpc_address, "delete", "--yes", "--all"),
                         {"deleted": total, "skipped": 0})
        self.assertEqual(self.output("scan"), "")

    def test_incr(self):
        self.assertEqual(self.output("incr", "incr/a", "--ttl", "1h"), "1\n")
        self.assertEqual(self.output("incr", "incr/a", "-5"), "-4\n")
        self.assertEqual(ctl_json(self.node.rpc_address, "incr", "incr/a", "0").keys(),
                         {"value", "version", "ttl_ms"})
        self.assertEqual(self.ctl("incr", "incr/a", str(-2**63))[:2], (1, ""))
        self.assertEqual(self.ctl("incr", "incr/a", "1.5")[:2], (2, ""))

    def test_txn(self):
        create = jsonl([{"ops": [{"put": {"key": "{txn}/a", "value": "1", "if_match": "0.0"}},
                                 {"increment": {"key": "{txn}/b", "delta": -2}}]}])
        version = json.loads(self.output("txn", stdin=create))["version"]
        self.assertEqual(ctl_json(self.node.rpc_address, "get", "{txn}/b"),
                         {"value": "-2", "version": version})
        code, output, error = self.ctl("txn", stdin=create)
        self.assertEqual((code, json.loads(output)["results"][0]["current_version"]), (1, version))
        self.assertIn("ops[0]: ", error)
        self.assertEqual(self.ctl("txn", stdin=b'{"ops":[{"get":{"key":7}}]}'),
                         (2, "", "norikvctl txn: ops[0].get.key: expected a string\n"))

    def test_suggests_commands_for_the_names_of_other_tools(self):
        for word, suggestion in (("ls", "scan"), ("list", "scan"), ("increment", "incr"),
                                 ("batch", "import, or get with several keys"),
                                 ("lease", "put --ttl")):
            self.assertEqual(self.ctl(word)[2],
                             f"norikvctl: unknown command: {word}; did you mean {suggestion}?\n")
        for words in (("--prefix", "a/"), ("a/", "--prefix")):
            self.assertEqual(self.ctl("get", *words),
                             (2, "", "norikvctl get: --prefix is not supported; use scan PREFIX\n"))


class ForeignFormats(DataCtlTest):
    def setUp(self):
        self.output("delete", "--yes", "--all")

    def test_etcd(self):
        self.assertEqual(self.ctl("import", SAMPLES / "etcd"), (
            0, "imported 4 keys\n",
            "norikvctl import: skipped 1 key with a lease or lock (see --lease-ttl): app/leader\n"
            "norikvctl import: dropped the etcd revisions of 4 keys\n"))
        self.assertEqual(self.export(), [
            {"key": "app/empty", "value": ""}, {"key": "app/host", "value": "db2.example.com"},
            {"key": "app/name", "value": "Zoë"},
            {"key_base64": "YXBwL/8=", "value_base64": "AP8="}])
        result = ctl_json(self.node.rpc_address, "import", "--lease-ttl", "1h", SAMPLES / "etcd")
        self.assertEqual((result["imported"], result["replaced_leases"]), (5, 1))
        self.assertTrue(0 < self.export("app/leader")[0]["ttl_ms"] <= 3600000)

    def test_consul(self):
        self.assertEqual(self.ctl("import", stdin=(SAMPLES / "consul").read_bytes()), (
            0, "imported 6 keys\n",
            "norikvctl import: skipped 1 key with a lease or lock (see --lease-ttl): "
            "app/lock/.lock\nnorikvctl import: dropped the Consul flags of 1 key: app/flagged\n"))
        self.assertEqual(self.export(), [
            {"key": "app/binary", "value_base64": "AP8="}, {"key": "app/empty", "value": ""},
            {"key": "app/flagged", "value": "x"}, {"key": "app/folder/", "value": ""},
            {"key": "app/host", "value": "db2.example.com"}, {"key": "app/name", "value": "Zoë"}])

    def test_empty_results(self):
        for name in ("etcd_empty", "consul_empty"):
            self.assertEqual(self.ctl("import", SAMPLES / name), (0, "imported 0 keys\n", ""))
        code, output, error = self.ctl("import", stdin=b"")
        self.assertEqual((code, output), (0, "imported 0 keys\n"))
        self.assertIn("warning: the input is empty", error)

    def test_a_document_may_be_longer_than_a_line(self):
        entries = [{"key": key, "flags": 0, "value": base64.b64encode(bytes(size)).decode()}
                   for key, size in [*((f"big/{i}", 1 << 20) for i in range(7)), ("k" * 1025, 0),
                                     ("large", (1 << 20) + 1), ('{"]\\}', 0)]]
        code, output, error = self.ctl("import", stdin=json.dumps(entries).encode())
        self.assertEqual((code, output), (2, "imported 8 keys\n"))
        self.assertRegex(error, r"1 key of more .*: k+\.\.\.\n.*1 MiB: large\n.*1 key with a hash")

    def test_incomplete_and_modified_input_is_an_error(self):
        etcd = (SAMPLES / "etcd").read_bytes()
        for text, message, count in (
                ((SAMPLES / "etcd_keys_only").read_bytes(), "without --keys-only", 0),
                ((SAMPLES / "etcd_limit").read_bytes(), "only 2 of 5 keys", 2),
                (etcd[:etcd.index(b"YXBwL2xl")], "entry 3: the input is truncated", 2),
                (etcd[:etcd.index(b'"value"')], "entry 1: the input is truncated", 0),
                (etcd + etcd, "unexpected data", 4),
                (jsonl(json.loads(etcd)["kvs"]), "in base64", 0),
                (b'[{"key":"a","value":"text"}]', "not in the format of consul kv export", 0),
                (b'[{"key":"a","flags":0,"value":"?"}]', "the value is not valid base64", 0)):
            code, output, error = self.ctl("import", stdin=text)
            self.assertEqual((code, output), (2, f"imported {count} keys\n"), message)
            self.assertIn(message, error)


class OnATerminal(DataCtlTest):
    def test_delete_prefix_asks_for_confirmation(self):
        self.load(numbered("ask/", 3))
        for answer, result, count in (("\n", (2, ""), 3), ("no\n", (2, ""), 3),
                                      ("\x04", (2, ""), 3), ("y\n", (0, "3\n"), 0)):
            terminal = Terminal(self, ("delete", "--prefix", "ask/"), ("stdin", "stderr"))
            terminal.answer('Delete 3 keys with the prefix "ask/"? [y/N] ', answer)
            self.assertEqual(terminal.finish(), result)
            self.assertEqual(self.output("count", "ask/"), f"{count}\n")
        self.load(numbered("ask/", 3))
        terminal = Terminal(self, ("delete", "--prefix", "ask/", "--yes"), ("stdin", "stderr"))
        self.assertEqual(terminal.finish(), (0, "3\n"))

    def test_delete_prefix_deletes_nothing_without_asking(self):
        def count_scans():
            return self.node.metric("kv_requests_total", "gateway", operation="scan")

        # The command finds no keys, and then blocks when it draws its progress.
        master, slave = pty.openpty()
        self.addCleanup(os.close, master)
        self.addCleanup(os.close, slave)
        termios.tcflow(slave, termios.TCOOFF)
        scans = count_scans()
        process = start(self, self.node.rpc_address, "delete", "--prefix", "unasked/", stdin=slave,
                        stdout=subprocess.PIPE, stderr=slave)
        harness.wait_for(lambda: count_scans() > scans, "the keys to be counted")
        self.load(numbered("unasked/", 1))
        termios.tcflow(slave, termios.TCOON)
        self.assertEqual(process.communicate(timeout=harness.TIMEOUT_S)[0], b"0\n")
        self.assertEqual(self.output("count", "unasked/"), "1\n")

    def test_progress_is_shown_on_standard_error_and_erased(self):
        items = numbered("progress/", 50)
        path = harness.make_directory("progress") / "keys.jsonl"
        path.write_bytes(jsonl(items))
        for words, progress, output in (
                (("import", path), r"Imported \d+ keys? \(100%\)", "imported 50 keys\n"),
                (("count", "progress/"), r"Counted \d+ keys?", "50\n"),
                (("export", "progress/"), r"Exported \d+ keys?", self.compact(items)),
                (("delete", "--yes", "--prefix", "progress/"), r"Deleted \d+ keys?", "50\n")):
            terminal = Terminal(self, words, ("stderr",))
            self.assertEqual(terminal.finish(), (0, output))
            self.assertRegex(terminal.screen, progress + r"[^\n]*\r\033\[K\Z")

    def test_progress_is_not_mixed_with_keys(self):
        items = numbered("mixed/", 3)
        self.load(items)
        terminal = Terminal(self, ("export", "mixed/"), ("stdout", "stderr"))
        terminal.finish()
        self.assertEqual(terminal.screen.replace("\r\n", "\n"), self.compact(items))

    @staticmethod
    def compact(items):
        return jsonl(items).decode().replace(" ", "")


class Permissions(DataCtlTest):
    @classmethod
    def setUpClass(cls):
        cls.secrets = Keys()
        cls.flags = (*DataCtlTest.flags, *cls.secrets.secret)
        super().setUpClass()
        cls.secrets.user(cls.node, "set", "anonymous", "--admin")

    def test_import_reports_exactly_the_lines_that_were_not_written(self):
        token_file = harness.make_directory("token") / "token"
        token = self.secrets.user(self.node, "add", "app", "--write", "app/")
        token_file.write_text(token, "utf-8")
        user = ("--token-file", token_file)
        harness.wait_for(lambda: self.ctl("delete", *user, "app/")[0] == 0, "the user to exist")
        self.assertIn(r'app may not write this key: "caf\xc3\xa9\x22"',
                      self.ctl("put", *user, 'café"', "1")[2])
        items = numbered("app/", MANY)
        for line in (1500, 1501, 1502, 2100):
            items[line - 1]["key"] = f"denied/{line}"
        code, output, error = self.ctl("import", *user, stdin=jsonl(items))
        stored = {item["key"] for item in self.export()}
        self.assertEqual((code, output), (2, f"imported {len(stored)} keys\n"))
        self.assertIn("line 1500: app may not write this key", error)
        self.assertIn("lines not imported: 1500-1502, 2100, ", error)
        self.assertEqual(reported_lines(error, "not imported", MANY),
                         {i + 1 for i, item in enumerate(items) if item["key"] not in stored})
        self.assertEqual(self.ctl("export", *user)[:2], (2, ""))


class Failures(CliTest):
    def test_import_and_export_survive_the_loss_of_their_node(self):
        nodes = self.start_cluster()
        addresses = harness.addresses_of(nodes)
        items = numbered("key/", 3 * MANY, "v" * 100)
        process = start(self, addresses, "import", stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        process.stdin.write(jsonl(items[:MANY]))
        nodes[0].kill()
        output = process.communicate(jsonl(items[MANY:]), timeout=harness.TIMEOUT_S)[0]
        self.assertEqual((process.returncode, output), (0, b"imported %d keys\n" % len(items)))

        # The export blocks on the pipe after its first page.
        nodes[0].start()
        harness.wait_for(lambda: nodes[1].ctl("ok-to-stop", "n1").returncode == 0, "ok-to-stop")
        process = start(self, harness.addresses_of(nodes[1:]), "export", stdout=subprocess.PIPE)
        output = process.stdout.readline()
        nodes[1].kill()
        self.assertTrue(parse_jsonl((output + process.stdout.read()).decode()) == items)
        self.assertEqual(process.wait(), 0)

    def start_fake_gateway(self, handle_batch):
        """Starts a gRPC server that reports the time and handles batches. Returns its address."""
        now = clients.stub_module("norikv.v1.kv_pb2").GetTimeResponse(time_ms=1,
                                                                      idempotency_ttl_ms=60_000)
        handler = grpc.method_handlers_generic_handler("norikv.v1.Kv", {
            "GetTime": grpc.unary_unary_rpc_method_handler(lambda *_: now.SerializeToString()),
            "Batch": grpc.unary_unary_rpc_method_handler(handle_batch)})
        server = grpc.server(concurrent.futures.ThreadPoolExecutor(1), [handler])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        server.start()
        self.addCleanup(server.stop, None)
        return address

    def test_import_distinguishes_unknown_outcomes_from_failures(self):
        node = harness.Node(harness.make_directory("unknown"), "--total-shards", "2")
        self.start_all([node])
        items = numbered("key/", MANY)
        with node.paused("gateway"):
            code, output, error = ctl(node.rpc_address, "import", "--timeout", "500ms",
                                      stdin=jsonl(items))
        self.assertEqual((code, output), (2, "imported 0 keys\n"))
        # No batch is sent, because the node does not report its time.
        self.assertRegex(error, r"line 1: no response.*\n.*lines not imported: 1 to the end\n\Z")

        address = self.start_fake_gateway(
            lambda _, context: context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "COMMIT_TIMEOUT"))
        code, output, error = ctl(address, "import", "--timeout", "3s", stdin=jsonl(items))
        self.assertEqual((code, output), (2, "imported 0 keys\n"))
        self.assertIn("lines not imported: 8001 to the end\n", error)
        self.assertIn("lines that may or may not have been imported: 1-8000\n", error)

        code, _, error = ctl(self.unused_address(), "import", "--timeout", "200ms",
                             stdin=jsonl(items))
        self.assertEqual(code, 2)
        self.assertRegex(error, r"line 1: cannot connect.*\n.*lines not imported: 1 to the end\n\Z")

    def test_an_interrupted_import_does_not_retry(self):
        received = threading.Event()

        def reject(*_):
            received.set()
            result = {"code": grpc.StatusCode.RESOURCE_EXHAUSTED.value[0], "message": "OVERLOADED"}
            return clients.stub_module("norikv.v1.kv_pb2").BatchResponse(
                results=[result]).SerializeToString()
        process = start(self, self.start_fake_gateway(reject), "import", "--timeout",
                        "1h", stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        process.stdin.write(jsonl(numbered("key/", 1)))
        process.stdin.close()
        self.assertTrue(received.wait(harness.TIMEOUT_S))
        process.send_signal(signal.SIGINT)
        self.assertEqual(process.wait(harness.TIMEOUT_S), 2)
        self.assertIn(b"lines not imported: 1\n", process.stderr.read())

    def test_delete_prefix_spares_keys_that_are_rewritten_after_the_scan(self):
        node = harness.Node(harness.make_directory("spare"), "--total-shards", "2")
        self.start_all([node])
        items = numbered("key/", 9000)
        self.assertEqual(ctl(node.rpc_address, "import", stdin=jsonl(items))[0], 0)

        # All keys are in the first page. The command blocks when it first draws its progress,
        # because the terminal's output is suspended, and the last key has not been sent by then.
        master, slave = pty.openpty()
        self.addCleanup(os.close, master)
        self.addCleanup(os.close, slave)
        termios.tcflow(slave, termios.TCOOFF)
        process = start(self, node.rpc_address, "delete", "--yes", "--prefix", "key/", "--json",
                        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=slave)
        harness.wait_for(lambda: ctl(node.rpc_address, "get", items[0]["key"])[0] == 1,
                         "the first deletion")
        self.assertEqual(ctl(node.rpc_address, "put", items[-1]["key"], "new")[0], 0)
        termios.tcflow(slave, termios.TCOON)
        self.assertEqual(json.loads(process.communicate()[0]), {"deleted": 8999, "skipped": 1})
        self.assertEqual(ctl(node.rpc_address, "scan")[1], f"{items[-1]['key']}\tnew\n")


if __name__ == "__main__":
    harness.main()
