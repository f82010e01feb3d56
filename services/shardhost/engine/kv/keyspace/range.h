#pragma once

/* Reads one page of a range at a position. The read runs in slices, because it can take long to
 * count a large range, to skip its tombstones, or to follow the events of a key that has been
 * written often since that position. */

#include "counts.h"
#include "output.h"
#include "rewind.h"
#include "selection.h"
#include "view.h"

enum keyspace_range_stage {
    /* Advances the known count to the revision of the range. */
    KEYSPACE_RANGE_DERIVING,
    KEYSPACE_RANGE_SCANNING,

    /* Adds the selected keys to the page. */
    KEYSPACE_RANGE_SELECTED,
    KEYSPACE_RANGE_COMPLETE,
    KEYSPACE_RANGE_FAILED,
};

struct keyspace_range {
    enum keyspace_range_stage stage;
    Etcdserverpb__RangeRequest request;
    struct keyspace_position position;
    bool skips_count;
    struct keyspace_output *output;
    page_message *page;
    struct keyspace_cursor cursor;

    /* The number of keys so far that satisfy the bounds on revisions. */
    int64_t match_count;

    /* The counts of the range, or NULL. */
    struct keyspace_counting *counting;

    /* While `uses_known` is set, the known count with the effects of the events before `history`,
     * and the work that those events have taken. */
    bool uses_known;
    int64_t known_count;
    struct keyspace_position history;
    size_t history_work;

    /* The number of keys before the start of the known count, or -1 until the scan reaches it. */
    int64_t count_before_known;

    /* The number of keys before the first one that the limit has excluded. */
    int64_t count_before_rest;

    /* The keys that KeyspaceOp.select_count requests, and the number of them on the page. */
    struct keyspace_selection selection;
    size_t added_count;

    /* The current key. While `is_rewinding` is set, `head` is still its newest state. */
    struct nk_bytes key;
    struct keyspace_head head;
    bool is_rewinding;
    struct keyspace_rewind rewind;

    /* Whether the range is suspended, and the key at which its cursor then continues. */
    bool is_suspended;
    struct nk_buf next_key;
};

/* Starts to read the keys that an operation returns. Returns false if it returns none, because it
 * is neither a range nor a write with `prev_kv`. The other arguments must outlive the range. */
bool keyspace_range_open(struct keyspace_range *range, struct keyspace_view *view,
                         const op_message *op, struct keyspace_position position,
                         struct keyspace_output *output);

/* Lets a range that has just been opened use and fill `counting`, which must outlive it. */
void keyspace_range_share_count(struct keyspace_range *range, struct keyspace_counting *counting);

/* A zeroed or closed range is also accepted. */
void keyspace_range_close(struct keyspace_range *range);

/* Returns NK_OK once range->page is finished, or NK_WOULD_BLOCK at the end of a slice. The range is
 * closed after an error of the view, which may also be NK_WOULD_BLOCK. */
enum nk_err keyspace_range_run(struct keyspace_range *range);

/* Releases the view's snapshot after NK_WOULD_BLOCK. */
void keyspace_range_suspend(struct keyspace_range *range);

/* Prepares a suspended range to run again. The view may have a later snapshot, in which the range's
 * position must still be readable. */
void keyspace_range_resume(struct keyspace_range *range);
