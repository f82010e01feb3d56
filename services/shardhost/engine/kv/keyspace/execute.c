/* A command is applied in two steps: it is planned, and then the plan's batch is written. The first
 * attempt to plan runs on the event loop. If it would block or take too long, a worker computes the
 * same plan while the shard applies nothing else. */

#include "execute.h"

#include "common/base/hash.h"
#include "common/base/injected_bug.h"

#include "commands.h"
#include "counts.h"

/* ---- Planning ---- */

/* The head of a deleted key remains until its deletion has been compacted. */
static enum nk_err check_fence(struct keyspace_plan *plan,
                               const Norikv__Internal__V1__KeyspaceFence *fence)
{
    struct keyspace_head head;
    enum nk_err err = keyspace_get_head(&plan->view, nk_bytes_of_binary(fence->key), &head);
    if (err == NK_OK &&
        (head.position.revision > fence->revision || plan->view.meta.compacted > fence->revision)) {
        return keyspace_reject(plan, KEYSPACE_ERROR(FENCED));
    }
    return err;
}

static enum nk_err plan_update(struct keyspace_plan *plan, const write_message *request)
{
    switch (request->command_case) {
    case KEYSPACE_COMMAND(TXN): {
        enum nk_err err = request->fence != NULL ? check_fence(plan, request->fence) : NK_OK;
        return err == NK_OK ? keyspace_plan_txn(plan, request->txn) : err;
    }
    case KEYSPACE_COMMAND(COMPACT):
        return keyspace_plan_compaction(plan, request->compact);
    case KEYSPACE_COMMAND(COLLECT):
        return keyspace_plan_collection(plan, request->disk_full);
    case KEYSPACE_COMMAND(GRANT_LEASE):
        return keyspace_plan_grant(plan, request->grant_lease->id, request->grant_lease->ttl);
    case KEYSPACE_COMMAND(RENEW_LEASE):
        return keyspace_plan_renewal(plan, request->renew_lease);
    case KEYSPACE_COMMAND(REVOKE_LEASE):
        return keyspace_plan_revocation(plan, request->revoke_lease);
    case KEYSPACE_COMMAND(CONTINUE_DELETION):
        return keyspace_plan_deletion_step(plan, request->continue_deletion);
    case KEYSPACE_COMMAND(EXPIRE_LEASES):
        return keyspace_plan_expiration(plan, request->expire_leases->ids,
                                        request->expire_leases->n_ids);
    default:
        NK_ASSERT(request->command_case == KEYSPACE_COMMAND(CHUNK));
        return keyspace_plan_restore(plan, request->chunk, request->new_instance);
    }
}

/* Returns whether a command may be applied during a deletion. The others could change the keyspace.
 * A restore skips a keyspace that it has not created itself. */
static bool may_overtake_deletion(const write_message *request)
{
    return request->command_case == KEYSPACE_COMMAND(CONTINUE_DELETION) ||
           request->command_case == KEYSPACE_COMMAND(PURGE) ||
           request->command_case == KEYSPACE_COMMAND(CHUNK) ||
           request->command_case == KEYSPACE_COMMAND(DISCARD_COPY);
}

/* Returns whether a command applies to whichever instance the name has. */
static bool ignores_instance(const write_message *request)
{
    return request->copy_id != 0 || may_overtake_deletion(request) ||
           request->command_case == KEYSPACE_COMMAND(COLLECT) ||
           request->command_case == KEYSPACE_COMMAND(INLINE_VALUES) ||
           request->command_case == KEYSPACE_COMMAND(EXPIRE_LEASES);
}

