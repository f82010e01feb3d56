#pragma once

/* The records of a keyspace, and their encodings (FORMAT.md, "Keyspaces"). */

#include "services/shardhost/engine/kv/state.h"

/* The byte that follows the ID of the keyspace in a tree key. */
enum keyspace_table : uint8_t {
    KEYSPACE_ATTACHMENTS = 'a',
    KEYSPACE_DELETION = 'd',
    KEYSPACE_HEADS = 'h',
    KEYSPACE_INLINING = 'i',
    KEYSPACE_LEASES = 'l',
    KEYSPACE_EVENTS = 'r',
};

/* The size of the key space, the ID and the table at the start of a tree key. */
#define KEYSPACE_PREFIX_BYTES ((size_t)10)

/* Decoders reject higher revisions, so that arithmetic on revisions cannot overflow. */
#define KEYSPACE_REVISION_MAX (INT64_MAX / 2)

/* A revision, and the number of an event within it. No event has revision 0. */
struct keyspace_position {
    int64_t revision;
    uint32_t event;
};

static inline bool keyspace_is_before(struct keyspace_position a, struct keyspace_position b)
{
    return a.revision != b.revision ? a.revision < b.revision : a.event < b.event;
}

static inline bool keyspace_is_same(struct keyspace_position a, struct keyspace_position b)
{
    return a.revision == b.revision && a.event == b.event;
}

/* A deletion that spans several commands (deletion.c), or zeros. */
struct keyspace_deletion {
    enum keyspace_deletion_phase phase;

    /* The position of the next event, so `event` is the number of keys deleted so far. The revision
     * follows that of the keyspace, unless the floor has been raised since the deletion began. */
    struct keyspace_position position;

    /* The lease that is being revoked, or 0 if a range is being deleted. */
    int64_t lease;

    /* The number of keys that have been measured, and the disk space that those of them need which
     * have yet to be deleted. */
    uint64_t key_count;
    uint64_t bytes;
};

/* The record of a keyspace or of its copy. */
struct keyspace_meta {
    /* 0 if the keyspace has no data. A deleted keyspace retains a record with its revision. */
    uint64_t id;

    /* See common/base/keyspace_instance.h. */
    uint64_t instance;
    int64_t revision;

    /* The oldest revision that a new request may name, or -1. */
    int64_t compacted;

    /* The history before `collected` has been removed. If `collecting` is higher, a collection up
     * to that revision starts at `collect_at_ms`. `cursor` is the next event of a collection that
     * has started, and is otherwise zero. The decoder rejects a record unless
     * collected <= collecting <= max(compacted, 0) <= revision. */
    int64_t collected;
    int64_t collecting;
    uint64_t collect_at_ms;
    struct keyspace_position cursor;

    /* The numbers of live keys and of leases, and the sum of keyspace_event_bytes. */
    uint64_t key_count;
    uint64_t lease_count;
    uint64_t bytes;

    /* The copy from which the keyspace was made, and the log time of that copy's last command. No
     * TTL is measured from an earlier time. Both are 0 for other keyspaces. */
    uint64_t copy_id;
    uint64_t copied_ms;
    struct keyspace_deletion deletion;
    enum keyspace_inlining inlining;
};

/* A larger value has a block of its own in the tree, so its lookup reads nothing in vain. */
constexpr size_t KEYSPACE_INLINE_BYTES_MAX = 4 * NK_KIB - 1;

/* Returns whether a pass is adding or removing inline values. */
static inline bool keyspace_is_inlining(const struct keyspace_meta *meta)
{
    return meta->inlining == KEYSPACE_INLINING_ADDING ||
           meta->inlining == KEYSPACE_INLINING_REMOVING;
}

/* Returns the size of the inline value of a head that is written now. */
static inline size_t keyspace_inline_size(const struct keyspace_meta *meta, size_t value_size)
{
    bool is_enabled =
        meta->inlining == KEYSPACE_INLINING_ADDING || meta->inlining == KEYSPACE_INLINING_ALL;
    return is_enabled && value_size <= KEYSPACE_INLINE_BYTES_MAX ? value_size : 0;
}

