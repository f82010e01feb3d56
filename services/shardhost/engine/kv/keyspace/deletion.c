/* A *deletion* removes the keys of a range or of a lease in one revision, which may span any number
 * of commands. Each command performs one *step* of bounded work. The first steps only measure the
 * keys, so that a deletion whose events do not fit on disk fails without a change. The last step
 * publishes the revision. README.md, "Large deletions", states the rules for other requests. */

#include "commands.h"

/* A step may delete `step_keys` short keys. Visiting a key without deleting it is this many times
 * cheaper, and a long key counts once more for each KEY_UNIT_BYTES. An inline value adds a visit
 * for each KEY_UNIT_BYTES. */
#define VISITS_PER_DELETION ((size_t)16)
#define KEY_UNIT_BYTES      ((size_t)256)

/* The range of a deletion, and the key at which its current phase continues. The keys of a lease
 * have no `end`. */
struct deletion_bounds {
    struct nk_buf start;
    struct nk_buf next;
    struct nk_buf end;
};

static void set_bound(struct nk_buf *bound, struct nk_bytes key)
{
    /* The truncation does not change the bound's order relative to any stored key. */
    key.size = nk_min_size(key.size, NK_KEYSPACE_KEY_BYTES_MAX + 1);
    nk_buf_clear(bound);
    nk_buf_append(bound, key);
}

static void free_bounds(struct deletion_bounds *bounds)
{
    nk_buf_deinit(&bounds->start);
    nk_buf_deinit(&bounds->next);
    nk_buf_deinit(&bounds->end);
}

static void write_bounds(struct keyspace_plan *plan, const struct deletion_bounds *bounds,
                         bool is_new)
{
    const struct nk_buf *keys[] = {&bounds->start, &bounds->next, &bounds->end};
    for (size_t i = 0; i < NK_COUNT_OF(keys); i++) {
        nk_put_u16(nk_buf_extend(&plan->record, 2), (uint16_t)keys[i]->size);
        nk_buf_append(&plan->record, nk_buf_bytes(keys[i]));
    }
    struct kv_key name;
    keyspace_table_key(&name, plan->view.meta.id, KEYSPACE_DELETION);
    keyspace_plan_write(plan, &name, is_new);
}

static enum nk_err read_bounds(struct keyspace_view *view, const struct kv_key *name,
                               struct deletion_bounds *bounds)
{
    enum nk_err err = keyspace_get(view, name);
    if (err != NK_OK) {
        return err == NK_NOT_FOUND ? NK_CORRUPT : err;
    }
    struct nk_reader reader = nk_reader_of(nk_buf_bytes(&view->value));
    struct nk_buf *keys[] = {&bounds->start, &bounds->next, &bounds->end};
    for (size_t i = 0; i < NK_COUNT_OF(keys); i++) {
        set_bound(keys[i], nk_read_bytes(&reader, nk_read_u16(&reader)));
    }
    return !reader.failed && nk_reader_remaining(&reader) == 0 ? NK_OK : NK_CORRUPT;
}

/* ---- Steps ---- */

/* Makes a transition of the diagram in keyspace.h. */
static void enter_phase(struct keyspace_plan *plan, enum keyspace_deletion_phase phase)
{
    static constexpr unsigned sources[] = {
        [KEYSPACE_MEASURING] = 1u << KEYSPACE_NOT_DELETING,
        [KEYSPACE_MEASURED] = 1u << KEYSPACE_MEASURING,
        [KEYSPACE_DELETING] = 1u << KEYSPACE_MEASURED,
        [KEYSPACE_COMPLETED] = 1u << KEYSPACE_MEASURING | 1u << KEYSPACE_DELETING,
        [KEYSPACE_REJECTED] = 1u << KEYSPACE_MEASURING | 1u << KEYSPACE_MEASURED,
    };
    struct keyspace_deletion *deletion = &plan->view.meta.deletion;
    NK_ASSERT((sources[phase] >> deletion->phase & 1) != 0);
    deletion->phase = phase;
    if (phase == KEYSPACE_COMPLETED || phase == KEYSPACE_REJECTED) {
        plan->outcome.deletion = *deletion;
        *deletion = (struct keyspace_deletion){0};
    }
}

static size_t weight_of(struct nk_bytes key)
{
    return 1 + key.size / KEY_UNIT_BYTES;
}

static uint64_t space_of(const struct keyspace_deletion *deletion, struct nk_bytes key,
                         const struct keyspace_head *head)
{
    return keyspace_deleted_key_bytes(key, deletion->lease != 0 || head->lease != 0);
}

static void measure_key(struct keyspace_deletion *deletion, struct deletion_bounds *bounds,
                        struct nk_bytes key, const struct keyspace_head *head)
{
    if (deletion->key_count++ == 0) {
        set_bound(&bounds->start, key);
    }
    deletion->bytes += space_of(deletion, key, head);
}