static enum nk_err plan_command(struct keyspace_plan *plan, const write_message *request)
{
    struct keyspace_meta *meta = &plan->view.meta;
    if (request->instance != meta->instance && !ignores_instance(request)) {
        return keyspace_reject(plan, KEYSPACE_ERROR(OTHER_INSTANCE));
    }
    if (keyspace_is_deleting(meta) && !may_overtake_deletion(request)) {
        plan->outcome.progress = KV_KEYSPACE_POSTPONED;
        return NK_OK;
    }
    if (request->copy_id != 0) {
        return keyspace_plan_copy(plan, request);
    }
    if (request->command_case == KEYSPACE_COMMAND(DROP)) {
        /* A copy must not be published to a successor of the same name. */
        enum nk_err err = keyspace_plan_drop(plan, request->new_instance);
        return err == NK_OK && request->new_instance != 0 ? keyspace_plan_discard_copy(plan) : err;
    }
    if (request->command_case == KEYSPACE_COMMAND(BIND)) {
        if (meta->id != 0 && !request->bind) {
            return keyspace_reject(plan, KEYSPACE_ERROR(EXISTS));
        }
        keyspace_plan_bind(plan, request->new_instance);
        return NK_OK;
    }
    if (request->command_case == KEYSPACE_COMMAND(PURGE)) {
        return keyspace_plan_purge(plan, request->purge);
    }
    if (request->command_case == KEYSPACE_COMMAND(INLINE_VALUES)) {
        return keyspace_plan_inlining(plan, request->inline_values);
    }

    /* Any other command that changes something gives the keyspace an ID for its data. */
    meta->id = meta->id != 0 ? meta->id : plan->outcome.shard.last_id + 1;
    plan->is_full = request->disk_full || keyspace_exceeds_quota(meta, request->quota_bytes);
    plan->step_keys = request->step_keys;
    plan->deletion_bytes_max = request->deletion_bytes_max;
    enum nk_err err = plan_update(plan, request);
    plan->changes_meta |= plan->batch.size > 0;
    return err;
}

/* Asserts what every successful command guarantees. `before` is the state in which it started. */
static void assert_plan_is_complete(const struct keyspace_plan *plan, const write_message *request,
                                    const struct keyspace_meta *before)
{
    const struct keyspace_meta *after = &plan->view.meta;
    NK_ASSERT(plan->outcome.error == KEYSPACE_ERROR(NONE));
    NK_ASSERT(plan->event_count == 0);
    NK_ASSERT(after->revision >= before->revision);
    NK_ASSERT(after->compacted >= before->compacted);
    if (after->revision > before->revision || after->compacted > before->compacted) {
        NK_ASSERT(plan->changes_meta);
    }

    /* A restore resumes no poll, because its shard is closed. */
    if (request->command_case != KEYSPACE_COMMAND(CHUNK)) {
        NK_ASSERT(plan->outcome.raises_revision == (after->revision > before->revision));
    }
}

static uint64_t bytes_in_phase(const struct keyspace_meta *meta, enum keyspace_deletion_phase phase)
{
    return meta->deletion.phase == phase ? meta->deletion.bytes : 0;
}

static void count_deletions(struct kv_keyspaces *shard, const struct keyspace_meta *before,
                            const struct keyspace_meta *after)
{
    shard->deletion_count += (uint64_t)keyspace_is_deleting(after) - keyspace_is_deleting(before);
    shard->deletion_bytes +=
        bytes_in_phase(after, KEYSPACE_DELETING) - bytes_in_phase(before, KEYSPACE_DELETING);
    shard->measured_bytes +=
        bytes_in_phase(after, KEYSPACE_MEASURED) - bytes_in_phase(before, KEYSPACE_MEASURED);
}

/* Stores the finished plan in the empty buffer `out`, as its batch, its results and its outcome.
 * The batch comes first so that it is not copied, because it can have 30 MB. */
static enum nk_err plan_request(const struct kv_reader *reader, enum lsm_reach reach,
                                const write_message *request, struct kv_time time,
                                struct nk_buf *out)
{
    NK_ASSERT(out->size == 0);
    struct nk_bytes name = nk_bytes_of_binary(request->keyspace);
    struct keyspace_plan plan;
    keyspace_plan_init(&plan, reader, reach, name, time);
    enum nk_err err = keyspace_view_select(&plan.view, name);
    const struct keyspace_meta before = plan.view.meta;
    err = err == NK_OK ? plan_command(&plan, request) : err;
    if (err == NK_OK) {
        assert_plan_is_complete(&plan, request, &before);
        count_deletions(&plan.outcome.shard, &before, &plan.view.meta);
        if (plan.changes_meta) {
            keyspace_plan_meta(&plan, KV_SPACE_KEYSPACE_NAME, &plan.view.meta,
                               !plan.view.has_record);
        }
        plan.outcome.meta = plan.view.meta;
        plan.outcome.is_first_write = plan.changes_meta && before.id == 0 && plan.view.meta.id != 0;
        plan.outcome.added_key_count = (int64_t)(plan.view.meta.key_count - before.key_count);
        plan.outcome.work = plan.view.work;
        plan.outcome.result_count = plan.results.size / sizeof(struct keyspace_result);
        nk_buf_deinit(out);
        *out = plan.batch;
        plan.batch = (struct nk_buf){0};
        nk_buf_reserve(out, plan.results.size + sizeof plan.outcome);
        nk_buf_append(out, nk_buf_bytes(&plan.results));
        nk_buf_append(out, nk_bytes_of(&plan.outcome, sizeof plan.outcome));
    } else if (err == NK_CONFLICT) {
        NK_ASSERT(plan.outcome.error != KEYSPACE_ERROR(NONE));
        const struct keyspace_outcome rejected = {.error = plan.outcome.error,
                                                  .shard = reader->keyspaces,
                                                  .meta = before,
                                                  .work = plan.view.work};
        nk_buf_append(out, nk_bytes_of(&rejected, sizeof rejected));
        err = NK_OK;
    }
    keyspace_plan_deinit(&plan);
    return err;
}

