#pragma once

/* The format of etcd's database, which is a bbolt file with little-endian integers.
 *
 * A page starts with its number (u64), type (u16), element count (u16) and the number of further
 * pages that it occupies (u32). The elements follow, and then their keys and values without gaps.
 *
 *   branch element  u32 offset, u32 key size, u64 child page
 *   leaf element    u32 flags, u32 offset, u32 key size, u32 value size
 *   bucket value    u64 root page, u64 sequence, and a leaf page if the root page is 0
 *   metadata        u32 magic, u32 version, u32 page size, u32 flags, the value of the root bucket,
 *                   u64 page of the free list, u64 page count, u64 transaction, u64 checksum
 *
 * An offset is relative to its element. Pages 0 and 1 contain the metadata of the last two
 * transactions. The root bucket lists the other buckets.
 *
 * etcd uses these buckets, in which integers are big-endian:
 *
 *   key      revision (u64), '_', number within the revision (u64), and 't' for a deletion
 *            -> mvccpb.KeyValue
 *   lease    ID (u64) -> a protobuf message with the ID in field 1 and the TTL in field 2
 *   meta     "scheduledCompactRev" or "finishedCompactRev" -> a revision as in the bucket "key"
 *            "storageVersion" -> the version of the format, such as "3.6.0"; absent before 3.6
 *   alarm    etcdserverpb.AlarmMember -> nothing
 *   auth     "authEnabled" -> one byte, 0 or 1
 *   members  the ID of a member -> its description
 *
 * The other buckets describe users, roles, former members and the version of the cluster. A
 * *snapshot* is a database followed by its SHA-256 hash. */

#include "common/base/bytes.h"

constexpr uint32_t BOLT_MAGIC = 0xed0cdaed;
constexpr uint32_t BOLT_FORMAT_VERSION = 2;
constexpr uint16_t BOLT_PAGE_BRANCH = 1;
constexpr uint16_t BOLT_PAGE_LEAF = 2;
constexpr uint16_t BOLT_PAGE_META = 4;
constexpr uint32_t BOLT_ELEMENT_IS_BUCKET = 1;

constexpr size_t BOLT_PAGE_HEADER_BYTES = 16;
constexpr size_t BOLT_ELEMENT_BYTES = 16;
constexpr size_t BOLT_BUCKET_HEADER_BYTES = 16;
constexpr size_t BOLT_META_BYTES = 64;

/* The size of a key in the bucket "key", without the mark of a deletion. */
constexpr size_t ETCD_REVISION_BYTES = 17;

/* Returns the checksum of metadata, which is the FNV-1a hash of the fields before it. */
static inline uint64_t bolt_meta_checksum(const uint8_t meta[static BOLT_META_BYTES])
{
    uint64_t hash = 0xcbf29ce484222325u;
    for (size_t i = 0; i < BOLT_META_BYTES - sizeof hash; i++) {
        hash = (hash ^ meta[i]) * 0x100000001b3u;
    }
    return hash;
}
