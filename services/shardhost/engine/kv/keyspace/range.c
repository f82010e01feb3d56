#include "range.h"

#include <stdlib.h>

static void start_scan(struct keyspace_range *range, struct keyspace_view *view)
{
    range->stage = KEYSPACE_RANGE_SCANNING;
    range->page->count = 0;
    range->match_count = 0;
    range->key = (struct nk_bytes){0};
    range->is_rewinding = false;
    keyspace_open_heads(&range->cursor, view, nk_bytes_of_binary(range->request.key),
                        nk_bytes_of_binary(range->request.range_end));
}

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
    range->counting = NULL;
    range->uses_known = false;
    range->added_count = 0;
    bool may_select = request.limit <= 0 && !request.count_only &&
                      request.sort_target != ETCDSERVERPB__RANGE_REQUEST__SORT_TARGET__VALUE;
    range->selection.count_max = may_select ? op->select_count : 0;
    keyspace_rewind_init(&range->rewind, position, nk_bytes_of_binary(request.range_end));
    start_scan(range, view);
    return true;
}

void keyspace_range_close(struct keyspace_range *range)
{
    keyspace_cursor_close(&range->cursor);
    keyspace_selection_clear(&range->selection);
    keyspace_rewind_deinit(&range->rewind);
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

/* ---- Derived counts ---- */

static int64_t revision_of(const struct keyspace_range *range)
{
    return range->position.revision - 1;
}

void keyspace_range_share_count(struct keyspace_range *range, struct keyspace_counting *counting)
{
    /* A position within a revision has no count that another request could use. */
    if (range->position.event != 0 || range->skips_count) {
        return;
    }
    const struct keyspace_count *known = &counting->known;
    range->counting = counting;
    counting->whole.id = counting->rest.id = 0;
    range->uses_known = known->id != 0 && known->id == range->cursor.view->meta.id &&
                        (range->request.count_only || range->request.limit > 0) &&
                        llabs(known->revision - revision_of(range)) <= known->count;
    range->known_count = known->count;
    range->count_before_known = -1;
    range->count_before_rest = 0;
    range->history_work = 0;
    if (range->uses_known && known->revision != revision_of(range)) {
        int64_t earlier =
            known->revision < revision_of(range) ? known->revision : revision_of(range);
        range->history = (struct keyspace_position){earlier + 1, 0};
        range->stage = KEYSPACE_RANGE_DERIVING;
    }
}

/* Applies one slice of the creations and deletions between the revision of the known count and that
 * of the range. Abandons the known count if that history is gone, or is longer than the range. */
static enum nk_err derive_count(struct keyspace_range *range)
{
    struct keyspace_view *view = range->cursor.view;
    const struct keyspace_count *known = &range->counting->known;
    bool is_forward = known->revision < revision_of(range);
    int64_t earlier = is_forward ? known->revision : revision_of(range);
    int64_t later = is_forward ? revision_of(range) : known->revision;
    if (earlier < keyspace_oldest_revision(view) || later > view->meta.revision) {
        range->uses_known = false;
        range->stage = KEYSPACE_RANGE_SCANNING;
        return NK_OK;
    }
    struct keyspace_cursor cursor;
    keyspace_open_events(&cursor, view, range->history);
    struct keyspace_event event;
    enum nk_err err;
    for (size_t work = view->work; (err = keyspace_next_event(&cursor, &event)) == NK_OK;) {
        range->history_work += view->work - work;
        work = view->work;
        if (event.head.position.revision > later || range->history_work > (size_t)known->count) {
            range->uses_known = event.head.position.revision > later;
            err = NK_NOT_FOUND;
            break;
        }
        if (keyspace_is_in_range(event.key, nk_buf_bytes(&known->start),
                                 nk_bytes_of_binary(range->request.range_end))) {
            int change = (event.head.version != 0) - (event.previous_bytes != 0);
            range->known_count += is_forward ? change : -change;
        }
        range->history = event.head.position;
        range->history.event++;
        if (keyspace_slice_has_ended(view)) {
            break;
        }
    }
    range->stage = err == NK_NOT_FOUND ? KEYSPACE_RANGE_SCANNING : range->stage;
    return keyspace_cursor_finish(&cursor, err);
}

/* Records the counts of a complete range. */
static void report_count(struct keyspace_range *range)
{
    struct keyspace_counting *counting = range->counting;
    counting->oldest_revision = keyspace_oldest_revision(range->cursor.view);
    counting->whole.id = range->cursor.view->meta.id;
    counting->whole.revision = counting->rest.revision = revision_of(range);
    counting->whole.count = range->page->count;
    counting->rest.id = range->page->more ? counting->whole.id : 0;
    counting->rest.count = range->page->count - range->count_before_rest;
}

/* ---- Keys ---- */

static bool is_within(int64_t revision, int64_t min, int64_t max)
{
    return revision >= min && (max == 0 || revision <= max);
}

/* Adds a key to the page if it fits. `inline_value` is empty unless it belongs to `head`. */
static enum nk_err add_key(struct keyspace_range *range, struct nk_bytes key,
                           const struct keyspace_head *head, struct nk_bytes inline_value)
{
    page_message *page = range->page;
    size_t value_size = range->request.keys_only ? 0 : head->value_size;
    size_t bytes = keyspace_event_bytes(key.size, value_size);
    if (page->next_key.len == 0 && !keyspace_output_admit(range->output, bytes)) {
        page->next_key = keyspace_output_bytes(range->output, key);
    }
    if (page->next_key.len > 0) {
        page->remaining_bytes += range->skips_count ? 0 : bytes;
        return NK_OK;
    }
    struct keyspace_view *view = range->cursor.view;
    struct nk_bytes value = {0};
    enum nk_err err = value_size > 0 ? keyspace_get_value(view, head, inline_value, &value) : NK_OK;
    if (err == NK_OK) {
        keyspace_output_append_packed_kv(range->output, view, key, head, value);
    }
    return err;
}

/* Records that the limit excludes the current key, at which the client's next page starts. */
static void end_at_limit(struct keyspace_range *range)
{
    if (!range->page->more && range->counting != NULL) {
        range->count_before_rest = range->page->count - 1;
        nk_buf_clear(&range->counting->rest.start);
        nk_buf_append(&range->counting->rest.start, range->key);
    }
    range->page->more = true;
}

/* Counts the current key, which is live, and adds it to the page or the selection if it matches. */
static enum nk_err visit_key(struct keyspace_range *range, struct nk_bytes inline_value)
{
    const Etcdserverpb__RangeRequest *request = &range->request;
    const struct keyspace_head *head = &range->head;
    struct keyspace_view *view = range->cursor.view;
    NK_ASSERT(keyspace_is_before(head->position, range->position));
    range->page->count += !range->skips_count;
    if (request->count_only ||
        !is_within(keyspace_mod_revision(view, head), request->min_mod_revision,
                   request->max_mod_revision) ||
        !is_within(head->create_revision, request->min_create_revision,
                   request->max_create_revision)) {
        return NK_OK;
    }
    if (++range->match_count > request->limit && request->limit > 0) {
        end_at_limit(range);
    } else if (range->selection.count_max == 0) {
        return add_key(range, range->key, head, inline_value);
    } else if (!keyspace_selection_offer(&range->selection, view, request, range->key, head)) {
        /* The range starts again and returns all keys, from which the gateway then selects. */
        keyspace_selection_clear(&range->selection);
        keyspace_cursor_close(&range->cursor);
        start_scan(range, view);
    }
    return NK_OK;
}

/* Handles a key that has changed since the position. A live key that was created before the
 * position has existed ever since, so it needs no rewind if it is only counted. */
static void visit_changed_key(struct keyspace_range *range)
{
    if ((range->request.count_only || range->page->more) && range->head.version != 0 &&
        range->head.create_revision < range->position.revision) {
        range->page->count += !range->skips_count;
    } else {
        range->is_rewinding = true;
        keyspace_rewind_start(&range->rewind, range->key, range->head.position);
    }
}

/* Visits the next head, or takes one step toward the state of the current key at the position. */
static enum nk_err scan_record(struct keyspace_range *range)
{
    enum nk_err err;
    struct nk_bytes inline_value = {0};
    if (range->is_rewinding) {
        bool is_done = false;
        err = keyspace_rewind_step(&range->rewind, range->cursor.view, range->key, &range->head,
                                   &is_done);
        range->is_rewinding = !is_done;
    } else if ((err = keyspace_step_head(&range->cursor, &range->key, &range->head)) == NK_OK) {
        if (range->uses_known && range->count_before_known < 0 &&
            nk_bytes_compare(range->key, nk_buf_bytes(&range->counting->known.start)) >= 0) {
            range->count_before_known = range->page->count;
        }
        if (!keyspace_is_before(range->head.position, range->position)) {
            visit_changed_key(range);
            return NK_OK;
        }
        inline_value = range->cursor.inline_value;
    }
    return err == NK_OK && !range->is_rewinding && range->head.version != 0
               ? visit_key(range, inline_value)
               : err;
}

/* Scans for one slice, or until the rest of the range cannot change the page. */
static enum nk_err scan_keys(struct keyspace_range *range)
{
    page_message *page = range->page;
    enum nk_err err = NK_OK;
    while (err == NK_OK && !keyspace_slice_has_ended(range->cursor.view)) {
        if (range->uses_known && range->count_before_known >= 0 &&
            (page->more || range->request.count_only)) {
            page->count = range->count_before_known + range->known_count;
            err = NK_NOT_FOUND;
        } else if (range->skips_count && (page->more || page->next_key.len > 0)) {
            err = NK_NOT_FOUND;
        } else {
            err = scan_record(range);
        }
    }
    if (err != NK_NOT_FOUND) {
        return err;
    }
    keyspace_cursor_close(&range->cursor);
    keyspace_selection_finish(&range->selection);
    page->is_selection = range->selection.count_max > 0;
    range->stage = KEYSPACE_RANGE_SELECTED;
    return NK_OK;
}

static enum nk_err add_selected_key(struct keyspace_range *range)
{
    if (range->added_count == range->selection.count) {
        range->stage = KEYSPACE_RANGE_COMPLETE;
        return NK_OK;
    }
    const struct keyspace_candidate *next = &range->selection.candidates[range->added_count++];
    return add_key(range, nk_buf_bytes(&next->key), &next->head, (struct nk_bytes){0});
}

enum nk_err keyspace_range_run(struct keyspace_range *range)
{
    enum nk_err err = NK_OK;
    while (err == NK_OK && range->stage != KEYSPACE_RANGE_COMPLETE) {
        if (keyspace_slice_has_ended(range->cursor.view)) {
            return NK_WOULD_BLOCK;
        }
        err = range->stage == KEYSPACE_RANGE_DERIVING   ? derive_count(range)
              : range->stage == KEYSPACE_RANGE_SCANNING ? scan_keys(range)
                                                        : add_selected_key(range);
    }
    page_message *page = range->page;
    page->kvs = keyspace_output_take_list(range->output, sizeof *page->kvs, &page->n_kvs);
    if (range->request.limit > 0) {
        NK_ASSERT((int64_t)page->n_kvs <= range->request.limit);
    }
    if (err == NK_OK && range->counting != NULL) {
        report_count(range);
    }
    range->stage = err == NK_OK ? range->stage : KEYSPACE_RANGE_FAILED;
    keyspace_selection_clear(&range->selection);
    keyspace_rewind_deinit(&range->rewind);
    return keyspace_cursor_finish(&range->cursor, err);
}
