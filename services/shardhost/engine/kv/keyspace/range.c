#include "range.h"

bool keyspace_range_open(struct keyspace_range *range, struct keyspace_view *view,
                         const op_message *op, struct keyspace_position position,
                         struct keyspace_output *output)
{
    Etcdserverpb__RangeRequest request = ETCDSERVERPB__RANGE_REQUEST__INIT;
    if (op->op_case == KEYSPACE_OP(RANGE)) {
        request = *op->range;
    } else if (op->op_case == KEYSPACE_OP(PUT) && op->put->prev_kv) {
        request.key = op->put->key;
    } else if (op->op_case == KEYSPACE_OP(DELETE_RANGE) && op->delete_range->prev_kv) {
        request.key = op->delete_range->key;
        request.range_end = op->delete_range->range_end;
    } else {
        return false;
    }
    NK_ASSERT(range->cursor.iter == NULL);
    NK_ASSERT(output->list.size == 0);
    range->request = request;
    range->position = position;
    range->skips_count = op->skip_count;
    range->output = output;
    range->page = keyspace_output_new(output, &norikv__internal__v1__keyspace_page__descriptor);
    range->match_count = 0;
    range->key = (struct nk_bytes){0};
    range->is_rewinding = false;
    keyspace_open_heads(&range->cursor, view, nk_bytes_of_binary(request.key),
                        nk_bytes_of_binary(request.range_end));
    return true;
}

void keyspace_range_close(struct keyspace_range *range)
{
    keyspace_cursor_close(&range->cursor);
    nk_buf_deinit(&range->next_key);
}

/* A cursor without an iterator does not refer to the snapshot. */
void keyspace_range_suspend(struct keyspace_range *range)
{
    range->is_suspended = range->cursor.iter != NULL;
    if (range->is_suspended && range->key.size > 0) {
        /* The current key may already be a prefix of the old buffer. */
        struct nk_buf next_key = {0};
        nk_buf_append(&next_key, range->key);
        nk_buf_append_u8(&next_key, 0);
        nk_buf_deinit(&range->next_key);
        range->next_key = next_key;
        range->key.data = next_key.data;
    }
    keyspace_cursor_close(&range->cursor);
}

void keyspace_range_resume(struct keyspace_range *range)
{
    if (range->is_suspended) {
        keyspace_open_heads(&range->cursor, range->cursor.view,
                            range->key.size > 0 ? nk_buf_bytes(&range->next_key)
                                                : nk_bytes_of_binary(range->request.key),
                            nk_bytes_of_binary(range->request.range_end));
    }
}

/* Visits one event on the way from the key's head to its state at the position. */
static enum nk_err rewind_key(struct keyspace_range *range)
{
    struct keyspace_event event;
    enum nk_err err = keyspace_get_event(range->cursor.view, range->head.position, &event);
    if (err != NK_OK) {
        return err;
    }
    if (keyspace_is_before(event.head.position, range->position)) {
        range->head = event.head;
        range->is_rewinding = false;
    } else if (keyspace_is_before(event.previous, range->position) && event.previous_bytes == 0) {
        /* The key did not exist. Its deletion, if there was one, may have been collected. */
        range->head = (struct keyspace_head){0};
        range->is_rewinding = false;
    } else {
        NK_ASSERT(keyspace_is_before(event.previous, range->head.position));
        range->head.position = event.previous;
    }
    return NK_OK;
}

static bool is_within(int64_t revision, int64_t min, int64_t max)
{
    return revision >= min && (max == 0 || revision <= max);
}

/* Counts the current key, which is live, and adds it to the page if it is selected and fits. */
static enum nk_err visit_key(struct keyspace_range *range)
{
    const Etcdserverpb__RangeRequest *request = &range->request;
    const struct keyspace_head *head = &range->head;
    NK_ASSERT(keyspace_is_before(head->position, range->position));
    page_message *page = range->page;
    page->count += !range->skips_count;
    if (request->count_only ||
        !is_within(keyspace_mod_revision(range->cursor.view, head), request->min_mod_revision,
                   request->max_mod_revision) ||
        !is_within(head->create_revision, request->min_create_revision,
                   request->max_create_revision)) {
        return NK_OK;
    }
    if (++range->match_count > request->limit && request->limit > 0) {
        page->more = true;
        return NK_OK;
    }
    size_t value_size = request->keys_only ? 0 : head->value_size;
    size_t bytes = keyspace_event_bytes(range->key.size, value_size);
    if (page->next_key.len == 0 && !keyspace_output_admit(range->output, bytes)) {
        page->next_key = keyspace_output_bytes(range->output, range->key);
    }
    if (page->next_key.len > 0) {
        page->remaining_bytes += range->skips_count ? 0 : bytes;
        return NK_OK;
    }
    struct keyspace_event event = {0};
    enum nk_err err =
        value_size > 0 ? keyspace_get_event(range->cursor.view, head->position, &event) : NK_OK;
    if (err == NK_OK) {
        keyspace_output_append(range->output, keyspace_output_kv(range->output, range->cursor.view,
                                                                 range->key, head, event.value));
    }
    return err;
}

enum nk_err keyspace_range_run(struct keyspace_range *range)
{
    page_message *page = range->page;
    enum nk_err err = NK_OK;
    while (err == NK_OK && !(range->skips_count && (page->more || page->next_key.len > 0))) {
        if (range->cursor.view->work >= KEYSPACE_SLICE_WORK) {
            return NK_WOULD_BLOCK;
        }
        if (range->is_rewinding) {
            err = rewind_key(range);
        } else if ((err = keyspace_step_head(&range->cursor, &range->key, &range->head)) == NK_OK) {
            range->is_rewinding = !keyspace_is_before(range->head.position, range->position);
        }
        if (err == NK_OK && !range->is_rewinding && range->head.version != 0) {
            err = visit_key(range);
        }
    }
    page->kvs = keyspace_output_take_list(range->output, sizeof *page->kvs, &page->n_kvs);
    if (range->request.limit > 0) {
        NK_ASSERT((int64_t)page->n_kvs <= range->request.limit);
    }
    return keyspace_cursor_finish(&range->cursor, err);
}
