"""Tests text files and request bodies in the forms that editors, shells and password managers
produce: with a byte order mark, CRLF or trailing white space, or in another encoding."""

import base64
import codecs
import json
import subprocess
import sys
import unittest

from support import harness, node_client
from support.keys import Keys, bearer, settings
from support.norikvctl import DataCtlTest

sys.path.insert(0, str(harness.SOURCE / "proto/clients/python"))

# The package can be imported only after its directory has been added to the path.
from norikv_client import TLS, Client  # noqa: E402

EXIT_CONFIG = 78
ADVICE = "as UTF-8, not as UTF-16"

# A reader that trimmed or converted values would change this one.
VALUE = "\ufeff é \r\n"
VALUE_BASE64 = base64.b64encode(VALUE.encode()).decode()

NODE_SCRIPT = """
    const [options, tokenFile] = process.argv.slice(1);
    const token = require("fs").readFileSync(tokenFile, "utf8");
    const kv = new (require("norikv-client").Client)({...JSON.parse(options), token});
    kv.put("a", "v").then(() => console.log("OK")).finally(() => kv.close());"""


def untidy(text):
    """Encodes the text with a byte order mark, CRLF, trailing spaces and a blank last line."""
    return f"{text.rstrip()}\n\n".replace("\n", " \r\n").encode("utf-8-sig")


def utf16(text):
    """Encodes the text like the operator > of Windows PowerShell."""
    return codecs.BOM_UTF16_LE + text.replace("\n", "\r\n").encode("utf-16-le")


def save(encode, *paths):
    """Encodes each file, and concatenates the results in a new file. Returns its path."""
    copy = paths[0].with_name(f"{encode.__name__}-{paths[-1].name}")
    copy.touch(0o600)
    copy.write_bytes(b"".join(encode(path.read_text("utf-8")) for path in paths))
    return copy


def document(value):
    return json.dumps(value, ensure_ascii=False, indent=1)


