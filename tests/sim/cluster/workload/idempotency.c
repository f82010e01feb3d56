/* Determines whether a previously used idempotency key must still be recorded. The idempotency
 * table is limited by log time (see wall_clock.c) and by a per-shard count. Clients know only
 * bounds for both, so a key is either certainly retained, certainly expired or undetermined. */

#include "tests/sim/cluster/workload/workload.h"

struct idempotency_counters *idempotency_counters_of(const struct client *client)
{
    struct sim_workload *workload = client->world->workload;
    return &workload->idempotency[workload_key(client)->shard];
}

static uint64_t retention_ms(const struct client *client)
{
    return client->world->config.limits.idempotency_ttl_ms;
}

static uint64_t record_count_max(const struct client *client)
{
    return client->world->config.limits.idempotency_max_per_shard;
}

bool idempotency_key_may_have_expired(const struct client *client)
{
    return idempotency_counters_of(client)->attempted - client->attempted_before >=
               record_count_max(client) ||
           sim_fast_clock_ms(client->world) + 1 >=
               client->record.invoked_fast_ms + retention_ms(client);
}

bool idempotency_key_must_exist(const struct client *client, const struct saved_write *saved)
{
    return idempotency_counters_of(client)->attempted - saved->attempted_before <
               record_count_max(client) &&
           sim_fast_clock_ms(client->world) + 1 < saved->invoked_fast_ms + retention_ms(client);
}

/* The count includes a margin, because concurrent operations may have added their records before
 * the saved write did. */
bool idempotency_key_must_have_expired(const struct client *client, const struct saved_write *saved)
{
    return client->added_before - saved->added_after >= record_count_max(client) + CLIENTS_MAX ||
           client->record.op.invoked_ms > saved->returned_slow_ms + retention_ms(client);
}

void idempotency_save_write(struct client *client)
{
    struct saved_write *slot = &client->saved_writes[0];
    for (size_t i = 0; i < SAVED_WRITES_MAX; i++) {
        if (!client->saved_writes[i].valid) {
            slot = &client->saved_writes[i];
        }
    }
    if (slot->valid) {
        slot = &client->saved_writes[nk_prng_below(&client->world->prng_clients, SAVED_WRITES_MAX)];
    }
    *slot = (struct saved_write){
        .valid = true,
        .request = client->request,
        .op = client->record.op,
        .attempted_before = client->attempted_before,
        .added_after = idempotency_counters_of(client)->added,
        .invoked_fast_ms = client->record.invoked_fast_ms,
        .returned_slow_ms = sim_slow_clock_max_ms(client->world),
    };
}
