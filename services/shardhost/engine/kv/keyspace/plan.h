#pragma once

/* A plan is the evaluation of a request against a snapshot. It consists of an outcome and of a
 * batch of records to write, and depends only on the request, the live records and log time. It
 * changes nothing, so it can be computed on any thread, and be abandoned at any point.
 *
 * A plan does not see its own writes. The functions that extend a plan return NK_CONFLICT if the
 * request fails with outcome.error, and otherwise the errors of view.h. */

#include "common/base/map.h"

#include "messages.h"
#include "view.h"

/* The result of an executed operation. The fields are those of a KeyspaceResult. */
struct keyspace_result {
    uint32_t op;
    bool succeeded;
    uint32_t deleted;
    int64_t revision;
    struct keyspace_position position;
};

struct keyspace_outcome {
    keyspace_error error;

    /* The state after the request. */
    struct kv_keyspaces shard;
    struct keyspace_meta meta;
    bool raises_revision;

    /* The last deletion that the command has ended, or zeros. */
    struct keyspace_deletion deletion;
    enum kv_keyspace_progress progress;

    /* Set if the command has marked an ID as garbage. */
    bool has_discarded;

    /* Set if the keyspace had no data before the command. */
    bool is_first_write;

    /* The change in the number of the keyspace's keys. */
    int64_t added_key_count;

    /* The last lease that was written, or zeros. */
    struct keyspace_lease lease;

    /* Set if the keyspace has been replaced, so that its leases are not in the batch. */
    bool is_replaced;

    /* The work of planning (see struct keyspace_view), which differs among the replicas. */
    size_t work;

    /* Set when the plan is applied. `hash` is the contribution to the digest. */
    const write_message *request;
    uint64_t hash;

    /* Once the plan is applied, the results follow this struct in memory. */
    size_t result_count;
};

static inline const struct keyspace_result *keyspace_results(const struct keyspace_outcome *outcome)
{
    return (const struct keyspace_result *)(outcome + 1);
}

struct keyspace_plan {
    /* view.meta includes the effects of the plan so far. */
    struct keyspace_view view;
    struct nk_bytes name;
    struct kv_time time;
    struct keyspace_outcome outcome;

    /* An array of struct keyspace_result. */
    struct nk_buf results;

    /* The records to write (FORMAT.md, "Keyspaces"), and the value of the next record. */
    struct nk_buf batch;
    struct nk_buf record;

    /* Set if view.meta must be written. */
    bool changes_meta;

    /* The number of events in the revision that follows view.meta.revision. */
    uint32_t event_count;

    /* Set if the keyspace is above its quota, or the leader's disk is full. */
    bool is_full;

    /* KeyspaceWrite.step_keys. */
    size_t step_keys;

    /* KeyspaceWrite.deletion_bytes_max, and the space that the deletions of a transaction need. */
    uint64_t deletion_bytes_max;
    uint64_t deletion_bytes;

    /* The keys that the plan has written. Only commands that might repeat a key use the set. */
    struct nk_map written;

    /* The amounts that count toward NK_KEYSPACE_READ_KEYS_MAX and NK_KEYSPACE_READ_BYTES_MAX. */
    size_t read_keys;
    size_t read_bytes;

    /* The numbers of ranges that have been compared or deleted, and of deleted keys in them. */
    size_t scanned_ranges;
    size_t skipped_keys;

    /* Set while a transaction is being planned. */
    struct keyspace_scanner *scanner;
};

/* Starts a plan for the keyspace `name`, which it borrows. The caller must then direct the
 * view to that keyspace. */
void keyspace_plan_init(struct keyspace_plan *plan, const struct kv_reader *reader,
                        enum lsm_reach reach, struct nk_bytes name, struct kv_time time);
void keyspace_plan_deinit(struct keyspace_plan *plan);

static inline enum nk_err keyspace_reject(struct keyspace_plan *plan, keyspace_error error)
{
    plan->outcome.error = error;
    return NK_CONFLICT;
}

/* Returns the disk space for the event, the head and any removed attachment of a deleted key. */
static inline uint64_t keyspace_deleted_key_bytes(struct nk_bytes key, bool has_lease)
{
    return KV_DELETED_KEY_BYTES + (has_lease ? 3 : 2) * key.size;
}

static inline bool keyspace_exceeds_deletion_limit(const struct keyspace_plan *plan, uint64_t bytes)
{
    return plan->deletion_bytes_max != 0 && plan->deletion_bytes + bytes > plan->deletion_bytes_max;
}

/* Adds a record whose value is plan->record, and empties that buffer. `is_new` must be set exactly
 * if the key has no live record. */
void keyspace_plan_write(struct keyspace_plan *plan, const struct kv_key *key, bool is_new);

/* Removes a record, which must be live. `value_bytes` approximates the size of its value, and may
 * be 0 for a small one. */
void keyspace_plan_remove(struct keyspace_plan *plan, const struct kv_key *key, size_t value_bytes);

/* Writes the record of the keyspace or of its copy, depending on `space`. */
void keyspace_plan_meta(struct keyspace_plan *plan, enum kv_space space,
                        const struct keyspace_meta *meta, bool is_new);

/* Adds an event at the position of `head`, and updates the head, the attachments and the counters.
 * `old` is the key's current head. */
void keyspace_plan_event(struct keyspace_plan *plan, struct nk_bytes key,
                         const struct keyspace_head *old, const struct keyspace_head *head,
                         struct nk_bytes value);

/* These functions add an event to the next revision. Only a live key may be deleted. */
void keyspace_plan_put(struct keyspace_plan *plan, struct nk_bytes key,
                       const struct keyspace_head *old, struct nk_bytes value, int64_t lease);
void keyspace_plan_delete(struct keyspace_plan *plan, struct nk_bytes key,
                          const struct keyspace_head *old);

/* Writes a lease with its full TTL. */
void keyspace_plan_lease(struct keyspace_plan *plan, int64_t id, int64_t ttl_s, bool is_new);

/* Writes a lease with the deadline that it already has. */
void keyspace_plan_lease_record(struct keyspace_plan *plan, struct keyspace_lease lease,
                                bool is_new);

/* Removes an existing lease whose keys have been deleted. */
void keyspace_plan_remove_lease(struct keyspace_plan *plan, int64_t id);

/* Completes the next revision if it has any events. */
void keyspace_plan_end_revision(struct keyspace_plan *plan);

/* Returns a revision above all those that a keyspace may have issued, including any that it has
 * lost. `known` is its highest known revision (README.md, "Revisions are never reused"). */
int64_t keyspace_unused_revision(int64_t known, uint64_t wall_ms);

/* Reads the next record of a batch, which must not be at its end. The sequence is not set. */
struct lsm_record keyspace_batch_next(struct nk_reader *batch);

/* Writes the records of a batch to the tree. */
void keyspace_batch_apply(struct kv *kv, struct lsm_sequence version, struct nk_bytes batch);
