/* A client runs one task at a time through a gateway's request interface. Clients share a few keys,
 * so that their operations conflict.
 *
 * An attempt with an unknown outcome makes the operation indeterminate, unless it has an
 * idempotency key. In that case, the client retries until it receives a response, and all attempts
 * count as one operation. Occasionally, a client reuses an old idempotency key, either for a
 * different request or for the same request, which must return the same response for as long as the
 * key is retained. */

#include "tests/sim/cluster/workload/workload.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

static struct nk_prng *prng_of(const struct client *client)
{
    return &client->world->prng_clients;
}

static struct sim_workload *workload_of(const struct client *client)
{
    return client->world->workload;
}

static void schedule_step(struct client *client, uint64_t us)
{
    sim_schedule(client->world, client->world->now_us + us, &client->event);
}

static bool is_write(const struct request *request)
{
    return request->kind != HISTORY_GET;
}

static bool has_idempotency_key(const struct request *request)
{
    return request->idempotency_key[0] != '\0';
}

void client_begin_verification(struct client *client)
{
    const struct sim_workload *workload = workload_of(client);
    client->final_write_pending = !workload->corrupted;
    client->next_read = client->number;
    client->next_replay = workload->corrupted ? SAVED_WRITES_MAX : 0;
    client->next_bulk_key = client->number;
    client->next_node = client->world->node_count > 1 ? 0 : SIM_NODES_MAX;
    if (client->attempt == NULL && !nk_heap_contains(&client->event.due)) {
        schedule_step(client, 1);
    }
}

bool client_is_verified(const struct client *client)
{
    const struct sim_workload *workload = workload_of(client);
    return client->task == TASK_NONE && client->next_replay >= SAVED_WRITES_MAX &&
           client->next_read >= workload->key_count &&
           client->next_bulk_key >= workload->bulk_key_count &&
           client->next_node >= client->world->node_count;
}

/* ---- Attempts ---- */

static void on_attempt_done(struct gateway_request *request);

static void free_attempt(struct attempt *attempt)
{
    nk_buf_deinit(&attempt->message);
    nk_free(attempt);
}

static void begin_task(struct client *client)
{
    client->uncertain_attempts = 0;
    client->deliveries = 0;
    client->record = record_begin(workload_of(client), &client->request);
}

static uint64_t choose_deadline(struct client *client)
{
    const struct sim_workload *workload = workload_of(client);
    uint64_t now_us = client->world->now_us;
    if (workload->verifying) {
        return now_us + CLIENT_TIMEOUT_MS_MAX * NK_US_PER_MS;
    }
    switch (nk_prng_below(prng_of(client), 20)) {
    case 0:
        /* Use the gateway's default timeout. */
        return UINT64_MAX;
    case 1:
        /* The deadline has already passed. */
        return now_us;
    case 2:
    case 3:
        return now_us + nk_prng_between(prng_of(client), 1, 20) * NK_US_PER_MS;
    default:
        return now_us + nk_prng_between(prng_of(client), 20, 1500) * NK_US_PER_MS;
    }
}

static void send_attempt(struct client *client)
{
    struct sim_world *world = client->world;
    struct sim_workload *workload = world->workload;
    if (!workload->verifying || client->gateway->node->kind != SIM_NODE_MEMBER) {
        client->gateway = workload_gateway(workload);
    }
    struct sim_process *gateway = client->gateway;
    if (gateway->role == NULL) {
        schedule_step(client, 20 * NK_US_PER_MS);
        return;
    }
    struct attempt *attempt = nk_alloc_zero(1, sizeof *attempt);
    attempt->client = client;
    if (client->task == TASK_INVALID) {
        request_pack_invalid(workload, prng_of(client), &attempt->request.op, &attempt->message);
    } else {
        attempt->request.op = request_operation(&client->request);
        request_pack(&client->request, workload_key(client), &attempt->message);
    }
    attempt->request.message = nk_buf_bytes(&attempt->message);
    attempt->request.deadline_us = choose_deadline(client);
    attempt->request.done = on_attempt_done;
    client->attempt = attempt;
    bool should_cancel =
        !workload->verifying && nk_prng_chance(prng_of(client), workload->cancel_chance);
    uint64_t cancel_after_us = nk_prng_below(prng_of(client), 20 * NK_US_PER_MS);
    sim_trace(world, "request", gateway->name, client->number);
    workload_submit(workload, gateway, &attempt->request);
    if (client->attempt == attempt && should_cancel) {
        sim_schedule(world, world->now_us + cancel_after_us, &client->cancel);
    }
}

