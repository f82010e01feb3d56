"""Checks that bench_engine runs every workload on every engine and detects incorrect reads.

Requires NK_SOURCE_DIR and NK_BUILD_DIR. The tests use only a few thousand keys and do not measure
performance."""

import json
import os
import pathlib
import subprocess
import tempfile
import unittest

SOURCE = pathlib.Path(os.environ["NK_SOURCE_DIR"])
BUILD = pathlib.Path(os.environ["NK_BUILD_DIR"])
PROGRAM = BUILD / "tests/bench/engine/bench_engine"
ENGINES = ("norikv", "rocksdb", "leveldb")
# This is enough to trigger flushes with a 1 MiB write buffer.
KEYS = 6000


def bench(engine, directory, workloads, *arguments):
    return subprocess.run(
        [str(PROGRAM), "--engine", engine, "--directory", directory, "--workloads", workloads,
         "--keys", str(KEYS), "--cache-mb", "8", "--write-buffer-mb", "1", "--seconds", "0.02",
         *arguments], capture_output=True, text=True, check=False, timeout=60)


class EngineTest(unittest.TestCase):
    def setUp(self):
        temporary = tempfile.TemporaryDirectory(prefix="norikv-engine-")
        self.addCleanup(temporary.cleanup)
        self.directory = temporary.name

    def test_every_engine_runs_every_workload(self):
        rows_file = pathlib.Path(self.directory) / "rows"
        result = subprocess.run(
            [str(SOURCE / "tests/bench/engine_run"), "--build", str(BUILD), "--rounds", "1",
             "--keys", str(KEYS), "--seconds", "0.02", "--cache-mb", "8", "--write-buffer-mb", "1",
             "--directory", self.directory, "--json", str(rows_file)],
            capture_output=True, text=True, check=False, timeout=60)
        self.assertEqual(result.returncode, 0, result.stderr)
        rows = [json.loads(line) for line in rows_file.read_text().splitlines()]
        for engine in ENGINES:
            done = {row["workload"]: row["ops"] for row in rows if row["engine"] == engine}
            for name in ("fillseq", "fillrandom", "overwrite", "readall"):
                self.assertEqual(done[name], KEYS)
            for name in ("readrandom", "readmissing", "scan100", "readwhilewriting",
                         "readwhilewriting20k", "fillsync1", "fillsync4", "fillsync16"):
                self.assertGreater(done[name], 0)
            self.assertIn("overwrite+settle", done)
        table = next(line for line in result.stdout.splitlines() if line.startswith("scan100"))
        # The columns are the name, the cache size, the three engines and the ratio.
        self.assertEqual(len(table.split()), 6, table)

    def test_incorrect_reads_fail_the_run(self):
        other_values = ("--seed", "2")
        missing_keys = ("--keys", str(3 * KEYS))
        for engine in ENGINES:
            result = bench(engine, self.directory, "fillseq")
            self.assertEqual(result.returncode, 0, result.stderr)
            for workload, arguments, what in (
                    ("readall", other_values, "incorrect value"),
                    ("readall", missing_keys, "missing key"),
                    ("scan100", missing_keys, "incorrect scan result")):
                result = bench(engine, self.directory, workload, *arguments)
                self.assertEqual(result.returncode, 1)
                self.assertIn(f"INCORRECT READ: {what}", result.stderr)

    def test_norikv_runs_with_worker_lanes(self):
        result = bench("norikv", self.directory, "fillsync4,fillrandom,settle", "--lanes")
        self.assertEqual(result.returncode, 0, result.stderr)
        result = bench("norikv", self.directory, "readall,readwhilewriting", "--lanes")
        self.assertEqual(result.returncode, 0, result.stderr)


if __name__ == "__main__":
    unittest.main()
