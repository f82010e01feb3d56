#include "services/gateway/api/scan_merge.h"

#include "common/base/alloc.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "proto/wire.h"

/* The numbers of ScanResponse.items and KeyValue.key. */
#define ITEMS_FIELD    1
#define KEY_FIELD      1

/* An upper bound on the encoded size of an item. */
#define ITEM_BYTES_MAX (NK_KEY_BYTES_MAX + NK_VALUE_BYTES_MAX + 64)

static_assert(NK_SCAN_PAGE_BYTES + ITEM_BYTES_MAX + 2 * NK_KEY_BYTES_MAX <= NK_RESPONSE_BYTES_MAX,
              "a page, its last item and its token must fit in a response");

struct cursor {
    struct nk_bytes items;
    size_t position;

    /* The current item, including its field header, and its key. The key is empty at the end of
     * the input. */
    struct nk_bytes item;
    struct nk_bytes key;
};

struct merge {
    const struct scan_query *query;
    struct cursor *cursors;
    size_t cursor_count;

    /* The earliest last key of the inputs, or empty if all inputs have reached the end. */
    struct nk_bytes horizon;

    /* The key of the last item of the page, or empty. */
    struct nk_bytes last_key;
};

static bool comes_before(const struct merge *merge, struct nk_bytes a, struct nk_bytes b)
{
    int order = nk_bytes_compare(a, b);
    return merge->query->reverse ? order > 0 : order < 0;
}

static bool is_valid_key(const struct merge *merge, struct nk_bytes key)
{
    return key.size > 0 && key.size <= NK_KEY_BYTES_MAX &&
           nk_key_range_contains(merge->query->remaining, key);
}

/* Returns the key of a packed KeyValue, or an empty key if the message is malformed. */
static struct nk_bytes key_of_item(struct nk_bytes message)
{
    struct nk_bytes key = {0};
    size_t position = 0;
    struct wire_field field;
    enum nk_err err;
    while ((err = wire_next(message, &position, &field)) == NK_OK) {
        key = field.number == KEY_FIELD ? field.bytes : key;
    }
    return err == NK_NOT_FOUND ? key : (struct nk_bytes){0};
}

/* Moves a cursor to its next item. Returns false if that item is invalid. */
static bool advance_cursor(const struct merge *merge, struct cursor *cursor)
{
    size_t start = cursor->position;
    struct wire_field field;
    enum nk_err err = wire_next(cursor->items, &cursor->position, &field);
    if (err != NK_OK) {
        cursor->key = (struct nk_bytes){0};
        return err == NK_NOT_FOUND;
    }
    cursor->item = nk_bytes_of(cursor->items.data + start, cursor->position - start);
    cursor->key = key_of_item(field.bytes);
    return field.number == ITEMS_FIELD && cursor->item.size <= ITEM_BYTES_MAX &&
           is_valid_key(merge, cursor->key);
}

/* Returns the cursor with the earliest key, or NULL if all cursors have reached the end. A linear
 * search is sufficient, because there is usually one cursor per shardhost. */
static struct cursor *earliest_cursor(const struct merge *merge)
{
    struct cursor *earliest = NULL;
    for (size_t i = 0; i < merge->cursor_count; i++) {
        struct cursor *cursor = &merge->cursors[i];
        if (cursor->key.size > 0 &&
            (earliest == NULL || comes_before(merge, cursor->key, earliest->key))) {
            earliest = cursor;
        }
    }
    return earliest;
}

static bool add_input(struct merge *merge, const struct scan_merge_input *input)
{
    if (input->last_key.size > 0) {
        if (!is_valid_key(merge, input->last_key)) {
            return false;
        }
        if (merge->horizon.size == 0 || comes_before(merge, input->last_key, merge->horizon)) {
            merge->horizon = input->last_key;
        }
    }
    struct cursor *cursor = &merge->cursors[merge->cursor_count++];
    cursor->items = input->items;
    return advance_cursor(merge, cursor);
}

/* Appends the items of the page. Sets *out_resume_key to the key after which the next page starts,
 * which is empty if this is the last page. Returns false if an item is invalid. */
static bool merge_items(struct merge *merge, struct nk_buf *out, struct nk_bytes *out_resume_key)
{
    size_t start = out->size;
    struct cursor *cursor;
    for (size_t count = 0; (cursor = earliest_cursor(merge)) != NULL; count++) {
        if (merge->horizon.size > 0 && comes_before(merge, merge->horizon, cursor->key)) {
            break;
        }
        if (count > 0 && !comes_before(merge, merge->last_key, cursor->key)) {
            return false;
        }
        if (count == merge->query->limit || out->size - start >= NK_SCAN_PAGE_BYTES) {
            *out_resume_key = merge->last_key;
            return true;
        }
        nk_buf_append(out, cursor->item);
        merge->last_key = cursor->key;
        if (!advance_cursor(merge, cursor)) {
            return false;
        }
    }
    *out_resume_key = merge->horizon;
    return true;
}

/* Appends the fields of the response other than the items. */
static void append_trailer(const struct scan_query *query, struct nk_bytes resume_key,
                           struct nk_buf *out)
{
    struct nk_buf token = {0};
    if (resume_key.size > 0) {
        scan_query_encode_token(query, resume_key, &token);
    }
    Norikv__V1__ScanResponse response = NORIKV__V1__SCAN_RESPONSE__INIT;
    response.next_page_token = (ProtobufCBinaryData){token.size, token.data};
    response.is_snapshot = query->is_snapshot;
    nk_pack(&response.base, out);
    nk_buf_deinit(&token);
}

enum nk_err scan_merge(const struct scan_query *query, const struct scan_merge_input *inputs,
                       size_t input_count, struct nk_buf *out)
{
    struct merge merge = {.query = query,
                          .cursors = nk_alloc_zero(input_count, sizeof *merge.cursors)};
    bool valid = true;
    for (size_t i = 0; i < input_count && valid; i++) {
        valid = add_input(&merge, &inputs[i]);
    }
    struct nk_bytes resume_key = {0};
    valid = valid && merge_items(&merge, out, &resume_key);
    valid = valid && (resume_key.size == 0 || !query->is_snapshot || query->snapshot.size > 0);
    if (valid && (resume_key.size > 0 || query->is_snapshot)) {
        append_trailer(query, resume_key, out);
    }
    nk_free(merge.cursors);
    return valid ? NK_OK : NK_CORRUPT;
}