static void cancel_attempt(struct sim_event *event)
{
    struct client *client = NK_CONTAINER_OF(event, struct client, cancel);
    struct sim_process *gateway = client->gateway;
    if (!client->world->closing && client->attempt != NULL && gateway->role != NULL &&
        !client->attempt->canceled) {
        client->attempt->canceled = true;
        gateway_cancel(gateway->role, &client->attempt->request);
    }
}

static void step_client(struct sim_event *event)
{
    struct client *client = NK_CONTAINER_OF(event, struct client, event);
    struct sim_workload *workload = workload_of(client);
    if (client->world->closing || client->attempt != NULL) {
        return;
    }
    if (client->task == TASK_NONE) {
        if (workload->verifying) {
            if (!choose_final_task(client)) {
                return;
            }
        } else if (workload->operations_remaining > 0) {
            choose_task(client);
        } else {
            return;
        }
        begin_task(client);
    }
    send_attempt(client);
}

/* ---- Completing tasks ---- */

static void end_task(struct client *client)
{
    client->task = TASK_NONE;
    client->saved = NULL;
    schedule_step(client, workload_of(client)->verifying
                              ? 1
                              : nk_prng_below(prng_of(client), workload_of(client)->think_us_max));
}

void client_delivered(struct client *client, struct nk_bytes message)
{
    const char *idempotency_key = client->request.idempotency_key;
    client->deliveries +=
        message.size > 0 && client->task != TASK_NONE && has_idempotency_key(&client->request) &&
        memmem(message.data, message.size, idempotency_key, strlen(idempotency_key)) != NULL;
}

/* Ends the task without a definite outcome. */
static void abandon_task(struct client *client)
{
    if (client->task == TASK_BULK) {
        bulk_record_failure(client);
        end_task(client);
        return;
    }
    if (is_write(&client->request) && client->uncertain_attempts > 0) {
        bool repeated =
            has_idempotency_key(&client->request) && idempotency_key_may_have_expired(client);

        /* One more copy of the request may still be in flight. */
        record_add_unknown(workload_of(client), client->request.key, &client->record,
                           repeated ? client->deliveries + 1 : 1);
    }
    if (client->saved != NULL) {
        client->saved->valid = false;
    }
    end_task(client);
}

static void finish_operation(struct client *client)
{
    struct history_op *op = &client->record.op;
    bool may_have_run_twice = client->deliveries > 1 && idempotency_key_may_have_expired(client);
    record_add(workload_of(client), client->request.key, &client->record);
    if (op->outcome == HISTORY_OK && (op->kind != HISTORY_GET || op->value != 0)) {
        client->last_versions[client->request.key] = op->version;
    }
    if (client->saved != NULL) {
        /* The idempotency key now refers to this operation. */
        client->saved->valid = false;
    }
    if (has_idempotency_key(&client->request)) {
        if (may_have_run_twice) {
            record_add_unknown(workload_of(client), client->request.key, &client->record,
                               client->deliveries - 1);
        } else {
            idempotency_save_write(client);
        }
    }
    end_task(client);
}

static bool same_response(const struct history_op *a, const struct history_op *b)
{
    return a->outcome == b->outcome && a->version.term == b->version.term &&
           a->version.index == b->version.index && a->found.term == b->found.term &&
           a->found.index == b->found.index && a->tombstoned == b->tombstoned;
}

