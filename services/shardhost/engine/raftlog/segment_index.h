#pragma once

/* The segment index tracks which shards still need each segment, and what each shard's next STATE
 * record must contain. It is private to raftlog and is used only on the event loop thread.
 *
 * A segment can be needed for two reasons. First, a shard may have unreleased entries in it, which
 * is called a hold. Second, a shard's STATE record may have to be rewritten in a newer segment,
 * either because the record is in this segment or because it does not yet show that the entries in
 * this segment were released. There is at most one hold per shard and segment, and one STATE record
 * per shard, so the index does not grow with the number of records.
 *
 * When a configuration entry is dropped, the STATE record must preserve the configuration. The
 * index therefore keeps the configuration at the released index and all later ones.
 *
 * Segments are consecutive, and records are added only to the newest. A shard's holds are ordered
 * by segment, and their `index_max` values are strictly increasing and above the released index. */

#include "common/base/list.h"
#include "common/base/map.h"

#include "services/shardhost/engine/raftlog/format.h"
#include "services/shardhost/engine/raftlog/spans.h"
#include "services/shardhost/engine/raftlog/terms.h"

struct raftlog_segment {
    struct nk_list link;
    uint64_t sequence;

    /* The final length of the segment, or 0 for the newest segment. */
    uint64_t length;
    struct nk_list holds;
    size_t hold_count;

    /* The shards whose STATE record must be rewritten before this segment is dropped. */
    struct nk_list states;
};

struct raftlog_shard {
    uint32_t id;
    struct raftlog_position released;

    /* Set if no entry up to `released` was a command. */
    bool released_never_written;

    /* The shard's holds, oldest segment first. */
    struct nk_list holds;

    /* Links the shard into the `states` list of segment `state_sequence`. It is unlinked if the log
     * has no STATE record for the shard. */
    struct nk_list state;
    uint64_t state_sequence;

    /* The contents of the shard's latest STATE record. */
    uint64_t term;
    uint64_t vote;
    uint64_t replica;
    struct raftlog_position logged_released;
    bool logged_never_written;
    struct raftlog_position base;

    /* The hash of that record, or 0 if there is no STATE record. */
    uint64_t state_hash;

    /* The configurations in ascending index order. The first one may precede `logged_released`. */
    struct nk_list configurations;
    struct raftlog_spans spans;
    struct raftlog_terms terms;
};

struct raftlog_configuration {
    struct nk_list link;
    uint64_t index;

    /* Set for the configuration of a snapshot, which is committed and cannot be overwritten. */
    bool is_base;
    size_t size;
    uint8_t bytes[];
};

struct raftlog_hold {
    struct nk_list segment_link;
    struct nk_list shard_link;
    struct raftlog_segment *segment;
    struct raftlog_shard *shard;

    /* The shard's highest live index in the segment. */
    uint64_t index_max;

    /* An upper bound on the term of the entry at `index_max`. */
    uint64_t term;
};

#define RAFTLOG_RECENT_SHARDS 2048

struct raftlog_segment_index {
    struct nk_map shards;

    /* A direct-mapped cache of `shards`, because a lookup in the map takes three cache misses. */
    struct raftlog_shard *recent[RAFTLOG_RECENT_SHARDS];

    /* The segments, oldest first. */
    struct nk_list segments;
    size_t segment_count;

    /* The total length of all segments except the newest. */
    uint64_t closed_bytes;

    /* Set if the next record will start a new segment, so that the newest segment can be dropped
     * too. */
    bool newest_closed;

    /* See raftlog_set_retained_max. */
    uint64_t retained_max;

    /* The newest segment that has a gap, or 0. Followers are served only from later segments. */
    uint64_t gap_sequence;

    /* Whether entries have been released or segments dropped since the last checkpoint, and
     * whether that checkpoint is the last record. */
    bool checkpoint_outdated;
    bool ends_with_checkpoint;
};

void raftlog_index_init(struct raftlog_segment_index *segment_index);
void raftlog_index_deinit(struct raftlog_segment_index *segment_index);

/* Adds a new segment, and records that the previous segment has `previous_length` bytes. */
void raftlog_index_add_segment(struct raftlog_segment_index *segment_index, uint64_t sequence,
                               uint64_t previous_length);

/* Updates the index for a record that was added to the newest segment. */
void raftlog_index_add_record(struct raftlog_segment_index *segment_index,
                              const struct raftlog_record *record);

/* Records that the newest segment has lost records at the current position. */
void raftlog_index_add_gap(struct raftlog_segment_index *segment_index);

/* Computes the payload of a CHECKPOINT record at the current position. */
void raftlog_index_digest(const struct raftlog_segment_index *segment_index,
                          uint8_t out[RAFTLOG_CHECKPOINT_BYTES]);

/* Stores in *out_record the STATE record of the next shard whose released index is not in the log
 * yet, or returns false. *position is a cursor that starts at 0. The record is valid until the next
 * call to raftlog_index_add_record. */
