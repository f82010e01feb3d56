"""Runs unmodified etcdctl 3.4 and 3.5 against a node with the default settings."""

import json
import re
import signal
import subprocess

from support import etcd, harness


class Commands:
    version = None

    def command(self, *words):
        return harness.with_parent_death_signal(etcd.program(self.version, "etcdctl"),
                                                "--endpoints", self.node.rpc_address,
                                                "--dial-timeout=2m", "--command-timeout=2m", *words)

    def run_etcdctl(self, *words, stdin="", status=0):
        """Returns the words of the output, including the error output."""
        result = subprocess.run(self.command(*words), input=stdin, stdout=subprocess.PIPE,
                                stderr=subprocess.STDOUT, text=True, check=False,
                                timeout=harness.TIMEOUT_S)
        self.assertEqual(result.returncode, status, result.stdout)
        return " ".join(result.stdout.split())

    def json(self, *words):
        return json.loads(self.run_etcdctl(*words, "-w", "json"))

    def start_etcdctl(self, *words):
        process = self.enterContext(subprocess.Popen(self.command(*words), stdout=subprocess.PIPE,
                                                     text=True))
        self.addCleanup(process.kill)
        return process

    @staticmethod
    def read_lines(process, count):
        return [process.stdout.readline().strip() for _ in range(count)]

    def put(self, key, value, *flags):
        """Returns the revision of the write, as a string."""
        return str(self.json("put", key, value, *flags)["header"]["revision"])

    def wait_for_key_count(self, prefix, count):
        harness.wait_for(lambda: self.json("get", "--prefix", prefix).get("count", 0) == count,
                         f"{count} keys under {prefix}")

    def test_put_get_and_del(self):
        first = self.put("kv/a", "1")
        self.assertEqual(self.run_etcdctl("put", "kv/a", "3", "--prev-kv"), "OK kv/a 1")
        self.assertEqual(self.run_etcdctl("put", "kv/b", "2"), "OK")
        self.assertEqual(self.run_etcdctl("get", "kv/a"), "kv/a 3")
        self.assertEqual(self.run_etcdctl("get", "kv/a", "--rev", first), "kv/a 1")
        self.assertEqual(self.run_etcdctl("get", "--prefix", "kv/", "--sort-by=VALUE"),
                         "kv/b 2 kv/a 3")
        self.assertEqual(self.run_etcdctl("get", "kv/a", "kv/z", "--keys-only", "--limit=1",
                                          "--consistency=s"), "kv/a")
        self.assertEqual(self.node.request("GET", "kv/a")[0], 404)
        self.assertEqual(self.run_etcdctl("del", "--prefix", "kv/", "--prev-kv"), "2 kv/a 3 kv/b 2")
        self.assertEqual(self.run_etcdctl("get", "--prefix", "kv/"), "")

    def test_txn(self):
        script = 'create("txn") = "0"\n\nput txn first\n\nget txn\n\n'
        self.assertEqual(self.run_etcdctl("txn", stdin=script), "SUCCESS OK")
        self.assertEqual(self.run_etcdctl("txn", stdin=script), "FAILURE txn first")

    def test_watch(self):
        watch = self.start_etcdctl("watch", "--prefix", "watch/", "--prev-kv", "--rev",
                                   self.put("watch/a", "1"))
        self.assertEqual(self.read_lines(watch, 3), ["PUT", "watch/a", "1"])
        self.run_etcdctl("del", "watch/a")
        self.assertEqual(self.read_lines(watch, 5), ["DELETE", "watch/a", "1", "watch/a", ""])

    def test_lease(self):
        lease = self.run_etcdctl("lease", "grant", "600").split()[1]
        self.put("lease/a", "1", "--lease", lease)
        self.assertIn(lease, self.run_etcdctl("lease", "list"))
        self.assertRegex(self.run_etcdctl("lease", "timetolive", "--keys", lease),
                         r"TTL\(600s\), remaining\(\d+s\), attached keys\(\[lease/a\]\)")
        self.assertIn("keepalived with TTL(600)",
                      self.run_etcdctl("lease", "keep-alive", "--once", lease))
        self.assertIn("revoked", self.run_etcdctl("lease", "revoke", lease))
        self.assertEqual(self.run_etcdctl("get", "lease/a"), "")
        self.assertIn("already expired", self.run_etcdctl("lease", "timetolive", lease))

    def test_a_lease_expires_when_its_keep_alives_stop(self):
        lease = self.run_etcdctl("lease", "grant", "3").split()[1]
        renewals = self.start_etcdctl("lease", "keep-alive", lease)
        self.put("expiring", "1", "--lease", lease)
        # A renewal follows after a third of the TTL, so these outlast the TTL.
        for line in self.read_lines(renewals, 5):
            self.assertIn("keepalived with TTL(3)", line)
        renewals.kill()
        self.wait_for_key_count("expiring", 0)

    def test_compaction(self):
        old, new = self.put("compacted", "1"), self.put("compacted", "2")
        self.assertEqual(self.run_etcdctl("compaction", new), f"compacted revision {new}")
        for words, status in ((("get", "compacted", "--rev", old), 1), (("compaction", new), 1),
                              (("watch", "compacted", "--rev", old), 5)):
            self.assertIn("required revision has been compacted",
                          self.run_etcdctl(*words, status=status))

    def test_lock(self):
        holder = self.start_etcdctl("lock", "mutex")
        self.assertRegex(holder.stdout.readline(), "^mutex/")
        marker = self.node.directory / "locked"
        waiter = self.start_etcdctl("lock", "mutex", "touch", str(marker))
        self.wait_for_key_count("mutex/", 2)
        self.assertFalse(marker.exists())
        holder.send_signal(signal.SIGINT)
        self.assertEqual(waiter.wait(harness.TIMEOUT_S), 0)
        self.assertTrue(marker.exists())

    def test_elect(self):
        first = self.start_etcdctl("elect", "election", "first")
        self.assertEqual(self.read_lines(first, 2)[1], "first")
        observer = self.start_etcdctl("elect", "--listen", "election")
        self.assertEqual(self.read_lines(observer, 2)[1], "first")
        second = self.start_etcdctl("elect", "election", "second")
        self.wait_for_key_count("election/", 2)
        first.send_signal(signal.SIGINT)
        self.assertEqual(self.read_lines(second, 2)[1], "second")
        self.assertEqual(self.read_lines(observer, 2)[1], "second")

    def test_make_mirror_copies_to_etcd(self):
        address = etcd.start_server(self, f"mirror-{self.version}")
        mirror = etcd.Client(self, address)

        def wait_for_copy(*keys):
            harness.wait_for(lambda: keys == tuple(
                each.key for each in mirror.call("Range", key=b"mirror/", range_end=b"n").kvs),
                f"the mirror to have {keys}")
        self.put("mirror/a", "1")
        self.start_etcdctl("make-mirror", "--prefix", "mirror/", address)
        wait_for_copy(b"mirror/a")
        self.put("mirror/b", "2")
        self.run_etcdctl("del", "mirror/a")
        wait_for_copy(b"mirror/b")

    def test_member_list_and_endpoint(self):
        (member,) = self.json("member", "list")["members"]
        self.assertEqual((member["name"], member["clientURLs"]),
                         (self.node.node_id, [f"http://{self.node.rpc_address}"]))
        (endpoint,) = self.json("endpoint", "status", "--cluster")
        self.assertEqual((endpoint["Status"]["version"], endpoint["Status"]["leader"],
                          endpoint["Status"]["header"]["member_id"]),
                         ("3.7.5", member["ID"], member["ID"]))
        self.assertIn("is healthy", self.run_etcdctl("endpoint", "health"))
        self.assertEqual(self.run_etcdctl("alarm", "list"), "")
        self.assertIn("Finished defragmenting", self.run_etcdctl("defrag"))

    def test_other_commands_name_their_replacement(self):
        for words, replacement in ((("user", "list"), "norikvctl user"),
                                   (("member", "remove", "1"), "norikvctl remove"),
                                   (("endpoint", "hashkv"), "norikvctl compare")):
            self.assertRegex(self.run_etcdctl(*words, status=1),
                             f"Unimplemented.*{re.escape(replacement)}")


class Version34(Commands, harness.NodeTest):
    version = "3.4"


class Version35(Commands, harness.NodeTest):
    version = "3.5"


if __name__ == "__main__":
    harness.main()
