/* Imports the chunks of a backup or of a snapshot of etcd. A chunk includes the leases of its
 * keys, so the invariants hold no matter which chunks arrive, in which order, and how often.
 *
 * A shard that is closed for a restore writes the chunks directly to the keyspace. An open shard
 * writes them to a *copy* under a new ID, and then switches the name to that ID. */

#include "commands.h"

#include "common/base/injected_bug.h"
#include "common/base/keyspace_instance.h"

/* Returns NK_NOT_FOUND if neither the tree nor the plan has the record, which the caller may then
 * write. */
static enum nk_err claim_record(struct keyspace_plan *plan, const struct kv_key *name)
{
    return nk_map_put(&plan->written, kv_key_bytes(name), plan) != NULL
               ? NK_OK
               : keyspace_get(&plan->view, name);
}

static enum nk_err import_lease(struct keyspace_plan *plan, int64_t id, int64_t ttl_s)
{
    struct kv_key name;
    keyspace_lease_key(&name, plan->view.meta.id, id);
    enum nk_err err = claim_record(plan, &name);
    if (err == NK_NOT_FOUND) {
        keyspace_plan_lease(plan, id, ttl_s, true);
        return NK_OK;
    }
    return err;
}

static enum nk_err import_key(struct keyspace_plan *plan, const Mvccpb__KeyValue *kv,
                              uint32_t event)
{
    NK_ASSERT(kv->version > 0);
    NK_ASSERT(kv->mod_revision <= plan->view.meta.revision);
    const struct keyspace_head head = {
        .position = {kv->mod_revision, event},
        .create_revision = kv->create_revision,
        .version = kv->version,
        .lease = kv->lease,
        .value_size = (uint32_t)kv->value.len,
    };
    struct kv_key name;
    keyspace_head_key(&name, plan->view.meta.id, nk_bytes_of_binary(kv->key));
    enum nk_err err = claim_record(plan, &name);
    if (err == NK_NOT_FOUND) {
        keyspace_event_key(&name, plan->view.meta.id, head.position);
        err = claim_record(plan, &name);
    }
    if (err == NK_NOT_FOUND) {
        keyspace_plan_event(plan, nk_bytes_of_binary(kv->key), &(struct keyspace_head){0}, &head,
                            nk_bytes_of_binary(kv->value));
        return NK_OK;
    }
    return err;
}

/* Adds a chunk to the keyspace or copy in view.meta. */
static enum nk_err import_chunk(struct keyspace_plan *plan, const chunk_message *chunk)
{
    NK_ASSERT(chunk->n_event == chunk->n_kvs);
    NK_ASSERT(chunk->n_lease_ttl_s == chunk->n_lease_id);
    if (chunk->revision >= plan->view.meta.revision) {
        keyspace_restart_history(&plan->view.meta, chunk->revision);
    }
    enum nk_err err = NK_OK;
    for (size_t i = 0; i < chunk->n_lease_id && err == NK_OK; i++) {
        err = import_lease(plan, chunk->lease_id[i], chunk->lease_ttl_s[i]);
    }
    for (size_t i = 0; i < chunk->n_kvs && err == NK_OK; i++) {
        err = import_key(plan, chunk->kvs[i], chunk->event[i]);
    }
    return err;
}

enum nk_err keyspace_plan_restore(struct keyspace_plan *plan, const chunk_message *chunk,
                                  uint64_t instance)
{
    struct kv_keyspaces *shard = &plan->outcome.shard;
    struct keyspace_meta *meta = &plan->view.meta;
    if (chunk->revision > shard->highest_revision) {
        shard->highest_revision = chunk->revision;
    }

    /* A keyspace that predates the restore is skipped, because its revisions may denote other
     * events than those of the backup. */
    if (meta->id <= shard->closed_id) {
        return NK_OK;
    }

    /* A name alone gets no ID, and must not displace a keyspace that has been created since. */
    if (chunk->is_name_only) {
        if (!plan->view.has_record) {
            meta->id = 0;
            keyspace_plan_bind(plan, instance);
        }
        return NK_OK;
    }
    keyspace_restart_history(meta, meta->revision);
    keyspace_plan_bind(plan, instance);
    return import_chunk(plan, chunk);
}

/* ---- Copies ---- */