static inline bool keyspace_is_deleting(const struct keyspace_meta *meta)
{
    return meta->deletion.phase != KEYSPACE_NOT_DELETING;
}

/* Returns the number of keys at the keyspace's revision. */
static inline uint64_t keyspace_published_key_count(const struct keyspace_meta *meta)
{
    return meta->key_count + meta->deletion.position.event;
}

/* The state of a key after the event at `position`. A zeroed head stands for a missing key. */
struct keyspace_head {
    struct keyspace_position position;
    int64_t create_revision;

    /* 0 if the event has deleted the key. The other fields below are then 0 too. */
    int64_t version;
    int64_t lease;
    uint32_t value_size;
};

struct keyspace_event {
    struct keyspace_head head;
    struct nk_bytes key;
    struct nk_bytes value;
    uint64_t time_ms;

    /* The position of the key's previous event, or zero. `previous_bytes` is keyspace_event_bytes
     * of that event if it was a put, and otherwise 0. */
    struct keyspace_position previous;
    uint32_t previous_bytes;
};

struct keyspace_lease {
    int64_t id;

    /* Both fields are 0 if the lease has been revoked, but some of its keys remain. */
    int64_t ttl_s;
    uint64_t deadline_ms;
};

/* Returns the size with which an event counts toward the quota. It is also an upper bound on the
 * size of the corresponding KeyValue in a response. */
static inline uint32_t keyspace_event_bytes(size_t key_size, size_t value_size)
{
    return (uint32_t)(key_size + value_size + 64);
}

/* These functions build tree keys. A user key that is too long to be stored is truncated to one
 * byte above the limit, which does not change its order relative to any stored key. */
void keyspace_table_key(struct kv_key *out, uint64_t id, enum keyspace_table table);
void keyspace_head_key(struct kv_key *out, uint64_t id, struct nk_bytes key);
void keyspace_event_key(struct kv_key *out, uint64_t id, struct keyspace_position position);
void keyspace_lease_key(struct kv_key *out, uint64_t id, int64_t lease);
void keyspace_attachment_key(struct kv_key *out, uint64_t id, int64_t lease, struct nk_bytes key);

/* Builds the key of a record from the bytes that follow its ID, which must fit. */
void keyspace_record_key(struct kv_key *out, uint64_t id, struct nk_bytes suffix);

/* Builds the key of the record that marks the ID of a keyspace or copy as discarded. */
void keyspace_garbage_key(struct kv_key *out, uint64_t id, struct nk_bytes name);

/* These functions append the value of a record to `out`. `inline_value` is either empty or the
 * key's value. */
void keyspace_meta_encode(const struct keyspace_meta *meta, struct nk_buf *out);
void keyspace_head_encode(const struct keyspace_head *head, struct nk_bytes inline_value,
                          struct nk_buf *out);
void keyspace_event_encode(const struct keyspace_event *event, struct nk_buf *out);
void keyspace_lease_encode(const struct keyspace_lease *lease, struct nk_buf *out);

/* These functions decode a record, or return NK_CORRUPT or NK_FORMAT_TOO_NEW. An event and an
 * inline value point into `value`. The argument `suffix` is the tree key without its first
 * KEYSPACE_PREFIX_BYTES. */
enum nk_err keyspace_meta_decode(struct nk_bytes value, struct keyspace_meta *out);
enum nk_err keyspace_head_decode(struct nk_bytes value, struct keyspace_head *out,
                                 struct nk_bytes *out_inline_value);
enum nk_err keyspace_event_decode(struct nk_bytes value, struct keyspace_event *out);
enum nk_err keyspace_lease_decode(struct nk_bytes suffix, struct nk_bytes value,
                                  struct keyspace_lease *out);
