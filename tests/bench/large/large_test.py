"""Runs the large-data benchmark with little data, and shows that it detects wrong results."""

import json
import os
import pathlib
import subprocess
import sys
import tempfile
import unittest

BENCH = pathlib.Path(__file__).resolve().parents[1]
BUILD = pathlib.Path(os.environ["NK_BUILD_DIR"]).resolve()

# The module can be imported only after its directory has been added to the path.
sys.path.append(str(BENCH))
import loading  # noqa: E402


class LargeData(unittest.TestCase):
    def test_scale_verifies_all_acknowledged_writes(self):
        output = subprocess.check_output(
            [sys.executable, "-B", BENCH / "large_data", "scale", "--build", BUILD, "--gb", "0.01",
             "--common-gb", "0.005", "--seconds", "1", "--memory-mib", "0", "--json",
             "--set", "cluster.total_shards=8", "--set", "lsm.memtable_bytes=256KiB"])
        last = json.loads(output.splitlines()[-1])
        self.assertEqual(last["step"], "verify all")
        self.assertGreaterEqual(last["count"], 40_000)

    def test_wrong_results_are_detected(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        processes = []
        self.addCleanup(loading.stop, processes)
        addresses, _ = loading.start_nodes(BUILD, pathlib.Path(directory.name), processes,
                                           "--total-shards", "8", count=1)

        def succeeds(arguments):
            command = [BUILD / "tests/bench/large/bench_large", addresses[0], *arguments.split()]
            return subprocess.run(command, capture_output=True, check=False).returncode == 0

        for writes in ("load --end 1000", "delete --end 50", "overwrite --end 50"):
            self.assertTrue(succeeds(f"{writes} --batch 100"))
        for reads in ("verify --end 1000 --batch 100", "get --end 1000", "list-10 --end 200",
                      "list-100 --end 200", "scan --end 1", "scan --end 4", "ycsb-e --end 200"):
            with self.subTest(reads):
                # The wrong counters imply lost writes, resurrected keys and outdated values.
                for deleted, overwritten in ((50, 50), (0, 50), (100, 50), (50, 100)):
                    flags = f"--loaded 1000 --deleted {deleted} --overwritten {overwritten}"
                    self.assertEqual(succeeds(f"{reads} {flags}"), deleted == overwritten)


if __name__ == "__main__":
    unittest.main()