/* Leaves the plan in kv->provided, or defers the request together with the command's time. */
static enum nk_err plan_or_defer(struct kv *kv, const write_message *request,
                                 struct nk_bytes packed)
{
    struct kv_reader reader;
    kv_reader_acquire(kv, &reader);
    enum nk_err err = plan_request(&reader, kv->missing != NULL ? LSM_MEMORY : LSM_DISK, request,
                                   kv->time, &kv->provided);
    kv_reader_release(&reader);
    if (err == NK_WOULD_BLOCK) {
        nk_put_u16(nk_buf_extend(kv->missing, 2), KV_DEFERRED_PLAN);
        nk_put_u64(nk_buf_extend(kv->missing, 8), kv->time.log_ms);
        nk_put_u64(nk_buf_extend(kv->missing, 8), kv->time.wall_ms);
        nk_buf_append(kv->missing, packed);
    }
    return err;
}

enum nk_err keyspace_plan_deferred(const struct kv_reader *reader, struct nk_bytes deferred,
                                   struct nk_buf *out_plan)
{
    struct nk_reader input = nk_reader_of(deferred);
    struct kv_time time = {.log_ms = nk_read_u64(&input)};
    time.wall_ms = nk_read_u64(&input);
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 0);
    const write_message *request =
        keyspace_request_decode(nk_read_bytes(&input, nk_reader_remaining(&input)), &arena);
    NK_ASSERT(request != NULL);
    enum nk_err err = plan_request(reader, LSM_DISK, request, time, out_plan);
    nk_arena_deinit(&arena);
    return err;
}

/* ---- Applying ---- */

static struct nk_bytes take_suffix(struct nk_bytes *bytes, size_t size)
{
    NK_ASSERT(size <= bytes->size);
    bytes->size -= size;
    return nk_bytes_of(bytes->data + bytes->size, size);
}

enum nk_err keyspace_execute(struct kv *kv, struct lsm_sequence version,
                             const write_message *request, struct nk_bytes packed,
                             struct kv_result *result)
{
    enum nk_err err = kv->provided.size > 0 ? NK_OK : plan_or_defer(kv, request, packed);
    if (err != NK_OK) {
        return err;
    }

    /* The outcome and the results are copied, because the response needs them after the commit has
     * freed kv->provided. */
    struct nk_bytes batch = nk_buf_bytes(&kv->provided);
    nk_buf_clear(&kv->scratch);
    nk_buf_append(&kv->scratch, take_suffix(&batch, sizeof(struct keyspace_outcome)));
    size_t result_count = ((const struct keyspace_outcome *)kv->scratch.data)->result_count;
    nk_buf_append(&kv->scratch, take_suffix(&batch, result_count * sizeof(struct keyspace_result)));
    struct keyspace_outcome *outcome = (struct keyspace_outcome *)kv->scratch.data;
    outcome->request = request;
    outcome->hash = nk_xxh64(batch, (uint64_t)outcome->error);

