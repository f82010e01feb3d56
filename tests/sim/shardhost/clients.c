/* Clients that send requests directly to the shardhosts and record their histories.
 *
 * A client runs one operation at a time. It contacts the last known leader, follows redirects, and
 * tries another node after a timeout. A write without an idempotency key is never resent if it may
 * have taken effect. */

#include "common/base/alloc.h"
#include "common/base/hash.h"
#include "common/base/assert.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "tests/sim/shardhost/tier2.h"
#include "tests/sim/cluster/workload/workload.h"

#define CLIENTS           6
#define KEYS              9
#define THINK_US_MAX      (60 * NK_US_PER_MS)
#define TIMEOUT_MS_MAX    1500

/* Every request that is sent at least this long after the last fault must be served. */
#define RECOVERY_GRACE_US (2 * NK_US_PER_SEC)

/* The number of logical timestamps per microsecond. */
#define TIMESTAMPS_PER_US 8

struct tier2_client {
    struct tier2 *tier2;
    size_t number;

    /* Starts the next attempt or operation. */
    struct sim_event next;
    struct sim_event timeout;
    bool busy;
    struct request request;
    struct history_op op;

    /* Set if an attempt may have taken effect. */
    bool uncertain;

    /* The ID of the pending attempt, or 0. */
    uint64_t attempt;
    size_t host;
    uint64_t target_incarnation;
    uint64_t sent_us;

    /* A store that has not joined the cluster drops requests, and a gateway would not route any to
     * it. After a wipe, the join waits for the previous store's registration to expire. */
    bool target_had_joined;

    /* The next key to read in the verification phase. */
    size_t next_read;
};

struct history {
    struct key key;
    struct history_op *ops;
    size_t count;
    size_t capacity;

    /* The last version that any client has seen, for use in conditional writes. */
    struct history_version last_version;
};

struct clients {
    struct tier2 *tier2;
    struct nk_prng prng;

    /* The process that runs all clients, and its link to the shardhost of each node. */
    struct sim_process *process;
    nk_peer links[TIER2_SHARDHOSTS_MAX + 1];

    /* The probability that a put has a TTL, in parts per million. */
    uint32_t ttl_chance;
    uint64_t ttl_ms_max;
    uint64_t value_bytes_max;
    struct tier2_client list[CLIENTS];
    struct history histories[KEYS];

    /* The latest logical timestamp. */
    uint64_t last_timestamp;
    uint64_t last_value;
    uint64_t last_attempt;
    uint64_t staleness_us;
    bool verifying;

    /* Every request that is sent after this time must be served. */
    uint64_t must_serve_after_us;
    struct clients_counts counts;
};

static uint64_t next_timestamp(struct clients *clients, uint64_t now_us)
{
    clients->last_timestamp = nk_max_u64(clients->last_timestamp + 1, now_us * TIMESTAMPS_PER_US);
    return clients->last_timestamp;
}

/* ---- Choosing operations ---- */

static void choose_write(struct clients *clients, struct request *request)
{
    const struct history *history = &clients->histories[request->key];
    static const enum history_kind kinds[] = {HISTORY_PUT, HISTORY_PUT,    HISTORY_PUT,
                                              HISTORY_CAS, HISTORY_CREATE, HISTORY_DELETE};
    request->kind = kinds[nk_prng_below(&clients->prng, NK_COUNT_OF(kinds))];
    request->value = ++clients->last_value;
    if (nk_prng_chance(&clients->prng, clients->ttl_chance)) {
        request->ttl_ms = nk_prng_between(&clients->prng, 20, clients->ttl_ms_max);
    }
    request->value_bytes =
        8 * (size_t)nk_prng_between(&clients->prng, 1, clients->value_bytes_max / 8);
    if (request->kind == HISTORY_CAS && history->last_version.index == 0) {
        request->kind = HISTORY_PUT;
    }
    request->conditional = request->kind == HISTORY_CAS || request->kind == HISTORY_CREATE;
    request->expected =
        request->kind == HISTORY_CAS ? history->last_version : (struct history_version){0, 0};
    if (nk_prng_below(&clients->prng, 2) == 0) {
        (void)snprintf(request->idempotency_key, sizeof request->idempotency_key, "s%llu",
                       (unsigned long long)clients->last_value);
    }
}

