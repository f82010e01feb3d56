#include "plan.h"

#include "services/shardhost/engine/kv/expire.h"

/* This bit of a value size marks a tombstone in a batch. The other bits are then the size of the
 * deleted value. */
#define TOMBSTONE_BIT     ((uint32_t)1 << 31)

/* An unused revision follows the wall clock from 2020 on, at a rate that one Raft group does not
 * sustain. Until 2051, it has at most 14 digits, which JavaScript and Lua print exactly. */
#define REVISION_EPOCH_MS ((uint64_t)1577836800000)
#define REVISIONS_PER_MS  100

/* The distance to an unused revision if the revisions are ahead of the wall clock. */
#define REVISION_STEP     ((int64_t)1000000000)

void keyspace_plan_init(struct keyspace_plan *plan, const struct kv_reader *reader,
                        enum lsm_reach reach, struct nk_bytes name, struct kv_time time)
{
    *plan = (struct keyspace_plan){
        .view = {.reader = reader, .reach = reach},
        .name = name,
        .time = time,
        .outcome.shard = reader->keyspaces,
    };
    nk_map_init(&plan->written);
}

void keyspace_plan_deinit(struct keyspace_plan *plan)
{
    keyspace_view_deinit(&plan->view);
    nk_buf_deinit(&plan->results);
    nk_buf_deinit(&plan->batch);
    nk_buf_deinit(&plan->record);
    nk_map_deinit(&plan->written);
}

static void add_to_batch(struct keyspace_plan *plan, const struct kv_key *key, uint32_t value_size)
{
    uint8_t *header = nk_buf_extend(&plan->batch, 6);
    nk_put_u16(header, (uint16_t)key->size);
    nk_put_u32(header + 2, value_size);
    nk_buf_append(&plan->batch, kv_key_bytes(key));
}

void keyspace_plan_write(struct keyspace_plan *plan, const struct kv_key *key, bool is_new)
{
    NK_ASSERT(plan->record.size < TOMBSTONE_BIT);
    add_to_batch(plan, key, (uint32_t)plan->record.size);
    nk_buf_append(&plan->batch, nk_buf_bytes(&plan->record));
    nk_buf_clear(&plan->record);
    plan->outcome.shard.record_count += is_new;
}

void keyspace_plan_remove(struct keyspace_plan *plan, const struct kv_key *key, size_t value_bytes)
{
    add_to_batch(plan, key, TOMBSTONE_BIT | (uint32_t)value_bytes);
    plan->outcome.shard.record_count--;
}

void keyspace_plan_meta(struct keyspace_plan *plan, enum kv_space space,
                        const struct keyspace_meta *meta, bool is_new)
{
    NK_ASSERT(space == KV_SPACE_KEYSPACE_NAME || space == KV_SPACE_KEYSPACE_COPY);
    NK_ASSERT(plan->record.size == 0);
    struct kv_key key;
    kv_key_make(&key, space, plan->name);
    keyspace_meta_encode(meta, &plan->record);
    keyspace_plan_write(plan, &key, is_new);
    struct kv_keyspaces *shard = &plan->outcome.shard;
    shard->last_id = nk_max_u64(shard->last_id, meta->id);

    /* The revision of a copy does not count toward the floor, because the copy may never be
     * published. */
    int64_t revision = space == KV_SPACE_KEYSPACE_NAME ? meta->revision : 1;
    if (revision > shard->highest_revision) {
        shard->highest_revision = revision;
    }
}

/* The clock takes precedence even if it is only slightly ahead, because it is the only evidence
 * that survives the loss of the shard. If every step led beyond the clock, two restores of the same
 * backup would arrive at the same revision. */
int64_t keyspace_unused_revision(int64_t known, uint64_t wall_ms)
{
    uint64_t elapsed_ms = nk_min_u64(wall_ms - nk_min_u64(wall_ms, REVISION_EPOCH_MS),
                                     KEYSPACE_REVISION_MAX / 2 / REVISIONS_PER_MS);
    int64_t by_clock = (int64_t)elapsed_ms * REVISIONS_PER_MS;
    return by_clock > known + 1 ? by_clock : known + REVISION_STEP;
}

struct lsm_record keyspace_batch_next(struct nk_reader *batch)
{
    size_t key_size = nk_read_u16(batch);
    uint32_t value_size = nk_read_u32(batch);
    struct lsm_record record = {.tombstone = (value_size & TOMBSTONE_BIT) != 0};
    record.shadowed_bytes = record.tombstone ? value_size & ~TOMBSTONE_BIT : 0;
    record.key = nk_read_bytes(batch, key_size);
    record.value = nk_read_bytes(batch, record.tombstone ? 0 : value_size);
    NK_ASSERT(!batch->failed);
    return record;
}

