#pragma once

/* Selects the first keys of a range in the order of a sort, from their heads alone. The candidates
 * form a binary heap whose root is the last one in that order. */

#include "messages.h"
#include "view.h"

struct keyspace_candidate {
    /* Candidates are ordered by `rank`, and then by `number`, which ascends with the keys. */
    int64_t rank;
    int64_t number;
    struct keyspace_head head;
    struct nk_buf key;
};

/* A zeroed struct is empty. */
struct keyspace_selection {
    /* The number of keys to select, or 0 if the range selects none. */
    size_t count_max;
    struct keyspace_candidate *candidates;
    size_t count;

    /* The remaining fields are private. */
    size_t capacity;
    size_t bytes;
    int64_t offered_count;
};

/* Frees the candidates, and zeroes the selection. */
void keyspace_selection_clear(struct keyspace_selection *selection);

/* Considers a live key. The keys must be offered in ascending order, and `range` must not sort by
 * value. Returns false if the selection has outgrown the memory of a query. */
[[nodiscard]] bool keyspace_selection_offer(struct keyspace_selection *selection,
                                            const struct keyspace_view *view,
                                            const Etcdserverpb__RangeRequest *range,
                                            struct nk_bytes key, const struct keyspace_head *head);

/* Arranges the candidates in ascending order of their keys. No key may be offered afterward. */
void keyspace_selection_finish(struct keyspace_selection *selection);