static void choose_operation(struct tier2_client *client)
{
    static const struct {
        const char *name;
        enum read_staleness staleness;
    } reads[] = {{"", READ_LATEST},       {"lease", READ_LATEST},
                 {"strong", READ_LATEST}, {"linearizable", READ_LATEST},
                 {"stale_ok", READ_ANY},  {"bounded_staleness", READ_BOUNDED}};
    struct clients *clients = client->tier2->clients;
    struct request *request = &client->request;
    *request = (struct request){.kind = HISTORY_GET, .consistency = "linearizable"};
    if (clients->verifying) {
        request->key = client->next_read++;
        return;
    }
    request->key = (size_t)nk_prng_below(&clients->prng, KEYS);
    if (nk_prng_below(&clients->prng, 2) == 0) {
        choose_write(clients, request);
    } else {
        size_t read = (size_t)nk_prng_below(&clients->prng, NK_COUNT_OF(reads));
        request->consistency = reads[read].name;
        request->staleness = reads[read].staleness;
    }
}

static void begin_operation(struct tier2_client *client)
{
    struct tier2 *tier2 = client->tier2;
    struct clients *clients = tier2->clients;
    const struct request *request = &client->request;
    client->busy = true;
    client->uncertain = false;
    client->op = (struct history_op){
        .kind = request->kind,
        .invoked = next_timestamp(clients, tier2->world->now_us),
        .returned = UINT64_MAX,
        .value = request->kind == HISTORY_GET ? 0 : request->value,
        .expected = request->expected,
        .returned_ms = UINT64_MAX,
    };
    if (request->ttl_ms != 0) {
        /* Log time is derived from the leaders' clocks. It may lag behind these clocks, but never
         * advances faster than they do. */
        client->op.earliest_expiry_ms = tier2->world->now_us / NK_US_PER_MS +
                                        (request->ttl_ms - 1) * 1000 / TIER2_CLOCK_RATE_MAX - 1;
        client->op.latest_expiry_ms = UINT64_MAX;
    }
    if (request->staleness == READ_ANY) {
        client->op.invoked = 0;
    } else if (request->staleness == READ_BOUNDED) {
        uint64_t now_us = tier2->world->now_us;
        client->op.invoked = now_us > clients->staleness_us
                                 ? (now_us - clients->staleness_us) * TIMESTAMPS_PER_US
                                 : 0;
    }
}

/* ---- Attempts ---- */

static void schedule_step(struct tier2_client *client, uint64_t duration_us)
{
    sim_schedule(client->tier2->world, client->tier2->world->now_us + duration_us, &client->next);
}

static void switch_host(struct tier2_client *client)
{
    client->host = (size_t)nk_prng_between(&client->tier2->clients->prng, 1, client->tier2->count);
}

void clients_send(struct tier2 *tier2, size_t number, Norikv__Internal__V1__ShardRequest *request)
{
    const struct sim_process *to = tier2_process(tier2, number);
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.incarnation = to->context.incarnation;
    batch.requests = &request;
    batch.n_requests = 1;
    struct nk_buf frame = {0};
    nk_frame_pack(&frame, NK_FRAME_SHARD_REQUESTS, &batch.base);
    sim_net_add_identity(&to->net, &frame);
    const struct nk_net *net = &tier2->clients->process->env.net;
    enum nk_err err = net->ops->send(net->ctx, tier2->clients->links[number], nk_buf_bytes(&frame));
    NK_ASSERT(err == NK_OK);
    nk_buf_deinit(&frame);
}

