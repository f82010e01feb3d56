/* Grants, renews and revokes leases. The leader decides when a lease has expired, and renews leases
 * in its memory. The stored deadline is therefore only a lower bound, which protects a lease from
 * an expiration that was meant for an earlier lease with the same ID. */

#include "commands.h"

/* An expiration does not start on another lease once it has deleted this many short keys. */
#define EXPIRED_KEYS_SOFT ((size_t)1024)

/* The total size of the keys that a command without steps may revoke. The keys of version 0.11.0
 * cannot reach it, so the replicas of both versions have the same outcome. */
#define REVOKED_KEY_BYTES_MAX                                                                      \
    ((NK_KEYSPACE_READ_KEYS_MAX + EXPIRED_KEYS_SOFT) * NK_KEYSPACE_KEY_BYTES_MAX_0_11)

enum nk_err keyspace_require_lease(struct keyspace_plan *plan, int64_t id,
                                   struct keyspace_lease *out_lease)
{
    enum nk_err err = keyspace_get_lease(&plan->view, id, out_lease);
    return err == NK_NOT_FOUND || (err == NK_OK && out_lease->ttl_s == 0)
               ? keyspace_reject(plan, KEYSPACE_ERROR(LEASE_NOT_FOUND))
               : err;
}

enum nk_err keyspace_plan_grant(struct keyspace_plan *plan, int64_t id, int64_t ttl_s)
{
    NK_ASSERT(id != 0);
    NK_ASSERT(ttl_s > 0);
    if (plan->is_full) {
        return keyspace_reject(plan, KEYSPACE_ERROR(NO_SPACE));
    }
    enum nk_err err = keyspace_get_lease(&plan->view, id, &(struct keyspace_lease){0});
    if (err != NK_NOT_FOUND) {
        return err == NK_OK ? keyspace_reject(plan, KEYSPACE_ERROR(LEASE_EXISTS)) : err;
    }
    if (plan->view.meta.lease_count >= NK_KEYSPACE_LEASES_MAX) {
        return keyspace_reject(plan, KEYSPACE_ERROR(TOO_MANY_LEASES));
    }
    keyspace_plan_lease(plan, id, ttl_s, true);
    return NK_OK;
}

enum nk_err keyspace_plan_renewal(struct keyspace_plan *plan, int64_t id)
{
    struct keyspace_lease lease;
    enum nk_err err = keyspace_require_lease(plan, id, &lease);
    if (err == NK_OK) {
        keyspace_plan_lease(plan, id, lease.ttl_s, false);
    }
    return err;
}

/* Revokes a lease like version 0.11.0. If it has too many keys for one revision, the lease remains
 * with a deadline of 0, so that the gateway or the leader continues the revocation. */
static enum nk_err revoke_lease_without_steps(struct keyspace_plan *plan, int64_t id)
{
    NK_ASSERT(plan->event_count == 0);
    struct keyspace_cursor cursor;
    keyspace_open_attachments(&cursor, &plan->view, id, (struct nk_bytes){0});
    struct nk_bytes key;
    enum nk_err err;
    while ((err = keyspace_next_key(&cursor, &key)) == NK_OK &&
           plan->event_count < NK_KEYSPACE_READ_KEYS_MAX &&
           plan->read_bytes < REVOKED_KEY_BYTES_MAX) {
        plan->read_bytes += key.size;
        struct keyspace_head head;
        err = keyspace_get_head(&plan->view, key, &head);
        if (err != NK_OK || head.lease != id || head.version == 0) {
            err = err == NK_OK ? NK_CORRUPT : err;
            break;
        }
        keyspace_plan_delete(plan, key, &head);
    }
    if (err == NK_OK) {
        keyspace_plan_lease(plan, id, 0, false);
    } else if (err == NK_NOT_FOUND) {
        keyspace_plan_remove_lease(plan, id);
    }
    plan->read_keys += plan->event_count;
    keyspace_plan_end_revision(plan);
    return keyspace_cursor_finish(&cursor, err);
}

static enum nk_err revoke_lease(struct keyspace_plan *plan, int64_t id)
{
    return plan->step_keys > 0
               ? keyspace_plan_deletion(plan, id, (struct nk_bytes){0}, (struct nk_bytes){0})
               : revoke_lease_without_steps(plan, id);
}

enum nk_err keyspace_plan_revocation(struct keyspace_plan *plan, int64_t id)
{
    enum nk_err err = keyspace_get_lease(&plan->view, id, &(struct keyspace_lease){0});
    if (err == NK_NOT_FOUND) {
        return keyspace_reject(plan, KEYSPACE_ERROR(LEASE_NOT_FOUND));
    }
    return err == NK_OK ? keyspace_report_rejected_deletion(plan, revoke_lease(plan, id)) : err;
}

