"""An independent reader for table files, based only on services/shardhost/engine/lsm/FORMAT.md.

`python3 sst_reader.py FILE...` prints all records in key order. Corruption raises CorruptTable
with the file name and offset. Decompression uses the system's LZ4 and zstd libraries."""

import ctypes
import pathlib
import struct
import sys

FOOTER, TRAILER, RAW_MAX = 76, 9, 64 << 20
TABLE = list(range(256))
for _ in range(8):
    TABLE = [n >> 1 ^ (0x82F63B78 if n & 1 else 0) for n in TABLE]


class CorruptTable(Exception):
    """Raised when a table is corrupt. The message includes the file, offset and failed check."""


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc = TABLE[(crc ^ byte) & 255] ^ crc >> 8
    return crc ^ 0xFFFFFFFF


def varint(data, position):
    value = shift = 0
    while True:
        value, shift, position = value | (data[position] & 127) << shift, shift + 7, position + 1
        if data[position - 1] < 128:
            return value, position


class Table:
    def __init__(self, path):
        self.path, self.data = path, pathlib.Path(path).read_bytes()
        footer = self.data[-FOOTER:].rjust(FOOTER)
        version, crc, magic = struct.unpack("<II8s", footer[60:])
        self.limit, footer = len(self.data) - FOOTER, footer[:64]
        *handles, size = struct.unpack("<7Q", footer[:56])
        self.check(magic == b"NKtable1" and crc == crc32c(footer), self.limit, "footer")
        self.check(version in (2, 3, 4, 5) and size == len(self.data), self.limit, "version, size")
        self.key_max = 4128 if version == 5 else 1025
        self.top, self.properties = handles[0:2], handles[4:6]

    def check(self, condition, offset, description):
        if not condition:
            raise CorruptTable(f"{self.path} at {offset}: {description}")

    def block(self, offset, size):
        self.check(1 <= size <= RAW_MAX and offset + size + TRAILER <= self.limit, offset, "handle")
        stored, trailer = self.data[offset:offset + size], self.data[offset + size:][:TRAILER]
        compression, raw_size, crc = struct.unpack("<BII", trailer)
        covered = stored + trailer[:5] + struct.pack("<Q", offset)
        self.check(crc == crc32c(covered), offset, "checksum")
        self.check(compression <= 2 and raw_size <= RAW_MAX, offset, "trailer")
        raw, actual_size = ctypes.create_string_buffer(raw_size) if compression else stored, size
        if compression == 1:
            actual_size = ctypes.CDLL("liblz4.so.1").LZ4_decompress_safe(stored, raw, size,
                                                                         raw_size)
        elif compression == 2:
            decompress = ctypes.CDLL("libzstd.so.1").ZSTD_decompress
            decompress.argtypes = [ctypes.c_char_p, ctypes.c_size_t] * 2
            actual_size = decompress(raw, raw_size, stored, size)
        self.check(actual_size == raw_size, offset, "decompressed size")
        return bytes(raw)

    def entries(self, offset, size):
        """Yields (key, value) for each entry in the block at the given offset."""
        raw, position, key = self.block(offset, size), 0, b""
        end = len(raw) - 4 - 4 * struct.unpack("<I", raw[-4:])[0]
        while position < end:
            shared, position = varint(raw, position)
            unshared, position = varint(raw, position)
            length, position = varint(raw, position)
            self.check(shared <= len(key) and shared + unshared <= self.key_max, offset, "key")
            key = key[:shared] + raw[position:position + unshared]
            yield key, raw[position + unshared:position + unshared + length]
            position += unshared + length
        self.check(position == end > 0, offset, "end of the entries")

    def records(self):
        """Yields (key, term, index, origin, expires_ms, value) in ascending key order. origin is
        a (term, index) pair or None, expires_ms is None if the record never expires, and value is
        None for a tombstone."""
        last, handle = b"", lambda data: (varint(data, 0)[0], varint(data, varint(data, 0)[1])[0])
        for _, index in self.entries(*self.top):
            for limit, data in self.entries(*handle(index)):
                for key, record in self.entries(*handle(data)):
                    self.check(last < key <= limit, handle(data)[0], "key order")
                    term, position = varint(record, 1)
                    number, position = varint(record, position)
                    expires, position = varint(record, position) if record[0] & 2 else (None,
                                                                                        position)
                    origin = None
                    if record[0] & 4:
                        origin_term, position = varint(record, position)
                        origin_index, position = varint(record, position)
                        origin = origin_term, origin_index
                    value = None if record[0] & 1 else record[position:]
                    yield key, term, number, origin, expires, value
                    last = key


if __name__ == "__main__":
    for name in sys.argv[1:]:
        for line in Table(name).records():
            print(*line)