static void send_attempt(struct tier2_client *client)
{
    struct tier2 *tier2 = client->tier2;
    struct clients *clients = tier2->clients;
    struct sim_process *process = tier2_process(tier2, client->host);
    if (process->role == NULL) {
        switch_host(client);
        schedule_step(client, 10 * NK_US_PER_MS);
        return;
    }
    struct nk_buf bytes = {0};
    request_pack(&client->request, &clients->histories[client->request.key].key, &bytes);
    uint64_t timeout_ms =
        clients->verifying ? TIMEOUT_MS_MAX : nk_prng_between(&clients->prng, 20, TIMEOUT_MS_MAX);
    client->attempt = ++clients->last_attempt << 8 | client->number;
    Norikv__Internal__V1__ShardRequest message = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
    message.id = client->attempt;
    message.shard = clients->histories[client->request.key].key.shard;
    message.op = client->request.kind == HISTORY_GET ? NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET
                 : client->request.kind == HISTORY_DELETE
                     ? NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_DELETE
                     : NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT;
    message.request = (ProtobufCBinaryData){bytes.size, bytes.data};
    message.timeout_ms = (uint32_t)timeout_ms;
    clients_send(tier2, client->host, &message);
    nk_buf_deinit(&bytes);
    static const uint8_t no_cluster[NK_CLUSTER_ID_BYTES];
    client->target_had_joined = memcmp(process->net.cluster_id, no_cluster, sizeof no_cluster) != 0;
    client->target_incarnation = process->incarnation;
    client->sent_us = tier2->world->now_us;
    sim_schedule(tier2->world, tier2->world->now_us + (timeout_ms + 100) * NK_US_PER_MS,
                 &client->timeout);
}

static void on_next_event(struct sim_event *event)
{
    struct tier2_client *client = NK_CONTAINER_OF(event, struct tier2_client, next);
    const struct clients *clients = client->tier2->clients;

    if (!client->busy) {
        if (clients->verifying && client->next_read == KEYS) {
            return;
        }
        choose_operation(client);
        begin_operation(client);
    }
    send_attempt(client);
}

/* ---- Responses ---- */

static void end_operation(struct tier2_client *client)
{
    struct clients *clients = client->tier2->clients;
    struct history *history = &clients->histories[client->request.key];
    history->ops = nk_grow(history->ops, history->count, &history->capacity, sizeof *history->ops);
    history->ops[history->count++] = client->op;
    client->busy = false;
    schedule_step(client, clients->verifying ? 1 : nk_prng_below(&clients->prng, THINK_US_MAX));
}

/* Handles an attempt without a definite response. A read is discarded, and a write that cannot be
 * retried is recorded as indeterminate. */
static void retry_or_abandon(struct tier2_client *client, bool had_no_effect)
{
    const struct clients *clients = client->tier2->clients;
    bool write = client->request.kind != HISTORY_GET;
    client->attempt = 0;
    client->uncertain = client->uncertain || !had_no_effect;
    sim_cancel(client->tier2->world, &client->timeout);
    if (!write && !clients->verifying) {
        client->busy = false;
    } else if (write && client->uncertain && client->request.idempotency_key[0] == '\0') {
        client->op.outcome = HISTORY_UNKNOWN;
        end_operation(client);
        return;
    }
    schedule_step(client, nk_prng_between(&client->tier2->clients->prng, 1, 50) * NK_US_PER_MS);
}

static void on_timeout_event(struct sim_event *event)
{
    struct tier2_client *client = NK_CONTAINER_OF(event, struct tier2_client, timeout);
    struct tier2 *tier2 = client->tier2;
    sim_trace(tier2->world, "timeout", tier2->world->nodes[client->host].node_id, client->number);
    if (tier2->clients->verifying && client->sent_us > tier2->clients->must_serve_after_us &&
        client->target_had_joined &&
        client->target_incarnation == tier2_process(tier2, client->host)->incarnation) {
        sim_fail(tier2->world, SIM_CHECK_AVAILABILITY,
                 "a request to node%zu timed out after the faults had stopped", client->host);
    }
    switch_host(client);
    retry_or_abandon(client, false);
}

static void handle_success(struct tier2_client *client, const struct gateway_request *response)
{
    struct clients *clients = client->tier2->clients;
    if (!request_decode_response(&client->request, response, &client->op)) {
        sim_fail(client->tier2->world, SIM_CHECK_RESPONSE, "malformed response: %s \"%s\"",
                 nk_err_name(response->err), response->text);
    }
    client->attempt = 0;
    sim_cancel(client->tier2->world, &client->timeout);
    if (client->sent_us >= clients->counts.since_us && client->op.outcome == HISTORY_OK) {
        clients->counts.puts +=
            client->request.kind != HISTORY_DELETE && client->request.kind != HISTORY_GET;
    }
    client->op.returned = next_timestamp(clients, client->tier2->world->now_us);
    client->op.returned_ms = client->tier2->world->now_us / NK_US_PER_MS + 1;
    if (client->op.outcome == HISTORY_OK && client->request.staleness == READ_LATEST) {
        clients->histories[client->request.key].last_version = client->op.version;
    }
    end_operation(client);
}

