/* Imports the chunks that export.c has read from a backup. A chunk includes the leases of its keys,
 * so the invariants hold no matter which chunks arrive, in which order, and how often. */

#include "commands.h"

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

enum nk_err keyspace_plan_import(struct keyspace_plan *plan, const chunk_message *chunk)
{
    struct kv_keyspaces *shard = &plan->outcome.shard;
    struct keyspace_meta *meta = &plan->view.meta;
    if (chunk->revision > shard->highest_revision) {
        shard->highest_revision = chunk->revision;
    }

    /* The revisions of an existing keyspace may denote other events than those of the backup. */
    if (meta->id <= shard->closed_id) {
        return NK_OK;
    }
    if (chunk->revision > meta->revision) {
        meta->revision = chunk->revision;
    }
    meta->compacted = meta->revision;
    meta->collecting = meta->revision;
    meta->collected = meta->revision;
    plan->changes_meta = true;
    enum nk_err err = NK_OK;
    for (size_t i = 0; i < chunk->n_lease_id && err == NK_OK; i++) {
        err = import_lease(plan, chunk->lease_id[i], chunk->lease_ttl_s[i]);
    }
    for (size_t i = 0; i < chunk->n_kvs && err == NK_OK; i++) {
        err = import_key(plan, chunk->kvs[i], chunk->event[i]);
    }
    return err;
}
