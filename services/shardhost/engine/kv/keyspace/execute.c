/* A command is applied in two steps: it is planned, and then the plan's batch is written. The first
 * attempt to plan runs on the event loop. If it would block or take too long, a worker computes the
 * same plan while the shard applies nothing else. */

#include "execute.h"

#include "common/base/hash.h"
#include "common/base/injected_bug.h"

#include "commands.h"

/* The floor follows the wall clock at this rate. It then has 14 digits, which JavaScript and Lua
 * print exactly. */
#define FLOOR_REVISIONS_PER_MS 10

/* The step of the floor if the revisions are ahead of the wall clock. */
#define FLOOR_STEP             ((int64_t)1000000000)

/* ---- Planning ---- */

static enum nk_err plan_command(struct keyspace_plan *plan, const write_message *request)
{
    switch (request->command_case) {
    case KEYSPACE_COMMAND(TXN):
        return keyspace_plan_txn(plan, request->txn);
    case KEYSPACE_COMMAND(COMPACT):
        return keyspace_plan_compaction(plan, request->compact);
    case KEYSPACE_COMMAND(COLLECT):
        return keyspace_plan_collection(plan);
    case KEYSPACE_COMMAND(GRANT_LEASE):
        return keyspace_plan_grant(plan, request->grant_lease->id, request->grant_lease->ttl);
    case KEYSPACE_COMMAND(RENEW_LEASE):
        return keyspace_plan_renewal(plan, request->renew_lease);
    case KEYSPACE_COMMAND(REVOKE_LEASE):
        return keyspace_plan_revocation(plan, request->revoke_lease);
    case KEYSPACE_COMMAND(EXPIRE_LEASES):
        return keyspace_plan_expiration(plan, request->expire_leases->ids,
                                        request->expire_leases->n_ids);
    default:
        NK_ASSERT(request->command_case == KEYSPACE_COMMAND(CHUNK));
        return keyspace_plan_import(plan, request->chunk);
    }
}

static void write_meta(struct keyspace_plan *plan, struct nk_bytes name, bool is_new)
{
    const struct keyspace_meta *meta = &plan->view.meta;
    struct kv_keyspaces *shard = &plan->outcome.shard;
    struct kv_key key;
    kv_key_make(&key, KV_SPACE_KEYSPACE_NAME, name);
    keyspace_meta_encode(meta, &plan->record);
    keyspace_plan_write(plan, &key, is_new);
    shard->last_id += is_new;
    if (meta->revision > shard->highest_revision) {
        shard->highest_revision = meta->revision;
    }
}

/* Appends the finished plan to `out`, as its outcome, its results and its batch. */
static enum nk_err plan_request(const struct kv_reader *reader, enum lsm_reach reach,
                                const write_message *request, uint64_t now_ms, struct nk_buf *out)
{
    struct nk_bytes name = nk_bytes_of_binary(request->keyspace);
    struct keyspace_plan plan;
    enum nk_err err = keyspace_plan_init(&plan, reader, reach, name, now_ms);
    const struct keyspace_meta before = plan.view.meta;
    if (err == NK_OK) {
        plan.view.meta.id = before.id != 0 ? before.id : reader->keyspaces.last_id + 1;
        plan.is_full = request->disk_full ||
                       (request->quota_bytes != 0 && before.bytes > request->quota_bytes);
        err = plan_command(&plan, request);
    }
    if (err == NK_OK) {
        if (plan.batch.size > 0 || plan.changes_meta) {
            write_meta(&plan, name, before.id == 0);
        }
        plan.outcome.meta = plan.view.meta;
        plan.outcome.result_count = plan.results.size / sizeof(struct keyspace_result);
        nk_buf_reserve(out, sizeof plan.outcome + plan.results.size + plan.batch.size);
        nk_buf_append(out, nk_bytes_of(&plan.outcome, sizeof plan.outcome));
        nk_buf_append(out, nk_buf_bytes(&plan.results));
        nk_buf_append(out, nk_buf_bytes(&plan.batch));
    } else if (err == NK_CONFLICT) {
        const struct keyspace_outcome rejected = {
            .error = plan.outcome.error, .shard = reader->keyspaces, .meta = before};
        nk_buf_append(out, nk_bytes_of(&rejected, sizeof rejected));
        err = NK_OK;
    }
    keyspace_plan_deinit(&plan);
    return err;
}

