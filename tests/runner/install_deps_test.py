"""Tests deploy/install-deps against a private package database, which has no package files."""

import os
import pathlib
import shutil
import subprocess
import tempfile
import unittest

SCRIPT = pathlib.Path(__file__).resolve().parents[2] / "deploy/install-deps"
FIELDS = "Version: 1\nArchitecture: all\nDescription: test\n"


@unittest.skipUnless(shutil.which("apt-get"), "requires apt-get")
class Conflicts(unittest.TestCase):
    def test_a_conflicting_package_is_named_instead_of_removed(self):
        with tempfile.TemporaryDirectory() as name:
            root = pathlib.Path(name)
            for directory in ("etc/apt/apt.conf.d", "var/lib/apt/lists", "var/cache/apt", "bin"):
                (root / directory).mkdir(parents=True)
            for path, text in {
                "apt.conf": f'Dir "{root}"; Dir::State::status "{root}/status";\n',
                "etc/apt/sources.list": f"deb [trusted=yes] copy:{root} ./\n",
                "status": f"Package: users-own\nStatus: install ok installed\n{FIELDS}",
                "Packages": f"Package: needed\n{FIELDS}Conflicts: users-own\n"
                            "Filename: missing.deb\nSize: 1\n",
            }.items():
                (root / path).write_text(text, "ascii")
            (root / "bin/dpkg").symlink_to(shutil.which("true"))
            result = subprocess.run(
                [SCRIPT, "--packages", "needed"], capture_output=True, text=True, check=False,
                env={"APT_CONFIG": f"{root}/apt.conf", "TMPDIR": name,
                     "PATH": f"{root}/bin:{os.environ['PATH']}"})
        self.assertEqual(result.returncode, 100, result)
        self.assertIn("nothing was installed, because apt-get would remove: users-own\n",
                      result.stderr)


if __name__ == "__main__":
    unittest.main()
