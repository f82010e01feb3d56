"""Tests the output and exit status of norikvctl put, get and delete."""

import base64

from support import harness
from support.norikvctl import CtlBytesTest, ctl_bytes


class Commands(CtlBytesTest):
    def test_put_get_delete(self):
        self.assertEqual(self.ctl("put", "a", "one"), (0, b"OK\n", ""))
        self.assertEqual(self.ctl("get", "a"), (0, b"one", ""))
        self.assertEqual(self.ctl("delete", "a"), (0, b"1\n", ""))
        self.assertEqual(self.ctl("delete", "a"), (0, b"0\n", ""))
        self.assertEqual(self.ctl("get", "a"), (1, b"", "norikvctl get: no such key"))

    def test_keys_and_values_are_binary_safe(self):
        value = bytes(range(256)) * 100 + b"\n"
        key = base64.b64encode(bytes([0, 255, 10, 45])).decode()
        self.assertEqual(self.ctl("put", "--key-base64", key, stdin=value)[0], 0)
        self.assertEqual(self.ctl("get", "--key-base64", key), (0, value, ""))
        encoded = self.json("get", "--key-base64", key)["value_base64"]
        self.assertEqual(base64.b64decode(encoded), value)
        for size in range(4):
            name = base64.b64encode(b"k" * (size + 1)).decode()
            self.assertEqual(self.ctl("put", "--key-base64", name, "x" * size)[0], 0)
            self.assertEqual(self.ctl("get", "k" * (size + 1)), (0, b"x" * size, ""))
        self.assertEqual(self.ctl("put", "--", "-k", "--json")[0], 0)
        self.assertEqual(self.ctl("get", "--", "-k"), (0, b"--json", ""))

    def test_the_value_is_limited_to_1_mib(self):
        self.assertEqual(self.ctl("put", "large", stdin=b"v" * (1 << 20))[0], 0)
        self.assertEqual(len(self.ctl("get", "large")[1]), 1 << 20)
        code, _, error = self.ctl("put", "large", stdin=b"v" * ((1 << 20) + 1))
        self.assertEqual((code, error), (2, "norikvctl put: the value is longer than 1 MiB"))

    def test_conditional_write_failures_exit_with_1(self):
        version = self.json("put", "--if-version", "none", "c", "1")["version"]
        self.assertEqual(self.json("get", "c")["version"], version)
        code, _, error = self.ctl("put", "--if-version", "none", "c", "2")
        self.assertEqual(code, 1)
        self.assertIn("key exists", error)
        self.assertEqual(self.ctl("put", "--if-version", version, "c", "2")[0], 0)
        for words in (("put", "--if-version", version, "c", "3"),
                      ("delete", "--if-version", version, "c")):
            code, _, error = self.ctl(*words)
            self.assertEqual(code, 1)
            self.assertIn("version mismatch", error)
        self.assertEqual(self.ctl("get", "c"), (0, b"2", ""))

    def test_a_key_with_a_ttl_expires(self):
        self.assertEqual(self.ctl("put", "--ttl", "1ms", "t", "x")[0], 0)
        harness.wait_for(lambda: self.ctl("get", "t")[0] == 1, "the key to expire")
        self.assertEqual(self.ctl("put", "--ttl=2h", "t", "x")[0], 0)
        remaining_ms = self.json("get", "t")["ttl_ms"]
        self.assertGreater(remaining_ms, 3600 * 1000)
        self.assertLessEqual(remaining_ms, 2 * 3600 * 1000)
        self.assertEqual(self.ctl("put", "t", "x")[0], 0)
        self.assertNotIn("ttl_ms", self.json("get", "t"))

    def test_consistency(self):
        self.assertEqual(self.ctl("put", "s", "x")[0], 0)
        for word in ("lease", "linearizable", "stale_ok"):
            self.assertEqual(self.ctl("get", "--consistency", word, "s"), (0, b"x", ""))
        self.assertEqual(self.ctl("get", "--consistency", "none", "s")[0], 2)

    def test_usage_errors_print_one_line_and_exit_with_2(self):
        for words in (("put",), ("put", "a", "b", "c"), ("delete", "a", "b", "--if-version", "1.1"),
                      ("get",),
                      ("put", "", "x"), ("put", "--ttl", "5", "a", "b"),
                      ("put", "--ttl", "0s", "a", "b"),
                      ("put", "--ttl", "99999999999999999999s", "a", "b"),
                      ("put", "--if-version", "1", "a", "b"), ("put", "a", "-b"), ("get", "-x"),
                      ("get", "--json=1", "a"), ("get", "--key-base64", "a"),
                      ("get", "--key-base64", "a==="), ("get", "--key-base64", "=a=="),
                      ("get", "--addr", "localhost", "a"), ("get", "a", "--addr"),
                      ("status", "now"), ("status", "--nonsense"), ("shards", "--by", "leader"),
                      ("transfer", "5"), ("transfer", "x", "node0"), ("transfer", "-1", "node0"),
                      ("transfer", "99999", "node0")):
            with self.subTest(words):
                code, out, error = ctl_bytes(self.node.rpc_address, *words)
                self.assertEqual((code, out), (2, b""))
                self.assertRegex(error, r"\Anorikvctl [a-z]+: .+")


if __name__ == "__main__":
    harness.main()