/* `head` is only valid if the deletion has a range. */
static enum nk_err delete_key(struct keyspace_plan *plan, struct nk_bytes key,
                              struct keyspace_head head)
{
    struct keyspace_deletion *deletion = &plan->view.meta.deletion;
    if (deletion->lease != 0) {
        enum nk_err err = keyspace_get_head(&plan->view, key, &head);
        if (err != NK_OK || head.lease != deletion->lease || head.version == 0) {
            return err == NK_OK ? NK_CORRUPT : err;
        }
    }
    keyspace_plan_event(plan, key, &head, &(struct keyspace_head){.position = deletion->position},
                        (struct nk_bytes){0});
    deletion->position.event++;
    deletion->bytes -= nk_min_u64(space_of(deletion, key, &head), deletion->bytes);
    plan->read_keys += weight_of(key);
    return NK_OK;
}

/* Measures or deletes the keys from bounds->next on. Returns NK_NOT_FOUND after the last key, or
 * NK_OK if the work of a step has been done or the limit has been exceeded before that. */
static enum nk_err visit_keys(struct keyspace_plan *plan, struct deletion_bounds *bounds)
{
    struct keyspace_deletion *deletion = &plan->view.meta.deletion;
    struct keyspace_cursor cursor;
    if (deletion->lease != 0) {
        keyspace_open_attachments(&cursor, &plan->view, deletion->lease,
                                  nk_buf_bytes(&bounds->next));
    } else {
        keyspace_open_heads(&cursor, &plan->view, nk_buf_bytes(&bounds->next),
                            nk_buf_bytes(&bounds->end));
    }
    enum nk_err err = NK_OK;
    for (size_t work = 0; err == NK_OK;) {
        struct nk_bytes key;
        struct keyspace_head head = {.version = 1};
        err = deletion->lease != 0 ? keyspace_next_key(&cursor, &key)
                                   : keyspace_next_head(&cursor, &key, &head);
        if (err != NK_OK) {
            break;
        }
        if (work >= plan->step_keys * VISITS_PER_DELETION) {
            set_bound(&bounds->next, key);
            break;
        }
        bool deletes = head.version != 0 && deletion->phase == KEYSPACE_DELETING;
        work += (deletes ? VISITS_PER_DELETION : 1) * weight_of(key) +
                cursor.inline_value.size / KEY_UNIT_BYTES;
        if (deletes) {
            err = delete_key(plan, key, head);
        } else if (head.version != 0) {
            measure_key(deletion, bounds, key, &head);
            if (keyspace_exceeds_deletion_limit(plan, deletion->bytes)) {
                break;
            }
        }
    }
    keyspace_cursor_close(&cursor);
    return err;
}

/* Publishes the revision if it has any events. If the floor has been raised since the deletion
 * began, the events are below the floor, and the completed deletion is part of the floor's
 * state. */
static void end_deletion(struct keyspace_plan *plan)
{
    struct keyspace_meta *meta = &plan->view.meta;
    if (meta->deletion.lease != 0) {
        keyspace_plan_remove_lease(plan, meta->deletion.lease);
    }
    if (meta->deletion.position.event > 0 && meta->deletion.position.revision > meta->revision) {
        meta->revision = meta->deletion.position.revision;
        plan->outcome.raises_revision = true;
    }
    enter_phase(plan, KEYSPACE_COMPLETED);
}

/* Ends a deletion that does not fit on disk. A lease remains, and its TTL is restarted, so that its
 * expiration is attempted again later without delaying that of other leases. A command that knows
 * the disk to be full keeps the deadline, because the leader repeats it once there is space. It
 * still writes the lease, so that the leader receives a report of it. */
static enum nk_err reject_deletion(struct keyspace_plan *plan)
{
    struct keyspace_deletion *deletion = &plan->view.meta.deletion;
    if (deletion->lease != 0) {
        struct keyspace_lease lease;
        enum nk_err err = keyspace_get_lease(&plan->view, deletion->lease, &lease);
        if (err != NK_OK) {
            return err == NK_NOT_FOUND ? NK_CORRUPT : err;
        }
        if (plan->is_full) {
            keyspace_plan_lease_record(plan, lease, false);
        } else {
            keyspace_plan_lease(plan, lease.id, lease.ttl_s, false);
        }
    }
    plan->read_keys += deletion->key_count;
    enter_phase(plan, KEYSPACE_REJECTED);
    return NK_OK;
}

/* Performs one step. A deletion that has been measured remains in that phase until the leader
 * admits it, unless any transaction could perform it. Such deletions are the way to free a full
 * disk, so only the limit in the command applies to them. */