void keyspace_batch_apply(struct kv *kv, struct lsm_sequence version, struct nk_bytes batch)
{
    for (struct nk_reader reader = nk_reader_of(batch); nk_reader_remaining(&reader) > 0;) {
        struct lsm_record record = keyspace_batch_next(&reader);
        record.sequence = version;
        kv_write(kv, &record);
    }
}

void keyspace_plan_event(struct keyspace_plan *plan, struct nk_bytes key,
                         const struct keyspace_head *old, const struct keyspace_head *head,
                         struct nk_bytes value)
{
    NK_ASSERT(plan->record.size == 0);
    struct keyspace_meta *meta = &plan->view.meta;
    const struct keyspace_event event = {
        .head = *head,
        .key = key,
        .value = value,
        .time_ms = plan->time.log_ms,
        .previous = old->position,
        .previous_bytes = old->version != 0 ? keyspace_event_bytes(key.size, old->value_size) : 0,
    };
    struct kv_key name;
    keyspace_event_key(&name, meta->id, head->position);
    keyspace_event_encode(&event, &plan->record);
    keyspace_plan_write(plan, &name, true);

    keyspace_head_key(&name, meta->id, key);
    keyspace_head_encode(head, nk_bytes_of(value.data, keyspace_inline_size(meta, value.size)),
                         &plan->record);
    keyspace_plan_write(plan, &name, old->position.revision == 0);

    if (old->lease != head->lease && old->lease != 0) {
        keyspace_attachment_key(&name, meta->id, old->lease, key);
        keyspace_plan_remove(plan, &name, 0);
    }
    if (old->lease != head->lease && head->lease != 0) {
        keyspace_attachment_key(&name, meta->id, head->lease, key);
        keyspace_plan_write(plan, &name, true);
    }
    meta->key_count = meta->key_count + (head->version != 0) - (old->version != 0);
    meta->bytes += keyspace_event_bytes(key.size, value.size);
}

static struct keyspace_position take_position(struct keyspace_plan *plan)
{
    return (struct keyspace_position){plan->view.meta.revision + 1, plan->event_count++};
}

void keyspace_plan_put(struct keyspace_plan *plan, struct nk_bytes key,
                       const struct keyspace_head *old, struct nk_bytes value, int64_t lease)
{
    NK_ASSERT(key.size > 0);
    NK_ASSERT(key.size <= NK_KEYSPACE_KEY_BYTES_MAX);
    NK_ASSERT(!plan->is_full);
    struct keyspace_position position = take_position(plan);
    const struct keyspace_head head = {
        .position = position,
        .create_revision = old->version != 0 ? old->create_revision : position.revision,
        .version = old->version + 1,
        .lease = lease,
        .value_size = (uint32_t)value.size,
    };
    keyspace_plan_event(plan, key, old, &head, value);
}

void keyspace_plan_delete(struct keyspace_plan *plan, struct nk_bytes key,
                          const struct keyspace_head *old)
{
    NK_ASSERT(old->version != 0);
    const struct keyspace_head head = {.position = take_position(plan)};
    keyspace_plan_event(plan, key, old, &head, (struct nk_bytes){0});
}

void keyspace_plan_lease(struct keyspace_plan *plan, int64_t id, int64_t ttl_s, bool is_new)
{
    uint64_t ttl_ms = (uint64_t)ttl_s * NK_MS_PER_SEC;
    struct keyspace_lease lease = {
        .id = id,
        .ttl_s = ttl_s,
        .deadline_ms = ttl_s != 0 ? kv_expire_at(plan->time.log_ms, ttl_ms) : 0,
    };
    keyspace_plan_lease_record(plan, lease, is_new);
}

void keyspace_plan_lease_record(struct keyspace_plan *plan, struct keyspace_lease lease,
                                bool is_new)
{
    plan->outcome.lease = lease;
    struct kv_key name;
    keyspace_lease_key(&name, plan->view.meta.id, lease.id);
    keyspace_lease_encode(&plan->outcome.lease, &plan->record);
    keyspace_plan_write(plan, &name, is_new);
    plan->view.meta.lease_count += is_new;
}

void keyspace_plan_remove_lease(struct keyspace_plan *plan, int64_t id)
{
    struct kv_key name;
    keyspace_lease_key(&name, plan->view.meta.id, id);
    keyspace_plan_remove(plan, &name, 0);
    plan->view.meta.lease_count--;
}

void keyspace_plan_end_revision(struct keyspace_plan *plan)
{
    if (plan->event_count > 0) {
        plan->event_count = 0;
        plan->view.meta.revision++;
        plan->outcome.raises_revision = true;
    }
}
