/* Implements the pools of client.h. Unlike the calls of a pipeline, the calls of a pool share one
 * completion queue and one copy of the credentials, and each call is a single batch of
 * operations. */

#include <grpc/byte_buffer_reader.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/ctl/client/clock.h"

#include "attempt.h"

/* A token that is derived from the cluster secret expires after a few minutes. */
#define TOKEN_REFRESH_US (30 * NK_US_PER_SEC)

struct pooled_call {
    const void *tag;
    struct attempt attempt;
};

struct client_pool {
    struct client client;
    grpc_completion_queue *queue;
    grpc_channel **channels;
    size_t channel_count;
    uint64_t sent;
    uint64_t received;

    /* The value of the authorization header, which may be empty, and the time to renew it. */
    grpc_slice authorization;
    uint64_t refresh_us;

    /* The memory of the most recent struct client_completion. */
    grpc_slice payload;
};

static void set_authorization(struct client_pool *pool, const struct credentials *credentials)
{
    grpc_slice_unref(pool->authorization);
    pool->authorization = grpc_slice_from_copied_string(credentials->authorization);
}

struct client_pool *client_pool_open(const struct client *client, size_t connection_count,
                                     struct nk_text *reason)
{
    struct credentials credentials = {0};
    if (!attempt_validate_addresses(client->nodes, reason) ||
        !credentials_read(&client->files, &credentials, reason)) {
        credentials_deinit(&credentials);
        return NULL;
    }
    attempt_init_grpc();
    struct client_pool *pool = nk_alloc_zero(1, sizeof *pool);
    pool->client = *client;
    pool->queue = grpc_completion_queue_create_for_next(NULL);
    pool->channels = nk_alloc_zero(connection_count, sizeof *pool->channels);
    pool->channel_count = connection_count;
    for (size_t i = 0; i < connection_count; i++) {
        const struct client_node *node = &client->nodes->items[i % client->nodes->count];
        pool->channels[i] = attempt_open_channel(node->address, &credentials);
    }
    set_authorization(pool, &credentials);
    credentials_deinit(&credentials);
    return pool;
}

/* Renews a token that is derived from the cluster secret. If the file has become unreadable, the
 * old token remains in use, and calls fail once it expires. */
static void refresh_authorization(struct client_pool *pool)
{
    if (pool->client.files.secret == NULL || ctl_now_us() < pool->refresh_us) {
        return;
    }
    pool->refresh_us = ctl_now_us() + TOKEN_REFRESH_US;
    char memory[CLIENT_ERROR_BYTES_MAX];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    struct credentials credentials;
    if (credentials_read(&pool->client.files, &credentials, &ignored)) {
        set_authorization(pool, &credentials);
    }
    credentials_deinit(&credentials);
}

void client_pool_send(struct client_pool *pool, const char *path, struct nk_bytes request,
                      const void *tag)
{
    refresh_authorization(pool);
    struct pooled_call *call = nk_alloc_zero(1, sizeof *call);
    call->tag = tag;
    struct attempt *attempt = &call->attempt;
    attempt->call = grpc_channel_create_call(pool->channels[pool->sent++ % pool->channel_count],
                                             NULL, GRPC_PROPAGATE_DEFAULTS, pool->queue,
                                             grpc_slice_from_static_string(path), NULL,
                                             attempt_deadline_after(pool->client.timeout_ms), NULL);
    grpc_slice bytes = grpc_slice_from_copied_buffer((const char *)request.data, request.size);
    grpc_op ops[ATTEMPT_REQUEST_OPS + 1];
    attempt_prepare_request(attempt, grpc_slice_ref(pool->authorization),
                            pool->client.files.cluster, bytes, ops);
    ops[ATTEMPT_REQUEST_OPS] = attempt_status_op(attempt);
    grpc_call_error error = grpc_call_start_batch(attempt->call, ops, NK_COUNT_OF(ops), call, NULL);
    NK_ASSERT(error == GRPC_CALL_OK);
    grpc_slice_unref(bytes);
}

/* Returns a new reference to the response of a successful call, or to the error message. */
static grpc_slice read_payload(const struct attempt *attempt)
{
    if (attempt->status != GRPC_STATUS_OK) {
        return grpc_slice_ref(attempt->details);
    }
    grpc_byte_buffer_reader reader;
    if (attempt->message == NULL || !grpc_byte_buffer_reader_init(&reader, attempt->message)) {
        return grpc_empty_slice();
    }
    grpc_slice payload = grpc_byte_buffer_reader_readall(&reader);
    grpc_byte_buffer_reader_destroy(&reader);
    return payload;
}

bool client_pool_receive(struct client_pool *pool, uint64_t timeout_us,
                         struct client_completion *out_completion)
{
    grpc_event event = grpc_completion_queue_next(
        pool->queue, gpr_time_from_micros((int64_t)timeout_us, GPR_TIMESPAN), NULL);
    if (event.type != GRPC_OP_COMPLETE) {
        return false;
    }
    pool->received++;
    struct pooled_call *call = event.tag;
    grpc_slice_unref(pool->payload);
    pool->payload = read_payload(&call->attempt);
    *out_completion = (struct client_completion){
        .tag = call->tag,
        .status = (uint32_t)call->attempt.status,
        .payload =
            nk_bytes_of(GRPC_SLICE_START_PTR(pool->payload), GRPC_SLICE_LENGTH(pool->payload)),
    };
    attempt_destroy_call(&call->attempt);
    attempt_release(&call->attempt);
    nk_free(call);
    return true;
}

void client_pool_close(struct client_pool **pool_pointer)
{
    struct client_pool *pool = *pool_pointer;
    NK_ASSERT(pool->received == pool->sent);
    for (size_t i = 0; i < pool->channel_count; i++) {
        grpc_channel_destroy(pool->channels[i]);
    }
    grpc_completion_queue_shutdown(pool->queue);
    grpc_completion_queue_destroy(pool->queue);
    grpc_slice_unref(pool->authorization);
    grpc_slice_unref(pool->payload);
    grpc_shutdown_blocking();
    nk_free(pool->channels);
    nk_free(pool);
    *pool_pointer = NULL;
}