static void handle_reply(struct tier2_client *client, const Norikv__Internal__V1__ShardReply *reply)
{
    struct tier2 *tier2 = client->tier2;
    struct gateway_request response = {
        .err = (enum nk_err)reply->err,
        .response = nk_bytes_of(reply->response.data, reply->response.len),
    };
    (void)snprintf(response.text, sizeof response.text, "%s", reply->message);
    sim_trace(tier2->world, "response", nk_err_name(response.err), client->number);
    switch (response.err) {
    case NK_OK:
    case NK_CONFLICT:
    case NK_EXISTS:
        handle_success(client, &response);
        break;
    case NK_NOT_LEADER:
        switch_host(client);
        for (size_t i = 1; i <= tier2->count; i++) {
            if (strcmp(tier2->world->nodes[i].node_id, reply->leader_node) == 0) {
                client->host = i;
            }
        }
        retry_or_abandon(client, true);
        break;
    case NK_NO_SPACE:
        tier2->clients->counts.no_space++;
        switch_host(client);
        retry_or_abandon(client, true);
        break;
    case NK_UNAVAILABLE:
    case NK_BUSY:
    case NK_NO_QUORUM:
    case NK_EXPIRED:
        switch_host(client);
        retry_or_abandon(client, true);
        break;
    case NK_TIMEOUT:
        switch_host(client);
        retry_or_abandon(client, false);
        break;
    default:
        sim_fail(tier2->world, SIM_CHECK_RESPONSE,
                 "a request failed with unexpected error %s \"%s\"", nk_err_name(response.err),
                 response.text);
        break;
    }
}

static void receive_replies(void *role, nk_peer from, struct nk_bytes frame)
{
    struct tier2 *tier2 = ((struct clients *)role)->tier2;
    struct nk_frame decoded;
    if (nk_frame_decode(frame, &decoded) != NK_OK || decoded.type != NK_FRAME_SHARD_REPLIES) {
        sim_fail(tier2->world, SIM_CHECK_WIRE,
                 "a client received a frame from %s that is not a reply",
                 sim_net_peer(&tier2->clients->process->net, from)->address);
        return;
    }
    Norikv__Internal__V1__ShardReplies *batch = norikv__internal__v1__shard_replies__unpack(
        NULL, decoded.message.size, decoded.message.data);
    NK_ASSERT(batch != NULL);
    for (size_t i = 0; i < batch->n_replies; i++) {
        struct tier2_client *client = &tier2->clients->list[batch->replies[i]->id & 0xff];
        if (client->attempt == batch->replies[i]->id) {
            handle_reply(client, batch->replies[i]);
        }
    }
    norikv__internal__v1__shard_replies__free_unpacked(batch, NULL);
}

/* ---- Lifecycle ---- */

static enum nk_err init_role(const struct nk_service_context *context, void **out_role,
                             struct nk_text *)
{
    const struct sim_process *process = NK_CONTAINER_OF(context, struct sim_process, context);
    struct tier2 *tier2 = process->world->tier2;
    const struct nk_net *net = &process->env.net;
    for (size_t i = 1; i <= tier2->count; i++) {
        enum nk_err err = net->ops->open(net->ctx, tier2_process(tier2, i)->net.bus_address,
                                         NK_LINK_REQUEST, &tier2->clients->links[i]);
        NK_ASSERT(err == NK_OK);
    }
    *out_role = tier2->clients;
    return NK_OK;
}

/* The clients need no ticks, because they schedule their own events. */
static uint64_t tick_role(void *)
{
    return UINT64_MAX;
}

static enum nk_err get_role_fault(void *, struct nk_text *)
{
    return NK_OK;
}

static void deinit_role(void **role)
{
    *role = NULL;
}

/* Starts the clients in place of the gateway of node 0, so that their frames pass through the same
 * network as all other frames. */
static void start_client_process(struct clients *clients)
{
    static const struct nk_role_ops ops = {
        .name = "clients",
        .init = init_role,
        .receive = receive_replies,
        .tick = tick_role,
        .deinit = deinit_role,
        .fault = get_role_fault,
    };
    struct sim_process *process = &clients->tier2->world->nodes[0].processes[SIM_GATEWAY];
    (void)snprintf(process->name, sizeof process->name, "%s", ops.name);
    process->ops = &ops;
    process->disabled = false;
    clients->process = process;
    sim_process_start(process);
}

