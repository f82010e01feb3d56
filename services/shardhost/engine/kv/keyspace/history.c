/* A compaction only records a revision. A *collection* later removes the records that no read at or
 * after that revision can reach, by visiting the events up to it in order:
 *
 *   - An event makes the previous put of its key unreachable.
 *   - A deletion before the compacted revision is itself unreachable. A deletion in that revision
 *     remains for the watches that start there, so the next collection visits it again. */

#include "commands.h"

#include "services/shardhost/engine/kv/expire.h"

void keyspace_restart_history(struct keyspace_meta *meta, int64_t revision)
{
    NK_ASSERT(revision >= meta->revision);
    meta->revision = revision;
    meta->compacted = revision;
    meta->collecting = revision;
    meta->collected = revision;
}

/* A scheduled collection retains its revision and its time, because frequent compactions would
 * otherwise postpone it forever. */
static void schedule_collection(struct keyspace_plan *plan)
{
    struct keyspace_meta *meta = &plan->view.meta;
    if (meta->collecting == meta->collected && meta->compacted > meta->collected) {
        meta->collecting = meta->compacted;
        meta->collect_at_ms = kv_expire_at(plan->time.log_ms, KV_COLLECTION_DELAY_MS);
    }
    plan->changes_meta = true;
}

enum nk_err keyspace_plan_compaction(struct keyspace_plan *plan, int64_t revision)
{
    struct keyspace_meta *meta = &plan->view.meta;
    if (revision <= meta->compacted) {
        return keyspace_reject(plan, KEYSPACE_ERROR(COMPACTED));
    }
    if (revision > meta->revision) {
        return keyspace_reject(plan, KEYSPACE_ERROR(FUTURE_REVISION));
    }
    meta->compacted = revision;
    schedule_collection(plan);
    return NK_OK;
}

static void remove_event(struct keyspace_plan *plan, struct keyspace_position position,
                         uint32_t bytes)
{
    NK_ASSERT(position.revision <= plan->view.meta.collecting);
    struct kv_key name;
    keyspace_event_key(&name, plan->view.meta.id, position);
    keyspace_plan_remove(plan, &name, bytes);
    plan->view.meta.bytes -= bytes;
}

static enum nk_err collect_event(struct keyspace_plan *plan, const struct keyspace_event *event)
{
    const struct keyspace_meta *meta = &plan->view.meta;
    struct keyspace_position position = event->head.position;
    if (position.revision > meta->collected && event->previous_bytes != 0) {
        remove_event(plan, event->previous, event->previous_bytes);
    }
    if (position.revision == meta->collecting || event->head.version != 0) {
        return NK_OK;
    }
    remove_event(plan, position, keyspace_event_bytes(event->key.size, 0));
    struct keyspace_head head;
    enum nk_err err = keyspace_get_head(&plan->view, event->key, &head);
    if (err == NK_OK && keyspace_is_same(head.position, position)) {
        struct kv_key name;
        keyspace_head_key(&name, meta->id, event->key);
        keyspace_plan_remove(plan, &name, 0);
    }
    return err;
}

uint64_t keyspace_collection_due_ms(const struct keyspace_meta *meta, bool is_early)
{
    uint64_t skipped_ms = is_early ? KV_COLLECTION_DELAY_MS - KV_EARLY_COLLECTION_DELAY_MS : 0;
    return meta->collect_at_ms - nk_min_u64(skipped_ms, meta->collect_at_ms);
}

enum nk_err keyspace_plan_collection(struct keyspace_plan *plan, bool is_early)
{
    struct keyspace_meta *meta = &plan->view.meta;
    if (meta->collecting == meta->collected ||
        plan->time.log_ms < keyspace_collection_due_ms(meta, is_early)) {
        return NK_OK;
    }
    NK_ASSERT(meta->collected < meta->collecting);
    NK_ASSERT(meta->collecting <= meta->compacted);
    struct keyspace_cursor cursor;
    struct keyspace_position first = {meta->collected, 0};
    keyspace_open_events(&cursor, &plan->view, meta->cursor.revision != 0 ? meta->cursor : first);
    meta->cursor = (struct keyspace_position){0};
    size_t count = 0;
    size_t bytes = 0;
    struct keyspace_event event;
    enum nk_err err = NK_OK;
    while (err == NK_OK && (err = keyspace_next_event(&cursor, &event)) == NK_OK &&
           event.head.position.revision <= meta->collecting) {
        if (count == KEYSPACE_REMOVED_RECORDS_MAX || bytes >= KEYSPACE_REMOVED_BYTES_MAX) {
            meta->cursor = event.head.position;
            break;
        }
        count++;
        bytes += keyspace_event_bytes(event.key.size, event.value.size);
        err = collect_event(plan, &event);
    }
    if (meta->cursor.revision == 0) {
        meta->collected = meta->collecting;
    }
    schedule_collection(plan);
    return keyspace_cursor_finish(&cursor, err);
}
