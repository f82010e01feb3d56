"""Tests the help, options, error messages and shell completion of norikvctl."""

import base64
import re
import subprocess
import unittest

from support import harness
from support.norikvctl import SHARDS, ctl, ctl_json


class CommandLine(unittest.TestCase):
    """Tests the behavior that does not require a node."""

    def test_version(self):
        version = subprocess.check_output([harness.program("server"), "--version"], text=True)
        version = version.split()[1]
        for word in ("version", "--version"):
            self.assertEqual(ctl("", word), (0, f"norikvctl {version}\n", ""))
        self.assertEqual(ctl_json("", "version"), {"version": version})

    def test_suggests_corrections_for_typos(self):
        for words, message in (
                (("stauts",), "norikvctl: unknown command: stauts; did you mean status?"),
                (("node",), "norikvctl: unknown command: node; did you mean nodes?"),
                (("oper",), "norikvctl: unknown command: oper; did you mean operations?"),
                (("xyzzy",), "norikvctl: unknown command: xyzzy; see norikvctl --help"),
                (("backup", "craete"),
                 "norikvctl backup: unknown subcommand: craete; did you mean create?"),
                (("backup", "schedule", "paus", "x"),
                 "norikvctl backup schedule: unknown subcommand: paus; did you mean pause?"),
                (("user", "lst"), "norikvctl user: unknown subcommand: lst; did you mean list?"),
                (("--adr=x", "get"), "norikvctl: unknown option: --adr; did you mean --addr?"),
                (("put", "--tttl", "1s"),
                 "norikvctl put: unknown option: --tttl; did you mean --ttl?")):
            with self.subTest(words):
                self.assertEqual(ctl("", *words), (2, "", message + "\n"))

    def test_lists_the_subcommands_if_none_is_given(self):
        for command, expected in (("cluster-version", "hold or release"),
                                  ("user", "list, add, set, rotate, remove, add-issuer, "
                                           "remove-issuer or bind")):
            self.assertEqual(ctl("", command),
                             (2, "", f"norikvctl {command}: expected {expected}\n"))

    def test_help_lists_valid_options_and_ends_with_examples(self):
        commands = re.findall(r"(?m)^  ([a-z-]+)", ctl("", "--help")[1].split("\n\n")[1])
        self.assertIn("put", commands)
        commands.remove("help")
        for words in ((), ("backup", "schedule"), *((command,) for command in commands)):
            with self.subTest(words):
                code, text, _ = ctl("", "help", *words)
                self.assertEqual(code, 0)
                self.assertEqual(ctl("", *words, "--help")[1], text)
                self.assertRegex(text, r"\n\nExamples:\n(  norikvctl .+\n)+\Z")
                self.assertLessEqual(max(map(len, text.splitlines())), 100)
                if words == ("backup",):
                    # The options of this command depend on its subcommand.
                    continue
                for option in re.findall(r"(?m)^  (--[a-z0-9-]+)", text):
                    self.assertNotIn("unknown option", ctl("", *words, "--help", option)[2])

    def test_bash_completion(self):
        script = ('source "$0"; COMP_WORDS=(norikvctl "$@"); COMP_CWORD=$#; _norikvctl; '
                  'echo "${COMPREPLY[@]}"')
        for line, expected in (("de", "delete del decommission debug-bundle"),
                               ("--addr db1 : 7447 --json fl", "flush"),
                               ("put --t", "--timeout --tls --token-file --ttl"),
                               ("get --consistency l", "lease linearizable"),
                               ("backup schedule p", "pause"),
                               ("status --ca-file norikvctl.", "norikvctl.bash"),
                               ("inspect log norikvctl.", "norikvctl.bash")):
            with self.subTest(line):
                output = subprocess.check_output(
                    ["bash", "-c", script, "./norikvctl.bash", *line.split()], text=True,
                    cwd=harness.SOURCE / "deploy/completion")
                self.assertEqual(output, expected + "\n")

    def test_rejects_an_invalid_address_in_the_list(self):
        self.assertEqual(ctl("127.0.0.1:1,db2", "get", "a"),
                         (2, "", 'norikvctl get: invalid address "db2"; expected HOST:PORT\n'))


class SingleNode(harness.NodeTest):
    flags = SHARDS

    def ctl(self, *words, **options):
        return ctl(self.node.rpc_address, *words, **options)

    def json(self, *words):
        return ctl_json(self.node.rpc_address, *words)

    def test_global_options_may_precede_the_command(self):
        address = ("--addr", self.node.rpc_address)
        self.assertEqual(ctl("invalid", *address, "put", "global", "x"), (0, "OK\n", ""))
        self.assertEqual(ctl_json("invalid", *address, "get", "global")["value"], "x")
        self.assertEqual(ctl("", "--addr", "invalid", "get", *address, "global"), (0, "x", ""))
        self.assertEqual(ctl_json("invalid", "backup", *address, "list")["backups"], [])

    def test_del_is_an_alias_for_delete(self):
        self.ctl("put", "alias", "x")
        self.assertEqual(self.ctl("del", "alias"), (0, "1\n", ""))
        self.assertEqual(self.ctl("get", "alias")[0], 1)

    def test_every_printed_version_is_accepted_as_a_condition(self):
        def from_mismatch():
            return re.search(r"found (\S+)", self.ctl("put", "--if-version=9.1", "v", "x")[2])[1]
        sources = (lambda: self.json("put", "v", "x")["version"],
                   lambda: self.json("get", "v")["version"],
                   lambda: self.node.http("gateway", "GET", "/kv/v").headers["ETag"],
                   from_mismatch)
        for source in sources:
            version = source()
            self.assertEqual(self.ctl("put", "--if-version", version, "v", "x"), (0, "OK\n", ""))
            self.assertEqual(self.ctl("put", "--if-version", version, "v", "x")[0], 1)
        deleted = self.json("del", "--if-version", self.json("get", "v")["version"], "v")
        self.assertTrue(deleted["tombstoned"])
        self.assertRegex(deleted["version"], r"\A\d+\.\d+\Z")

    def test_json_uses_text_only_for_valid_utf8(self):
        for text in ("", "plain", "世界 🍙", 'quote " backslash \\ newline \n nul \0'):
            self.ctl("put", "text", *([] if text else [""]), stdin=text.encode())
            result = self.json("get", "text")
            self.assertEqual((result["value"], "value_base64" in result), (text, False))
        for value in (b"\xff", b"\xc0\x80", b"\xed\xa0\x80", "世".encode()[:-1]):
            self.ctl("put", "binary", stdin=value)
            result = self.json("get", "binary")
            self.assertEqual((base64.b64decode(result["value_base64"]), "value" in result),
                             (value, False))

    def test_errors_name_the_unknown_node(self):
        for words in (("transfer", "0", "n7"), ("transfer", "--from", "n7"),
                      ("move", "0", "node0", "n7"), ("move", "0", "n7", "node0"), ("remove", "n7")):
            with self.subTest(words):
                self.assertEqual(self.ctl(*words), (1, "", f"norikvctl {words[0]}: unknown node: "
                                                           "n7; the cluster's nodes are node0\n"))
        self.assertIn("n7", self.ctl("ok-to-stop", "n7")[2])

    def test_error_identifies_an_http_port(self):
        self.assertIn("this is an HTTP port, or a proxy that requires TLS",
                      ctl(self.node.http_address("admin"), "get", "a", "--timeout", "2s")[2])
        self.assertIn("this is an HTTP port, which serves only the etcd API",
                      ctl(self.node.http_address(), "get", "a", "--timeout", "2s")[2])


if __name__ == "__main__":
    harness.main()
