"""Checks that misconfiguration produces a single clear error message and the correct exit status,
and does not corrupt any data."""

import json
import os
import shutil
import socket
import subprocess
import unittest

import grpc

from support import clients, harness, sst_reader

EXIT_CONFIG = 78
EXIT_FAILURE = 1


class Misconfiguration(unittest.TestCase):
    def setUp(self):
        self.directory = harness.make_directory(self.id().rsplit(".", 1)[-1])

    def run_program(self, *arguments, name="server", environment=None):
        return subprocess.run(harness.with_parent_death_signal(harness.program(name), *arguments),
                              capture_output=True, text=True, timeout=harness.TIMEOUT_S,
                              check=False, stdin=subprocess.DEVNULL,
                              env={**os.environ, **(environment or {})})

    def base_flags(self, **changes):
        flags = {"--node-id": "node0", "--rpc-addr": "127.0.0.1:0", "--http-addr": "127.0.0.1:0",
                 "--data-dir": str(self.directory / "data"), **changes}
        return [word for flag, value in flags.items() if value is not None
                for word in (flag, value)]

    def expect_one_line(self, run, code, *words):
        """Checks the exit status, that stdout is empty, and that stderr is a single line containing
        all of `words`."""
        self.assertEqual(run.returncode, code, run.stderr)
        self.assertEqual(run.stdout, "")
        lines = run.stderr.splitlines()
        self.assertEqual(len(lines), 1, run.stderr)
        for word in words:
            self.assertIn(word, lines[0])

    def test_a_cluster_can_have_8192_shards(self):
        node = harness.Node(self.directory, "--total-shards", "8192")
        self.addCleanup(node.kill)
        node.start()
        harness.wait_for(
            lambda: len(json.loads(node.http("gateway", "GET", "/meta/cluster").body)["shards"])
            == 8192, "the view to list every shard")

    def test_invalid_configuration_prints_one_line_and_exits_with_78(self):
        file = self.directory / "node.yaml"
        file.write_text("raft:\n  leese_ms: 5\n", encoding="utf-8")
        truncated = self.directory / "cut.yaml"
        truncated.write_text("log:\n  level: [x\n", encoding="utf-8")
        cases = (
            (self.base_flags() + ["--nope"], "--nope"),
            (self.base_flags() + ["--node-id"], "--node-id"),
            # A positional argument names a configuration file, and this file does not exist.
            (self.base_flags() + ["stray"], "stray"),
            (self.base_flags() + ["--set", "raft.nope=1"], "raft.nope"),
            (self.base_flags() + ["--config", str(file)], "node.yaml:2", "leese_ms",
             "raft.lease_ms"),
            (self.base_flags() + ["--config", str(self.directory / "none.yaml")], "none.yaml"),
            (self.base_flags(**{"--rpc-addr": "nonsense"}), "rpc_addr", "nonsense"),
            (self.base_flags(**{"--rpc-addr": "127.0.0.1:99999"}), "rpc_addr", "99999"),
            (self.base_flags(**{"--http-addr": ":8080"}), "http_addr", ":8080"),
            (self.base_flags(**{"--node-id": "a b"}), "node_id", "a b"),
            (self.base_flags(**{"--node-id": None}), "node_id"),
            (self.base_flags(**{"--node-id": "n" * 65}), "it must be from 1 to 64"),
            (self.base_flags(**{"--data-dir": None}), "data_dir"),
            (self.base_flags(**{"--data-dir": str(self.directory / "data" / ("d" * 768))}),
             "data_dir", "from 1 to 768 bytes"),
            (self.base_flags() + ["--config", str(truncated)], "cut.yaml:", "invalid YAML"),
            (self.base_flags(**{"--total-shards": "0"}), "total_shards", '"0"'),
            (self.base_flags(**{"--total-shards": "8193"}), "total_shards", "8192"),
            (self.base_flags(**{"--log-level": "loud"}), "log.level", "loud"),
            (self.base_flags() + ["--set", "raft.lease_ms=2000"], "lease_ms",
             "election_timeout_min_ms"),
        )
        for name in ("server", "shardhost", "gateway", "gossip", "admin"):
            for arguments, *words in cases:
                if name == "gossip" and "seed_nodes" in words:
                    # The gossip process joins the seeds instead of rejecting them.
                    continue
                with self.subTest(f"{name} {arguments[-2:]}"):
                    self.expect_one_line(self.run_program(*arguments, name=name), EXIT_CONFIG,
                                         *words)
        self.expect_one_line(self.run_program(*self.base_flags(),
                                              environment={"NORIKV_RAFT_LEASE_MS": "x"}),
                             EXIT_CONFIG, "NORIKV_RAFT_LEASE_MS", '"x"')
        self.assertFalse((self.directory / "data").exists(), "data_dir was created")

    def expect_startup_error(self, codes, *words, also_detected_by=None, **changes):
        """Checks a startup failure that occurs after the configuration has been parsed. The log may
        contain other lines, but exactly one line must have the level ERROR. The role
        `also_detected_by` may report the same cause if the server does not stop it first."""
        run = self.run_program(*self.base_flags(**changes))
        self.assertIn(run.returncode, codes, run.stderr)
        errors = [line for line in map(json.loads, run.stderr.splitlines())
                  if line["level"] == "ERROR"]
        repeated = any(error["target"] == also_detected_by for error in errors)
        self.assertEqual(len(errors), 1 + repeated, run.stderr)
        for error in errors:
            for word in words:
                self.assertIn(word, error["fields"]["reason"])
        return run

    def test_rejects_an_unwritable_data_dir(self):
        file = self.directory / "file"
        file.write_text("not a directory", encoding="utf-8")
        for path in (file, file / "below", "/proc/norikv"):
            with self.subTest(path):
                self.expect_startup_error((EXIT_FAILURE, EXIT_CONFIG), str(path),
                                          **{"--data-dir": str(path)})
        self.assertEqual(file.read_text(encoding="utf-8"), "not a directory")

    def test_rejects_a_read_only_data_dir(self):
        """Uses a read-only file system, because file permissions do not apply to root."""
        path = self.directory / "read-only"
        path.mkdir()
        mount = subprocess.run(["mount", "-t", "tmpfs", "-o", "ro", "tmpfs", str(path)],
                               capture_output=True, check=False)
        if mount.returncode != 0:
            path.chmod(0o500)
            if os.geteuid() == 0:
                raise unittest.SkipTest("running as root without permission to mount")
        else:
            self.addCleanup(subprocess.run, ["umount", str(path)], check=True)
        self.expect_startup_error((EXIT_FAILURE, EXIT_CONFIG), str(path),
                                  **{"--data-dir": str(path)})

    def running_node(self, *flags):
        node = harness.Node(self.directory, *flags)
        self.addCleanup(node.kill)
        node.start()
        with clients.channel(node.rpc_address) as channel:
            clients.StubClient(channel).put(key=b"a", value=b"1")
        return node

    def expect_data_intact(self, node):
        with clients.channel(node.rpc_address) as channel:
            client = clients.StubClient(channel)
            self.assertEqual(client.get(key=b"a").value, b"1")
            client.put(key=b"b", value=b"2")

    def test_rejects_a_second_node_on_the_same_data_dir(self):
        node = self.running_node()
        before = {role: node.pid(role) for role in harness.ROLES}
        self.expect_one_line(self.run_program(*self.base_flags()), EXIT_CONFIG, str(node.data_dir),
                             str(node.process.pid))
        self.assertEqual({role: node.pid(role) for role in harness.ROLES}, before)
        self.expect_data_intact(node)
        self.assertEqual(node.stop(), 0)
        node.start()
        self.expect_data_intact(node)

    def test_rejects_a_second_shardhost_on_the_same_data_dir(self):
        node = self.running_node()
        self.expect_one_line(self.run_program(*self.base_flags(), name="shardhost"), EXIT_CONFIG,
                             str(node.data_dir), str(node.pid("shardhost")))
        self.expect_data_intact(node)

    def test_rejects_a_changed_shard_count_and_reports_both_values(self):
        node = self.running_node("--total-shards", "16")
        self.assertEqual(node.stop(), 0)
        before = self.files(node.data_dir)
        self.expect_startup_error((EXIT_CONFIG,), "16", "32", also_detected_by="gateway",
                                  **{"--total-shards": "32"})
        self.assertEqual(self.files(node.data_dir), before)
        node.start()
        self.expect_data_intact(node)

    def test_rejects_data_of_another_node_and_reports_both_ids(self):
        node = self.running_node()
        self.assertEqual(node.stop(), 0)
        before = self.files(node.data_dir)
        self.expect_startup_error((EXIT_CONFIG,), "node_id", "node0", "node9",
                                  **{"--node-id": "node9"})
        self.assertEqual(self.files(node.data_dir), before)
        node.start()
        self.expect_data_intact(node)

    def test_rejects_data_with_a_missing_log_or_identity(self):
        for lost, words in (("raft", ("raft log", "missing")),
                            ("meta/shardhost", ("identity", "meta/shardhost"))):
            with self.subTest(lost):
                node = self.running_node()
                self.assertEqual(node.stop(), 0)
                saved = self.directory / "saved"
                (node.data_dir / lost).rename(saved)
                self.expect_startup_error((EXIT_CONFIG,), *words)
                if (node.data_dir / lost).exists():
                    shutil.rmtree(node.data_dir / lost)
                saved.rename(node.data_dir / lost)
                node.start()
                self.expect_data_intact(node)
                node.kill()
                shutil.rmtree(node.data_dir)

    SHARDS = 4
    # These keys cover every shard.
    COLD = [b"cold-%d" % i for i in range(24)]

    def node_with_cold_data(self):
        """Returns a stopped node on which the cold keys exist only in tables, because the log
        segment that contained them has been deleted."""
        node = self.running_node("--total-shards", str(self.SHARDS),
                                 "--set", "raft.segment_bytes=4MiB",
                                 "--set", "lsm.memtable_bytes=1MiB")
        with clients.channel(node.rpc_address) as channel:
            client = clients.StubClient(channel)
            for key in self.COLD:
                client.put(key=key, value=key)

            def first_segment_deleted():
                client.put(key=b"hot", value=bytes(500_000))
                return not (node.data_dir / "raft/0000000000000001.log").exists()
            harness.wait_for(first_segment_deleted, "the first log segment to be deleted")
        self.assertEqual(node.stop(), 0)
        return node

    def count_quarantined(self, node):
        """Reads all cold keys and returns the number that belong to quarantined shards. All other
        keys must have their original values."""
        quarantined = 0
        with clients.channel(node.rpc_address) as channel:
            client = clients.StubClient(channel)
            for key in self.COLD:
                try:
                    self.assertEqual(client.get(key=key).value, key)
                except grpc.RpcError as error:
                    self.assertEqual(error.code(), grpc.StatusCode.UNAVAILABLE, error)
                    self.assertIn("SHARD_QUARANTINED", error.details())
                    with self.assertRaises(grpc.RpcError):
                        client.put(key=key, value=b"new")
                    quarantined += 1
        return quarantined

    @staticmethod
    def status(node):
        return node.ctl("status").stdout

    def test_missing_tables_quarantine_the_shard(self):
        node = self.node_with_cold_data()
        lsm = node.data_dir / "lsm"
        saved = self.directory / "saved"
        shutil.copytree(lsm, saved)
        for lost, shards in ((["shard-1"], "1"), (["shard-1", "shard-2", "shard-3"], "1-3"),
                             (["shard-1", "shard-1 file"], "1")):
            with self.subTest(lost):
                for name in lost:
                    if name.endswith("file"):
                        (lsm / "shard-1").write_text("x", encoding="utf-8")
                    else:
                        shutil.rmtree(lsm / name)
                # The quarantine must persist across a restart.
                for _ in range(2):
                    node.start()
                    quarantined = self.count_quarantined(node)
                    health = node.http("shardhost", "GET", "/health").body
                    harness.wait_for(lambda: f"it is corrupt: {shards}\n" in self.status(node),
                                     "the status to list the corrupt shards")
                    self.assertEqual(node.stop(), 0)
                    self.assertIn(b"shard-quarantined", health)
                    self.assertGreater(quarantined, 0)
                    self.assertLess(quarantined, len(self.COLD))
                self.assertIn("the shard is quarantined", node.log_path.read_text(encoding="utf-8"))
                shutil.rmtree(lsm)
                shutil.copytree(saved, lsm)
        node.start()
        self.assertEqual(self.count_quarantined(node), 0)

    def test_rejects_tables_from_a_newer_version(self):
        node = self.node_with_cold_data()
        manifest = node.data_dir / "lsm/shard-1/manifest"
        original = manifest.read_bytes()
        # The header contains the magic number, version, checksum of the other fields, sequence
        # number and length.
        slot = bytearray(original[:32])
        slot[8:12] = (99).to_bytes(4, "little")
        slot[12:16] = sst_reader.crc32c(slot[:12] + slot[16:]).to_bytes(4, "little")
        manifest.write_bytes(bytes(slot) + original[32:])
        run = self.run_program(*self.base_flags(), *node.flags, name="shardhost")
        self.expect_one_line(run, EXIT_CONFIG, "shard 1", "lsm/shard-1/manifest", "newer version")
        manifest.write_bytes(original)
        node.start()
        self.assertEqual(self.count_quarantined(node), 0)

    def test_rejects_a_log_without_its_newest_segment(self):
        node = self.node_with_cold_data()
        raft = node.data_dir / "raft"
        newest = max(raft.glob("*.log"))
        newest.rename(self.directory / "saved")
        run = self.run_program(*self.base_flags(), *node.flags, name="shardhost")
        if any(path.suffix in (".log", ".old") for path in raft.iterdir()):
            self.expect_one_line(run, EXIT_FAILURE, f"raft/{newest.name}", "missing")
        else:
            # The memtables had just been flushed, so the removed segment was the only one.
            self.expect_one_line(run, EXIT_CONFIG, "the raft log", "missing")
        (self.directory / "saved").rename(newest)
        node.start()
        self.assertEqual(self.count_quarantined(node), 0)

    @staticmethod
    def files(directory):
        """Returns a map from path to contents for the log and table files. run/ is excluded,
        because it contains only runtime state."""
        return {path.relative_to(directory): path.read_bytes()
                for part in ("raft", "lsm") for path in sorted((directory / part).rglob("*"))
                if path.is_file()}

    def test_fails_if_a_port_is_in_use(self):
        for flag in ("--rpc-addr", "--http-addr"):
            with self.subTest(flag), socket.socket() as other:
                # The ports that the server derives from the HTTP port must be free.
                first, _ = harness.free_spaced_ports(len(harness.ROLES))
                other.bind(("127.0.0.1", first))
                other.listen()
                address = f"127.0.0.1:{other.getsockname()[1]}"
                self.expect_one_line(self.run_program(*self.base_flags(**{flag: address})),
                                     EXIT_FAILURE, address)

    def test_fails_if_the_port_of_the_last_child_is_in_use(self):
        first, step = harness.free_spaced_ports(len(harness.ROLES))
        with socket.socket() as other:
            other.bind(("127.0.0.1", first + step * (len(harness.ROLES) - 1)))
            other.listen()
            address = f"127.0.0.1:{other.getsockname()[1]}"
            run = self.run_program(*self.base_flags(**{"--http-addr": f"127.0.0.1:{first}"}),
                                   "--set",
                                   f"server.http_port_step={step}")
        self.expect_one_line(run, EXIT_FAILURE, address)
        self.assertEqual(harness.processes_of(self.directory / "data"), {})

    def test_role_exits_with_a_retryable_status_if_its_port_is_in_use(self):
        """The exit status is 1 rather than 78, because the port may be free on the next attempt."""
        for name in harness.ROLES:
            for flag in ("--rpc-addr", "--http-addr") if name == "gateway" else ("--http-addr",):
                with self.subTest(f"{name} {flag}"), socket.socket() as other:
                    other.bind(("127.0.0.1", 0))
                    other.listen()
                    address = f"127.0.0.1:{other.getsockname()[1]}"
                    self.expect_one_line(self.run_program(*self.base_flags(**{flag: address}),
                                                          name=name), EXIT_FAILURE, address)

    def test_rejects_a_non_local_listen_address(self):
        for flag in ("--rpc-addr", "--http-addr"):
            self.expect_one_line(self.run_program(*self.base_flags(**{flag: "203.0.113.1:0"})),
                                 EXIT_FAILURE, "203.0.113.1")

    def test_rejects_conflicting_addresses(self):
        cases = (({"--rpc-addr": "127.0.0.1:28200", "--http-addr": "127.0.0.1:28000"}, "rpc_addr"),
                 ({"--http-addr": "127.0.0.1:65500"}, "server.http_port_step"))
        for changes, word in cases:
            self.expect_one_line(self.run_program(*self.base_flags(**changes)), EXIT_CONFIG, word)

    def test_rejects_a_data_dir_used_by_a_standalone_role(self):
        role = harness.Role(self.directory, "gossip")
        self.addCleanup(role.kill)
        role.start()
        self.expect_one_line(self.run_program(*self.base_flags()), EXIT_CONFIG, str(role.data_dir),
                             str(role.pid("gossip")))
        self.assertEqual(role.stop(), 0)


if __name__ == "__main__":
    harness.main()
