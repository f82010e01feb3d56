/* Builds the history of each key from the invocations and responses of its operations. */

#include "tests/sim/cluster/workload/workload.h"

#include "common/base/alloc.h"

struct record record_begin(struct sim_workload *workload, const struct request *request)
{
    const struct sim_world *world = workload->world;
    struct record record = {
        .op = {.kind = request->kind,
               .invoked = workload_next_timestamp(workload),
               .returned = UINT64_MAX,
               .value = request->kind == HISTORY_GET ? 0 : request->value,
               .expected = request->expected,
               .invoked_ms = sim_slow_clock_ms(world),
               .returned_ms = UINT64_MAX},
        .invoked_us = world->now_us,
        .invoked_fast_ms = sim_fast_clock_ms(world),
        .ttl_ms = request->ttl_ms,
        .staleness = request->staleness,
    };
    if (request->ttl_ms != 0) {
        record.op.earliest_expiry_ms = record.invoked_fast_ms + request->ttl_ms - 1;
        record.op.latest_expiry_ms = UINT64_MAX;
    }
    return record;
}

static void append_record(struct key *key, const struct record *record)
{
    key->records = nk_grow(key->records, key->count, &key->capacity, sizeof *key->records);
    key->records[key->count++] = *record;
}

/* Checks that no other write to the shard has received the same version. */
static void check_version(struct sim_workload *workload, uint32_t shard,
                          struct history_version version)
{
    uint64_t id[3] = {shard, version.term, version.index};
    if (nk_map_put(&workload->versions, nk_bytes_of(id, sizeof id), workload) != NULL) {
        sim_fail(workload->world, SIM_CHECK_VERSION,
                 "version %" PRIu64 ".%" PRIu64 " of shard %u was assigned twice", version.term,
                 version.index, shard);
    }
}

void record_add(struct sim_workload *workload, size_t key, struct record *record)
{
    const struct sim_world *world = workload->world;
    struct history_op *op = &record->op;
    op->returned = workload_next_timestamp(workload);
    op->returned_ms = sim_fast_clock_ms(world);
    if (op->earliest_expiry_ms != 0) {
        op->latest_expiry_ms = sim_slow_clock_max_ms(world) + record->ttl_ms + 1;
    }
    if (op->outcome == HISTORY_OK && op->kind != HISTORY_GET) {
        check_version(workload, workload->keys[key].shard, op->version);
    }
    append_record(&workload->keys[key], record);
}

void record_add_unknown(struct sim_workload *workload, size_t key, const struct record *record,
                        size_t count)
{
    struct record unknown = *record;
    unknown.op.outcome = HISTORY_UNKNOWN;
    unknown.op.returned = UINT64_MAX;
    unknown.op.returned_ms = UINT64_MAX;
    unknown.op.version = (struct history_version){0, 0};
    unknown.op.latest_expiry_ms = unknown.op.earliest_expiry_ms != 0 ? UINT64_MAX : 0;
    workload->keys[key].unknown_count += count;
    for (size_t i = 0; i < count; i++) {
        append_record(&workload->keys[key], &unknown);
    }
}
