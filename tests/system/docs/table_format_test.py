"""Checks that FORMAT.md is sufficient to implement an independent SSTable reader.

sst_reader.py was written from that document alone. It must return the same records as the engine,
both for the golden tables and for newly written tables."""

import contextlib
import os
import pathlib
import struct
import subprocess
import tempfile
import unittest

import grpc

from support import clients, harness, sst_reader

GOLDEN = harness.SOURCE / "tests/golden/lsm"
RECORDS_MIN = 500


def inspect(*words, code=0):
    done = subprocess.run([harness.CTL, "inspect", *words], capture_output=True, check=False)
    assert done.returncode == code, f"{words}: {done.returncode}: {done.stdout} {done.stderr}"
    return done.stdout.decode("ascii").splitlines()


def quoted(data):
    plain = set(range(33, 127)) - set(b'"\\')
    return '"%s"' % "".join(chr(byte) if byte in plain else f"\\x{byte:02x}" for byte in data)


def format_record(record):
    """Formats a record from sst_reader in the output format of norikvctl."""
    key, term, index, origin, expires, value = record
    line = f"record key={quoted(key)} version="
    if origin is not None:
        line += f"{origin[0]}.{origin[1]} touched="
    line += f"{term}.{index}"
    if expires is not None:
        line += f" expires_ms={expires}"
    if value is None:
        return line + " tombstone"
    return line + f" bytes={len(value)} crc32c={sst_reader.crc32c(value):08x} value={quoted(value)}"


def records_of(lines):
    return [line for line in lines if line.startswith("record ")]


def read_error(data):
    """Returns the reader's error message for a corrupt table, or None if the table is readable."""
    with tempfile.NamedTemporaryFile(suffix=".sst") as file:
        file.write(data)
        file.flush()
        try:
            for _ in sst_reader.Table(file.name).records():
                pass
        except sst_reader.CorruptTable as error:
            return str(error)
        return None


class Tables(unittest.TestCase):
    def check(self, path):
        """Checks that both readers return the same records, and returns the record count."""
        expected = records_of(inspect("sst", "--values", str(path)))
        table = sst_reader.Table(path)
        self.assertEqual([format_record(record) for record in table.records()], expected)
        # The first property is the record count.
        properties = table.block(*table.properties)
        self.assertEqual(properties[:10], struct.pack("<BBQ", 1, 8, len(expected)))
        return len(expected)

    def test_golden_tables(self):
        paths = sorted(GOLDEN.glob("v*/*/*.sst"))
        self.assertEqual(len(paths), 20)
        for path in paths:
            with self.subTest(path):
                self.assertGreater(self.check(path), 10)

    def test_reader_detects_corruption_outside_the_properties_block(self):
        path = GOLDEN / "v2/lz4/0000000002.sst"
        original = path.read_bytes()
        # The reader does not use the properties block, so it cannot detect corruption there.
        unread = range(*self.properties(path))
        self.assertIsNone(read_error(original))
        for offset in range(0, len(original), 13):
            data = bytearray(original)
            data[offset] ^= 0x41
            self.assertEqual(read_error(bytes(data)) is None, offset in unread, offset)

    @staticmethod
    def properties(path):
        offset, size = sst_reader.Table(path).properties
        return offset, offset + size + sst_reader.TRAILER

    def test_tables_that_nodes_write(self):
        for compression in ("none", "lz4", "zstd"):
            with self.subTest(compression):
                self.check_node(compression)

    def check_node(self, compression):
        """Writes until a compaction has run, checks the shards while the node is running, and
        compares all tables after the node has stopped."""
        node = harness.Node(harness.make_directory(compression), "--total-shards", "2",
                            "--set", f"lsm.compression={compression}", "--set",
                            "lsm.memtable_bytes=64KiB")
        node.start()
        with contextlib.ExitStack() as stack:
            stack.callback(lambda: node.process is not None and node.kill())
            with clients.channel(node.rpc_address) as channel:
                write_until_compacted(clients.StubClient(channel), node.data_dir)
            for shard in self.shards(node):
                self.assertEqual(inspect("shard", "--check", str(shard))[-1], "end corruptions=0")
            self.assertEqual(node.stop(), 0)
        records, blocks = [], []
        for shard in self.shards(node):
            self.assertEqual(inspect("shard", "--check", str(shard))[-1], "end corruptions=0")
            for path in shard.glob("*.sst"):
                self.check(path)
                lines = inspect("sst", "--entries", str(path))
                records += records_of(lines)
                blocks += [line for line in lines if line.startswith("block ")]
        self.assertGreater(len(records), RECORDS_MIN)
        self.assertTrue(any(f" compression={compression} " in line for line in blocks))
        self.assertTrue(any(" expires_ms=" in line for line in records))

    @staticmethod
    def shards(node):
        found = sorted(pathlib.Path(node.data_dir, "lsm").glob("shard-*/manifest"))
        assert found
        return [path.parent for path in found]


def write_until_compacted(client, data_dir):
    """Writes until a level below L0 has tables, and the tables hold more than RECORDS_MIN records.
    The workload includes compressible and random values, TTLs, binary keys and deletes."""
    number = 0

    def is_compacted():
        levels = [dict(field.split("=") for field in line.split()[1:])
                  for manifest in pathlib.Path(data_dir, "lsm").glob("shard-*/manifest")
                  for line in inspect("shard", str(manifest.parent)) if line.startswith("level ")]
        # A later compaction may drop each tombstone and the record that it deletes.
        records = sum(int(level["records"]) - 2 * int(level["tombstones"]) for level in levels)
        return records > RECORDS_MIN and any(level["number"] != "0" for level in levels)

    def put(key):
        """Returns False if the put was rejected because of backpressure."""
        try:
            client.put(key=key, value=os.urandom(number % 300) + b"again " * (number % 50),
                       ttl_ms=10 ** 9 if number % 5 == 0 else 0)
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.RESOURCE_EXHAUSTED:
                raise
            return False
        return True

    while not is_compacted():
        for _ in range(100):
            key = b"key/%d/\xff\x00\"\\ \xc3\xa4" % (number * 7919 % 3000)
            harness.wait_for(lambda key=key: put(key), "a put to succeed")
            if number % 9 == 0:
                client.delete(key=key)
            number += 1


if __name__ == "__main__":
    harness.main()