    /* The shard has applied nothing since the plan's snapshot, even if a worker has computed it. */
    NK_ASSERT(outcome->shard.floor == kv->keyspaces.floor);
    NK_ASSERT(outcome->shard.last_id >= kv->keyspaces.last_id);
    NK_ASSERT(outcome->shard.highest_revision >= kv->keyspaces.highest_revision);
    keyspace_batch_apply(kv, version, batch);
    kv->keyspaces = outcome->shard;
    kv->recent_keyspace_id = outcome->meta.id;
    if (outcome->raises_revision) {
        kv->keyspace_change_index = version.index;
        kv->changed_keyspaces |= kv_keyspace_bit(nk_bytes_of_binary(request->keyspace));
    }
    kv->has_compacted |= request->command_case == KEYSPACE_COMMAND(COMPACT) &&
                         outcome->error == KEYSPACE_ERROR(NONE);
    kv->has_discarded |= outcome->has_discarded;
    kv->has_first_write |= outcome->is_first_write;
    kv->added_keyspace_key_count += outcome->added_key_count;
    kv->expire_max_ms = nk_max_u64(kv->expire_max_ms, outcome->lease.deadline_ms);
    keyspace_report_leases(kv, version, outcome, batch);
    result->keyspace = outcome;
    result->keyspace_name = nk_bytes_of_binary(request->keyspace);
    result->keyspace_request = packed;
    result->keyspace_command = request->command_case;
    result->keyspace_instance = request->instance;
    result->keyspace_id = outcome->meta.id;
    result->keyspace_progress = outcome->progress;
    result->rewritten_bytes = batch.size;
    if (outcome->has_discarded) {
        keyspace_counts_forget(&kv->counts, result->keyspace_name);
    }
    return NK_OK;
}

uint64_t keyspace_outcome_hash(const struct keyspace_outcome *outcome)
{
    return outcome->hash;
}

void keyspace_raise_floor(struct kv *kv, struct lsm_sequence version, uint64_t wall_ms)
{
    if (NK_BUG_INJECTED(revision_reused)) {
        return;
    }
    struct kv_keyspaces *shard = &kv->keyspaces;
    shard->floor = keyspace_unused_revision(shard->highest_revision, wall_ms);
    shard->floor_ms = kv->time.log_ms;
    shard->highest_revision = shard->floor;
    kv->keyspace_change_index = version.index;
    kv->changed_keyspaces = UINT64_MAX;
}

void keyspace_raise_omitted_floor(struct kv *kv, struct lsm_sequence version, uint64_t wall_ms)
{
    if (version.term >= NK_RECOVERY_TERM_MARGIN && !kv_has_revisions(kv)) {
        keyspace_raise_floor(kv, version, wall_ms);
    }
}

enum nk_err keyspace_find_any(const struct kv_reader *reader)
{
    struct keyspace_view view = {.reader = reader, .reach = LSM_DISK};
    struct keyspace_cursor names;
    keyspace_open_space(&names, &view, KV_SPACE_KEYSPACE_NAME);
    enum nk_err err = keyspace_select_next(&names, &(struct nk_bytes){0});
    keyspace_cursor_close(&names);
    keyspace_view_deinit(&view);
    return err;
}

bool kv_has_keyspaces(const struct kv *kv)
{
    return kv->keyspaces.last_id != 0;
}

uint64_t kv_deletion_count(const struct kv *kv)
{
    return kv->keyspaces.deletion_count;
}

uint64_t kv_deletion_bytes(const struct kv *kv)
{
    return kv->keyspaces.deletion_bytes;
}

uint64_t kv_measured_bytes(const struct kv *kv)
{
    return kv->keyspaces.measured_bytes;
}

uint64_t kv_keyspace_change_index(const struct kv *kv)
{
    return kv->keyspace_change_index;
}

uint64_t kv_take_changed_keyspaces(struct kv *kv)
{
    uint64_t bits = kv->changed_keyspaces;
    kv->changed_keyspaces = 0;
    return bits;
}

bool kv_take_compaction(struct kv *kv)
{
    bool has_compacted = kv->has_compacted;
    kv->has_compacted = false;
    return has_compacted;
}

int64_t kv_added_keyspace_key_count(const struct kv *kv)
{
    return kv->added_keyspace_key_count;
}

bool kv_take_discard(struct kv *kv)
{
    bool has_discarded = kv->has_discarded;
    kv->has_discarded = false;
    return has_discarded;
}

bool kv_take_first_write(struct kv *kv)
{
    bool has_first_write = kv->has_first_write;
    kv->has_first_write = false;
    return has_first_write;
}

int64_t kv_revision_floor(const struct kv *kv)
{
    return kv->keyspaces.floor;
}