static void finish_replay(struct client *client)
{
    struct saved_write *saved = client->saved;
    const struct history_op *current = &client->record.op;
    if (same_response(&saved->op, current)) {
        if (current->outcome == HISTORY_OK && idempotency_key_must_have_expired(client, saved)) {
            sim_fail(client->world, SIM_CHECK_IDEMPOTENCY,
                     "an idempotency key was retained beyond its expiration: %s",
                     client->request.idempotency_key);
        }
        if (!idempotency_key_must_exist(client, saved)) {
            /* The idempotency key may have expired, in which case the request was executed again
             * and the same rejection was recorded. */
            saved->valid = false;
        }
        end_task(client);
        return;
    }
    if (idempotency_key_must_exist(client, saved)) {
        sim_fail(client->world, SIM_CHECK_IDEMPOTENCY,
                 "a retry received a different response: key %s, version %llu.%llu, then %llu.%llu",
                 client->request.idempotency_key, (unsigned long long)saved->op.version.term,
                 (unsigned long long)saved->op.version.index,
                 (unsigned long long)current->version.term,
                 (unsigned long long)current->version.index);
    }

    /* The idempotency key had expired, so the request was executed as a new operation. */
    finish_operation(client);
}

/* Completes the task after a definite response. */
static void complete_task(struct client *client)
{
    switch (client->task) {
    case TASK_REPLAY:
        finish_replay(client);
        break;
    case TASK_REUSE_KEY:
        if (idempotency_key_must_exist(client, client->saved)) {
            sim_fail(client->world, SIM_CHECK_IDEMPOTENCY,
                     "idempotency key %s was accepted for a different request",
                     client->request.idempotency_key);
        }
        finish_operation(client);
        break;
    case TASK_INVALID:
        sim_fail(client->world, SIM_CHECK_RESPONSE, "an invalid request was executed");
        end_task(client);
        break;
    case TASK_BULK:
        bulk_record_response(client);
        end_task(client);
        break;
    case TASK_OPERATION:
    case TASK_NONE:
        finish_operation(client);
        break;
    }
}

/* ---- Responses ---- */

/* Returns whether any node has run out of disk space or had a metadata failure. */
static bool was_disk_full(const struct sim_world *world)
{
    bool full = false;
    for (size_t i = 0; i < world->node_count; i++) {
        const struct sim_node *node = &world->nodes[i];
        full =
            full || sim_fs_space_faults(node->fs) > 0 || node->processes[SIM_SHARDHOST].meta_failed;
    }
    return full;
}

static bool is_allowed_error(const struct client *client, const struct attempt *attempt)
{
    const struct request *request = &client->request;
    switch (attempt->request.err) {
    case NK_NOT_LEADER:
    case NK_UNAVAILABLE:
    /* This error means that the only replica is offline. */
    case NK_NO_QUORUM:
    case NK_BUSY:
    case NK_EXPIRED:
    /* The quarantine check verifies separately that the quarantine was justified. */
    case NK_QUARANTINED:
        return true;
    case NK_NO_SPACE:
        /* Reads and deletes need only log space, so they fail with this error only if the disk was
         * completely full or the ID of a new replica could not be persisted. */
        return (is_write(request) && request->kind != HISTORY_DELETE) ||
               was_disk_full(client->world);
    case NK_TIMEOUT:
        return is_write(request);
    case NK_CANCELLED:
        return attempt->canceled || frontend_was_reclaimed(&attempt->request);
    default:
        return false;
    }
}

/* Handles a request that was rejected as invalid. */
static void handle_invalid(struct client *client, const struct attempt *attempt)
{
    bool is_key_reuse_error =
        strstr(attempt->request.text, "idempotency_key was already used") != NULL;
    bool expected = client->task == TASK_INVALID || client->request.encoding == ENCODING_LONG_TAG ||
                    (client->task == TASK_REUSE_KEY && is_key_reuse_error);
    if (!expected) {
        sim_fail(client->world, is_key_reuse_error ? SIM_CHECK_IDEMPOTENCY : SIM_CHECK_RESPONSE,
                 "a valid request was rejected: %s", attempt->request.text);
    }
    if (client->task == TASK_REUSE_KEY &&
        idempotency_key_must_have_expired(client, client->saved)) {
        sim_fail(client->world, SIM_CHECK_IDEMPOTENCY,
                 "an idempotency key was retained beyond its expiration: %s",
                 client->request.idempotency_key);
    }
    if (client->uncertain_attempts > 0) {
        abandon_task(client);
    } else {
        end_task(client);
    }
}

