#pragma once

/* Maps a shard's entries to the segments that contain them, so that lagging followers can be served
 * from disk. It is private to raftlog and is used only on the event loop thread.
 *
 * A span is a range of entries with the same term in the same segment. A shard typically has one
 * span per segment, regardless of the number of entries. In this example, the log contains entries
 * 5 to 13 and also knows the term of entry 4:
 *
 *             before   spans
 *   index     4        5-7    8-9    10-13
 *   term      1        1      1      3
 *   segment            6      7      7
 *
 * Overwritten entries belong to no span. An index and a term identify an entry uniquely, so a
 * reader can recognize an overwritten record by its term. */

#include "services/shardhost/engine/raftlog/raftlog.h"

struct raftlog_span {
    uint64_t segment;

    /* The last index in the span. The span starts right after the previous span. */
    uint64_t last;
    uint64_t term;
};

struct raftlog_spans {
    /* The entry that precedes the first span. */
    struct raftlog_position before;
    struct raftlog_span *items;
    size_t count;
    size_t capacity;
};

void raftlog_spans_deinit(struct raftlog_spans *spans);

/* Records that an entry was appended to `segment`, overwriting any entries with the same or a
 * higher index. */
void raftlog_spans_add(struct raftlog_spans *spans, uint64_t segment,
                       struct raftlog_position entry);

/* Records the installation of a snapshot that ends at `base`. If the log does not contain that
 * entry, all spans are discarded. */
void raftlog_spans_rebase(struct raftlog_spans *spans, struct raftlog_position base);

/* Removes the spans in segments before `oldest`. */
void raftlog_spans_trim(struct raftlog_spans *spans, uint64_t oldest);

/* Returns the span that contains `index`, or NULL. */
const struct raftlog_span *raftlog_spans_find(const struct raftlog_spans *spans, uint64_t index);
