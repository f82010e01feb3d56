/* Deleting or replacing a keyspace takes one command, which only marks its ID as garbage. The
 * leader then *purges* the records of that ID in the background. */

#include "commands.h"

void keyspace_plan_discard(struct keyspace_plan *plan, uint64_t id)
{
    if (id != 0) {
        struct kv_key marker;
        keyspace_garbage_key(&marker, id, plan->name);
        keyspace_plan_write(plan, &marker, true);
        plan->outcome.has_discarded = true;
    }
}

void keyspace_plan_bind(struct keyspace_plan *plan, uint64_t new_instance)
{
    plan->view.meta.instance = new_instance;
    plan->changes_meta = true;

    /* The state image counts the records of keyspaces only once an ID has been used. */
    plan->outcome.shard.last_id = nk_max_u64(plan->outcome.shard.last_id, 1);
}

/* The record remains, so that a successor of the same name continues at a higher revision. One
 * revision is skipped, because the watches that wait for it must fail as compacted. */
enum nk_err keyspace_plan_drop(struct keyspace_plan *plan, uint64_t new_instance)
{
    struct keyspace_meta *meta = &plan->view.meta;
    if (meta->id == 0 && meta->instance == new_instance) {
        return keyspace_reject(plan, KEYSPACE_ERROR(NOT_FOUND));
    }
    keyspace_plan_discard(plan, meta->id);
    int64_t revision = meta->revision + 2;
    *meta = (struct keyspace_meta){0};
    keyspace_restart_history(meta, revision);
    keyspace_plan_bind(plan, new_instance);
    plan->outcome.raises_revision = true;
    return NK_OK;
}

/* The value of the marker is the place at which the purge continues, so that no command has to skip
 * the tombstones of the earlier commands. */
enum nk_err keyspace_plan_purge(struct keyspace_plan *plan, uint64_t id)
{
    struct keyspace_view *view = &plan->view;
    struct kv_key marker;
    keyspace_garbage_key(&marker, id, plan->name);
    enum nk_err err = keyspace_get(view, &marker);
    if (err != NK_OK) {
        return err == NK_NOT_FOUND ? NK_OK : err;
    }
    if (view->value.size > sizeof marker.bytes - (KEYSPACE_PREFIX_BYTES - 1)) {
        return NK_CORRUPT;
    }
    struct keyspace_cursor cursor;
    keyspace_open_records(&cursor, view, id, nk_buf_bytes(&view->value));
    size_t count = 0;
    size_t bytes = 0;
    struct nk_bytes suffix;
    struct nk_bytes value;
    while ((err = keyspace_next_record(&cursor, &suffix, &value)) == NK_OK &&
           count++ < KEYSPACE_REMOVED_RECORDS_MAX && bytes < KEYSPACE_REMOVED_BYTES_MAX) {
        struct kv_key key;
        keyspace_record_key(&key, id, suffix);
        keyspace_plan_remove(plan, &key, value.size);
        bytes += key.size + value.size;
    }
    if (err == NK_OK) {
        nk_buf_append(&plan->record, suffix);
        keyspace_plan_write(plan, &marker, false);
    } else if (err == NK_NOT_FOUND) {
        keyspace_plan_remove(plan, &marker, 0);
    }
    return keyspace_cursor_finish(&cursor, err);
}
