/* Bulk keys make the LSM trees grow to several levels. Each key has a single writer, so no
 * linearizability search is needed. A read must return either the last acknowledged value or the
 * value of an indeterminate write, which may take effect at any time. */

#include "tests/sim/cluster/workload/workload.h"

#include "common/base/alloc.h"

#define BULK_VALUE_BYTES_MAX 1024

void bulk_open(struct sim_world *world)
{
    struct sim_workload *workload = world->workload;
    uint32_t total_shards = world->config.cluster.total_shards;
    if (world->options.with_operator) {
        /* These keys are rarely overwritten, so that a lost write is not masked by a later
         * write. */
        workload->bulk_key_count = (size_t)nk_prng_below(&world->prng_clients, 80);
    } else if (world->profile.focus_deep_trees) {
        workload->bulk_key_count =
            (size_t)nk_prng_between(&world->prng_clients, 100, BULK_KEYS_MAX);
    }
    if (workload->bulk_key_count == 0) {
        return;
    }
    workload->bulk_keys = nk_alloc_zero(workload->bulk_key_count, sizeof *workload->bulk_keys);
    for (size_t i = 0; i < workload->bulk_key_count; i++) {
        struct key *key = &workload->bulk_keys[i].key;
        int size = snprintf((char *)key->name, sizeof key->name, "fill-%zu", i);
        key->name_size = (size_t)size;
        key->shard = nk_shard_of_key(nk_bytes_of(key->name, key->name_size), total_shards);
    }
}

void bulk_close(struct sim_world *world)
{
    nk_free(world->workload->bulk_keys);
}

static struct bulk_key *bulk_key_of(const struct client *client)
{
    return &client->world->workload->bulk_keys[client->request.key];
}

static void prepare_read(struct client *client, size_t number)
{
    client->task = TASK_BULK;
    client->request =
        (struct request){.kind = HISTORY_GET, .key = number, .consistency = "linearizable"};
}

void bulk_choose(struct client *client)
{
    struct sim_workload *workload = client->world->workload;
    struct nk_prng *prng = &client->world->prng_clients;
    size_t own_key_count =
        (workload->bulk_key_count - client->number - 1) / workload->client_count + 1;
    size_t number =
        (size_t)nk_prng_below(prng, own_key_count) * workload->client_count + client->number;
    prepare_read(client, number);
    if (workload->bulk_keys[number].unknown_count == BULK_UNKNOWN_MAX ||
        nk_prng_chance(prng, 200000)) {
        return;
    }
    client->request.kind = nk_prng_chance(prng, 150000) ? HISTORY_DELETE : HISTORY_PUT;
    client->request.value = client->request.kind == HISTORY_PUT ? ++workload->last_value : 0;
    client->request.value_bytes = (size_t)nk_prng_between(prng, 8, BULK_VALUE_BYTES_MAX);
}

bool bulk_choose_final_read(struct client *client)
{
    if (client->next_bulk_key >= client->world->workload->bulk_key_count) {
        return false;
    }
    prepare_read(client, client->next_bulk_key);
    client->next_bulk_key += client->world->workload->client_count;
    return true;
}

/* Records the key's current value. The other indeterminate writes may still take effect. */
static void record_value(struct bulk_key *bulk, uint64_t value, uint64_t index)
{
    bulk->value = value;
    bulk->index = nk_max_u64(bulk->index, index);
    for (size_t i = 0; i < bulk->unknown_count; i++) {
        if (bulk->unknown[i] == value && value != 0) {
            bulk->unknown[i] = bulk->unknown[--bulk->unknown_count];
        }
    }
}

static bool may_have_value(const struct bulk_key *bulk, uint64_t value)
{
    bool allowed = bulk->value == value;
    for (size_t i = 0; i < bulk->unknown_count; i++) {
        allowed = allowed || bulk->unknown[i] == value;
    }
    return allowed;
}

void bulk_record_response(struct client *client)
{
    struct bulk_key *bulk = bulk_key_of(client);
    const struct history_op *op = &client->record.op;
    uint64_t index = op->version.index;
    bool read = op->kind == HISTORY_GET;
    if (read && !may_have_value(bulk, op->value)) {
        sim_fail(client->world, SIM_CHECK_HISTORY, "%s has value %llu, expected %llu",
                 (const char *)bulk->key.name, (unsigned long long)op->value,
                 (unsigned long long)bulk->value);
    }
    bool same = read && op->value == bulk->value;
    if (index != 0 && (same ? index < bulk->index : index <= bulk->index)) {
        sim_fail(client->world, SIM_CHECK_VERSION,
                 "the version index of %s did not increase: %llu, then %llu",
                 (const char *)bulk->key.name, (unsigned long long)bulk->index,
                 (unsigned long long)index);
    }
    record_value(bulk, op->value, index);
}

void bulk_record_failure(struct client *client)
{
    struct bulk_key *bulk = bulk_key_of(client);
    if (client->request.kind != HISTORY_GET && client->uncertain_attempts > 0) {
        bulk->unknown[bulk->unknown_count++] = client->request.value;
    }
}
