"""Maps keys to shards in the same way as the client libraries."""

MASK = (1 << 64) - 1
PRIMES = (0x9E3779B185EBCA87, 0xC2B2AE3D27D4EB4F, 0x165667B19E3779F9, 0x85EBCA77C2B2AE63,
          0x27D4EB2F165667C5)


def rotate(number, bits):
    return (number << bits | number >> 64 - bits) & MASK


def xxhash64(data):
    """Returns the XXH64 hash with seed 0. The input must be shorter than 32 bytes."""
    result = (PRIMES[4] + len(data)) & MASK
    while len(data) >= 8:
        lane = rotate(int.from_bytes(data[:8], "little") * PRIMES[1] & MASK, 31) * PRIMES[0] & MASK
        result = (rotate(result ^ lane, 27) * PRIMES[0] + PRIMES[3]) & MASK
        data = data[8:]
    if len(data) >= 4:
        result ^= int.from_bytes(data[:4], "little") * PRIMES[0] & MASK
        result = (rotate(result, 23) * PRIMES[1] + PRIMES[2]) & MASK
        data = data[4:]
    for byte in data:
        result = rotate(result ^ byte * PRIMES[4] & MASK, 11) * PRIMES[0] & MASK
    result = (result ^ result >> 33) * PRIMES[1] & MASK
    result = (result ^ result >> 29) * PRIMES[2] & MASK
    return result ^ result >> 32


def routing_key(key):
    """Returns the hash tag of a key, or the whole key if it has no tag."""
    tag, closed, _ = key.partition(b"{")[2].partition(b"}")
    return tag if closed and tag else key


def shard_of(key, total):
    number, shard, next_shard = xxhash64(routing_key(key)), 0, 0
    while next_shard < total:
        shard = next_shard
        number = (number * 2862933555777941757 + 1) & MASK
        next_shard = int((shard + 1) * (1 << 31) / ((number >> 33) + 1))
    return shard


def one_key_per_shard(total):
    """Returns a map from each shard to a numeric key that belongs to the shard."""
    keys = {}
    number = 0
    while len(keys) < total:
        keys.setdefault(shard_of(b"%d" % number, total), b"%d" % number)
        number += 1
    return keys
