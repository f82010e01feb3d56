/* An *inline value* is a copy of a small value in the key's head, with which a range reads its
 * values in key order. A *pass* adds these copies to all heads of a keyspace, or removes them. Each
 * command performs one step of bounded work, and records the key at which the pass continues. Puts
 * write the new form from the first step on, so the pass visits each head only once. */

#include "commands.h"

/* Passing a head that needs no change is this many times cheaper than rewriting a head. */
constexpr size_t VISITS_PER_REWRITE = 16;

/* A step also ends once the keys and the inline values of its heads have this size. */
constexpr size_t STEP_BYTES_MAX = 1 * NK_MIB;

static enum nk_err rewrite_head(struct keyspace_plan *plan, struct nk_bytes key,
                                const struct keyspace_head *head, bool has_value)
{
    struct nk_bytes value = {0};
    enum nk_err err = has_value ? keyspace_get_value(&plan->view, head, value, &value) : NK_OK;
    if (err == NK_OK) {
        struct kv_key name;
        keyspace_head_key(&name, plan->view.meta.id, key);
        keyspace_head_encode(head, value, &plan->record);
        keyspace_plan_write(plan, &name, false);
    }
    return err;
}

/* Rewrites the heads from `start` on. Returns NK_NOT_FOUND after the last head, or NK_OK with the
 * next key in plan->record. */
static enum nk_err rewrite_heads(struct keyspace_plan *plan, struct nk_bytes start)
{
    struct keyspace_cursor cursor;
    keyspace_open_heads(&cursor, &plan->view, start, nk_bytes_of("", 1));
    size_t visits = 0;
    size_t bytes = 0;
    struct nk_bytes key;
    struct keyspace_head head;
    enum nk_err err = NK_OK;
    while (err == NK_OK && (err = keyspace_next_head(&cursor, &key, &head)) == NK_OK) {
        if (visits >= KV_INLINING_STEP_KEYS * VISITS_PER_REWRITE || bytes >= STEP_BYTES_MAX) {
            nk_buf_append(&plan->record, key);
            break;
        }
        size_t size = keyspace_inline_size(&plan->view.meta, head.value_size);
        bool is_outdated = size != cursor.inline_value.size;
        visits += is_outdated ? VISITS_PER_REWRITE : 1;
        bytes += key.size + nk_max_size(size, cursor.inline_value.size);
        err = is_outdated ? rewrite_head(plan, key, &head, size > 0) : NK_OK;
    }
    keyspace_cursor_close(&cursor);
    return err;
}

enum nk_err keyspace_plan_inlining(struct keyspace_plan *plan, bool is_enabled)
{
    struct keyspace_view *view = &plan->view;
    enum keyspace_inlining before = view->meta.inlining;
    enum keyspace_inlining pass =
        is_enabled ? KEYSPACE_INLINING_ADDING : KEYSPACE_INLINING_REMOVING;
    enum keyspace_inlining goal = is_enabled ? KEYSPACE_INLINING_ALL : KEYSPACE_INLINING_NONE;
    if (view->meta.id == 0 || before == goal) {
        return NK_OK;
    }

    /* A pass in the other direction is abandoned, and this pass starts at the first key. */
    struct kv_key progress;
    keyspace_table_key(&progress, view->meta.id, KEYSPACE_INLINING);
    bool has_progress = keyspace_is_inlining(&view->meta);
    enum nk_err err = has_progress ? keyspace_get(view, &progress) : NK_OK;
    if (err != NK_OK) {
        return err == NK_NOT_FOUND ? NK_CORRUPT : err;
    }
    view->meta.inlining = pass;
    plan->changes_meta = true;
    err = rewrite_heads(plan, before == pass ? nk_buf_bytes(&view->value) : (struct nk_bytes){0});
    if (err == NK_OK) {
        keyspace_plan_write(plan, &progress, !has_progress);
    } else if (err == NK_NOT_FOUND) {
        view->meta.inlining = goal;
        if (has_progress) {
            keyspace_plan_remove(plan, &progress, 0);
        }
        return NK_OK;
    }
    return err;
}