void clients_open(struct tier2 *tier2)
{
    struct clients *clients = nk_alloc_zero(1, sizeof *clients);
    tier2->clients = clients;
    clients->tier2 = tier2;
    nk_prng_init(&clients->prng, nk_prng_next(&tier2->world->prng_clients));
    clients->ttl_chance = nk_prng_chance(&clients->prng, 500000) ? 800000 : 100000;
    clients->ttl_ms_max = nk_prng_chance(&clients->prng, 500000) ? 100 : 1500;
    clients->value_bytes_max = nk_prng_chance(&clients->prng, 500000) ? 4000 : 480;
    start_client_process(clients);

    /* Allow for the slowest clock and for truncation to milliseconds. */
    clients->staleness_us =
        (tier2->world->config.limits.max_staleness_ms + 1) * NK_US_PER_SEC / TIER2_CLOCK_RATE_MIN;
    for (size_t i = 0; i < KEYS; i++) {
        struct key *key = &clients->histories[i].key;
        key->shard = (uint32_t)i % TIER2_SHARDS;
        unsigned suffix = 0;
        do {
            key->name_size =
                (size_t)snprintf((char *)key->name, sizeof key->name, "k%zu%02x", i, suffix++);
        } while (nk_shard_of_key(nk_bytes_of(key->name, key->name_size), TIER2_SHARDS) !=
                 key->shard);
    }
    for (size_t i = 0; i < CLIENTS; i++) {
        struct tier2_client *client = &clients->list[i];
        client->tier2 = tier2;
        client->number = i;
        client->next.fire = on_next_event;
        client->timeout.fire = on_timeout_event;
        client->host = i % tier2->count + 1;
        schedule_step(client, nk_prng_below(&clients->prng, 200 * NK_US_PER_MS));
    }
}

void clients_close(struct tier2 *tier2)
{
    struct clients *clients = tier2->clients;
    for (size_t i = 0; i < CLIENTS; i++) {
        sim_cancel(tier2->world, &clients->list[i].next);
        sim_cancel(tier2->world, &clients->list[i].timeout);
    }
    for (size_t i = 0; i < KEYS; i++) {
        nk_free(clients->histories[i].ops);
    }
    nk_free(clients);
}

void clients_begin_verification(struct tier2 *tier2)
{
    struct clients *clients = tier2->clients;
    clients->verifying = true;
    clients->must_serve_after_us = tier2->world->now_us + RECOVERY_GRACE_US;
    for (size_t i = 0; i < CLIENTS; i++) {
        struct tier2_client *client = &clients->list[i];
        client->next_read = 0;
        if (!client->busy) {
            schedule_step(client, 1);
        }
    }
}

void clients_resume(struct tier2 *tier2)
{
    tier2->clients->verifying = false;
    for (size_t i = 0; i < CLIENTS; i++) {
        schedule_step(&tier2->clients->list[i], 1);
    }
}

struct clients_counts *clients_counts(struct tier2 *tier2)
{
    return &tier2->clients->counts;
}

bool clients_are_verified(const struct sim_world *world)
{
    const struct clients *clients = world->tier2->clients;
    bool verified = true;
    for (size_t i = 0; i < CLIENTS; i++) {
        verified = verified && clients->list[i].next_read == KEYS && !clients->list[i].busy;
    }
    return verified;
}

void clients_check(struct tier2 *tier2)
{
    for (size_t i = 0; i < KEYS; i++) {
        struct history *history = &tier2->clients->histories[i];
        if (history->count == 0) {
            continue;
        }
        history_sort(history->ops, history->count);
        struct history_report report;
        enum history_verdict verdict = history_check(history->ops, history->count, &report);
        if (verdict != HISTORY_LINEARIZABLE) {
            history_print(history->ops, history->count, report.failed_op);
            sim_fail(tier2->world, SIM_CHECK_HISTORY,
                     "key %zu: operation %zu of %zu is not linearizable%s", i, report.failed_op,
                     history->count, verdict == HISTORY_UNDECIDED ? " (undecided)" : "");
        }
    }
}
