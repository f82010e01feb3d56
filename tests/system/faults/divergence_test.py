"""Makes a replica diverge, and resolves it as the troubleshooting guide describes."""

import base64
import json
import re
import shutil
import unittest

from support import harness, keys
from support.cluster import Cluster

COUNTER = 123456789012345

# XORing the generator polynomial into a block does not change the block's CRC-32C.
CRC32C_POLYNOMIAL = 0x105EC76F1


def corrupt_counter_undetectably(node):
    """Makes the counter in the node's table a non-integer, and leaves all checksums valid."""
    table, = node.data_dir.glob("lsm/shard-0/*.sst")
    digits = str(COUNTER).encode()
    corrupt = (int.from_bytes(digits, "little") ^ CRC32C_POLYNOMIAL).to_bytes(len(digits), "little")
    table.write_bytes(table.read_bytes().replace(digits, corrupt))


class Divergence(unittest.TestCase):
    def start_and_diverge(self, size):
        """Starts a cluster in which the last node's replica diverges, and returns that node."""
        flags = keys.settings(raft__verify_interval_ms=200, lsm__compression="none",
                              backup__target=harness.make_directory("backups"))
        self.cluster = Cluster(self, *flags, size=size, shards=1).start()
        self.wait_for_status("health  healthy")
        self.cluster.json("put", "counter", str(COUNTER))
        self.assertEqual(self.cluster.ctl("compare", "--all").stdout,
                         "shard 0: equal\nshard 1 (system): equal\n")
        self.assertRegex(self.cluster.ctl("compare", "--shards", "0", "--last").stdout,
                         r"shard 0: equal at \d{4}-")
        self.backup = self.cluster.back_up()
        self.cluster.json("flush", "0")
        victim = self.cluster.nodes[-1]
        victim.stop()
        corrupt_counter_undetectably(victim)
        victim.start()
        return victim

    def wait_for_status(self, *patterns):
        def is_shown():
            status = self.cluster.ctl("status").stdout
            return all(re.search(pattern, status) for pattern in patterns)
        harness.wait_for(is_shown, f"norikvctl status to show {patterns}")

    def test_compare_explains_why_it_has_not_compared_a_replica(self):
        cluster = Cluster(self, size=2, shards=1)
        leader, learner = cluster.bootstrap()
        cluster.put("key", b"value")
        learner.kill()
        harness.wait_for(lambda: leader.ctl("compare", "--shards", "0").stdout ==
                         "shard 0: incomplete\n"
                         "  n1: not compared, because the node is down or unreachable\n",
                         "compare to name the node that is down")
        result = cluster.json("compare", "--shards", "0", code=1)
        self.assertEqual([replica.get("reason") for replica in result["replicas"]],
                         [None, "unreachable"])

    def test_compare_does_not_call_a_single_replica_equal(self):
        cluster = Cluster(self, size=1, shards=1)
        cluster.bootstrap()
        for options in ((), ("--last",)):
            result = cluster.ctl("compare", "--all", *options)
            self.assertEqual((result.returncode, result.stdout), (
                0, "shard 0: only one replica, so there is nothing to compare\n"
                   "shard 1 (system): only one replica, so there is nothing to compare\n"))

    def test_minority_is_set_aside_and_rebuilt(self):
        victim = self.start_and_diverge(3)
        self.wait_for_status("health  degraded: replicas-diverged",
                             "n2 has diverged from the other replicas of these shards: 0")
        self.wait_for_status("health  healthy", "n2 keeps the data of diverged replicas")
        self.cluster.json("transfer", "0", "n2")
        self.assertEqual(int(self.cluster.ctl("incr", "counter").stdout), COUNTER + 1)

        saved, = victim.data_dir.glob("diverged/shard-0-*")
        self.assertEqual(self.cluster.ctl("inspect", "shard", "--check", saved).returncode, 0)
        self.assertEqual(victim.metric("shardhost_set_aside_replicas"), 1)
        shutil.rmtree(saved.parent)
        harness.wait_for(lambda: victim.metric("shardhost_set_aside_replicas") == 0,
                         "the node to notice the deletion")

    def test_the_keys_that_differ_are_listed_while_other_keys_change(self):
        self.start_and_diverge(2)
        self.wait_for_status("norikvctl compare --shards 0 --keys")

        # The records need several pages.
        path = harness.make_directory("import") / "keys.jsonl"
        path.write_text("".join(json.dumps({"key": f"{number:0500}", "value": "v"}) + "\n"
                                for number in range(1500)), "utf-8")
        self.assertEqual(self.cluster.ctl("import", path).returncode, 0)
        with self.cluster.load():
            text = self.cluster.ctl("compare", "--shards", "0", "--keys")
            output = self.cluster.ctl("compare", "--shards", "0", "--keys", "--json").stdout
        self.assertEqual(text.returncode, 1)
        self.assertRegex(text.stdout, rf"(?s)key counter\n.*n0 .* {COUNTER}\n.*1 key differs")
        summary, difference = map(json.loads, output.splitlines())
        self.assertEqual(summary["state"], "diverged")
        values = {replica["node_id"]: base64.b64decode(replica["value_base64"])
                  for replica in difference["replicas"]}
        self.assertEqual(values["n0"], str(COUNTER).encode())
        self.assertNotEqual(values["n1"], values["n0"])

    def test_operator_chooses_a_replica_in_a_group_of_two(self):
        self.start_and_diverge(2)
        self.wait_for_status("health  degraded: replicas-diverged", "accept --shards 0 --from n0",
                             "n0 differs from n1 in these shards.*: 0")
        self.cluster.json("placement", "set-replication-factor", "1", "--yes", "--no-wait")
        harness.wait_for(lambda: "diverged" in self.cluster.ctl("placement", "plan").stdout,
                         "the plan to be blocked")
        self.assertNotEqual(self.cluster.ctl("backup", "create").returncode, 0)
        self.assertIn("use --from", self.cluster.ctl("accept", "--yes", "--shards", "0").stderr)
        self.assertIn("no replica",
                      self.cluster.ctl("accept", "--yes", "--shards", "0", "--from", "n7").stderr)
        self.assertEqual(len(self.cluster.replicas()[0]), 2)

        # Shard 1 is the system shard, which has not diverged.
        self.cluster.json("accept", "--yes", "--shards", "0-1", "--from", "n0")
        self.wait_for_status("health  healthy", "n1 keeps the data of diverged replicas")
        self.assertEqual(int(self.cluster.ctl("get", "counter").stdout), COUNTER)

    def test_replacing_the_contents_clears_the_divergence(self):
        self.start_and_diverge(2)
        self.wait_for_status("health  degraded: replicas-diverged")
        self.assertIn("newest backup of shard 0 while that shard is closed or diverged",
                      self.cluster.json("backup", "delete", self.backup, code=1)["message"])
        self.cluster.json("restore", self.backup, "--shards", "0", "--replace", "--yes")
        self.wait_for_status("health  healthy")
        self.assertEqual(int(self.cluster.ctl("get", "counter").stdout), COUNTER)


if __name__ == "__main__":
    harness.main()