static void start_copy(struct keyspace_plan *plan, const struct keyspace_meta *previous,
                       uint64_t copy_id)
{
    keyspace_plan_discard(plan, previous->id);
    struct keyspace_meta copy = {
        .id = plan->outcome.shard.last_id + 1, .copy_id = copy_id, .copied_ms = plan->time.log_ms};
    keyspace_restart_history(&copy, 1);
    keyspace_plan_meta(plan, KV_SPACE_KEYSPACE_COPY, &copy, previous->id == 0);
}

static enum nk_err extend_copy(struct keyspace_plan *plan, const struct keyspace_meta *copy,
                               const chunk_message *chunk)
{
    const struct keyspace_meta original = plan->view.meta;
    plan->view.meta = *copy;
    plan->view.meta.copied_ms = plan->time.log_ms;
    enum nk_err err = import_chunk(plan, chunk);
    keyspace_plan_meta(plan, KV_SPACE_KEYSPACE_COPY, &plan->view.meta, false);
    plan->view.meta = original;
    NK_ASSERT(!plan->changes_meta);
    return err;
}

static void remove_copy(struct keyspace_plan *plan)
{
    struct kv_key key;
    kv_key_make(&key, KV_SPACE_KEYSPACE_COPY, plan->name);
    keyspace_plan_remove(plan, &key, 0);
}

enum nk_err keyspace_plan_discard_copy(struct keyspace_plan *plan)
{
    struct keyspace_meta copy;
    enum nk_err err = keyspace_get_meta(&plan->view, KV_SPACE_KEYSPACE_COPY, plan->name, &copy);
    if (err == NK_OK) {
        keyspace_plan_discard(plan, copy.id);
        remove_copy(plan);
    }
    return err == NK_NOT_FOUND ? NK_OK : err;
}

/* Replaces the keyspace with its copy, at an unused revision. Clients may have seen the revisions
 * of the replaced keyspace, and also later revisions of the source than the copy has. */
static void publish_copy(struct keyspace_plan *plan, const struct keyspace_meta *copy)
{
    struct keyspace_meta *meta = &plan->view.meta;
    keyspace_plan_discard(plan, meta->id);
    remove_copy(plan);
    int64_t known = meta->revision > copy->revision ? meta->revision : copy->revision;
    *meta = *copy;
    meta->copied_ms = plan->time.log_ms;
    if (!NK_BUG_INJECTED(revision_reused)) {
        keyspace_restart_history(meta, keyspace_unused_revision(known, plan->time.wall_ms));
    }
    plan->changes_meta = true;
    plan->outcome.raises_revision = true;
    plan->outcome.is_replaced = true;
}

enum nk_err keyspace_plan_copy(struct keyspace_plan *plan, const write_message *request)
{
    NK_ASSERT(request->copy_id != 0);

    /* The commands of a copy that has been published are ignored, because they are repetitions. */
    if (plan->view.meta.copy_id == request->copy_id) {
        return NK_OK;
    }
    struct keyspace_meta copy = {0};
    enum nk_err err = keyspace_get_meta(&plan->view, KV_SPACE_KEYSPACE_COPY, plan->name, &copy);
    if (err != NK_OK && err != NK_NOT_FOUND) {
        return err;
    }
    bool is_current = copy.copy_id == request->copy_id;
    switch (request->command_case) {
    case KEYSPACE_COMMAND(START_COPY):
        if (plan->view.meta.id != 0 && !request->start_copy->replace) {
            return keyspace_reject(plan, KEYSPACE_ERROR(EXISTS));
        }
        if (!is_current) {
            start_copy(plan, &copy, request->copy_id);
        }
        return NK_OK;
    case KEYSPACE_COMMAND(CHUNK):
        return is_current ? extend_copy(plan, &copy, request->chunk)
                          : keyspace_reject(plan, KEYSPACE_ERROR(COPY_LOST));
    case KEYSPACE_COMMAND(FINISH_COPY):
        if (!is_current || copy.key_count != request->finish_copy->key_count) {
            return keyspace_reject(plan, KEYSPACE_ERROR(COPY_LOST));
        }
        if (plan->view.meta.id != 0 && !request->finish_copy->replace) {
            return keyspace_reject(plan, KEYSPACE_ERROR(EXISTS));
        }
        publish_copy(plan, &copy);
        keyspace_plan_bind(plan, request->new_instance);
        return NK_OK;
    default:
        NK_ASSERT(request->command_case == KEYSPACE_COMMAND(DISCARD_COPY));
        return is_current ? keyspace_plan_discard_copy(plan) : NK_OK;
    }
}