/* Leaves the plan in kv->provided, or defers the request together with the command's log time. */
static enum nk_err plan_or_defer(struct kv *kv, const write_message *request,
                                 struct nk_bytes packed)
{
    struct kv_reader reader;
    kv_reader_acquire(kv, &reader);
    enum nk_err err = plan_request(&reader, kv->missing != NULL ? LSM_MEMORY : LSM_DISK, request,
                                   kv->time.log_ms, &kv->provided);
    kv_reader_release(&reader);
    if (err == NK_WOULD_BLOCK) {
        nk_put_u16(nk_buf_extend(kv->missing, 2), KV_DEFERRED_PLAN);
        nk_put_u64(nk_buf_extend(kv->missing, 8), kv->time.log_ms);
        nk_buf_append(kv->missing, packed);
    }
    return err;
}

enum nk_err keyspace_plan_deferred(const struct kv_reader *reader, struct nk_bytes deferred,
                                   struct nk_buf *out_plan)
{
    struct nk_reader input = nk_reader_of(deferred);
    uint64_t now_ms = nk_read_u64(&input);
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 0);
    const write_message *request =
        keyspace_request_decode(nk_read_bytes(&input, nk_reader_remaining(&input)), &arena);
    NK_ASSERT(request != NULL);
    enum nk_err err = plan_request(reader, LSM_DISK, request, now_ms, out_plan);
    nk_arena_deinit(&arena);
    return err;
}

/* ---- Applying ---- */

enum nk_err keyspace_execute(struct kv *kv, struct lsm_sequence version,
                             const write_message *request, struct nk_bytes packed,
                             struct kv_result *result)
{
    enum nk_err err = kv->provided.size > 0 ? NK_OK : plan_or_defer(kv, request, packed);
    if (err != NK_OK) {
        return err;
    }

    /* The commit frees kv->provided, but the response still needs the outcome and the results. */
    size_t result_count = ((const struct keyspace_outcome *)kv->provided.data)->result_count;
    size_t size = sizeof(struct keyspace_outcome) + result_count * sizeof(struct keyspace_result);
    nk_buf_clear(&kv->scratch);
    nk_buf_append(&kv->scratch, nk_bytes_of(kv->provided.data, size));
    struct keyspace_outcome *outcome = (struct keyspace_outcome *)kv->scratch.data;
    struct nk_bytes batch = nk_bytes_of(kv->provided.data + size, kv->provided.size - size);
    outcome->request = request;
    outcome->hash = nk_xxh64(batch, (uint64_t)outcome->error);

    keyspace_batch_apply(kv, version, batch);
    kv->keyspaces = outcome->shard;
    if (outcome->raises_revision) {
        kv->keyspace_change_index = version.index;
    }
    if (outcome->lease.id != 0) {
        kv->lease_deadline_ms = nk_min_u64(kv->lease_deadline_ms, outcome->lease.deadline_ms);
        kv->expire_max_ms = nk_max_u64(kv->expire_max_ms, outcome->lease.deadline_ms);
    }
    result->keyspace = outcome;
    result->rewritten_bytes = batch.size;
    return NK_OK;
}

uint64_t keyspace_outcome_hash(const struct keyspace_outcome *outcome)
{
    return outcome->hash;
}

/* The clock takes precedence even if it is only slightly ahead, because it is the only evidence
 * that survives the loss of the shard. If every step moved the floor beyond the clock, two restores
 * of the same backup would arrive at the same floor. */
void keyspace_raise_floor(struct kv *kv, struct lsm_sequence version, uint64_t wall_ms)
{
    if (NK_BUG_INJECTED(revision_reused)) {
        return;
    }
    struct kv_keyspaces *shard = &kv->keyspaces;
    uint64_t wall_ms_max = KEYSPACE_REVISION_MAX / 2 / FLOOR_REVISIONS_PER_MS;
    int64_t by_clock = (int64_t)nk_min_u64(wall_ms, wall_ms_max) * FLOOR_REVISIONS_PER_MS;
    shard->floor =
        by_clock > shard->highest_revision + 1 ? by_clock : shard->highest_revision + FLOOR_STEP;
    shard->highest_revision = shard->floor;
    kv->keyspace_change_index = version.index;
}

bool kv_has_keyspaces(const struct kv *kv)
{
    return kv->keyspaces.last_id != 0;
}

uint64_t kv_keyspace_change_index(const struct kv *kv)
{
    return kv->keyspace_change_index;
}

uint64_t kv_take_lease_deadline_ms(struct kv *kv)
{
    uint64_t deadline_ms = kv->lease_deadline_ms;
    kv->lease_deadline_ms = UINT64_MAX;
    return deadline_ms;
}