class Credentials(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.keys = keys = Keys()
        cls.backup_key = keys.directory / "backup.key"
        keys.backup_key("5a" * 32)
        cls.pair = keys.issue("client", "app")
        # Each program must find the authority that it needs in the second part of this file.
        cls.bundle = save(untidy, Keys().ca, keys.ca)
        cls.files = {"cluster__secret_file": keys.secret_file,
                     "auth__admin_token_file": keys.root_file,
                     "auth__metrics_token_file": keys.metrics_token_file,
                     "backup__key_file": cls.backup_key,
                     "tls__cert_file": keys.directory / "server.pem",
                     "tls__key_file": keys.directory / "server.key",
                     "tls__client_ca_file": keys.ca}
        cls.untidy_files = {name: save(untidy, path) for name, path in cls.files.items()}
        cls.untidy_files["tls__client_ca_file"] = cls.bundle

    def make_node(self, files):
        directory = harness.make_directory(self._testMethodName[5:25])
        (directory / "backups").mkdir()
        self.flags = ("--total-shards", "1",
                      *settings(auth__required="Yes", backup__target=directory / "backups"))
        node = harness.Node(directory, *self.flags, *settings(**files))
        self.addCleanup(node.kill)
        return node

    def ctl(self, node, *words):
        """Runs norikvctl with the original files. Options in `words` override them."""
        return node.ctl(*words, NORIKVCTL_CA_FILE=str(self.keys.ca),
                        NORIKVCTL_CERT_FILE=str(self.pair[0]), NORIKVCTL_KEY_FILE=str(self.pair[1]),
                        NORIKVCTL_TOKEN_FILE=str(self.keys.root_file))

    def expect_success(self, result):
        self.assertEqual(result.returncode, 0, result)
        return result.stdout

    def test_a_node_reads_the_same_keys_from_untidy_files(self):
        node = self.make_node(self.files).start()
        self.expect_success(self.ctl(node, "put", "a", "v"))
        self.expect_success(self.ctl(node, "backup", "create"))
        self.assertEqual(node.stop(), 0)

        node.flags = (*self.flags, *settings(**self.untidy_files))
        node.start()
        listing = self.expect_success(self.ctl(node, "backup", "list", "--json"))
        backup, = json.loads(listing)["backups"]
        self.expect_success(self.ctl(node, "backup", "verify", backup["id"]))
        self.expect_success(self.ctl(node, "user", "list", "--secret-file", self.keys.secret_file))
        token = self.keys.metrics_token_file.read_text("utf-8").strip()
        self.assertEqual(node.http("gateway", "GET", "/metrics", headers=bearer(token)).status, 200)

    def test_norikvctl_and_the_python_client(self):
        node = self.make_node(self.files).start()
        for encode in (untidy, utf16):
            for option, path in (("--token-file", self.keys.root_file),
                                 ("--secret-file", self.keys.secret_file),
                                 ("--ca-file", self.keys.ca), ("--cert-file", self.pair[0]),
                                 ("--key-file", self.pair[1])):
                with self.subTest(f"{encode.__name__} {option}"):
                    is_bundle = encode is untidy and option == "--ca-file"
                    result = self.ctl(node, "user", "list", option,
                                      self.bundle if is_bundle else save(encode, path))
                    if encode is untidy:
                        self.expect_success(result)
                    else:
                        self.assertEqual((result.returncode, ADVICE in result.stderr), (2, True),
                                         result)

        # A shell removes only the final newlines from "$(cat admin.token)".
        password = self.untidy_files["auth__admin_token_file"].read_bytes().rstrip(b"\n")
        login = json.dumps({"name": "root", "password": password.decode()})
        self.assertEqual(node.http("gateway", "POST", "/v3/auth/authenticate", login,
                                   tls=self.keys.context(self.pair)).status, 200)

        tls = TLS(save(untidy, self.keys.ca), *(save(untidy, path) for path in self.pair))
        with Client(node.rpc_address, tls=tls, token=password.decode()) as kv:
            kv.put("a", "v")
        with self.assertRaisesRegex(ValueError, ADVICE):
            Client(node.rpc_address, tls=TLS(save(utf16, self.keys.ca)))

    def test_the_typescript_client(self):
        directory = node_client.build()
        node = self.make_node(self.files).start()

        def run(ca_file, token_file):
            paths = (ca_file, *(save(untidy, path) for path in self.pair))
            options = {"endpoints": node.rpc_address,
                       "tls": dict(zip(("caFile", "certFile", "keyFile"), map(str, paths)))}
            return subprocess.run(["node", "-e", NODE_SCRIPT, json.dumps(options), token_file],
                                  cwd=directory, capture_output=True, text=True, check=False)
        token_file = save(untidy, self.keys.root_file)
        self.assertEqual(self.expect_success(run(self.bundle, token_file)), "OK\n")
        self.assertRegex(run(save(utf16, self.keys.ca), token_file).stderr, f"TypeError.*{ADVICE}")
        self.assertRegex(run(self.bundle, save(utf16, self.keys.root_file)).stderr,
                         f"TypeError.*{ADVICE}")

    def test_errors_name_the_file_and_never_suggest_a_new_key(self):
        def truncated(text):
            return b"\n" + text[:-2].encode()
        cases = [(name, utf16, ADVICE) for name in self.files]
        cases += [(name, truncated, "line 2 is not 64 hexadecimal digits")
                  for name in ("cluster__secret_file", "backup__key_file")]
        node = self.make_node(self.files)
        for name, encode, message in cases:
            with self.subTest(f"{name} {encode.__name__}"):
                files = self.files | {name: save(encode, self.files[name])}
                node.flags = (*self.flags, *settings(**files))
                result = subprocess.run(node.command(), capture_output=True, text=True, check=False,
                                        timeout=harness.TIMEOUT_S)
                output = result.stdout + result.stderr
                self.assertEqual(result.returncode, EXIT_CONFIG, output)
                self.assertRegex(output, f"{name.replace('__', '.')}.*{message}")
                self.assertNotRegex(output, "generate|openssl rand")


class Configuration(unittest.TestCase):
    def test_encodings(self):
        path = harness.make_directory("configuration") / "node.yaml"
        text = "node_id: n1\ndata_dir: /srv/données\nbackup:\n  await_restore: True\n"

        def print_config(contents):
            path.write_bytes(contents)
            result = subprocess.run([harness.program("server"), "--config", path, "--print-config"],
                                    capture_output=True, encoding="utf-8", check=False)
            return result.returncode, result.stdout + result.stderr
        code, expected = print_config(text.encode())
        self.assertEqual(code, 0, expected)
        self.assertRegex(expected, "(?s)données.*await_restore: true")
        for contents in (untidy(text), utf16(text), codecs.BOM_UTF16_BE + text.encode("utf-16-be")):
            self.assertEqual(print_config(contents), (0, expected))
        for encoding in ("cp1252", "utf-16-le"):
            code, output = print_config(text.encode(encoding))
            self.assertEqual((code, ADVICE in output), (EXIT_CONFIG, True), output)


class Documents(DataCtlTest):
    def post(self, path, body):
        response = self.node.http("gateway", "POST", path, body)
        return response.status, response.body.decode()

    def expect_advice(self, text, *words):
        for encoding in ("utf-16", "utf-16-le", "utf-16-be", "cp1252"):
            code, _, error = self.ctl(*words, stdin=text.encode(encoding, "ignore"))
            self.assertEqual((code, ADVICE in error), (2, True), f"{encoding}: {error}")

    def test_imports(self):
        etcd_key = base64.b64encode("etcd/é".encode()).decode()
        texts = {
            "lines/é": json.dumps({"key": "lines/é", "value": VALUE, "ttl_ms": 0.0},
                                  ensure_ascii=False),
            "consul/é": document([{"key": "consul/é", "flags": 0.0, "value": VALUE_BASE64}]),
            "etcd/é": document({"header": {"note": "é"}, "count": 1.0, "kvs": [
                {"key": etcd_key, "value": VALUE_BASE64, "version": 1.0, "lease": 0.0}]})}
        for key, text in texts.items():
            with self.subTest(key):
                self.assertEqual(self.ctl("import", stdin=untidy(text))[:2],
                                 (0, "imported 1 key\n"))
                self.assertEqual(self.output("get", key), VALUE)
        for key in ("lines/é", "consul/é"):
            self.expect_advice(texts[key], "import")
        self.assertIn(ADVICE, self.ctl("import", stdin=utf16(texts["etcd/é"]))[2])
        self.assertEqual(self.output("import", stdin=2 * untidy(texts["lines/é"])),
                         "imported 2 keys\n")
        self.assertIn("one object per line, not an array",
                      self.ctl("import", stdin=untidy(f"[{texts['lines/é']}]"))[2])

    def test_transactions_and_batches(self):
        def operations(key):
            return document({"ops": [{"put": {"key": key, "value": VALUE}},
                                     {"increment": {"key": f"{{{key}}}n", "delta": 30.0}}]})
        self.output("txn", stdin=untidy(operations("ctl")))
        self.expect_advice(operations("ctl"), "txn")
        for path in ("/txn", "/batch"):
            self.assertEqual(self.post(path, untidy(operations(path)))[0], 200)
            status, body = self.post(path, utf16(operations(path)))
            self.assertEqual((status, ADVICE in body), (400, True), body)
        for key in ("ctl", "/txn", "/batch"):
            self.assertEqual((self.output("get", key), self.output("get", f"{{{key}}}n")),
                             (VALUE, "30"))

    def test_the_json_interface_of_etcd(self):
        for key in ("YQ==", "Yg=="):
            put = document({"key": key, "value": VALUE_BASE64})
            self.assertEqual(self.post("/v3/kv/put", untidy(put))[0], 200)
        request = {"key": "YQ==", "range_end": "eg==", "limit": 1.0, "sort_order": 2.0}
        _, body = self.post("/v3/kv/range", untidy(document(request)))
        self.assertEqual([(item["key"], item["value"]) for item in json.loads(body)["kvs"]],
                         [("Yg==", VALUE_BASE64)])
        for name in ("limit", "sort_order"):
            self.assertEqual(self.post("/v3/kv/range", document(request | {name: 1.5}))[0], 400)
        status, body = self.post("/v3/kv/range", utf16(document(request)))
        self.assertEqual((status, ADVICE in body), (400, True), body)

    def test_values_are_stored_unchanged(self):
        for value in (untidy("é"), utf16("é\n")):
            self.output("put", "raw/ctl", stdin=value)
            self.node.http("gateway", "PUT", "/kv/raw/http", value)
            for key in ("raw/ctl", "raw/http"):
                self.assertEqual(self.node.http("gateway", "GET", f"/kv/{key}").body, value)


if __name__ == "__main__":
    harness.main()
