"""Checks that data directories, nodes and clusters of unsupported versions are rejected."""

import shutil
import subprocess
import unittest

from support import harness, releases

GUIDE = "docs/how-to/migrate.md"


class UnsupportedVersion(unittest.TestCase):
    def unpack(self):
        """Returns a copy of the data directory of the recorded node n1."""
        directory, _ = releases.unpack("0.9.0", self._testMethodName)
        self.assertTrue((directory / "n1/meta/shardhost/data.mdb").exists())
        return directory / "n1"

    def expect_rejection(self, directory):
        before = releases.describe_trees(directory)
        for name, *flags in (["server"], ["server", "--salvage"], *zip(harness.ROLES)):
            with self.subTest(name, flags=flags):
                result = subprocess.run(
                    [harness.program(name), *flags, "--node-id", "n1", "--total-shards", "16",
                     "--data-dir", directory, "--rpc-addr", "127.0.0.1:0",
                     "--http-addr", "127.0.0.1:0"],
                    capture_output=True, text=True, check=False, timeout=harness.TIMEOUT_S)
                self.assertEqual(result.returncode, 78, result)
                self.assertIn(GUIDE, result.stderr)
                self.assertEqual(releases.describe_trees(directory), before)

    def test_every_program_rejects_the_data_directory_without_modifying_it(self):
        self.expect_rejection(self.unpack())
        self.assertTrue((harness.SOURCE / "deploy" / GUIDE).exists())

    def test_a_data_directory_with_corrupt_or_missing_metadata_is_not_reset(self):
        directory = self.unpack()
        for file in directory.glob("meta/*/data.mdb"):
            file.write_bytes(b"corrupt")
        self.expect_rejection(directory)
        shutil.rmtree(directory / "meta")
        self.expect_rejection(directory)

    def test_a_data_directory_without_a_registry_is_rejected(self):
        directory = self.unpack()
        (directory / "registry").unlink()
        self.expect_rejection(directory)

    def test_a_rolling_upgrade_cannot_skip_a_release(self):
        releases.expect_to_be_too_old(self, releases.versions()[-1], releases.current(),
                                      releases.future())


if __name__ == "__main__":
    harness.main()
