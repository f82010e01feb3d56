#include "selection.h"

#include <stdlib.h>

#include "common/base/alloc.h"

#define SORT_TARGET(name) ETCDSERVERPB__RANGE_REQUEST__SORT_TARGET__##name

void keyspace_selection_clear(struct keyspace_selection *selection)
{
    for (size_t i = 0; i < selection->count; i++) {
        nk_buf_deinit(&selection->candidates[i].key);
    }
    nk_free(selection->candidates);
    *selection = (struct keyspace_selection){0};
}

static int64_t rank_of(const struct keyspace_view *view, const Etcdserverpb__RangeRequest *range,
                       const struct keyspace_head *head, int64_t number)
{
    int64_t target = range->sort_target == SORT_TARGET(VERSION)  ? head->version
                     : range->sort_target == SORT_TARGET(CREATE) ? head->create_revision
                     : range->sort_target == SORT_TARGET(MOD)    ? keyspace_mod_revision(view, head)
                                                                 : number;
    return range->sort_order == ETCDSERVERPB__RANGE_REQUEST__SORT_ORDER__DESCEND ? -target : target;
}

static bool is_later(const struct keyspace_candidate *a, const struct keyspace_candidate *b)
{
    return a->rank != b->rank ? a->rank > b->rank : a->number > b->number;
}

/* Returns the position for a candidate that is added at the end of the heap. */
static size_t sift_up(struct keyspace_selection *selection, const struct keyspace_candidate *added)
{
    struct keyspace_candidate *heap = selection->candidates;
    size_t at = selection->count++;
    for (; at > 0 && is_later(added, &heap[(at - 1) / 2]); at = (at - 1) / 2) {
        heap[at] = heap[(at - 1) / 2];
    }
    return at;
}

/* Returns the position for a candidate that replaces the root. */
static size_t sift_down(struct keyspace_selection *selection,
                        const struct keyspace_candidate *added)
{
    struct keyspace_candidate *heap = selection->candidates;
    size_t at = 0;
    for (size_t child; (child = 2 * at + 1) < selection->count; at = child) {
        child += child + 1 < selection->count && is_later(&heap[child + 1], &heap[child]);
        if (!is_later(&heap[child], added)) {
            break;
        }
        heap[at] = heap[child];
    }
    return at;
}

bool keyspace_selection_offer(struct keyspace_selection *selection,
                              const struct keyspace_view *view,
                              const Etcdserverpb__RangeRequest *range, struct nk_bytes key,
                              const struct keyspace_head *head)
{
    struct keyspace_candidate added = {.number = selection->offered_count++, .head = *head};
    added.rank = rank_of(view, range, head, added.number);
    size_t at;
    if (selection->count < selection->count_max) {
        selection->candidates =
            nk_grow(selection->candidates, selection->count, &selection->capacity, sizeof added);
        selection->bytes += sizeof added;
        at = sift_up(selection, &added);
    } else if (is_later(&selection->candidates[0], &added)) {
        added.key = selection->candidates[0].key;
        selection->bytes -= added.key.capacity;
        nk_buf_clear(&added.key);
        at = sift_down(selection, &added);
    } else {
        return true;
    }
    nk_buf_append(&added.key, key);
    selection->bytes += added.key.capacity;
    selection->candidates[at] = added;
    return selection->bytes <= NK_KEYSPACE_READ_BYTES_MAX;
}

static int compare_numbers(const void *a, const void *b)
{
    const struct keyspace_candidate *left = a;
    const struct keyspace_candidate *right = b;
    return (left->number > right->number) - (left->number < right->number);
}

void keyspace_selection_finish(struct keyspace_selection *selection)
{
    if (selection->count > 0) {
        qsort(selection->candidates, selection->count, sizeof *selection->candidates,
              compare_numbers);
    }
}
