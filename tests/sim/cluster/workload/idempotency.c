/* Determines whether a previously used idempotency key must still be recorded. A record expires in
 * log time (see wall_clock.c), regardless of other writes. Clients know only bounds for that time,
 * so a key is either certainly retained, certainly expired or undetermined. */

#include "tests/sim/cluster/workload/workload.h"

/* A record outlives the TTL and the deadline of its request by this margin. */
#define MARGIN_MS ((uint64_t)10000)

static uint64_t retention_min_ms(const struct client *client)
{
    return client->world->config.limits.idempotency_ttl_ms + MARGIN_MS;
}

static uint64_t retention_max_ms(const struct client *client)
{
    const struct nk_config *config = &client->world->config;
    uint64_t timeout_ms = nk_max_u64(config->limits.request_timeout_ms, CLIENT_TIMEOUT_MS_MAX);
    return nk_max_u64(config->limits.idempotency_ttl_ms, timeout_ms) + MARGIN_MS;
}

bool idempotency_key_may_have_expired(const struct client *client)
{
    return sim_fast_clock_ms(client->world) + 1 >=
           client->record.invoked_fast_ms + retention_min_ms(client);
}

bool idempotency_key_must_exist(const struct client *client, const struct saved_write *saved)
{
    return sim_fast_clock_ms(client->world) + 1 < saved->invoked_fast_ms + retention_min_ms(client);
}

bool idempotency_key_must_have_expired(const struct client *client, const struct saved_write *saved)
{
    return client->record.op.invoked_ms > saved->returned_slow_ms + retention_max_ms(client);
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
        .invoked_fast_ms = client->record.invoked_fast_ms,
        .returned_slow_ms = sim_slow_clock_max_ms(client->world),
    };
}