/* Retries or abandons a task after an attempt without a definite response. */
static void retry_or_abandon(struct client *client, bool had_no_effect)
{
    const struct sim_workload *workload = workload_of(client);
    client->uncertain_attempts += !had_no_effect;
    bool is_final_read = !is_write(&client->request) && workload->verifying && !workload->corrupted;
    bool must_retry =
        client->task != TASK_INVALID && (has_idempotency_key(&client->request) || is_final_read);
    if (must_retry && (workload->verifying || !nk_prng_chance(prng_of(client), 20000))) {
        schedule_step(client, nk_prng_between(prng_of(client), 1, 50) * NK_US_PER_MS);
    } else {
        abandon_task(client);
    }
}

static void handle_response(struct client *client, const struct attempt *attempt)
{
    struct sim_world *world = client->world;
    const struct gateway_request *response = &attempt->request;
    if (response->err == NK_INVALID || response->err == NK_TOO_LARGE) {
        handle_invalid(client, attempt);
        return;
    }
    bool definite =
        response->err == NK_OK || response->err == NK_CONFLICT || response->err == NK_EXISTS;
    if (definite && client->task != TASK_INVALID &&
        !request_decode_response(&client->request, response, &client->record.op)) {
        sim_fail(world, SIM_CHECK_RESPONSE, "malformed response: %s \"%s\"",
                 nk_err_name(response->err), response->text);
    }
    if (definite) {
        complete_task(client);
        return;
    }
    if (!is_allowed_error(client, attempt)) {
        sim_fail(world, SIM_CHECK_RESPONSE, "%s failed with unexpected error %s \"%s\"",
                 is_write(&client->request) ? "a write" : "a read", nk_err_name(response->err),
                 response->text);
    }
    retry_or_abandon(client, request_had_no_effect(response->err));
}

static void on_attempt_done(struct gateway_request *request)
{
    struct attempt *attempt = NK_CONTAINER_OF(request, struct attempt, request);
    struct client *client = attempt->client;
    if (client != NULL) {
        client->attempt = NULL;
        workload_end_request(workload_of(client), request);
        sim_cancel(client->world, &client->cancel);
        sim_trace(client->world, "response", nk_err_name(request->err), client->number);
        handle_response(client, attempt);
    }
    free_attempt(attempt);
}

/* The gateway still calls done() when it is closed, so the attempt is detached from the client. */
void client_gateway_exiting(struct client *client)
{
    if (client->attempt == NULL) {
        return;
    }
    workload_end_request(workload_of(client), &client->attempt->request);
    client->attempt->client = NULL;
    client->attempt = NULL;
    sim_cancel(client->world, &client->cancel);
    retry_or_abandon(client, false);
}

/* ---- Opening and closing ---- */

void client_open(struct sim_world *world, size_t number)
{
    struct client *client = &world->workload->clients[number];
    client->world = world;
    client->number = number;
    client->event.name = "client";
    client->event.fire = step_client;
    client->cancel.name = "cancel";
    client->cancel.fire = cancel_attempt;
    client->next_read = KEYS_MAX;
    client->next_replay = SAVED_WRITES_MAX;
    client->next_bulk_key = BULK_KEYS_MAX;
    client->next_node = SIM_NODES_MAX;
    schedule_step(client, nk_prng_below(&world->prng_clients, 50 * NK_US_PER_MS));
}

void client_close(struct client *client)
{
    NK_ASSERT(client->attempt == NULL);
    sim_cancel(client->world, &client->event);
    sim_cancel(client->world, &client->cancel);
}