enum nk_err keyspace_plan_expiration(struct keyspace_plan *plan, const int64_t *ids, size_t count)
{
    for (size_t i = 0;
         i < count && plan->read_keys < EXPIRED_KEYS_SOFT &&
         plan->read_bytes < REVOKED_KEY_BYTES_MAX && !keyspace_is_deleting(&plan->view.meta);
         i++) {
        /* Each lease is checked again, because it may have been written or revoked since the leader
         * found it. */
        struct keyspace_lease lease;
        enum nk_err err = keyspace_get_lease(&plan->view, ids[i], &lease);
        if (err == NK_OK && lease.deadline_ms <= plan->time.log_ms) {
            err = revoke_lease(plan, ids[i]);
        }
        if (err != NK_OK && err != NK_NOT_FOUND) {
            return err;
        }
    }
    return NK_OK;
}

/* ---- Reports ---- */

static struct kv_lease_report describe_keyspace(struct nk_bytes name,
                                                const struct keyspace_meta *meta)
{
    struct kv_lease_report report = {.name_size = name.size,
                                     .keyspace_id = meta->id,
                                     .instance = meta->instance,
                                     .revision = meta->revision,
                                     .compacted_revision = meta->compacted,
                                     .bytes = meta->bytes,
                                     .deletion_phase = meta->deletion.phase,
                                     .revoked_lease = meta->deletion.lease,
                                     .inlining = meta->inlining};
    NK_ASSERT(name.size <= sizeof report.name);
    memcpy(report.name, name.data, name.size);
    return report;
}

static void describe_lease(struct kv_lease_report *report, const struct keyspace_lease *lease,
                           uint64_t index)
{
    report->id = lease->id;
    report->lease_state = lease->ttl_s > 0 ? KV_LEASE_ACTIVE : KV_LEASE_REVOKING;
    report->ttl_s = lease->ttl_s;
    report->deadline_ms = lease->deadline_ms;
    report->index = index;
}

void keyspace_report_leases(const struct kv *kv, struct lsm_sequence version,
                            const struct keyspace_outcome *outcome, struct nk_bytes batch)
{
    if (kv->observer.keyspace_changed == NULL) {
        return;
    }
    const write_message *request = outcome->request;
    struct kv_lease_report report =
        describe_keyspace(nk_bytes_of_binary(request->keyspace), &outcome->meta);
    report.is_replaced = outcome->is_replaced;
    kv->observer.keyspace_changed(kv->observer.ctx, &report);
    if (request->command_case == KEYSPACE_COMMAND(TXN)) {
        return;
    }
    bool is_limited_to_locks =
        request->command_case == KEYSPACE_COMMAND(EXPIRE_LEASES) && request->disk_full;
    struct kv_key table;
    keyspace_table_key(&table, outcome->meta.id, KEYSPACE_LEASES);
    for (struct nk_reader reader = nk_reader_of(batch); nk_reader_remaining(&reader) > 0;) {
        struct lsm_record record = keyspace_batch_next(&reader);
        if (record.key.size != table.size + 8 ||
            memcmp(record.key.data, table.bytes, table.size) != 0) {
            continue;
        }
        struct nk_bytes suffix = nk_bytes_of(record.key.data + table.size, 8);
        struct keyspace_lease lease = {.id = (int64_t)kv_get_ordered_u64(suffix.data)};
        enum nk_err err =
            record.tombstone ? NK_OK : keyspace_lease_decode(suffix, record.value, &lease);
        NK_ASSERT(err == NK_OK);
        describe_lease(&report, &lease, version.index);
        if (record.tombstone) {
            report.lease_state = KV_LEASE_REVOKED;
        } else if (is_limited_to_locks && lease.ttl_s > 0) {
            report.lease_state = KV_LEASE_DEFERRED;
            report.ttl_s = 0;
        }
        kv->observer.keyspace_changed(kv->observer.ctx, &report);
    }
}

static enum nk_err report_keyspace(struct keyspace_view *view, struct nk_bytes name,
                                   kv_lease_function *function, void *ctx)
{
    struct kv_lease_report report = describe_keyspace(name, &view->meta);
    function(ctx, &report);
    struct keyspace_cursor cursor;
    keyspace_open_table(&cursor, view, KEYSPACE_LEASES);
    struct keyspace_lease lease;
    enum nk_err err = NK_OK;
    for (uint64_t i = 0;
         i < view->meta.lease_count && (err = keyspace_next_lease(&cursor, &lease)) == NK_OK; i++) {
        describe_lease(&report, &lease, cursor.entry.sequence.index);
        function(ctx, &report);
    }
    return keyspace_cursor_finish(&cursor, err);
}

enum nk_err kv_reader_report_leases(const struct kv_reader *reader, kv_lease_function *function,
                                    void *ctx)
{
    struct keyspace_view view = {.reader = reader, .reach = LSM_DISK};
    struct keyspace_cursor names;
    keyspace_open_space(&names, &view, KV_SPACE_KEYSPACE_NAME);
    struct nk_bytes name;
    enum nk_err err = NK_OK;
    while (err == NK_OK && (err = keyspace_select_next(&names, &name)) == NK_OK) {
        err = report_keyspace(&view, name, function, ctx);
    }
    err = keyspace_cursor_finish(&names, err);
    keyspace_view_deinit(&view);
    return err;
}
