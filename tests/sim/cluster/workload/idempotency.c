/* Determines whether a previously used idempotency key must still be recorded. The idempotency
 * table is limited by log time (see wall_clock.c) and by a per-shard count. Clients know only
 * bounds for both, so a key is either certainly retained, certainly expired or undetermined. */

#include "tests/sim/cluster/workload/workload.h"

struct shard_sessions *session_shard(const struct client *client)
{
    struct sim_workload *workload = client->world->workload;
    return &workload->sessions[workload_key(client)->shard];
}

static uint64_t retention_ms(const struct client *client)
{
    return client->world->config.limits.idempotency_ttl_ms;
}

static uint64_t count_max(const struct client *client)
{
    return client->world->config.limits.idempotency_max_per_shard;
}

bool session_at_risk(const struct client *client)
{
    return session_shard(client)->begun - client->begun_before >= count_max(client) ||
           sim_fast_ms(client->world) + 1 >= client->record.invoked_fast_ms + retention_ms(client);
}

bool session_certainly_retained(const struct client *client, const struct finished *old)
{
    return session_shard(client)->begun - old->begun_before < count_max(client) &&
           sim_fast_ms(client->world) + 1 < old->began_fast_ms + retention_ms(client);
}

/* The count has a margin, because concurrent operations may have added their records before the old
 * one. */
bool session_certainly_expired(const struct client *client, const struct finished *old)
{
    return client->made_before - old->made_after >= count_max(client) + CLIENTS_MAX ||
           client->record.op.time_min > old->ended_slow_ms + retention_ms(client);
}

/* Saves the completed write, so that the client can reuse its idempotency key later. */
void session_save(struct client *client)
{
    struct finished *slot = &client->finished[0];
    for (size_t i = 0; i < SAVED_WRITES_MAX; i++) {
        if (!client->finished[i].valid) {
            slot = &client->finished[i];
        }
    }
    if (slot->valid) {
        slot = &client->finished[nk_prng_below(&client->world->prng_clients, SAVED_WRITES_MAX)];
    }
    *slot = (struct finished){
        .valid = true,
        .request = client->request,
        .op = client->record.op,
        .begun_before = client->begun_before,
        .made_after = session_shard(client)->made,
        .began_fast_ms = client->record.invoked_fast_ms,
        .ended_slow_ms = sim_slow_max_ms(client->world),
    };
}
