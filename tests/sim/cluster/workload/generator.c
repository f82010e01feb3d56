/* Chooses each client's next task. Most tasks are operations on contended keys, and a few are
 * unusual or invalid requests. In the verification phase, clients replay old writes and read every
 * key. */

#include "tests/sim/cluster/workload/workload.h"

/* A key with this many indeterminate writes is no longer written, because further indeterminate
 * writes would make almost any read result linearizable. */
#define UNKNOWN_MAX 24

static struct nk_prng *prng_of(const struct client *client)
{
    return &client->world->prng_clients;
}

static struct sim_workload *workload_of(const struct client *client)
{
    return client->world->workload;
}

static bool is_write(const struct request *request)
{
    return request->kind != HISTORY_GET;
}

static size_t choose_key(struct client *client)
{
    const struct sim_workload *workload = workload_of(client);
    bool hot = nk_prng_chance(prng_of(client), 500000);
    return (size_t)nk_prng_below(prng_of(client), hot ? workload->hot_count : workload->key_count);
}

static void choose_kind(struct sim_workload *workload, struct history_version last_version,
                        struct request *request)
{
    struct nk_prng *prng = &workload->world->prng_clients;
    static const enum history_kind kinds[] = {HISTORY_GET,    HISTORY_PUT,    HISTORY_CAS,
                                              HISTORY_CREATE, HISTORY_DELETE, HISTORY_DELETE};
    const uint32_t *weights = workload->weights;
    uint32_t total = 0;
    for (size_t i = 0; i < NK_COUNT_OF(kinds); i++) {
        total += weights[i];
    }
    uint32_t draw = (uint32_t)nk_prng_below(prng, total);
    size_t i = 0;
    while (draw >= weights[i]) {
        draw -= weights[i];
        i++;
    }
    request->kind = kinds[i];
    request->conditional = i == 2 || i == 3 || i == 5;
    if (i == 2 || i == 5) {
        request->expected = last_version;

        /* The client has not seen a version yet, so the write is unconditional. */
        if (request->expected.index == 0) {
            request->conditional = false;
            request->kind = i == 2 ? HISTORY_PUT : HISTORY_DELETE;
        }
    }
}

static void choose_value(struct sim_workload *workload, struct request *request)
{
    struct nk_prng *prng = &workload->world->prng_clients;
    request->value = ++workload->last_value;
    request->value_bytes = (size_t)nk_prng_between(prng, 8, workload->value_bytes_max);
    if (nk_prng_chance(prng, workload->ttl_chance)) {
        request->ttl_ms = nk_prng_between(prng, 1, workload->ttl_ms_max);

        /* Some TTLs last minutes or days. */
        request->ttl_ms *= nk_prng_chance(prng, 200000) ? 100000 : 1;
    }
}

static void choose_consistency(struct sim_workload *workload, struct request *request)
{
    struct nk_prng *prng = &workload->world->prng_clients;
    static const char *const levels[] = {"", "lease", "linearizable", "strong"};
    request->consistency = levels[nk_prng_below(prng, NK_COUNT_OF(levels))];
    if (nk_prng_chance(prng, workload->stale_chance)) {
        static const char *const stale[] = {"stale_ok", "eventual"};
        request->staleness = nk_prng_chance(prng, 500000) ? READ_BOUNDED : READ_ANY;
        request->consistency = request->staleness == READ_BOUNDED
                                   ? "bounded_staleness"
                                   : stale[nk_prng_below(prng, NK_COUNT_OF(stale))];
    }
}

void choose_key_operation(struct sim_workload *workload, size_t key,
                          struct history_version last_version, struct request *out_request)
{
    *out_request = (struct request){.key = key, .consistency = ""};
    if (workload->keys[key].unknown_count < UNKNOWN_MAX) {
        choose_kind(workload, last_version, out_request);
    }
    if (out_request->kind == HISTORY_GET) {
        choose_consistency(workload, out_request);
    } else if (out_request->kind != HISTORY_DELETE) {
        choose_value(workload, out_request);
    }
}

static void assign_idempotency_key(struct client *client)
{
    (void)snprintf(client->request.idempotency_key, sizeof client->request.idempotency_key,
                   "c%zu-%llu", client->number,
                   (unsigned long long)++workload_of(client)->last_idempotency_key);
}