bool raftlog_index_next_unlogged_release(const struct raftlog_segment_index *segment_index,
                                         size_t *position, struct raftlog_record *out_record);

void raftlog_index_release(struct raftlog_segment_index *segment_index, uint32_t shard,
                           struct raftlog_position position);
void raftlog_index_release_never_written(struct raftlog_segment_index *segment_index,
                                         uint32_t shard, struct raftlog_position position);

/* Fills in the fields of a STATE record that the log maintains itself. The configurations are valid
 * until the next call to raftlog_index_add_record. */
void raftlog_index_complete_state(const struct raftlog_segment_index *segment_index,
                                  struct raftlog_record *state);

/* Implements raftlog_configuration. */
struct nk_bytes raftlog_index_configuration(const struct raftlog_segment_index *segment_index,
                                            uint32_t shard, uint64_t index);

/* Returns whether the log contains any live record of the shard. */
bool raftlog_index_has_shard(const struct raftlog_segment_index *segment_index, uint32_t shard);

/* Returns the oldest segment if it can be dropped, or NULL otherwise. A segment can be dropped if
 * it is closed, contains no unreleased entries and is not retained for followers. The only segment
 * of the log can be dropped only if it has a STATE record to rewrite, because writing that record
 * creates the next segment. */
struct raftlog_segment *raftlog_index_droppable(const struct raftlog_segment_index *segment_index);

/* Returns the total size of the segments at the start of the log that contain no unreleased
 * entries, and stores their number in *out_count. These segments are kept only for lagging
 * followers. */
uint64_t raftlog_index_retained(const struct raftlog_segment_index *segment_index,
                                size_t *out_count);

/* Returns the sequence number of the oldest segment, or 0 if there are no segments. */
uint64_t raftlog_index_oldest(const struct raftlog_segment_index *segment_index);

/* Returns the sequence number up to which all segments can be dropped without writing any records
 * first, or 0 if the oldest segment is still needed. The result stays valid, because an unneeded
 * segment never becomes needed again. */
uint64_t raftlog_index_last_unneeded(const struct raftlog_segment_index *segment_index);

/* Returns the length of a closed segment, or 0 if it was dropped or is still open. */
uint64_t raftlog_index_length(const struct raftlog_segment_index *segment_index, uint64_t sequence);

/* Returns the locations of the shard's entries, or NULL if the shard is unknown. The result is
 * valid until the next call to raftlog_index_add_record. */
const struct raftlog_spans *raftlog_index_spans(const struct raftlog_segment_index *segment_index,
                                                uint32_t shard);

/* Returns whether it is worthwhile to run a group commit only to drop segments. This is the case if
 * dropping them frees at least twice as many bytes as are needed to rewrite their STATE records. */
bool raftlog_index_worth_dropping(const struct raftlog_segment_index *segment_index,
                                  uint64_t segment_bytes);

/* Stores in *out_record the next STATE record that must be rewritten before `segment` is dropped.
 * Returns false if there are no more records. The record is valid until the next call to
 * raftlog_index_add_record. */
bool raftlog_index_next_state(const struct raftlog_segment *segment,
                              struct raftlog_record *out_record);

/* Returns the oldest segment before `limit` that is retained only for followers and has a STATE
 * record to rewrite, or NULL. */
struct raftlog_segment *raftlog_index_outdated(const struct raftlog_segment_index *segment_index,
                                               uint64_t limit);

/* Removes the oldest segment, which must have no holds and no STATE records to rewrite. */
void raftlog_index_drop(struct raftlog_segment_index *segment_index);

/* Finds the oldest closed segment that contains unreleased entries, and returns the raftlog_hold of
 * a shard that has such entries in it. Returns NULL if there is no such segment. Ignores the shards
 * for which `skip` returns true. `skip` may be NULL. */
const struct raftlog_hold *
raftlog_index_oldest_hold(const struct raftlog_segment_index *segment_index,
                          bool (*skip)(void *ctx, uint32_t shard), void *ctx);

/* Returns the total length of the closed segments from `sequence` on. */
uint64_t raftlog_index_closed_bytes_from(const struct raftlog_segment_index *segment_index,
                                         uint64_t sequence);

/* Implements raftlog_projected_bytes. `newest_bytes` is the length of the newest segment. */
uint64_t raftlog_index_projected_bytes(const struct raftlog_segment_index *segment_index,
                                       uint64_t newest_bytes, uint64_t round_bytes);

/* Asserts the invariants. Always returns true, so that it can be used in NK_INVARIANT. */
bool raftlog_index_check(const struct raftlog_segment_index *segment_index);

/* Warms the memory that adding an entry of the shard uses (common/base/warm.h). */
void raftlog_index_warm(const struct raftlog_segment_index *segment_index, uint32_t shard_id,
                        unsigned depth);
