"""Tests programs, data, credentials and backups in the longest paths that the settings accept."""

import json
import os
import shutil
import subprocess
import unittest

from support import harness, keys

PATH_BYTES_MAX = 768
SHARDS = ("--total-shards", "2")


class LongPaths(unittest.TestCase):
    def setUp(self):
        self.directory = harness.make_directory(self._testMethodName)

    def long_directory(self, name, size=PATH_BYTES_MAX):
        """Creates a directory whose path has `size` bytes and contains spaces."""
        path = self.directory / name
        while (missing := size - len(os.fsencode(path))) > 100:
            path /= "a directory with spaces"
        path /= "x" * (missing - 1)
        path.mkdir(parents=True)
        return path

    def start(self, process, data_dir, wait=True):
        process.data_dir = data_dir
        self.addCleanup(process.kill)
        return process.start(wait)

    def test_node(self):
        programs = self.long_directory("programs")
        for role in ("server", *harness.ROLES):
            shutil.copy(harness.program(role), programs)
        node = harness.Node(self.directory, *SHARDS)
        node.command_path = str(programs / "norikv-server")
        self.start(node, self.long_directory("data"))
        self.assertTrue((node.data_dir / "run/gossip.bus").is_socket())
        node.http("gateway", "PUT", "/kv/a", b"1")
        subprocess.run([node.command_path, "--ready", node.data_dir], check=True)
        second = subprocess.run(node.command(), capture_output=True, text=True, check=False,
                                timeout=harness.TIMEOUT_S)
        self.assertIn(f"{node.data_dir} is in use", second.stderr)
        self.assertEqual(node.stop(), 0)
        self.assertEqual(node.start().value_of("a"), b"1")

    def test_roles_reach_a_shared_directory_through_different_paths(self):
        """Each role's path is valid only for that role, like a mount point in a container."""
        data_dir = self.long_directory("data")
        roles = {}
        for name in harness.ROLES:
            home = self.directory / name
            home.mkdir()
            (home / name).symlink_to(data_dir)
            role = roles[name] = harness.Role(self.directory, name)
            role.wrapper = ("env", "--chdir", home)
            role.command = lambda role=role: [
                harness.program(role.program), "--node-id", role.node_id, *role.address_flags(),
                *SHARDS, "--data-dir", role.program]
            self.start(role, data_dir, wait=False)
        for role in roles.values():
            role.wait_ready()
        roles["gateway"].http("gateway", "PUT", "/kv/a", b"1")
        self.assertEqual(roles["gateway"].value_of("a"), b"1")

    def test_credentials_and_backups(self):
        secrets = self.long_directory("secrets", PATH_BYTES_MAX - len("/cluster.secret"))
        subprocess.run([harness.SOURCE / "deploy/make-secrets", secrets, "127.0.0.1"],
                       stdout=subprocess.DEVNULL, check=True)
        credentials = keys.Keys(secrets)
        target = self.long_directory("target")
        node = harness.Node(self.directory, *SHARDS, *credentials.secure_flags)
        self.start(node, self.long_directory("data"))

        def ctl(*words, succeeds=True):
            result = credentials.ctl(node, "--timeout", "60s", *words)
            self.assertEqual(result.returncode == 0, succeeds, result.stderr)
            return result.stdout if succeeds else result.stderr

        def back_up():
            backup = json.loads(ctl("backup", "create", "--json"))["backup_id"]
            ctl("backup", "verify", backup)
            return backup

        ctl("put", "a", "1")
        local_backup = back_up()
        self.assertEqual(node.stop(), 0)
        node.flags += ("--set", f"backup.target={target}")
        node.start()
        back_up()
        self.assertIn(f"at {target}; it was written to {node.node_id}:{node.data_dir}/backups",
                      ctl("backup", "show", local_backup, succeeds=False))
        target.rename(self.directory / "unmounted")
        for command in ("list", "create"):
            self.assertIn(f"{target} does not exist", ctl("backup", command, succeeds=False))


if __name__ == "__main__":
    harness.main()
