#pragma once

/* The state of a running compaction. A compaction consists of subcompactions with disjoint key
 * ranges, each of which is a separate job. A long subcompaction installs its output incrementally,
 * in steps, and the last subcompaction to finish installs the remaining output of all of them.
 *
 * The event loop creates and frees the compaction. A subcompaction belongs to a worker while its
 * job is running, and to the event loop otherwise. Subcompactions share only the atomic fields. */

#include <stdatomic.h>

#include "common/base/list.h"
#include "services/shardhost/engine/lsm/merge.h"
#include "services/shardhost/engine/lsm/pick.h"
#include "services/shardhost/engine/lsm/table_builder.h"
#include "services/shardhost/engine/lsm/version_set.h"

struct lsm_compaction;

/* The key range and the size of a table below the output level. */
struct lsm_table_extent {
    struct nk_bytes smallest;
    struct nk_bytes largest;
    uint64_t size_bytes;
};

/* The extents of one level, in key order. Their keys follow them in the same allocation. */
struct lsm_level_extents {
    struct lsm_table_extent *tables;
    size_t count;
};

/* The work on one key range of a compaction. */
struct lsm_subcompaction {
    struct lsm_compaction *compaction;

    /* NULL after the subcompaction has finished. */
    struct lsm_job *job;

    /* Whether this subcompaction is counted in engine->subcompactions_open. */
    bool counted;

    /* Set if this subcompaction was the last to finish merging and must install the output of the
     * whole compaction. The subcompaction can no longer be canceled at that point. */
    bool installs;

    /* The key range is [start, limit). An empty key means that the range is unbounded on that
     * side. */
    struct nk_bytes start;
    struct nk_bytes limit;

    /* The merge is open if merge.sources is not NULL. */
    struct lsm_merge merge;

    /* The most recently merged key. */
    struct nk_buf last_key;
    struct lsm_table_builder *builder;

    /* An array of references (struct lsm_table *) to the finished output tables. */
    struct nk_buf outputs;

    /* For each level below the output level, the index of the first table that does not end before
     * the current key. */
    size_t below_at[LSM_LEVEL_COUNT];

    /* The size of the grandparent tables, those in the level below the output level, that the
     * current output table overlaps. */
    uint64_t grandparent_bytes;

    /* Whether the end of a grandparent table has been passed since the last record was written. */
    bool passed_grandparent;

    /* The total size of the finished output tables. */
    uint64_t finished_bytes;

    /* The number of written bytes that have been added to the engine's counter. */
    uint64_t reported_bytes;

    /* The lower-level input tables of this subcompaction, as indexes into the compaction's
     * lower-level inputs. Tables before lower_first have already been replaced by output tables,
     * and tables in [lower_first, lower_at) have been fully merged. */
    size_t lower_first;
    size_t lower_at;
    size_t lower_limit;

    /* The portion of finished_bytes that incremental steps have installed. */
    uint64_t installed_bytes;

    /* The bytes that those steps have added to and removed from the current version. Only the event
     * loop thread uses these two fields. */
    uint64_t added_bytes;
    uint64_t replaced_bytes;

    /* Set if an incremental install failed. The install must be retried until it succeeds. */
    bool step_begun;

    /* Set if the merge was interrupted for an incremental install before the current record was
     * processed. */
    bool after_step;

    /* The version that an incremental install produced. The subcompaction resumes after the event
     * loop has passed this version to lsm_install_finish. */
    struct lsm_version *result;
};

struct lsm_compaction {
    /* A node in db->compactions. */
    struct nk_list node;
    struct lsm_version_set *versions;
    const struct lsm_options *options;

    /* References to the input tables, with those of the upper level first. An incremental install
     * releases the tables that it has replaced. */
    struct lsm_table **inputs;

    /* For each level below the output level, the tables that overlapped the inputs when the
     * compaction started. References would pin the files that other compactions replace. */
    struct lsm_level_extents below[LSM_LEVEL_COUNT];

    /* The description of the compaction. Its keys point into `keys`. */
    struct lsm_pick pick;
    uint8_t *keys;

    /* Records that expire at or before this log time are treated as deleted. */
    uint64_t time_ms;
    uint64_t started_us;

    /* The output after which a subcompaction installs a step. The caller may lower it before the
     * compaction starts. */
    uint64_t step_bytes;

    /* The input tables and their levels, in the order of `inputs`. */
    struct lsm_level_table *removed;
    size_t removed_count;

    /* The number of subcompactions that are still merging. */
    _Atomic uint32_t subcompactions_left;

    /* The number of records in all inputs, and the number merged so far. */
    uint64_t record_count;
    _Atomic uint64_t records_done;

    /* The sums of these fields over all inputs. */
    uint64_t tombstone_count;
    uint64_t shadowed_bytes;

    /* The part of pick.bytes that the event loop has added to engine->merged_bytes. */
    uint64_t merged_bytes;

    /* Set if the compaction was canceled or a subcompaction failed. The others then stop
     * merging. */
    _Atomic bool failed;

    /* The final version, to be passed to lsm_install_finish. */
    struct lsm_version *result;
    size_t subcompactions_finished;
    size_t subcompaction_count;
    struct lsm_subcompaction subcompactions[] __attribute__((counted_by(subcompaction_count)));
};

/* ---- Event loop thread ---- */

void lsm_compaction_new(struct lsm_version_set *versions, const struct lsm_options *options,
                        const struct lsm_pick *pick, uint64_t now_us,
                        struct lsm_compaction **out_compaction);

/* Frees a compaction after all subcompactions have finished, or when the database is closed.
 * Outputs that were not installed are marked obsolete if `discard` is set, and are otherwise left
 * on disk as orphans. */
void lsm_compaction_free(struct lsm_compaction **compaction, bool discard);

/* Marks the input tables obsolete after the final install. */
void lsm_compaction_discard_inputs(struct lsm_compaction *compaction);

/* Marks the lower-level tables that an incremental install has replaced as obsolete. Must be called
 * before sub->result becomes the current version. */
void lsm_subcompaction_discard_step(struct lsm_subcompaction *sub);

/* Returns the amount by which incremental installs have enlarged the current version. Those records
 * exist twice until the final install removes the upper tables. */
uint64_t lsm_compaction_duplicate_bytes(const struct lsm_compaction *compaction);

/* ---- Worker threads ---- */

/* Merges about `budget_bytes` of records, or performs an install. Sets *out_done if the
 * subcompaction has finished or sub->result is ready to be installed. An error terminates the
 * subcompaction, unless it occurred during an install, which can be retried. */
enum nk_err lsm_subcompaction_step(struct lsm_subcompaction *sub, size_t budget_bytes,
                                   bool *out_done);

/* Returns the latest expiry time of the records that compaction drops once `position` is
 * durable. */
uint64_t lsm_compaction_time_ms(const struct lsm_options *options,
                                const struct lsm_position *position);
