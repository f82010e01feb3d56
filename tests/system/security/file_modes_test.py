"""Tests that data, backups and debug bundles are accessible only to their owner, and that norikvctl
rejects paths that only a shell would expand."""

import os
import stat
import subprocess
import tarfile
import unittest

from support import harness


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


def shared_paths(directory):
    """Returns the files and directories that the group or other users may access."""
    return [path for path in (directory, *directory.rglob("*"))
            if not path.is_socket() and mode_of(path) & 0o077]


class FileModes(unittest.TestCase):
    def setUp(self):
        self.addCleanup(os.umask, os.umask(0))
        self.directory = harness.make_directory(self.id().rsplit(".", 1)[-1][:30])
        self.node = harness.Node(self.directory, "--total-shards", "2")
        self.addCleanup(self.node.kill)

    def ctl(self, *words):
        run = self.node.ctl(*words)
        self.assertEqual(run.returncode, 0, run.stderr)

    def test_new_data_backups_and_bundles_are_private(self):
        target, bundle = self.directory / "target", self.directory / "bundle.tar"
        target.mkdir(0o700)
        self.node.flags += ("--set", f"backup.target={target}")
        self.node.start()
        self.ctl("put", "key", "value")
        self.ctl("backup", "create")
        self.ctl("debug-bundle", "--output", bundle)
        self.assertEqual(self.node.stop(), 0)
        self.assertTrue(any(path.is_file() for path in target.rglob("*")))
        self.assertEqual(shared_paths(self.node.data_dir) + shared_paths(target), [])
        self.assertEqual(mode_of(bundle), 0o600)
        with tarfile.open(bundle) as archive:
            self.assertEqual({member.mode for member in archive}, {0o600})

    def share_existing_data(self):
        """Leaves a data directory that everyone can read, and returns the node's entries in it."""
        self.node.start()
        self.ctl("put", "key", "value")
        self.ctl("backup", "create")
        self.assertEqual(self.node.stop(), 0)
        subprocess.run(["chmod", "-R", "go+rX", self.node.data_dir], check=True)
        return list(self.node.data_dir.iterdir())

    def test_existing_data_directory_becomes_private(self):
        entries = self.share_existing_data()
        self.assertEqual(self.node.start().value_of("key"), b"value")
        self.assertEqual([path for path in entries if mode_of(path) & 0o077], [])
        self.assertEqual(mode_of(self.node.data_dir), 0o700)

    def test_directory_with_other_uses_keeps_its_mode(self):
        entries = self.share_existing_data()
        notes = self.node.data_dir / "notes.txt"
        notes.touch(0o644)
        self.node.start()
        self.assertEqual([path for path in entries if mode_of(path) & 0o077], [])
        self.assertEqual((mode_of(self.node.data_dir), mode_of(notes)), (0o755, 0o644))

    def test_norikvctl_rejects_unexpanded_paths(self):
        self.node.start()
        for words in (("debug-bundle", "--output=~/bundle.tar"), ("nodes", "--token-file=~/token"),
                      ("debug-bundle", "--metrics-token-file=~/token")):
            run = subprocess.run([harness.CTL, "--addr", self.node.rpc_address, *words], text=True,
                                 cwd=self.directory, capture_output=True, check=False)
            self.assertEqual(run.returncode, 2, words)
            self.assertIn("is not expanded", run.stderr)
        self.assertFalse((self.directory / "~").exists())


if __name__ == "__main__":
    harness.main()
