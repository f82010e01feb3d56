#include "services/gateway/api/admin_proxy.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/prng.h"
#include "common/base/utf8.h"
#include "common/registry/users.h"
#include "proto/binary.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/gateway/auth/issuers.h"

/* gRPC clients accept 8 KiB of trailers, and percent-encoding can triple the size of a message. */
#define LONG_TEXT_BYTES_MAX  ((size_t)2048)

/* A shard ID occupies up to three bytes in a packed list. */
#define SHARD_LIST_BYTES_MAX ((size_t)3 * NK_SHARDS_MAX)

struct admin_proxy {
    struct admin_proxy_options options;
    struct nk_prng prng;
    size_t count;

    /* The storage for `long_text` of the request that is being completed. */
    char long_text[LONG_TEXT_BYTES_MAX];
};

struct admin_call {
    struct nk_call call;
    struct admin_proxy *proxy;
    struct gateway_request *request;
    struct nk_buf message;
};

void admin_proxy_open(const struct admin_proxy_options *options, struct admin_proxy **out_proxy)
{
    struct admin_proxy *proxy = nk_alloc_zero(1, sizeof *proxy);
    proxy->options = *options;
    nk_prng_init(&proxy->prng, options->random_seed);
    *out_proxy = proxy;
}

void admin_proxy_close(struct admin_proxy **proxy)
{
    NK_ASSERT((*proxy)->count == 0);
    nk_free(*proxy);
    *proxy = NULL;
}

static void complete_request(struct admin_proxy *proxy, struct gateway_request *request,
                             enum nk_err err, const char *message)
{
    struct nk_text text;
    nk_text_init(&text, request->text, sizeof request->text);
    nk_text_add(&text, message);
    nk_utf8_sanitize(request->text);
    request->long_text = NULL;
    if (err != NK_OK && text.truncated) {
        nk_text_init(&text, proxy->long_text, sizeof proxy->long_text);
        nk_text_add(&text, message);
        nk_utf8_sanitize(proxy->long_text);
        request->long_text = proxy->long_text;
    }
    request->err = err;
    proxy->options.completed(proxy->options.ctx, request);
}

static void free_admin_call(struct admin_call *call)
{
    call->proxy->count--;
    call->request->entry = NULL;
    nk_buf_deinit(&call->message);
    nk_free(call);
}

static void handle_admin_response(struct nk_call *rpc, enum nk_err err, const char *text,
                                  struct nk_bytes response)
{
    struct admin_call *call = NK_CONTAINER_OF(rpc, struct admin_call, call);
    struct admin_proxy *proxy = call->proxy;
    struct gateway_request *request = call->request;
    free_admin_call(call);
    request->response = response;
    /* The client returns NK_UNAVAILABLE after the deadline, and NK_CANCELLED during shutdown. */
    complete_request(proxy, request,
                     err == NK_UNAVAILABLE ? NK_EXPIRED
                     : err == NK_CANCELLED ? NK_UNAVAILABLE
                                           : err,
                     text);
}

/* If the request restores selected shards, appends it to `out` as a request of the internal method
 * RestoreShards. Returns false if the request selects both shards and a range or a keyspace. */
static bool convert_shard_restore(const struct gateway_request *request, struct nk_buf *out)
{
    Norikv__V1__RestoreRequest *restore =
        request->op == GATEWAY_OP_RESTORE ? norikv__v1__restore_request__unpack(
                                                NULL, request->message.size, request->message.data)
                                          : NULL;
    if (restore == NULL) {
        return true;
    }
    bool is_valid =
        restore->n_shards == 0 || (restore->range == NULL && restore->keyspace[0] == '\0' &&
                                   restore->new_keyspace[0] == '\0');
    if (is_valid && restore->n_shards > 0) {
        Norikv__Internal__V1__RestoreShardsRequest selection =
            NORIKV__INTERNAL__V1__RESTORE_SHARDS_REQUEST__INIT;
        selection.idempotency_key = restore->idempotency_key;
        selection.backup_id = restore->backup_id;
        selection.skip_corrupt = restore->skip_corrupt;
        selection.shards = restore->shards;
        selection.n_shards = restore->n_shards;
        selection.keep_existing = restore->keep_existing;
        selection.replace = restore->replace;
        selection.allow_unauthenticated = restore->allow_unauthenticated;
        selection.assume_anonymous_access = restore->assume_anonymous_access;
        nk_pack(&selection.base, out);
    }
    norikv__v1__restore_request__free_unpacked(restore, NULL);
    return is_valid;
}

void admin_proxy_accept(struct admin_proxy *proxy, struct gateway_request *request, uint64_t now_us)
{
    char memory[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    size_t bytes_max =
        NK_ADMIN_REQUEST_BYTES_MAX + (request->op == GATEWAY_OP_RESTORE ? SHARD_LIST_BYTES_MAX : 0);
    if (request->message.size > bytes_max) {
        nk_text_printf(&text, "the request exceeds %zu bytes", bytes_max);
        complete_request(proxy, request, NK_TOO_LARGE, memory);
        return;
    }
    enum nk_err err = gateway_authorizer_check_admin(proxy->options.authorizer, request, &text);
    if (err != NK_OK) {
        complete_request(proxy, request, err, memory);
        return;
    }
    const struct nk_cluster *cluster = nk_gossip_client_cluster(proxy->options.gossip_client);
    if (gateway_issuers_precede_version(request, cluster)) {
        complete_request(proxy, request, NK_CONFLICT, NK_ISSUERS_VERSION_TEXT);
        return;
    }
    struct nk_buf converted = {0};
    if (!convert_shard_restore(request, &converted)) {
        complete_request(proxy, request, NK_INVALID,
                         "shards cannot be combined with range or keyspace");
        return;
    }
    bool is_converted = converted.size > 0;
    admin_proxy_forward(proxy, request,
                        is_converted ? "RestoreShards" : gateway_operation_of(request->op)->name,
                        is_converted ? nk_buf_bytes(&converted) : request->message, now_us);
    nk_buf_deinit(&converted);
}

void admin_proxy_forward(struct admin_proxy *proxy, struct gateway_request *request,
                         const char *method, struct nk_bytes parameters, uint64_t now_us)
{
    Norikv__Internal__V1__AdminCall message = NORIKV__INTERNAL__V1__ADMIN_CALL__INIT;
    message.method = (char *)method;
    message.request = nk_binary_of(parameters);
    message.user = request->user;
    message.token = nk_prng_next(&proxy->prng);
    struct admin_call *call = nk_alloc_zero(1, sizeof *call);
    call->proxy = proxy;
    call->request = request;
    nk_pack(&message.base, &call->message);

    /* Recover needs no token, because its confirmation is bound to a plan. */
    bool changes_state = gateway_operation_of(request->op)->retry == GATEWAY_RETRY_NEEDS_KEY;
    call->call = (struct nk_call){
        .callee = NK_CALLEE_ACTIVE_ADMIN,
        .op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_ADMIN,
        .request = nk_buf_bytes(&call->message),
        .token = changes_state ? message.token : 0,
        .timeout_us = request->deadline_us == UINT64_MAX
                          ? proxy->options.timeout_us
                          : request->deadline_us - nk_min_u64(now_us, request->deadline_us),
        .done = handle_admin_response,
    };
    request->entry = call;
    proxy->count++;
    nk_call_begin(proxy->options.calls, &call->call);
}

void admin_proxy_cancel(struct gateway_request *request)
{
    struct admin_call *call = request->entry;
    if (call != NULL) {
        nk_call_cancel(&call->call);
        free_admin_call(call);
    }
}
