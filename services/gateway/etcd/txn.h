#pragma once

/* Converts a Range, Put, DeleteRange or Txn request into a KeyspaceTxn (txn.c), and the results of
 * that transaction into etcd's response (txn_response.c). This module performs no I/O.
 *
 * The caller performs these steps:
 *
 *   1. Call etcd_txn_init, and send the result of etcd_txn_message.
 *   2. Pass the response to etcd_txn_add_results.
 *   3. While etcd_txn_next_page returns a read, send it and pass the response to etcd_txn_add_page.
 *   4. Call etcd_txn_pack_slice until it returns true.
 *
 * The request and all responses are borrowed until etcd_txn_deinit. */

#include "services/gateway/etcd/errors.h"

/* The number of comparisons, and of operations in a branch. This is etcd's default. */
#define ETCD_TXN_OPS_MAX ((size_t)128)

/* An operation of the flattened transaction. */
struct etcd_txn_op {
    keyspace_op message;

    /* The index after the last nested operation. */
    size_t end;

    /* For a range, the client's request. `message` has a copy that is adjusted for sorting. */
    const etcd_range_request *range;

    /* The result, or NULL if the operation has not been executed. */
    const keyspace_result *result;

    /* The count of the first page, the latest page, and the elements of `kvs` of all pages. */
    int64_t count;
    const keyspace_page *page;
    struct nk_buf keys;

    /* Set if the limit of a range has excluded a key. */
    bool has_more;

    /* Set for a page of a RangeStream other than the last, whose response has only keys. */
    bool is_partial;

    /* The size of the packed response, including the responses of nested operations. */
    size_t packed_bytes;
};

/* The state of a bottom-up merge sort, which can be interrupted after any key. */
struct etcd_txn_sort {
    /* The keys that the current pass has merged. */
    struct nk_buf merged;

    /* The length of the sorted runs, and the number of keys taken from the first of the two runs
     * that are being merged. */
    size_t run_length;
    size_t left_count;
};

struct etcd_txn {
    bool has_writes;

    /* The memory of the operations' lists of keys, which is not part of an arena. */
    size_t list_bytes;

    /* The remaining fields are private. */
    struct nk_arena *request_arena;
    struct nk_arena *arena;
    bool has_duplicate_key;
    bool is_streamed;
    size_t comparison_count;

    /* Pointers to the `message` of each operation, in preorder. */
    struct nk_buf ops;
    size_t op_count;

    /* The operations before this index have all their keys. */
    size_t complete_count;

    /* The operations are measured from last to first, and then written from first to last.
     * `key_index` is the next key of the current operation. */
    size_t measured_count;
    size_t written_count;
    size_t key_index;
    struct etcd_txn_sort sort;
};

static inline struct etcd_txn_op *etcd_txn_op_at(const struct etcd_txn *txn, size_t index)
{
    return NK_CONTAINER_OF(((keyspace_op **)txn->ops.data)[index], struct etcd_txn_op, message);
}

/* Returns whether the keys of a range must be returned in another order than they are stored. */
static inline bool etcd_range_needs_sort(const etcd_range_request *range)
{
    return range->sort_target != ETCD_PB(RANGE_REQUEST__SORT_TARGET__KEY) ||
           range->sort_order == ETCD_PB(RANGE_REQUEST__SORT_ORDER__DESCEND);
}

static inline bool etcd_range_has_revision_bounds(const etcd_range_request *range)
{
    return range->min_mod_revision != 0 || range->max_mod_revision != 0 ||
           range->min_create_revision != 0 || range->max_create_revision != 0;
}

/* Changes the operation of a range so that it reads the page at `next_key`, which is borrowed.
 * `key_count` is the number of keys in the earlier pages. */
void etcd_continue_range(keyspace_op *op, ProtobufCBinaryData next_key, int64_t key_count);

/* Validates a decoded request, and returns the error that etcd would return. Nested transactions
 * are decoded into `request_arena`, whose limit bounds their memory. All other memory comes from
 * `arena`, which must not have a limit. Call etcd_txn_deinit even after a failure. */
struct etcd_error etcd_txn_init(struct etcd_txn *txn, ProtobufCMessage *request,
                                struct nk_arena *request_arena, struct nk_arena *arena);

/* Accepts a zeroed struct. */
void etcd_txn_deinit(struct etcd_txn *txn);

keyspace_txn etcd_txn_message(const struct etcd_txn *txn);

/* These functions return false if the response does not match the request. */
[[nodiscard]] bool etcd_txn_add_results(struct etcd_txn *txn, const keyspace_response *response);
[[nodiscard]] bool etcd_txn_add_page(struct etcd_txn *txn, const keyspace_response *response);

/* Returns the read for the next missing page, or NULL if the results are complete. Writes the
 * size of what remains of the page's range, as far as the first page has reported it. */
keyspace_txn *etcd_txn_next_page(struct etcd_txn *txn, size_t *out_remaining_bytes);

/* Replaces step 3 for a RangeStream. The response is then a RangeStreamResponse with the one page
 * that the range has received. `count` is used only if that page is the last. */
void etcd_txn_end_at_page(struct etcd_txn *txn, int64_t count);

/* Performs a few milliseconds of the work of sorting and packing the response, whose type
 * corresponds to that of the request. Returns true once all of it has been appended to `out`. Every
 * call must have the same arguments. */
[[nodiscard]] bool etcd_txn_pack_slice(struct etcd_txn *txn, const etcd_header *header,
                                       struct nk_buf *out);
