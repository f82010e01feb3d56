"""Compares the output of `norikvctl inspect` for intact and corrupted golden databases with the
files in tests/golden/inspect, and checks that the command does not modify its input.

To regenerate the expected output, run:

  python3 tests/system/cli/inspect_test.py --rewrite

Review the resulting diff, because users' scripts may parse this output."""

import os
import pathlib
import resource
import shutil
import subprocess
import sys
import unittest

from support import harness, sst_reader

DATABASES = harness.SOURCE / "tests/golden/lsm"
VERSION = "v2"
TEXTS = harness.SOURCE / "tests/golden/inspect"
OLD = "0000000001.sst"
NEW = "0000000002.sst"
SEGMENTS = [f"{sequence:016x}.log" for sequence in (2, 3, 4)]

REWRITE = "--rewrite" in sys.argv
if REWRITE:
    sys.argv.remove("--rewrite")


def flip(name, *offsets):
    """Returns a function that flips a bit at each offset. Negative offsets count from the end."""
    def corrupt(directory):
        data = bytearray((directory / name).read_bytes())
        for offset in offsets:
            data[offset] ^= 0x10
        (directory / name).write_bytes(data)
    return corrupt


def truncate(name, size):
    return lambda directory: os.truncate(directory / name, size)


def append(name, data):
    return lambda directory: (directory / name).write_bytes((directory / name).read_bytes() + data)


def write(name, data):
    return lambda directory: (directory / name).write_bytes(data)


def copy(name, to):
    return lambda directory: shutil.copy(directory / name, directory / to)


def move(name, to):
    return lambda directory: (directory / name).rename(directory / to)


def fifo(name):
    return lambda directory: os.mkfifo(directory / name)


def remove(name):
    return lambda directory: (directory / name).unlink()


# Maps the name of each golden file to the arguments, the database, the expected exit status and the
# modifications to apply.
#
# In the lz4 database, the first table has data blocks at offsets 0, 1192, 1440, 1614, 1782 and
# 1967, index blocks at 2076 and 2188, the top-level index at 2230 and the properties at 2288. The
# manifest has records at 1024, 1039 and 2129.
CASES = {
    "sst-none": ("sst", "none", 0, ()),
    "sst-lz4": ("sst", "lz4", 0, ()),
    "sst-zstd": ("sst", "zstd", 0, ()),
    "sst-entries": ("sst --entries", "lz4", 0, ()),
    "sst-values-full-keys": ("sst --values --full-keys", "zstd", 0, ()),
    "sst-data-corrupt": ("sst", "lz4", 1, [flip(OLD, 1450)]),
    "sst-trailer-corrupt": ("sst", "lz4", 1, [flip(OLD, 1183)]),
    "sst-index-corrupt": ("sst", "lz4", 1, [flip(OLD, 2080)]),
    "sst-top-corrupt": ("sst", "lz4", 1, [flip(OLD, 2240)]),
    "sst-filter-corrupt": ("sst", "zstd", 1, [flip(OLD, 1920)]),
    "sst-properties-corrupt": ("sst", "lz4", 1, [flip(OLD, 2300)]),
    "sst-footer-corrupt": ("sst", "lz4", 1, [flip(OLD, -20)]),
    "sst-cut": ("sst", "lz4", 1, [truncate(OLD, 1800)]),
    "sst-short": ("sst", "lz4", 1, [truncate(OLD, 75)]),
    "sst-empty": ("sst", "lz4", 1, [truncate(OLD, 0)]),
    "sst-zeros": ("sst", "lz4", 1, [write(OLD, bytes(10000))]),
    "sst-longer": ("sst", "lz4", 1, [append(OLD, b"x" * 100)]),
    "manifest-none": ("manifest", "none", 0, ()),
    "manifest-lz4-full-keys": ("manifest --full-keys", "lz4", 0, ()),
    "manifest-old-slot-corrupt": ("manifest", "lz4", 1, [flip("manifest", 20)]),
    "manifest-slots-corrupt": ("manifest", "lz4", 1, [flip("manifest", 20, 540)]),
    "manifest-record-corrupt": ("manifest", "lz4", 1, [flip("manifest", 1500)]),
    "manifest-last-record-corrupt": ("manifest", "lz4", 1, [flip("manifest", 3000)]),
    "manifest-torn-tail": ("manifest", "lz4", 0, [append("manifest", b"\x01\x02\x03" * 5)]),
    "manifest-cut": ("manifest", "lz4", 1, [truncate("manifest", 2129)]),
    "manifest-short": ("manifest", "lz4", 1, [truncate("manifest", 1023)]),
    "shard-none": ("shard", "none", 0, ()),
    "shard-lz4-check": ("shard --check", "lz4", 0, ()),
    "shard-data-corrupt": ("shard", "lz4", 0, [flip(OLD, 1450)]),
    "shard-data-corrupt-check": ("shard --check", "lz4", 1, [flip(OLD, 1450, 2080)]),
    "shard-footer-corrupt": ("shard", "lz4", 1, [flip(OLD, -20)]),
    "shard-table-missing": ("shard", "lz4", 1, [remove(OLD)]),
    "shard-tables-exchanged":
        ("shard", "lz4", 1, [move(OLD, "x"), move(NEW, OLD), move("x", NEW)]),
    "shard-orphans":
        ("shard", "lz4", 0, [copy(OLD, "0000000009.sst"), write("0000000010.sst", b"half a table"),
                             write("manifest.new", b"half a manifest"), write("notes", b"mine"),
                             write("4611686018427387903.sst", b"not of this database")]),
    "shard-record-corrupt": ("shard", "lz4", 1, [flip("manifest", 1500)]),
    "shard-manifest-missing": ("shard", "lz4", 1, [remove("manifest")]),
    "shard-dropped": ("shard", "lz4", 0, [move("manifest", "dropped")]),
    "log": ("log", "../raftlog/v3", 0, ()),
    "log-torn": ("log", "../raftlog/v3", 0, [flip(SEGMENTS[1], 1000)]),
    "log-head-corrupt": ("log", "../raftlog/v3", 1, [flip(SEGMENTS[0], 20)]),
}