static void choose_request(struct client *client)
{
    struct sim_workload *workload = workload_of(client);
    struct request *request = &client->request;
    size_t key = choose_key(client);
    choose_key_operation(workload, key, client->last_versions[key], request);
    if (is_write(request) && nk_prng_chance(prng_of(client), workload->idempotency_key_chance)) {
        assign_idempotency_key(client);
    }
    if (nk_prng_chance(prng_of(client), workload->encoding_chance)) {
        request->encoding = (enum encoding)nk_prng_below(prng_of(client), ENCODING_COUNT);
    }
}

static struct saved_write *pick_completed_write(struct client *client)
{
    struct saved_write *saved =
        &client->saved_writes[nk_prng_below(prng_of(client), SAVED_WRITES_MAX)];
    return saved->valid ? saved : NULL;
}

/* Chooses a different write with a previously used idempotency key. */
static void choose_key_reuse(struct client *client)
{
    client->request = client->saved->request;
    client->request.kind = HISTORY_PUT;
    client->request.conditional = false;
    client->request.expected = (struct history_version){0, 0};
    client->request.ttl_ms = 0;
    client->request.encoding = ENCODING_CANONICAL;
    choose_value(workload_of(client), &client->request);
}

void choose_task(struct client *client)
{
    struct sim_workload *workload = workload_of(client);
    workload->operations_remaining--;
    if (workload->bulk_key_count > client->number && nk_prng_chance(prng_of(client), 800000)) {
        bulk_choose(client);
        return;
    }
    client->task = TASK_OPERATION;
    if (nk_prng_chance(prng_of(client), workload->unusual_task_chance)) {
        client->task = (enum task)nk_prng_between(prng_of(client), TASK_REPLAY, TASK_INVALID);
    }
    if (client->task == TASK_REPLAY || client->task == TASK_REUSE_KEY) {
        client->saved = pick_completed_write(client);
        client->task = client->saved != NULL ? client->task : TASK_OPERATION;
    }
    switch (client->task) {
    case TASK_REPLAY:
        client->request = client->saved->request;
        break;
    case TASK_REUSE_KEY:
        choose_key_reuse(client);
        break;
    case TASK_INVALID:
        client->request = (struct request){.kind = HISTORY_GET, .consistency = ""};
        break;
    case TASK_OPERATION:
    case TASK_NONE:
    case TASK_BULK:
        choose_request(client);
        break;
    }
}

/* ---- Verification phase ---- */

static void choose_final_write(struct client *client)
{
    client->task = TASK_OPERATION;
    client->request = (struct request){.kind = HISTORY_PUT, .consistency = ""};
    client->request.key = client->number % workload_of(client)->key_count;
    choose_value(workload_of(client), &client->request);
    assign_idempotency_key(client);
}

/* Chooses a read through the next gateway, in order to verify that every client can use every
 * gateway. */
static bool choose_gateway_probe(struct client *client)
{
    struct sim_world *world = client->world;
    while (client->next_node < world->node_count &&
           world->nodes[client->next_node].kind != SIM_NODE_MEMBER) {
        client->next_node++;
    }
    if (client->next_node >= world->node_count) {
        return false;
    }
    client->gateway = &world->nodes[client->next_node++].processes[SIM_GATEWAY];
    client->task = TASK_OPERATION;
    client->request = (struct request){.kind = HISTORY_GET, .consistency = "linearizable"};
    client->request.key = client->number % world->workload->key_count;
    return true;
}

bool choose_final_task(struct client *client)
{
    struct sim_workload *workload = workload_of(client);
    client->gateway = workload_gateway(workload);
    if (client->final_write_pending) {
        client->final_write_pending = false;
        choose_final_write(client);
        return true;
    }
    while (client->next_replay < SAVED_WRITES_MAX) {
        client->saved = &client->saved_writes[client->next_replay++];
        if (client->saved->valid) {
            client->task = TASK_REPLAY;
            client->request = client->saved->request;
            return true;
        }
    }
    if (client->next_read >= workload->key_count) {
        return bulk_choose_final_read(client) || choose_gateway_probe(client);
    }
    client->task = TASK_OPERATION;
    client->request = (struct request){.kind = HISTORY_GET, .consistency = "linearizable"};
    client->request.key = client->next_read;
    client->next_read += workload->client_count;
    return true;
}