static enum nk_err advance_deletion(struct keyspace_plan *plan, struct deletion_bounds *bounds,
                                    bool is_admitted)
{
    struct keyspace_deletion *deletion = &plan->view.meta.deletion;
    enum nk_err err = deletion->phase == KEYSPACE_MEASURING ? visit_keys(plan, bounds) : NK_OK;
    if ((err == NK_OK || err == NK_NOT_FOUND) && deletion->phase != KEYSPACE_DELETING &&
        keyspace_exceeds_deletion_limit(plan, deletion->bytes)) {
        return reject_deletion(plan);
    }
    if (err == NK_NOT_FOUND && deletion->key_count > 0) {
        enter_phase(plan, KEYSPACE_MEASURED);
        set_bound(&bounds->next, nk_buf_bytes(&bounds->start));
        err = NK_OK;
    }
    bool is_small = deletion->key_count <= NK_KEYSPACE_READ_KEYS_MAX &&
                    deletion->bytes <=
                        deletion->key_count * KV_DELETED_KEY_BYTES + 3 * NK_KEYSPACE_READ_BYTES_MAX;
    if (deletion->phase == KEYSPACE_MEASURED && (is_admitted || is_small)) {
        enter_phase(plan, KEYSPACE_DELETING);
    }
    if (deletion->phase == KEYSPACE_DELETING) {
        err = visit_keys(plan, bounds);
    }
    if (err == NK_NOT_FOUND) {
        end_deletion(plan);
        return NK_OK;
    }
    return err;
}

enum nk_err keyspace_plan_deletion(struct keyspace_plan *plan, int64_t lease, struct nk_bytes key,
                                   struct nk_bytes range_end)
{
    struct keyspace_meta *meta = &plan->view.meta;
    NK_ASSERT(plan->step_keys > 0);
    NK_ASSERT(plan->event_count == 0);
    NK_ASSERT((lease == 0) == (range_end.size > 0));
    enter_phase(plan, KEYSPACE_MEASURING);
    meta->deletion.position.revision = meta->revision + 1;
    meta->deletion.lease = lease;
    struct deletion_bounds bounds = {0};
    set_bound(&bounds.next, key);
    set_bound(&bounds.end, range_end);
    enum nk_err err = advance_deletion(plan, &bounds, false);
    if (err == NK_OK && keyspace_is_deleting(meta)) {
        write_bounds(plan, &bounds, true);
        plan->outcome.progress = KV_KEYSPACE_DELETION_STARTED;
    }
    free_bounds(&bounds);
    return err;
}

enum nk_err keyspace_report_rejected_deletion(struct keyspace_plan *plan, enum nk_err err)
{
    return err == NK_OK && plan->outcome.deletion.phase == KEYSPACE_REJECTED
               ? keyspace_reject(plan, KEYSPACE_ERROR(NO_SPACE))
               : err;
}

enum nk_err keyspace_plan_deletion_step(struct keyspace_plan *plan,
                                        const Norikv__Internal__V1__KeyspaceDeletionStep *step)
{
    struct keyspace_meta *meta = &plan->view.meta;
    if (!keyspace_is_deleting(meta)) {
        return NK_OK;
    }
    struct kv_key name;
    keyspace_table_key(&name, meta->id, KEYSPACE_DELETION);
    struct deletion_bounds bounds = {0};
    enum nk_err err = read_bounds(&plan->view, &name, &bounds);
    err = err == NK_OK ? advance_deletion(plan, &bounds, step->is_admitted) : err;
    if (err == NK_OK && meta->deletion.phase == KEYSPACE_MEASURED &&
        meta->deletion.bytes > step->space_bytes) {
        err = reject_deletion(plan);
    }
    if (err == NK_OK && keyspace_is_deleting(meta)) {
        write_bounds(plan, &bounds, false);
    } else if (err == NK_OK) {
        keyspace_plan_remove(plan, &name, 0);
        plan->outcome.progress = KV_KEYSPACE_DELETION_ENDED;
    }
    free_bounds(&bounds);
    return err;
}

/* ---- Responses ---- */

bool kv_complete_deletion_response(const struct keyspace_outcome *outcome,
                                   response_message *response)
{
    NK_ASSERT(outcome->progress == KV_KEYSPACE_DELETION_ENDED);
    const struct keyspace_deletion *deletion = &outcome->deletion;
    if (deletion->position.revision != response->revision + 1 ||
        outcome->meta.revision > deletion->position.revision) {
        return false;
    }
    response->revision = outcome->meta.revision;
    response->bytes = outcome->meta.bytes;
    if (deletion->phase == KEYSPACE_REJECTED) {
        response->error = KEYSPACE_ERROR(NO_SPACE);
        response->n_results = 0;
    } else if (response->n_results > 0) {
        result_message *result = response->results[response->n_results - 1];
        result->deleted = deletion->position.event;
        result->revision = outcome->meta.revision;
    }
    return true;
}