def snapshot(directory):
    """Returns the contents and metadata of all files, excluding access times."""
    found = {}
    for path in sorted(directory.rglob("*")):
        status = path.stat()
        found[path.name] = (status.st_ino, status.st_mode, status.st_mtime_ns, status.st_ctime_ns,
                            path.read_bytes() if path.is_file() else None)
    return found


def run(*words, cwd):
    return subprocess.run([harness.CTL, *words], cwd=cwd, capture_output=True, check=False,
                          timeout=60)


class Inspect(unittest.TestCase):
    maxDiff = 4000

    @classmethod
    def setUpClass(cls):
        cls.directory = harness.make_directory("inspect")

    def prepare(self, name, database, modifications):
        """Copies a golden database into a new directory, applies `modifications`, and returns the
        directory. Uses the format VERSION unless `database` is a path."""
        work_dir = self.directory / name
        (work_dir / "shard-7").mkdir(parents=True)
        source = DATABASES / database if "/" in database else DATABASES / VERSION / database
        for path in source.iterdir():
            shutil.copyfile(path, work_dir / "shard-7" / path.name)
        for corrupt in modifications:
            corrupt(work_dir / "shard-7")
        return work_dir

    @staticmethod
    def paths(subject):
        return {"sst": [f"shard-7/{OLD}", f"shard-7/{NEW}"], "manifest": ["shard-7/manifest"],
                "shard": ["shard-7"], "log": [f"shard-7/{name}" for name in SEGMENTS]}[subject]

    def test_output_matches_golden_files(self):
        for name, (words, database, code, modifications) in CASES.items():
            with self.subTest(name):
                work_dir = self.prepare(name, database, modifications)
                before = snapshot(work_dir)
                done = run("inspect", *words.split(), *self.paths(words.split()[0]), cwd=work_dir)
                self.assertEqual(snapshot(work_dir), before)
                self.assertEqual(done.stderr, b"")
                self.assertEqual(done.returncode, code)
                golden = TEXTS / f"{name}.txt"
                if REWRITE:
                    golden.write_bytes(done.stdout)
                self.assertEqual(done.stdout.decode("ascii"), golden.read_text("ascii"))
                self.assertEqual(b"CORRUPT" in done.stdout, code == 1)

    def test_every_golden_file_has_a_test_case(self):
        self.assertEqual({path.stem for path in TEXTS.iterdir()}, set(CASES))

    def test_read_only_directory_can_be_inspected(self):
        work_dir = self.prepare("read-only", "lz4", ())
        for path in (work_dir / "shard-7", *(work_dir / "shard-7").iterdir()):
            path.chmod(0o555 if path.is_dir() else 0o444)
        self.addCleanup((work_dir / "shard-7").chmod, 0o755)
        self.assertEqual(run("inspect", "shard", "--check", "shard-7", cwd=work_dir).returncode, 0)

    def test_accepts_absolute_and_relative_paths(self):
        work_dir = self.prepare("paths", "lz4", ())
        inside = work_dir / "shard-7"
        for words, where in ((("shard", str(inside)), "/"), (("shard", "."), inside),
                             (("shard", "shard-7//"), work_dir), (("manifest", "manifest"), inside),
                             (("sst", "--", "./" + OLD), inside),
                             (("sst", str(inside / OLD)), "/")):
            with self.subTest(words):
                self.assertEqual(run("inspect", *words, cwd=where).returncode, 0)

    def test_invalid_input_prints_one_line_and_exits_with_2(self):
        work_dir = self.prepare("nothing", "lz4", ())
        (work_dir / "empty").mkdir()
        newer = bytearray((DATABASES / VERSION / "lz4" / OLD).read_bytes())
        newer[-16] = 6
        newer[-12:-8] = sst_reader.crc32c(newer[-76:-12]).to_bytes(4, "little")
        (work_dir / "later.sst").write_bytes(newer)
        os.mkfifo(work_dir / "fifo")
        before = snapshot(work_dir)
        for words in (("sst", "gone.sst"), ("sst", "gone/gone.sst"), ("manifest", "gone"),
                      ("shard", "gone"), ("shard", "empty"), ("sst", "shard-7"), ("sst", "empty/"),
                      ("sst", ".."), ("manifest", "shard-7/.."), ("sst", "later.sst"),
                      ("sst", "fifo"), ("manifest", "fifo"), ("shard", "fifo"),
                      ("sst", "/dev/zero"), ("manifest", "/dev/null"),
                      ("shard", "shard-7/manifest"), ("sst", "x" * 2000), ("sst", ""), ("sst",), (),
                      ("thing", "x"), ("sst", "--check", f"shard-7/{OLD}"),
                      ("shard", "--entries", "shard-7"), ("log", "gone"), ("log", "fifo"),
                      ("log", "--full-keys", "shard-7/manifest"),
                      ("sst", "--nonsense", f"shard-7/{OLD}")):
            with self.subTest(words):
                done = run("inspect", *words, cwd=work_dir)
                self.assertEqual(done.returncode, 2)
                self.assertRegex(done.stderr.decode(), r"\Anorikvctl[^\n]*: [^\n]+\n\Z")
        self.assertEqual(snapshot(work_dir), before)

    def test_special_files_are_rejected(self):
        work_dir = self.prepare("special", "lz4", [move(OLD, "moved"), fifo(OLD)])
        for subject in ("sst", "manifest"):
            for path in (f"shard-7/{OLD}", "/dev/null", "/dev/zero"):
                with self.subTest((subject, path)):
                    done = run("inspect", subject, path, cwd=work_dir)
                    self.assertEqual((done.returncode, done.stdout), (2, b""))
                    self.assertRegex(done.stderr.decode(), r": not a regular file\n\Z")
        for words in (("shard",), ("shard", "--check")):
            done = run("inspect", *words, "shard-7", cwd=work_dir)
            self.assertEqual(done.returncode, 1)
            self.assertIn(f"CORRUPT shard-7/{OLD} at 0: cannot be read".encode(), done.stdout)

    @unittest.skipIf(harness.SANITIZED, "sanitizers do not work under an address space limit")
    def test_out_of_memory_is_reported(self):
        work_dir = self.prepare("short", "lz4", [truncate(OLD, 1 << 30), copy("manifest", "whole"),
                                                 truncate("manifest", 1 << 30)])

        def inspect_with_limit(*words, limit):
            return subprocess.run(
                [harness.CTL, "inspect", *words], cwd=work_dir, capture_output=True, check=False,
                timeout=60, preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (limit,) * 2))

        for limit in (256 << 20, (1 << 30) + (256 << 20)):
            for words in (("sst", f"shard-7/{OLD}"), ("manifest", "shard-7/manifest"),
                          ("shard", "shard-7")):
                with self.subTest((words, limit)):
                    done = inspect_with_limit(*words, limit=limit)
                    self.assertEqual((done.returncode, done.stdout), (2, b""))
                    self.assertEqual(done.stderr.decode(), f"norikvctl: {words[1]}: "
                                     "not enough memory to inspect the file\n")
        move("whole", "manifest")(work_dir / "shard-7")
        done = inspect_with_limit("shard", "--check", "shard-7", limit=256 << 20)
        self.assertEqual(done.returncode, 2)
        self.assertRegex(done.stdout, OLD.encode() + rb" .* state=unread\n")
        self.assertRegex(done.stdout, NEW.encode() + rb" .* state=ok\n")
        self.assertRegex(done.stdout, rb"\nend corruptions=0\n\Z")
        self.assertEqual(done.stderr.count(b"\n"), 1)
        # Corruption in another table is still reported.
        flip(NEW, 100)(work_dir / "shard-7")
        done = inspect_with_limit("shard", "--check", "shard-7", limit=256 << 20)
        self.assertEqual(done.returncode, 1)
        self.assertRegex(done.stdout, OLD.encode() + rb" .* state=unread\n")
        self.assertRegex(done.stdout, NEW.encode() + rb" .* state=corrupt\n")
        self.assertEqual(done.stderr.decode(),
                         "norikvctl: shard-7: not enough memory to inspect the file\n")

    def test_bad_path_does_not_prevent_inspecting_other_paths(self):
        work_dir = self.prepare("several", "lz4", [flip(OLD, 1450)])
        done = run("inspect", "sst", "gone.sst", *self.paths("sst"), cwd=work_dir)
        self.assertEqual(done.returncode, 2)
        self.assertEqual(done.stdout.count(b"\nend corruptions="), 2)

    def test_stdout_write_failure_is_reported(self):
        work_dir = self.prepare("full", "lz4", ())
        for words in (("inspect", "shard", "shard-7"), ("--help",), ("--version",)):
            with self.subTest(words), open("/dev/full", "wb") as full:
                done = subprocess.run([harness.CTL, *words], cwd=work_dir, stdout=full,
                                      stderr=subprocess.PIPE, check=False, timeout=60)
                self.assertEqual((done.returncode, done.stderr),
                                 (2, b"norikvctl: failed to write to standard output\n"))

    def test_help_and_version(self):
        for words in (("--help",), ("inspect", "--help"), ("inspect", "sst", "--help")):
            done = run(*words, cwd="/")
            self.assertEqual((done.returncode, done.stderr), (0, b""))
            self.assertRegex(done.stdout.decode(), r"\AUsage: norikvctl ")
        version = run("--version", cwd="/").stdout.decode()
        self.assertRegex(version, r"\Anorikvctl \d+\.\d+\.\d+\n\Z")
        for words in ((), ("nonsense",)):
            self.assertEqual(run(*words, cwd="/").returncode, 2)

    def test_readmes_document_every_option_and_line_type(self):
        text = run("inspect", "--help", cwd="/").stdout.decode()
        shardhost = harness.SOURCE / "services/shardhost"
        readme = "".join((shardhost / directory / "README.md").read_text("utf-8")
                         for directory in ("engine/lsm/inspect", "engine/raftlog"))
        for option in set(word for word in text.replace("]", " ").replace("[", " ").split()
                          if word.startswith("--")):
            self.assertIn(f"`{option}`", readme)
        first_words = {line.split(" ")[0] for path in TEXTS.iterdir()
                       for line in path.read_text("ascii").splitlines()}
        for word in first_words:
            self.assertIn(f"`{word}", readme)


if __name__ == "__main__":
    assert isinstance(harness.CTL, pathlib.Path)
    harness.main()
