#pragma once

/* The compaction picker, a pure function of the shape of the tree. tests/script/lsm contains
 * example shapes and the resulting decisions. */

#include "services/shardhost/engine/lsm/targets.h"

#define LSM_PICK_UPPER_MAX  32
#define LSM_PICK_SPLITS_MAX 7

struct lsm_pick_level {
    /* The tables are ordered as in struct lsm_version. */
    const struct lsm_table_meta *const *tables;
    size_t count;
};

/* The key range that a running compaction has reserved in levels `from` through `to`. */
struct lsm_pick_span {
    uint32_t from;
    uint32_t to;
    struct nk_bytes smallest;
    struct nk_bytes largest;
};

/* The state of the database when a compaction was requested, either manually or because of
 * scans. All fields are zero if no request is pending. */
struct lsm_pick_request {
    /* The durable log index at the time of the request. */
    uint64_t index;

    /* Tables with this number or a higher one were written after the request. */
    uint64_t number_next;

    /* The number of the only table to compact, or 0 to compact all tables. */
    uint64_t table_number;
};

struct lsm_pick_input {
    struct lsm_pick_level levels[LSM_LEVEL_COUNT];
    const struct lsm_pick_span *running;
    size_t running_count;

    /* The typical input size of a level-0 compaction. See lsm_targets_of. */
    uint64_t batch_bytes;

    /* Records that expire at or before this log time are treated as deleted. */
    uint64_t time_ms;

    /* The maximum number of bytes to write for each byte that is reclaimed. */
    uint64_t cost_max;

    /* A compaction is picked to reclaim space only if it frees more than this many bytes. */
    uint64_t freed_min;

    /* Whether to assume that every record within the range of a deeper table overwrites one. */
    bool overwrites;

    /* The maximum total size of the upper-level inputs, or 0 for no limit. A single table is always
     * allowed. */
    uint64_t upper_max;

    /* The maximum number of subcompactions, at least 1. */
    size_t subcompactions_max;
    struct lsm_pick_request request;

    /* A number that differs among the databases of an engine. It varies the thresholds that
     * trigger compactions, so that equally loaded databases do not all compact at the same time. */
    uint32_t stagger;
};

enum lsm_pick_kind {
    LSM_PICK_NONE,
    LSM_PICK_MERGE,
    /* A trivial move, which changes the level of a table without reading it. */
    LSM_PICK_MOVE,
    /* Deletes tables that contain no live records and have no overlapping tables below them. */
    LSM_PICK_DROP,
};

enum lsm_pick_reason {
    LSM_PICK_L0_COUNT,
    LSM_PICK_LEVEL_SIZE,
    LSM_PICK_FREE_SPACE,
    LSM_PICK_REQUEST,
    LSM_PICK_SMALL_TABLES,
};

/* A compaction that merges tables of level `from` with the overlapping tables of level `to`, and
 * writes the output to level `to`. If both levels are equal, the tables are rewritten without their
 * dead records. */
struct lsm_pick {
    enum lsm_pick_kind kind;
    enum lsm_pick_reason reason;

    /* The urgency in thousandths, which is at least 1000 if a level is due. For a compaction that
     * reclaims space, it is the share of its inputs that it is expected to free. */
    uint64_t score;
    uint32_t from;
    uint32_t to;

    /* The indexes of the inputs in level `from`, in ascending order. */
    uint32_t upper[LSM_PICK_UPPER_MAX];
    size_t upper_count;

    /* The index of the first input in level `to`. */
    size_t lower_first;
    size_t lower_count;

    /* The key range of all inputs. These keys and the split keys point into the table metadata. */
    struct nk_bytes smallest;
    struct nk_bytes largest;

    /* The boundaries between subcompactions, in ascending order. */
    struct nk_bytes splits[LSM_PICK_SPLITS_MAX];
    size_t split_count;

    /* The total size of all inputs, and of those in level `from`. */
    uint64_t bytes;
    uint64_t upper_bytes;
};

void lsm_pick_next(const struct lsm_pick_settings *settings, const struct lsm_pick_input *input,
                   struct lsm_pick *out_pick);

/* Estimates the total space that the compactions which justify their cost would reclaim. A dead
 * record may be counted once for each level above it. */
uint64_t lsm_pick_reclaimable_bytes(const struct lsm_pick_settings *settings,
                                    const struct lsm_pick_input *input);

/* Returns whether any table remains to be compacted for input->request. */
bool lsm_pick_request_pending(const struct lsm_pick_settings *settings,
                              const struct lsm_pick_input *input);

/* Estimates the compaction debt, the number of bytes that compactions must merge to bring every
 * level within its target. */
uint64_t lsm_pick_debt(const struct lsm_pick_settings *settings,
                       const struct lsm_pick_input *input);

/* Returns the size of l0_trigger flushes if level 0 has reached that trigger, and 0 otherwise. */
uint64_t lsm_pick_batch_bytes(const struct lsm_pick_settings *settings,
                              const struct lsm_pick_input *input);

/* Computes the total size of each level. */
void lsm_pick_level_bytes(const struct lsm_pick_input *input, uint64_t out_bytes[LSM_LEVEL_COUNT]);
